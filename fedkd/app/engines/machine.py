"""This machine's cores, memory and GPUs, as far as the models of a scenario can use them."""

import sys
from dataclasses import dataclass
from pathlib import Path

from fedkd._utils.compute_settings import default_device, use_runtime
from fedkd._utils.files import read_json_or_none
from fedkd._utils.gpus import free_gpu_memory, gpu_names
from fedkd._utils.resource_limits import granted_cores, memory_limit
from fedkd.app.scenario.config import AnyScenario, TopicScenario
from fedkd.models import MODELS
from fedkd.models.spec import ModelSpec, teacher_tables
from fedkd.topics.config import encoder_names

MPS = "Apple GPU"
_GPU_DRIVERS = ("/dev/nvidiactl", "/dev/kfd", "/dev/dxg")  # NVIDIA, AMD, WSL


@dataclass(frozen=True)
class MachineResources:
    """A machine's number of CPU cores, GPU names, and bytes of memory and of free GPU memory."""

    cores: int
    gpus: tuple[str, ...]
    memory: float
    gpu_memory: float = 0

    def as_node(self) -> dict[str, float]:
        """Return the amounts under Ray's names."""
        return {"CPU": self.cores, "GPU": len(self.gpus), "memory": self.memory}


def detect_resources(scenario: AnyScenario | None = None) -> MachineResources:
    """Detect this process's resources. It only looks for GPUs if a scenario can use them."""
    gpus = _find_gpus(scenario) if scenario and _may_have_gpu() else ()
    gpu_memory = free_gpu_memory() if gpus else 0
    return MachineResources(granted_cores(), gpus, memory_limit(), gpu_memory)


def _may_have_gpu() -> bool:
    """Rule out a GPU without importing PyTorch, which ``fedkd check`` otherwise does not need."""
    return sys.platform == "darwin" or has_gpu_driver() or "torch" in sys.modules


def has_gpu_driver() -> bool:
    """Return whether this machine has the driver of a GPU that workers can use."""
    return any(Path(file).exists() for file in _GPU_DRIVERS)


def _find_gpus(scenario: AnyScenario) -> tuple[str, ...]:
    run = scenario.run
    if run.is_deployed:
        return ()
    if run.backend == "ray":
        tables = (run.resources, run.resources.teacher, run.resources.student)
        reserves = any(table.num_gpus for table in (*tables, *run.resources.models.values()))
        # A teacher function gets a GPU from Ray, in case it uses one.
        has_function = run.device == "auto" and has_model(scenario, "callable")
        if reserves or has_function or run.device == "cuda":
            return gpu_names()
    if run.device == "cpu" or not uses_device(scenario):
        return ()
    with use_runtime(run):
        kind = default_device().type
    # Ray cannot hide Apple's GPU from a task, so all tasks share it without a reservation.
    if kind == "mps" and run.backend == "inline":
        return (MPS,)
    return gpu_names() if kind == "cuda" else ()


def scenario_models(scenario: AnyScenario) -> list[ModelSpec]:
    """Return the student and all teachers of a classification scenario."""
    if isinstance(scenario, TopicScenario):
        return []
    teachers = (teacher_tables(experiment.plan.teacher) for experiment in scenario.experiments)
    return [scenario.student, *(table for tables in teachers for table in tables.values())]


def has_model(scenario: AnyScenario, kind: str) -> bool:
    """Return whether the student or any teacher is of this type."""
    return any(model.settings.get("model") == kind for model in scenario_models(scenario))


def uses_device(scenario: AnyScenario) -> bool:
    """Return whether any model computes on ``run.device``. Small ones always use the CPU."""
    if isinstance(scenario, TopicScenario):
        is_neural = scenario.plan.algorithm.name != "topic-clusters"
        return is_neural or bool(encoder_names(scenario.topics))
    return any(map(model_uses_device, scenario_models(scenario)))


def model_uses_device(model: ModelSpec) -> bool:
    """Return whether a model computes on ``run.device``."""
    kind = model.settings.get("model")
    if kind == "callable":  # The function chooses its own device.
        return False
    if kind == "frozen":
        path = Path(model.settings.get("name", ""))
        if path.is_file():  # a scikit-learn pipeline
            return False
        kind = (read_json_or_none(path / "fedkd.json") or {}).get("kind", kind)
    model_class = MODELS.find(str(kind))
    return not (model_class and model_class.cpu_only) or bool(model.added_encoder)
