"""Client scheduling and error handling of the Ray backend, without starting Ray."""

from __future__ import annotations

import pytest
from flwr.app import Error

from fedkd._utils.files import write_json
from fedkd.engines.ray import RayGrid, sort_clients_by_cost
from fedkd.engines.ray_worker import CODE_MISMATCH_PREFIX, DriverInfo, check_same_code
from fedkd.errors import EngineError
from fedkd.run_directory import RunDirectory
from tests.errors import raises


def test_clients_are_sorted_by_decreasing_estimated_training_cost(tmp_path):
    teachers = {"a": ("bow", 9), "b": ("transformer", 1), "c": ("mlp", 30), "d": ("encoder", 2)}
    clients = {
        name: {"teacher": kind, "num_samples": size} for name, (kind, size) in teachers.items()
    }
    write_json(tmp_path / "federation.json", {"clients": clients})
    assert sort_clients_by_cost(RunDirectory(tmp_path)) == (1, 3, 2, 0)


def test_ray_actor_rejects_source_code_that_differs_from_the_driver():
    with pytest.raises(RuntimeError, match=CODE_MISMATCH_PREFIX):
        check_same_code(DriverInfo("elsewhere:/x", "0" * 64, "."))


class FailingGrid:
    """A grid whose only reply is an error."""

    def __init__(self, code: int, reason: str) -> None:
        self.error = Error(code, reason)

    def pull_messages(self, identifiers: list[str]) -> list[FailingGrid]:
        return [self]

    def has_error(self) -> bool:
        return True


@pytest.mark.parametrize(
    ("flower_code", "reason", "code"),
    [
        (0, "<class 'ray.exceptions.ActorDiedError'>:<'…'>", "worker_died"),
        (0, "ModuleNotFoundError: clients", "ray_failed"),
        (2, f"Message: {CODE_MISMATCH_PREFIX} node:/x'>", "version_mismatch"),
    ],
)
def test_ray_failure_raises_engine_error(flower_code, reason, code):
    with raises(EngineError, code=code, mentions="node:/x" if code == "version_mismatch" else ()):
        RayGrid(FailingGrid(flower_code, reason), lambda: None).pull_messages(["x"])


def test_client_exception_is_returned_as_error_reply():
    grid = RayGrid(FailingGrid(2, "ValueError"), lambda: None)
    assert len(list(grid.pull_messages(["x"]))) == 1
