"""The Ray engine without Ray: the order of clients, and which errors end a run."""

from __future__ import annotations

import pytest
from flwr.app import Error

from fedkd._utils.files import write_json
from fedkd.engines.ray import RayGrid, sort_clients_by_cost
from fedkd.engines.ray_worker import CODE_MISMATCH_PREFIX, DriverInfo, check_same_code
from fedkd.errors import EngineError
from fedkd.run_directory import RunDirectory


def test_heaviest_client_comes_first(tmp_path):
    teachers = {"a": ("bow", 9), "b": ("transformer", 1), "c": ("mlp", 30), "d": ("encoder", 2)}
    clients = {
        name: {"teacher": kind, "num_samples": rows} for name, (kind, rows) in teachers.items()
    }
    write_json(tmp_path / "federation.json", {"clients": clients})
    assert sort_clients_by_cost(RunDirectory(tmp_path)) == (1, 3, 2, 0)


def test_actor_with_other_code_refuses():
    with pytest.raises(RuntimeError, match=CODE_MISMATCH_PREFIX):
        check_same_code(DriverInfo("elsewhere:/x", "0" * 64, "."))


class Failing:
    """A grid whose only reply is an error."""

    def __init__(self, code: int, reason: str) -> None:
        self.error = Error(code, reason)

    def pull_messages(self, identifiers: list[str]) -> list[Failing]:
        return [self]

    def has_error(self) -> bool:
        return True


@pytest.mark.parametrize(
    ("code", "reason", "message"),
    [
        (0, "<class 'ray.exceptions.ActorDiedError'>:<'…'>", "died"),
        (0, "ModuleNotFoundError: clients", "run the client's app"),
        (2, f"Message: {CODE_MISMATCH_PREFIX} node:/x'>", "'node:/x' to be that of"),
    ],
)
def test_what_ray_does_wrong_ends_the_run(code, reason, message):
    with pytest.raises(EngineError, match=message):
        RayGrid(Failing(code, reason), lambda: None).pull_messages(["x"])


def test_what_a_client_does_wrong_does_not():
    grid = RayGrid(Failing(2, "ValueError"), lambda: None)
    assert len(list(grid.pull_messages(["x"]))) == 1
