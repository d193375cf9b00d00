"""Three Ray nodes without a shared disk: a head without resources, and two workers with a GPU."""

import os
import signal
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest
import ray
import tomli_w

from fedkd._utils.files import read_json
from fedkd.app.engines import ray as ray_engine
from fedkd.app.engines.private_ray import private_ray
from fedkd.app.engines.ray_cluster import connect
from fedkd.app.run.runner import open_engine, run_scenario
from fedkd.app.scenario.execution import ExecutionConfig
from fedkd.app.scenario.load import load_scenario, parse_scenario
from fedkd.app.sweep.runner import run_sweep
from fedkd.app.sweep.sweep_plan import plan_sweep
from fedkd.cache.text_embeddings import read_results
from fedkd.errors import EngineError
from fedkd.federation.run_lookup import completed_seeds
from fedkd.federation.tasks import Task, run_tasks
from fedkd.models.training.checkpoints import Checkpoint
from tests.cache.tiny import computed, tiny
from tests.data.types.customers import customers
from tests.data.types.pictures import scenario as image_scenario
from tests.data.types.pictures import write_folder
from tests.end_to_end import drawing_plugin
from tests.end_to_end.film_reviews import generate_reviews
from tests.end_to_end.pretrained_teachers import FiveClients
from tests.end_to_end.ray_nodes import ROOT, RUN, SUBMIT, Cluster, short_temp_dir, wait_until
from tests.end_to_end.small import (
    COMMAND,
    MIXED_TEACHERS,
    brief,
    run,
    same_result,
    small,
    write_scenario,
)
from tests.errors import raises
from tests.federation.step_requests import request_stage
from tests.tiny_bert import write_tiny_bert
from tests.topics.small_run import clustered_topics, small_topics

pytestmark = [pytest.mark.slow, pytest.mark.long]
METHOD = [{"name": "cross-entropy"}]
PLUGIN = """
import os, time, torch
from pathlib import Path
from typing import Literal
from fedkd.methods.baselines import CrossEntropy
from fedkd.models.bow.model import BagOfWords
from fedkd.models.training import checkpoints

MIN_INTERVAL = checkpoints.MIN_INTERVAL = 2.0

class Observed(CrossEntropy):
    name: Literal["observed"] = "observed"

    def loss(self, *arguments):
        if torch.is_grad_enabled():
            with (SIGNALS / f"steps-{os.getpid()}").open("a") as file:
                step = file.tell() + file.write(".")
            if step == 1 and (SIGNALS / "hold").exists():
                time.sleep(MIN_INTERVAL)
            while step == 5 and (SIGNALS / "hold").exists():
                time.sleep(0.1)
        return super().loss(*arguments)

class Reseeded(BagOfWords):
    model: Literal["reseeded"] = "reseeded"

    def build(self, *arguments, seed, **options):
        return super().build(*arguments, seed=int((SIGNALS / "seed").read_text()), **options)

class Slow(BagOfWords):
    model: Literal["slow"] = "slow"

    def build(self, *arguments, **options):
        if (SIGNALS / "delay").exists():
            time.sleep(float((SIGNALS / "delay").read_text()))
            (SIGNALS / "delay").unlink()
        return super().build(*arguments, **options)
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """Start the head only. The tests share one connection, so that workers import fedkd once."""
    cluster = Cluster(tmp_path_factory.mktemp("driver"))
    with private_ray(), short_temp_dir(), pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", str(ROOT), prepend=os.pathsep)
        patch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
        patch.setenv("RAY_health_check_period_ms", "500")
        patch.setenv("RAY_kill_idle_workers_interval_ms", "0")
        patch.setenv("RAY_worker_niceness", "0")
        patch.delenv("RAY_ADDRESS", raising=False)
        try:
            cluster.start_head()
            with connect("auto"):
                yield cluster
        finally:
            cluster.kill()


@pytest.fixture
def out(cluster) -> Path:
    """Start both workers and return a directory that only the driver sees."""
    while len(cluster.nodes) < 3:
        cluster.add_worker()
    return Path(tempfile.mkdtemp(dir=cluster.driver_dir))


def options(out: Path, backend: str = "ray", **changes: object) -> dict[str, object]:
    hardware = {"device": "cpu", "deterministic": True, "resources": {"num_gpus": 1}}
    return {"output_dir": str(out / backend), "backend": backend, **hardware, **changes}


@contextmanager
def no_training_in_driver():
    with pytest.MonkeyPatch.context() as patch:  # Every training loop creates a checkpoint.
        patch.setattr(Checkpoint, "__init__", lambda *_: pytest.fail("The driver trained."))
        yield


def with_plugin(out: Path, signals: Path, overrides: list[str], **tables):
    (out / "plugin.py").write_text(f"{PLUGIN}\nSIGNALS = Path({str(signals)!r})")
    scenario = small(out, public=True, plugins=[str(out / "plugin.py")], method=METHOD, **tables)
    return load_scenario(write_scenario(out / "s.toml", scenario), overrides)


def test_task_that_no_node_fits_fails_after_the_timeout(cluster):
    config = ExecutionConfig(timeout=1, resources={"student": {"num_cpus": 2}})
    with ray_engine.open_ray(config), raises(EngineError, key="run.resources.student.num_cpus"):
        list(run_tasks([Task(os.getpid, ())]))


def test_task_waits_for_the_autoscaler_to_add_a_node(cluster, monkeypatch):
    assert len(cluster.nodes) == 1
    monkeypatch.setattr(
        ray_engine, "log_status", lambda *_: cluster.nodes[1:] or cluster.add_worker()
    )
    with ray_engine.open_ray(ExecutionConfig(device="cpu", resources={"num_gpus": 1})):
        assert list(run_tasks([Task(abs, (-1,))])) == [1]


def test_workers_get_a_gpu_and_exchange_files_with_the_driver(cluster, out):
    (out / "old").write_bytes(data := os.urandom(300_000))

    def move(folder: Path, name: str):
        return (folder / "old").rename(folder / "new"), Path(name).exists(), ray.get_gpu_ids()

    with open_engine(small(out, public=True, run=options(out))):
        [(file, visible, gpus)] = run_tasks([Task(move, (out, str(out)), writes=[out])])
    assert list(out.iterdir()) == [file] and file.read_bytes() == data
    assert len(gpus) == 1 and visible == (not cluster.isolation)
    assert not list(Path(os.environ["TMPDIR"]).glob("fedkd-*/0"))


def test_file_transfers_do_not_oversubscribe_the_nodes(out):
    with ray_engine.open_ray(ExecutionConfig()):
        tasks = [Task(os.getpid, (), reads=[out / str(i) for i in range(20)])] * 20
        assert len(set(run_tasks(tasks))) <= 2


def test_worker_with_other_source_code_is_rejected(out, monkeypatch):
    monkeypatch.setattr(ray_engine, "code_hash", lambda: "other")
    with raises(EngineError, code="version_mismatch"):
        run(small(out, public=True, run=options(out)))


def rounds(out: Path, run):
    server = {"max_samples": 100, "use_as_teacher": False, "pretrain_teachers": True}
    clients = {"count": 2, "evaluate_student": True}
    return small(
        out,
        public=True,
        method=METHOD,
        algorithm={"rounds": 2},
        server=server,
        clients=clients,
        run=run,
    )


def anchored_rounds(out: Path, run):
    """The clients delete the inputs of past rounds, which are on another node."""
    return brief(out, algorithm={"rounds": 3, "bounded": True}, run=run)


def topic_distillation(out: Path, run):
    return small_topics(out, run=run)


def topic_clusters(out: Path, run):
    return clustered_topics(out, run=run)


def secure_aggregation(out: Path, run):
    return small(out, public=True, method=METHOD, privacy={"secure_aggregation": True}, run=run)


def local_model(out: Path, settings):
    saved = run(small(out, public=True, method=METHOD)).student("cross-entropy")
    teacher = {"model": "frozen", "name": str(saved)}
    return small(out, public=True, method=METHOD, teacher=teacher, run=settings)


def tables(out: Path, run):
    customers(200).to_csv(source := out / "customers.csv", index=False)
    data = {
        "source": str(source),
        "input_type": "table",
        "transfer": {"from": "train", "max_samples": 40, "num_augmented": 0},
    }
    mlp = {"model": "mlp", "max_steps": 10}
    values = {"name": "table", "data": data, "clients": {"count": 2}, "method": METHOD}
    return parse_scenario(values | {"teacher": mlp, "student": mlp, "run": run})


def images(out: Path, run):
    """With ``device = "auto"``, the tasks run in the long-lived workers of the logical GPUs."""
    write_folder(out / "images", 120)
    values = image_scenario(str(out / "images"), out)
    return parse_scenario(values | {"method": METHOD, "run": run | {"device": "auto"}})


@pytest.mark.parametrize(
    "make",
    [
        rounds,
        anchored_rounds,
        topic_distillation,
        topic_clusters,
        secure_aggregation,
        local_model,
        tables,
        images,
    ],
)
def test_cluster_matches_inline_backend(make, out):
    inline, remote = (make(out, options(out, backend)) for backend in ("inline", "ray"))
    expected = run_scenario(inline).seeds[0]
    with no_training_in_driver():
        assert same_result(expected, folder := run_scenario(remote).seeds[0])
    if make is anchored_rounds:
        assert not list(folder.clients.glob("*/inputs/2/student/student/*"))


def test_mixed_teachers_encoder_student_and_fedavg_match_inline_backend(out):

    texts, label = generate_reviews(260)
    clients = FiveClients(out, transfer=40)
    clients.write(texts, label, num_pretrain=40, num_train=190, epochs=1)
    values = clients.scenario("inline").model_dump(by_alias=True, exclude_unset=True)
    function = {"model": "callable", "function": "tests.custom_teacher:guess_sentiment"}
    extra = [MIXED_TEACHERS["override"][-1] | {"clients": [4]}, function | {"clients": [5]}]
    values["teacher"]["override"] = [*values["teacher"]["override"], *extra]
    values["clients"]["count"] = 6
    values["student"] = {"model": "encoder", "name": write_tiny_bert(out / "encoder", texts)}
    values["baseline"] = [{"name": "fedavg", "num_rounds": 2, "learning_rate": 0.1}]
    inline, remote = (parse_scenario(values | {"run": options(out, b)}) for b in ("inline", "ray"))
    expected = run_scenario(inline).seeds[0]
    with no_training_in_driver():
        actual = run_scenario(remote).seeds[0]
    result = read_json(actual.result)
    assert same_result(expected, actual)
    assert len(result["clients"]) == 6 and "fedavg" in result["baselines"]
    (embeddings,) = actual.cache.root.glob("embeddings/*.sqlite")
    assert read_results(embeddings, texts).keys() >= set(actual.public_inputs("transfer"))


def test_concurrent_sweep_trials_train_each_teacher_once(out, monkeypatch):
    monkeypatch.setenv("FEDKD_CACHE", str(out / "cache"))
    scenario = small(out, public=True, method=METHOD, run=options(out, baselines=False))
    plan = plan_sweep(write_scenario(out / "s.toml", scenario), grid=["student.epochs=[1,2,3]"])
    with no_training_in_driver():
        run_sweep(plan)
    stages = [read_json(file) for file in out.glob("ray/**/.stages/*.json")]
    reused = ["reused" in stage for stage in stages if stage["stage"] == "teachers"]
    assert sorted(reused) == [False] * 4 + [True] * 8


def test_sweep_computes_own_code_again_on_the_workers_and_still_shares_it(
    out, tmp_path, monkeypatch
):
    def sweep(backend, epochs):
        changes = {"plugins": [str(out / "plugin.py")], "clients.count": 2}
        changes |= {"teacher.model": "reseeded", "teacher.hidden_size": 4}
        scenario = tiny(out, changes, {"run": options(out, backend, baselines=False)}, public=True)
        plan = plan_sweep(
            write_scenario(out / "s.toml", scenario), grid=[f"student.epochs={epochs}"]
        )
        run_sweep(plan)
        return [read_json(trial.folders[0].result)["hashes"] for trial in plan.trials]

    monkeypatch.delenv("FEDKD_CACHE")
    (out / "plugin.py").write_text(f"{PLUGIN}\nSIGNALS = Path({str(tmp_path)!r})")
    (tmp_path / "seed").write_text("1")  # No cache key covers this file.
    # Within one engine, the workers keep their copies of the cache from sweep to sweep.
    with ray_engine.open_ray(ExecutionConfig(**options(out))):
        stale = sweep("ray", [1])
        (tmp_path / "seed").write_text("2")
        hashes = sweep("ray", [1, 2])
    assert hashes == sweep("inline", [1, 2]) and hashes[:1] != stale
    assert computed(out / "ray")["teachers"] == 4  # of two clients, once per sweep


def test_sweep_with_a_shared_row_and_random_draws_matches_inline_after_a_kill(out, monkeypatch):
    def sweep_file(backend):
        values = drawing_plugin.scenario(out, **options(out, backend)) | {"seeds": [0, 1]}
        values["sweep"] = {"grid": {"algorithm.0.rounds": [2, 3]}}
        (out / "s.toml").write_text(tomli_w.dumps(values))
        return out / "s.toml"

    monkeypatch.delenv("FEDKD_CACHE")
    run_sweep(plan_sweep(sweep_file("inline")))
    command = [sys.executable, "-c", COMMAND, "sweep", sweep_file("ray")]
    environment = os.environ | {"RAY_ADDRESS": "auto", "KILL_IN_ROUND": "1"}
    assert subprocess.call(command, env=environment, timeout=600) == -signal.SIGKILL
    run_sweep(plan_sweep(sweep_file("ray")))
    draws = drawing_plugin.read_draws(out / "ray")
    assert len(draws) == 8 and draws == drawing_plugin.read_draws(out / "inline")


def test_teacher_that_trains_for_five_times_the_timeout_finishes(out, tmp_path):
    slow = ['teacher.override=[{clients=[0], model="slow"}]']
    scenario = with_plugin(out, tmp_path, slow, run=options(out, timeout=1))

    def delay_training(direction, message, data):
        if direction == "down" and request_stage(message)[0] == "train":
            (tmp_path / "delay").write_text("5")

    folder = run(scenario, tap=delay_training)
    assert folder.done and not (tmp_path / "delay").exists()
    assert not [e for e in folder.records("events") if e.get("request", "").startswith("train")]


@pytest.mark.parametrize("device", ["cpu", "auto"], ids=["tasks", "gpu-workers"])
def test_seeds_overlap_and_resume_after_a_node_dies_mid_epoch(device, cluster, out, tmp_path):
    overrides = ['method=[{name="observed"}]', "data.transfer.num_augmented=0"]
    overrides.append(f"run.device={device}")
    student = {"epochs": 3, "batch_size": 50}  # three steps per epoch
    inline, remote = (
        with_plugin(out, tmp_path, overrides, seeds=[0, 1], student=student, run=options(out, name))
        for name in ("inline", "ray")
    )
    expected = run_scenario(inline).seeds
    (tmp_path / f"steps-{os.getpid()}").rename(uninterrupted := tmp_path / "inline")
    (tmp_path / "hold").touch()

    def steps() -> dict[int, int]:
        return {int(file.name[6:]): file.stat().st_size for file in tmp_path.glob("steps-*")}

    def kill_when_both_students_are_in_their_second_epoch():
        try:
            wait_until(lambda: list(steps().values()) == [5, 5])
            cluster.kill(min(steps()))
        finally:
            (tmp_path / "hold").unlink()

    with ThreadPoolExecutor() as threads, no_training_in_driver():
        killer = threads.submit(kill_when_both_students_are_in_their_second_epoch)
        actual = run_scenario(remote).seeds
    killer.result()
    assert len(cluster.nodes) == 2 and all(map(same_result, expected, actual, strict=True))
    assert sum(steps().values()) == uninterrupted.stat().st_size + 2  # only steps 4 and 5 repeat


@pytest.mark.parametrize("line", [RUN, SUBMIT], ids=["run", "submit"])
def test_guide_command_runs_on_the_cluster(line, cluster, tmp_path, monkeypatch):
    if len(cluster.nodes) == 1:
        cluster.add_worker()
    # The GPU only exists on the cluster, so a local Ray instance would refuse this scenario.
    settings = options(tmp_path, "inline", baselines=False)
    write_scenario(
        tmp_path / "scenario.toml", small(tmp_path, public=True, method=METHOD, run=settings)
    )
    results = tmp_path / "inline" if line == RUN else cluster.driver_dir / "runs"
    if line == SUBMIT:  # Run the entry point as the job server would.
        monkeypatch.setenv("RAY_ADDRESS", f"127.0.0.1:{cluster.port}")
        line = line.partition(" -- ")[2]
    subprocess.run(cluster.command(line), cwd=tmp_path, check=True, timeout=600)
    assert completed_seeds(results / "small")
