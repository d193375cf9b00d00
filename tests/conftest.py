"""Test environment and shared fixtures."""

import gc
import logging
import os
import random
import sys
from collections.abc import Callable, Iterator
from functools import cache
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
import pytest
import typer.main
from hypothesis import HealthCheck, settings

from fedkd._utils import plugins
from fedkd._utils.arrays import Float64Array
from fedkd._utils.garbage_collection import tune_gc
from fedkd.federation.protocol.prediction_reader import TeacherPredictions
from fedkd.generators.base import DEFAULT_PERTURBATION
from tests import quick
from tests.gpu import isolation
from tests.subprocess_site import seeded_secrets

if TYPE_CHECKING:
    from fedkd.federation.run_directory import RunDirectory

MakePredictions = Callable[..., TeacherPredictions]

SHARED = Path(__file__).resolve().parents[2] / "shared" / "data"
if SHARED.is_dir():
    os.environ.setdefault("FEDKD_DATA", str(SHARED))
# Cache hits would make comparisons between runs vacuous. Tests of the cache opt in.
os.environ["FEDKD_CACHE"] = "off"
# Tests patch code in this process, and run side by side. Those of workers set `run.n_jobs`.
os.environ.setdefault("FEDKD_N_JOBS", "1")
os.environ.setdefault("HF_HUB_OFFLINE", "1")
# Thread synchronization makes these small models four times slower.
os.environ.setdefault("OMP_NUM_THREADS", "1")
tune_gc()
# Hypothesis's time limits fail on a busy machine, above all while it fills an empty cache.
settings.register_profile("explore", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.register_profile("reproducible", settings.get_profile("explore"), derandomize=True)
settings.load_profile("reproducible")
seeded_secrets.install()
object.__setattr__(DEFAULT_PERTURBATION, "key", bytes(range(32)))  # It was drawn on import.
# Typer would build all commands for each of several hundred calls, in a quarter of a second.
typer.main.get_command = cache(typer.main.get_command)
SUBPROCESS_SITE = str(Path(__file__).with_name("subprocess_site"))
os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [os.getenv("PYTHONPATH"), SUBPROCESS_SITE]))

BLANK = '<svg viewBox="0 0 1 1"></svg>'
TESTS_OF_CHARTS = (
    "tests/app/report/",
    "tests/app/audit/test_audit_run.py",
    "tests/app/prepare/test_unlabeled.py",
    "tests/app/cli/test_inspection.py",
    "tests/data/test_bins.py",
    "tests/app/run/test_cross_validation.py",
    "tests/models/personalization/test_blend.py",
    "tests/distillation/test_personalize.py",
    "tests/app/baselines/test_client_models.py",
    "tests/app/baselines/test_site_warnings.py",
    "tests/end_to_end/test_rounds.py",
    "tests/end_to_end/test_without_test_set.py",
    "tests/topics/test_report.py",
    "tests/benchmarks/test_benchmarks.py",
    "tests/app/cli/test_cli.py",
    "tests/test_docs.py",
    "tests/benchmarks/test_full_benchmark.py",
)
LONGEST_FILES = (
    "tests/end_to_end/test_remote.py",
    "tests/end_to_end/test_ray_cluster.py",
    "tests/flower/test_example_app.py",
    "tests/end_to_end/test_ray.py",
    "tests/end_to_end/test_wheel.py",
    "tests/test_docs.py",
    "tests/app/audit/test_audit_run.py",
    "tests/models/test_onnx_export.py",
    "tests/app/sweep/test_run.py",
    "tests/models/training/test_hardware.py",
    "tests/gpu/",
    "tests/end_to_end/",
    "tests/app/deploy/",
    "tests/topics/",
)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--quick", action="store_true", help="run only what tests/quick.py selects")


def pytest_configure(config: pytest.Config) -> None:
    """Collect only the files with quick tests, since importing all others takes long."""
    if config.getoption("quick") and config.args_source != config.ArgsSource.ARGS:
        config.args = [str(config.rootpath / path) for path in (*quick.CORE, *quick.OTHER_FILES)]


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Select the quick tests, or put the longest files first so that workers finish together."""
    if config.getoption("quick"):
        config.hook.pytest_deselected(items=[item for item in items if not quick.is_quick(item)])
        items[:] = filter(quick.is_quick, items)
        return
    items.sort(key=lambda item: [not item.nodeid.startswith(path) for path in LONGEST_FILES])


def pytest_collection_finish() -> None:
    """Avoid repeated work in the libraries that the test modules have imported."""
    gc.freeze()  # The modules and test items live until the end.
    # Each ONNX export would load the same list of PyTorch's operators dozens of times.
    export = sys.modules.get("torch._export.utils")
    if hasattr(export, "_materialize_cpp_cia_ops"):
        export._materialize_cpp_cia_ops = cache(export._materialize_cpp_cia_ops)


def pytest_unconfigure() -> None:
    gc.unfreeze()  # Triton would print its frozen objects as leaks.


def seed_global_generators() -> None:
    random.seed(0)
    np.random.seed(0)
    if torch := sys.modules.get("torch"):
        torch.default_generator.manual_seed(0)


def pytest_collectstart() -> None:
    """Seed the constants of each test module."""
    seed_global_generators()


@pytest.hookimpl(wrapper=True)
def pytest_fixture_setup(fixturedef):
    """Seed each fixture by itself, so that it does not matter which test requests it first."""
    seed_global_generators()
    with seeded_secrets.seeded(fixturedef.argname):
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item):
    with quick.refuse_unmarked_runs(item):
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item):
    """Give a test the same noise in every session, whichever tests ran before it."""
    seed_global_generators()
    with seeded_secrets.seeded(item.name):
        return (yield)


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem):
    """Replace the call of a test that is marked ``gpu`` with its outcome in a child process."""
    if not isolation.is_delegated(pyfuncitem):
        return None
    isolation.report_outcome(pyfuncitem)
    return True


@pytest.fixture(scope="session")
def completed_run(tmp_path_factory: pytest.TempPathFactory) -> RunDirectory:
    """A completed run of the small scenario with honest clients and no injected faults.

    The directory is shared by all tests. Copy it before modifying it.
    """
    from tests.end_to_end.small import run, small  # Importing torch takes seconds.

    return run(small(tmp_path_factory.mktemp("completed_run")))


@pytest.fixture(scope="session")
def brief_run(tmp_path_factory: pytest.TempPathFactory) -> RunDirectory:
    """Like ``completed_run``, for the cheaper scenario ``brief``."""
    from tests.end_to_end.small import brief, run

    return run(brief(tmp_path_factory.mktemp("brief_run")))


@pytest.fixture(scope="session")
def public_run(tmp_path_factory: pytest.TempPathFactory) -> RunDirectory:
    """Like ``completed_run``, but with real public samples instead of synthetic ones."""
    from tests.end_to_end.small import run, small

    return run(small(tmp_path_factory.mktemp("public_run"), public=True))


@pytest.fixture(scope="session", autouse=True)
def immediate_retries() -> Iterator[None]:
    """Do not wait before repeating a request to a client."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("server.requests.BACKOFF_SECONDS", 0.0)
        yield


@pytest.fixture(autouse=True)
def reset_logging() -> Iterator[None]:
    """Undo the logging setup of in-process CLI commands, whose stream closes with the test."""
    yield
    for logger in map(logging.getLogger, ("fedkd", "clients", "server")):
        logger.handlers, logger.propagate = [], True
        logger.setLevel(logging.NOTSET)


@pytest.fixture(scope="module", autouse=True)
def forget_patching_plugins() -> Iterator[None]:
    """Unload the plugins that act by side effects, once their tests are done.

    They are part of every cache key of this process.
    """
    yield
    for path, plugin in list(plugins._plugins.items()):
        if plugin.is_patch:
            del plugins._plugins[path]


def save_blank(_, file, **__):
    file.write_text(BLANK) if isinstance(file, Path) else file.write(BLANK)


@pytest.fixture(scope="module", autouse=True)
def blank_charts_by_default(request):
    """Apply ``blank_charts`` to the tests and module fixtures outside ``TESTS_OF_CHARTS``."""
    with pytest.MonkeyPatch.context() as patch:
        if not request.node.nodeid.startswith(TESTS_OF_CHARTS):
            patch.setattr("matplotlib.figure.Figure.savefig", save_blank)
        yield


@pytest.fixture
def blank_charts(monkeypatch):
    """Build the figures of reports, but skip matplotlib's layout and rendering, which are slow."""
    monkeypatch.setattr("matplotlib.figure.Figure.savefig", save_blank)


@pytest.fixture
def announced(monkeypatch):
    """Preview each run of ``fit`` and ``run``, and fail if its ledger has any other release."""
    from fedkd.app.run import runner
    from fedkd.app.run.task_type import make_plan
    from tests.announcements import assert_announced

    run_scenario = runner.run_scenario
    plans = []

    def preview_and_run(scenario, **options):
        plans.append(make_plan(scenario))
        results = run_scenario(scenario, **options)
        assert_announced(plans[-1], results.seeds[0])
        return results

    monkeypatch.setattr(runner, "run_scenario", preview_and_run)
    yield
    assert plans


@pytest.fixture
def secret_noise(monkeypatch):
    """Let the secrets of simulated clients decide their noise, as they do outside of tests."""
    monkeypatch.setattr(seeded_secrets.NoiseKey, "with_secret", seeded_secrets.WITH_SECRET)


@pytest.fixture
def real_data() -> Path:
    """The directory of real datasets. The test is skipped if it does not exist."""
    folder = Path(os.environ.get("FEDKD_DATA", ""))
    if not os.environ.get("FEDKD_DATA") or not folder.is_dir():
        pytest.skip("FEDKD_DATA is not set to a dataset directory")
    return folder


@pytest.fixture
def make_predictions(tmp_path: Path) -> MakePredictions:
    """Return a factory that saves probabilities (num_teachers, num_samples, num_classes)."""
    counter = count()

    def make(
        probs: Float64Array,
        sizes: Float64Array | None = None,
        bias: Float64Array | None = None,
    ) -> TeacherPredictions:
        num_teachers, num_samples, num_classes = probs.shape
        folder = tmp_path / f"predictions-{next(counter)}"
        names = tuple(f"client-{k:03d}" for k in range(num_teachers))
        for name, client_probs in zip(names, probs, strict=True):
            (folder / name).mkdir(parents=True)
            np.save(folder / name / "probs.npy", client_probs.astype(np.float32, order="C"))
        return TeacherPredictions(
            folder=folder,
            clients=names,
            num_samples=num_samples,
            num_classes=num_classes,
            client_sizes=np.ones(num_teachers) if sizes is None else sizes,
            bias=bias,
        )

    return make


@pytest.fixture
def noisy_label(monkeypatch):
    """Register the custom privacy mechanism "noisy-label" in this process."""
    from fedkd.federation.privacy.mechanisms import MECHANISMS

    monkeypatch.setitem(MECHANISMS.builtin_paths, "noisy-label", "tests.noisy_label:NoisyLabel")


@pytest.fixture
def hard_labels(monkeypatch):
    """Register the custom mechanism "hard-labels", which has no guarantee, in this process."""
    from fedkd.federation.privacy.mechanisms import MECHANISMS

    monkeypatch.setitem(MECHANISMS.builtin_paths, "hard-labels", "tests.hard_labels:HardLabels")


@pytest.fixture
def unlimited_mean_weights(monkeypatch):
    """Only clip instance weights, like clients that cannot see each other's under their masks."""
    monkeypatch.setattr(
        "fedkd.aggregation.instance_weights.limit_mean_weights", lambda weights: weights
    )
    monkeypatch.setattr(
        "fedkd.aggregation.instance_weights.discount_unsupported", lambda _, same: same
    )


@pytest.fixture
def small_clusters(request, monkeypatch):
    """Shrink the dataset ``generated:clusters``, unless the test is marked ``full_clusters``.

    Checking its 20 columns in 20 domains and scoring its 2,000 test rows takes longer than a small
    algorithm does. Use this fixture if the accuracy of the models does not matter.
    """
    from fedkd.data.readers import vectors
    from fedkd.data.split import federated_data

    if not request.node.get_closest_marker("full_clusters"):
        monkeypatch.setattr(vectors, "NUM_FEATURES", 2)
        monkeypatch.setattr(vectors, "NUM_CLUSTERS", 6)
        monkeypatch.setattr(vectors, "CLUSTER_SPLITS", {"train": 800, "test": 100, "transfer": 200})
        # Splits are cached by the dataset's name, so this test must not share them with others.
        monkeypatch.setattr(federated_data, "_split", cache(federated_data._split.__wrapped__))


@pytest.fixture(scope="module")
def few_test_texts():
    """Give ``generated:moods`` 200 test samples instead of 1,000, in all tests of a module.

    Clients send their test predictions in chunks too, so with small chunks, these make up most of
    a run's messages. The module must not use the shared runs, such as ``completed_run``.
    """
    from fedkd.data.readers import generated
    from fedkd.data.split import federated_data

    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(generated.SPLIT_SIZES, "test", 200)
        patch.setattr(generated, "_generate", cache(generated._generate.__wrapped__))
        patch.setattr(federated_data, "_split", cache(federated_data._split.__wrapped__))
        yield
