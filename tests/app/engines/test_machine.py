"""A machine's GPU never breaks a run that does not need it, and a broken one says what helps."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch

from fedkd._utils import gpus
from fedkd._utils.compute_settings import RuntimeConfig, default_device, use_runtime
from fedkd._utils.files import read_json, write_json
from fedkd.app.engines import ray as ray_engine
from fedkd.app.engines.machine import detect_resources, uses_device
from fedkd.app.engines.placement import plan_placement
from fedkd.app.engines.ray_cluster import has_cuda
from fedkd.app.run.runner import start_workers
from fedkd.errors import FedkdWarning, ModelError, ScenarioError
from fedkd.federation.tasks import ENGINE, use_engine
from fedkd.models.hardware import explain_out_of_memory
from tests.end_to_end.small import run, small
from tests.errors import raises

DEEP = {"model": "transformer", "num_layers": 1}
NO_KERNEL = "CUDA error: no kernel image is available for execution on the device\nMore advice."


@pytest.fixture
def card(monkeypatch):
    """A working GPU, in a PyTorch for CUDA 13. ``card.kernel`` stands for any use of it."""
    card = SimpleNamespace(has_driver=True, kernel=Mock())
    ones = torch.ones

    def allocate(*shape, **options):
        return card.kernel() if options.get("device") == "cuda" else ones(*shape, **options)

    monkeypatch.delenv("FEDKD_DEVICE", raising=False)
    monkeypatch.setattr(torch, "ones", allocate)
    monkeypatch.setattr(torch.version, "cuda", "13.2")
    monkeypatch.setattr(torch.mps, "is_available", lambda: False)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: card.has_driver)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 1)
    monkeypatch.setattr(torch.cuda, "get_device_name", lambda _: card.kernel() and "T4")
    caches = (gpus._try_kernel, gpus.warn_of_unusable_gpu)
    for function in caches:
        function.cache_clear()
    yield card
    for function in caches:
        function.cache_clear()


@pytest.mark.filterwarnings("error:Computing on the CPU")
@pytest.mark.parametrize(
    ("has_driver", "deterministic"),
    [(True, True), pytest.param(False, False, marks=pytest.mark.slow)],
)
def test_small_models_leave_the_gpu_alone(has_driver, deterministic, card, tmp_path):
    card.has_driver = has_driver
    scenario = small(tmp_path, public=True)
    settings = scenario.run.model_copy(update={"deterministic": deterministic})
    folder = run(scenario.model_copy(update={"run": settings}))
    assert read_json(folder.root / "environment.json")["device"] == "cpu"
    assert not card.kernel.called


def test_only_deep_models_with_a_gpu_as_their_device_look_for_one(card, tmp_path, monkeypatch):
    assert detect_resources(small(tmp_path, student=DEEP, run={"device": "cpu"})).gpus == ()
    with monkeypatch.context() as patch:
        patch.setenv("FEDKD_DEVICE", "cpu")
        assert detect_resources(small(tmp_path, student=DEEP)).gpus == ()
    assert detect_resources(small(tmp_path, run={"backend": "ray"})).gpus == ()
    assert not card.kernel.called
    assert plan_placement(small(tmp_path, student=DEEP)).endswith("1 × T4")


@pytest.mark.parametrize(("kind", "expected"), [("", False), ("mlp", False), ("transformer", True)])
def test_frozen_teacher_uses_the_device_of_what_was_saved(kind, expected, tmp_path):
    path = tmp_path / "saved"
    write_json(path / "fedkd.json" if kind else path, {"kind": kind})  # A file is a pipeline.
    teacher = {"model": "frozen", "name": str(path)}
    assert uses_device(small(tmp_path, public=True, teacher=teacher)) == expected


@pytest.mark.parametrize(
    ("error", "remedy"),
    [
        (None, "whl/cu126"),
        (NO_KERNEL, "whl/cu126"),
        ("CUDA error: out of memory", "Other processes"),
        ("Cannot re-initialize CUDA in forked subprocess. To use CUDA...", "spawn"),
    ],
)
def test_unusable_gpu_gives_way_to_the_cpu_unless_it_is_required(error, remedy, card):
    card.has_driver = error is not None
    card.kernel.side_effect = RuntimeError(error)
    with pytest.warns(FedkdWarning, match=remedy) as caught:
        assert [default_device().type for _ in "12"] == ["cpu", "cpu"]
    assert [warning.message.code for warning in caught] == ["unusable_gpu"]
    assert card.kernel.call_count == card.has_driver
    with (
        use_runtime(RuntimeConfig(device="cuda")),
        raises(ScenarioError, key="run.device", mentions=remedy),
    ):
        default_device()


@pytest.mark.parametrize(("free", "is_shared"), [(1e9, True), (14e9, False)])
def test_lack_of_memory_names_the_processes_that_hold_it(free, is_shared, monkeypatch):
    monkeypatch.setattr(torch.cuda, "is_initialized", lambda: True)
    monkeypatch.setattr(torch.cuda, "mem_get_info", lambda: (free, 16e9))
    monkeypatch.setattr(torch.cuda, "memory_reserved", lambda: 1e9)
    with pytest.raises(ModelError) as caught, explain_out_of_memory("model.batch_size"):
        raise torch.OutOfMemoryError("CUDA out of memory.")
    assert ("14.0" in str(caught.value)) == is_shared


@pytest.mark.parametrize(
    ("chip", "expected"), [("M1", False), ("M3-Pro", False), ("M60", True), ("A100", True)]
)
def test_apple_silicon_is_no_gpu_to_reserve(chip, expected):
    assert has_cuda({"CPU": 8, "GPU": 1, f"accelerator_type:{chip}": 1}) == expected


@pytest.mark.parametrize(
    ("is_private", "has_driver", "expected"),
    [(True, True, True), (True, False, False), (False, False, True)],
)
def test_private_ray_reserves_only_gpus_that_work(
    is_private, has_driver, expected, card, *, tmp_path, monkeypatch
):
    card.has_driver = has_driver
    monkeypatch.setattr(ray_engine, "live_nodes", lambda: {"node": {"GPU": 1}})
    monkeypatch.setattr(ray_engine, "_free_gpu_memory", lambda **_: 7e9)
    scenario = small(tmp_path, student=DEEP, run={"backend": "ray"})
    outer = ray_engine.RayEngine(scenario.run, (), None, is_private, True, None, None)
    with use_engine(outer), start_workers(scenario):
        assert ENGINE.get().has_gpus == expected
        assert ENGINE.get().per_gpu == (4 if expected else 1)
