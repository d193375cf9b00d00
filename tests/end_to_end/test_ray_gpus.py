"""Long-lived workers on a local Ray instance with two logical GPUs and two cores."""

import os
import random
import signal
import sys
import time
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest
import ray
import torch

from fedkd._utils.offload import run_embedding
from fedkd.app.engines import ray_gpus
from fedkd.app.engines.ray import open_ray
from fedkd.app.engines.ray_cluster import connect
from fedkd.app.run.runner import run_scenario
from fedkd.app.scenario.execution import ExecutionConfig
from fedkd.cache import stages
from fedkd.errors import EngineError, ModelError
from fedkd.federation.tasks import ENGINE, Task, coordinate, run_tasks
from fedkd.models.hardware import explain_out_of_memory
from fedkd.models.hf.encoder import EncoderModel
from fedkd.models.training import trainer
from fedkd.models.vision.backbone import BackboneModel
from tests.end_to_end.small import same_result, small
from tests.errors import raises
from tests.models.tiny_backbone import IMAGES, Y_TRUE, save_checkpoint
from tests.tiny_bert import write_tiny_bert

pytestmark = pytest.mark.slow
NUM_SLOTS = 2
ON_GPU = {"num_gpus": 1}
# Functions of this module are sent by value, so that a new worker does not have to import it.
ray.cloudpickle.register_pickle_by_value(sys.modules[__name__])


@pytest.fixture(scope="module", autouse=True)
def engine():
    """Share one engine, since each worker takes seconds to start."""
    init = ray.init
    with pytest.MonkeyPatch.context() as patch:
        sizes = {"num_cpus": NUM_SLOTS, "num_gpus": NUM_SLOTS, "object_store_memory": 10**8}
        patch.setattr(ray, "init", lambda *args, **options: init(*args, **options | sizes))
        with connect("local"), open_ray(ExecutionConfig(resources=ON_GPU)):
            yield ENGINE.get()


@contextmanager
def resources(**values):
    with open_ray(ExecutionConfig(resources=values)):
        yield


def where() -> tuple[int, str]:
    return os.getpid(), os.environ.get("CUDA_VISIBLE_DEVICES", "")


def meet(folder: Path, count: int) -> tuple[int, str]:
    """Wait until ``count`` tasks run at once."""
    (folder / str(os.getpid())).touch()
    while len(list(folder.iterdir())) < count:
        time.sleep(0.05)
    return where()


def run_one(function, *arguments):
    (result,) = run_tasks([Task(function, arguments)])
    return result


def all_workers(folder: Path, count: int = NUM_SLOTS) -> set[tuple[int, str]]:
    folder.mkdir()
    return set(run_tasks([Task(meet, (folder, count))] * count))


def test_whole_run_starts_one_process_per_slot_and_matches_inline_backend(tmp_path):
    def scenario(backend, **run):
        run |= {"output_dir": str(tmp_path / backend), "backend": backend, "deterministic": True}
        return small(tmp_path, public=True, method=[{"name": "cross-entropy"}], run=run)

    before = all_workers(tmp_path / "before")
    assert {gpu for _, gpu in before} == {"0", "1"}
    actual = run_scenario(scenario("ray", resources=ON_GPU)).seeds[0]
    assert all_workers(tmp_path / "after") == before
    token = ENGINE.set(None)
    try:
        assert same_result(run_scenario(scenario("inline")).seeds[0], actual)
    finally:
        ENGINE.reset(token)


def test_concurrent_seeds_share_the_workers(tmp_path):
    workers = all_workers(tmp_path / "workers")
    seeds = coordinate(lambda: set(run_tasks([Task(where, ())] * 5)), [()] * 3)
    assert set().union(*seeds) <= workers


def client(name: str, images, y_true):
    """Observe what this worker provides, and then change everything that a client can."""
    frozen = BackboneModel(name=name).build(2, seed=0)
    config = BackboneModel(name=name, fine_tune=True, max_steps=3, learning_rate=0.1)
    tuned = config.build(2, seed=0)
    seen = {
        "process": os.getpid(),
        "backbone": vars(frozen.backbone).setdefault("loaded_at", time.monotonic()),
        "embeddings": frozen.embed(images).tolist(),
        "weights": [p.tolist() for model in (frozen, tuned) for p in model.module.parameters()],
        "context": "stale" in stages.USED_DEVICES.get(set()),
    }
    draws = random.random(), np.random.random(), float(torch.rand(1))
    for model in (frozen, tuned):
        trainer.fit(model, images, trainer.hard_label_loss(y_true), config, seed=0)
    random.seed(0)
    np.random.seed(0)
    torch.manual_seed(0)
    stages.USED_DEVICES.set({"stale"})
    return seen, draws


def test_worker_keeps_frozen_models_but_no_state_of_a_client(tmp_path):
    save_checkpoint(tmp_path)
    results = [run_one(client, str(tmp_path), IMAGES, Y_TRUE) for _ in range(3)]
    seen, draws = zip(*results, strict=True)
    assert seen[0] == seen[1] == seen[2] and not seen[0]["context"]
    assert all(one != other for one, other in zip(draws[1], draws[2], strict=True))


def embed(config, samples, cache_dir):
    model = config.build(2, seed=0, public_inputs=samples, fit_inputs=samples, cache_dir=cache_dir)
    return model.embed(samples)


@pytest.mark.long
@pytest.mark.parametrize("kind", ["encoder", "backbone"])
def test_head_uses_a_gpu_task_only_for_new_embeddings(kind, engine, tmp_path, monkeypatch):
    if kind == "encoder":
        samples = ["a lovely box", "a box", ""]
        config = EncoderModel(name=write_tiny_bert(tmp_path, samples))
    else:
        samples = IMAGES
        save_checkpoint(tmp_path)
        config = BackboneModel(name=str(tmp_path))
    submit = Mock(wraps=engine.pool.submit)
    monkeypatch.setattr(engine.pool, "submit", submit)
    for _ in range(2):
        task = Task(embed, (config, samples, tmp_path / "cache"), model={"model": kind})
        (actual,) = run_tasks([task])
        np.testing.assert_allclose(actual, embed(config, samples, None), atol=1e-4)
        assert submit.call_count == 1


def test_head_that_holds_every_core_gets_embeddings_and_their_errors():
    def head():
        def refuse():
            raise ModelError("No.", code="refused")

        with pytest.raises(ModelError):
            run_embedding(refuse)
        return len(ray.get_gpu_ids()), len(run_embedding(lambda: np.ones(len(ray.get_gpu_ids()))))

    with resources(num_cpus=NUM_SLOTS):
        assert list(run_tasks([Task(head, (), model={"model": "encoder"})])) == [(0, 1)]


def fail(attempts: Path, times: int, how: str) -> int:
    with attempts.open("a") as file:
        file.write(f"{os.getpid()}\n")
    if len(attempts.read_text().split()) <= times:
        if how == "crash":
            os.kill(os.getpid(), signal.SIGKILL)
        with explain_out_of_memory("model.batch_size"):
            raise MemoryError
    return os.getpid()


@pytest.mark.parametrize("how", ["memory", "crash"])
def test_failed_worker_is_replaced_and_its_task_runs_again(how, tmp_path):
    before = {pid for pid, _ in all_workers(tmp_path / "before")}
    last = run_one(fail, tmp_path / "attempts", 1, how)
    first = int((tmp_path / "attempts").read_text().split()[0])
    after = {pid for pid, _ in all_workers(tmp_path / "after")}
    assert last in after and before - after == {first}


def test_task_that_always_fails_raises_after_earlier_results(tmp_path, monkeypatch):
    monkeypatch.setattr(ray_gpus, "MAX_RETRIES", 1)
    results = run_tasks([Task(abs, (-1,)), Task(fail, (tmp_path / "crashes", 9, "crash"))])
    assert next(results) == 1
    with raises(EngineError, code="worker_died"):
        next(results)
    assert len((tmp_path / "crashes").read_text().split()) == 2
    with raises(ModelError, code="out_of_memory"):
        run_one(fail, tmp_path / "errors", 9, "memory")
    assert len((tmp_path / "errors").read_text().split()) == 1  # A new worker needs no retry.


def test_idle_workers_make_room_for_other_reservations(tmp_path, monkeypatch):
    monkeypatch.setattr(ray_gpus, "MAX_IDLE_SECONDS", float("inf"))
    all_workers(tmp_path / "whole")
    with resources(num_gpus=2):
        assert sorted(run_one(where)[1].split(",")) == ["0", "1"]
    with resources(num_gpus=0, num_cpus=2):
        assert run_one(abs, -1) == 1
