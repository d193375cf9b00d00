"""Retries of the GPU pool, against a stand-in for Ray whose failures the test decides."""

from concurrent.futures import Future
from types import SimpleNamespace

import pytest
from ray import exceptions

from fedkd.app.engines import ray_gpus
from fedkd.app.engines.ray_gpus import MAX_RETRIES, Call, GpuPool, Reservation

NUM_CALLS = MAX_RETRIES + 3


@pytest.fixture
def starts(monkeypatch) -> list[Future]:
    """Return the starts that the pool has requested. A started actor completes every call."""
    requested: list[Future] = []

    def start() -> Future:
        requested.append(Future())
        return requested[-1]

    def execute(*_) -> Future:
        outcome = Future()
        outcome.set_result(SimpleNamespace(is_healthy=True))
        return outcome

    actor = SimpleNamespace(
        node=SimpleNamespace(remote=start), execute=SimpleNamespace(remote=execute)
    )
    ray = SimpleNamespace(
        wait=lambda futures, **_: ([future for future in futures if future.done()], []),
        get=Future.result,
        is_initialized=lambda: False,
    )
    factory = SimpleNamespace(options=lambda **_: SimpleNamespace(remote=lambda: actor))
    monkeypatch.setattr(ray_gpus, "ray", ray)
    monkeypatch.setattr(ray_gpus, "_ACTOR", factory)
    monkeypatch.setattr(ray_gpus, "live_nodes", lambda: {"alive": {}})
    return requested


def waiting_calls() -> tuple[GpuPool, list[Call]]:
    pool, calls = GpuPool(), [Call(Reservation(1, 1, 0), ()) for _ in range(NUM_CALLS)]
    for call in calls:
        pool.submit(call)
    pool.update()
    return pool, calls


def fail_requested_starts(pool: GpuPool, starts: list[Future]) -> None:
    for start in [start for start in starts if not start.done()]:
        start.set_exception(exceptions.RayActorError())
        pool.update()


def test_actors_placed_on_one_dead_node_fail_no_call(starts):
    pool, calls = waiting_calls()
    fail_requested_starts(pool, starts)
    starts[-1].set_result("alive")
    for _ in range(NUM_CALLS + 1):
        pool.update()
    assert all(call.result.result().is_healthy for call in calls)


def test_call_that_lacks_memory_is_repeated_with_twice_the_gpu(starts, monkeypatch):
    def actor(num_gpus, **_):
        def done(value):
            future = Future()
            future.set_result(value)
            return future

        def execute(*_):
            fractions.append(num_gpus)
            return done(SimpleNamespace(is_healthy=num_gpus == 1))

        node = SimpleNamespace(remote=lambda: done("alive"))
        worker = SimpleNamespace(node=node, execute=SimpleNamespace(remote=execute))
        return SimpleNamespace(remote=lambda: worker)

    fractions = []
    monkeypatch.setattr(ray_gpus, "_ACTOR", SimpleNamespace(options=actor))
    pool = GpuPool()
    for _ in range(2):
        pool.submit(call := Call(Reservation(1, 1 / 16, 0), ()))
        for _ in range(12):
            pool.update()
        assert call.result.result().is_healthy
    assert fractions == [1 / 16, 1 / 8, 1 / 4, 1 / 2, 1, 1]


def test_starts_that_always_fail_end_the_first_call(starts):
    pool, (first, *_) = waiting_calls()
    for _ in range(MAX_RETRIES + 1):
        assert first.result is None
        fail_requested_starts(pool, starts)
    assert isinstance(first.result.exception(), exceptions.RayActorError)
