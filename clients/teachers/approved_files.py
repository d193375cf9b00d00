"""Let a deployed client use a pretrained teacher only as its operator has approved it."""

from collections.abc import Iterator
from contextlib import contextmanager

from fedkd.errors import DeployError
from fedkd.federation.agreement import not_approved_error
from fedkd.federation.run_directory import run_name
from fedkd.federation.teacher_files import TeacherFiles
from fedkd.models import parse_teacher

from ..client import Client


@contextmanager
def approved_teacher(client: Client) -> Iterator[None]:
    """Raise a ``FedkdError`` unless the teacher has the approved files throughout a block.

    A file can be overwritten between the check and its loading, so store and release what the block
    computes only after it.
    """
    approved = TeacherFiles.read(client.folder.parent) if client.config.deployed else None
    if not (approved and approved.hashes):
        yield
        return
    before = approved.stamp()  # first, since finding a function's files imports it
    # A Hub ID or a module's name can come to stand for other files than the approved ones.
    files = TeacherFiles.of(parse_teacher(client.config.teacher, "teacher").files())
    before += files.stamp()
    if list(files.hashes.values()) != list(approved.hashes.values()) or files.have_changed():
        raise not_approved_error(run_name(client.folder))

    def check_untouched() -> None:
        if approved.stamp() + files.stamp() != before:
            message = "This client's $key was modified during the request."
            raise DeployError(message, key="teacher", code="teacher_changed")

    check_untouched()
    yield
    check_untouched()
