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
    approved = TeacherFiles.read(client.folder.parent).hashes if client.config.deployed else {}
    if not approved:
        yield
        return
    # A Hub ID or a module's name can come to stand for other files than the approved ones.
    paths = list(parse_teacher(client.config.teacher, "teacher").files())
    files = TeacherFiles.of(paths)
    before = files.stamp()
    if list(files.hashes.values()) != list(approved.values()) or files.have_changed():
        raise not_approved_error(run_name(client.folder))
    yield
    if files.stamp() != before:
        message = "This client's $key was modified during the request."
        raise DeployError(message, key="teacher", code="teacher_changed")
