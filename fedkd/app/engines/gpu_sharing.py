"""How many models compute on one GPU at once, in local workers and on Ray.

Python launches each kernel, so one process keeps a large GPU busy for only a part of the time. The
rule here estimates how many fit. If memory runs out nevertheless, the engines halve that number and
repeat the task. No result depends on it.
"""

from contextlib import suppress

from fedkd._utils.files import list_files
from fedkd.app.engines.machine import model_uses_device, scenario_models
from fedkd.app.scenario.config import AnyScenario
from fedkd.errors import FedkdError
from fedkd.models import is_fine_tuned, parse_teacher
from fedkd.models.spec import ModelSpec

WORKER_BYTES = 1.5e9  # CUDA's own, the frozen layers' cache, and any small model
# In units of a checkpoint's size. Training has weights, gradients, Adam's moments and the best
# weights, and BERT's activations for 16 texts of 512 tokens are as large as six or seven more.
TRAINING_COPIES = 12
INFERENCE_COPIES = 3  # Weights in half precision are doubled by default.
MAX_MODELS_PER_GPU = 16
_LIBRARIES = ("fedkd.models.hf.transformer", "transformers.modeling_utils", "sentence_transformers")
_UNKNOWN_SIZE = ("module", "callable")  # The user's code may allocate anything.


def models_per_gpu(model_bytes: float | None, gpu_bytes: float) -> int:
    """Return how many models share a GPU by default.

    Args:
        model_bytes: The result of :func:`largest_model_bytes`.
        gpu_bytes: The GPU's free memory.

    Example:
        >>> [models_per_gpu(size, 16e9) for size in (1e9, 5e9, 50e9, None)]
        [6, 2, 1, 1]
    """
    if model_bytes is None:
        return 1
    return max(min(int(gpu_bytes / (WORKER_BYTES + model_bytes)), MAX_MODELS_PER_GPU), 1)


def gpu_fraction(count: int) -> float:
    """Return the ``num_gpus``, in Ray's steps of 0.0001, that puts ``count`` tasks on a GPU."""
    return 1 if count <= 1 else 10_000 // count / 10_000


def largest_model_bytes(scenario: AnyScenario) -> float | None:
    """Estimate the GPU memory of a scenario's largest model, or return None if that is unknown."""
    models = scenario_models(scenario)
    if any(model.model in _UNKNOWN_SIZE or model.settings.get("device_map") for model in models):
        return None
    with suppress(FedkdError):  # The run's checks report a missing checkpoint.
        return max(map(_model_bytes, filter(model_uses_device, models)), default=0)
    return None


def slow_imports(scenario: AnyScenario) -> tuple[str, ...]:
    """Return the modules that a scenario's GPU workers should import before their first task."""
    models = filter(model_uses_device, scenario_models(scenario))
    return _LIBRARIES if any(model.settings.get("name") for model in models) else ()


def _model_bytes(model: ModelSpec) -> int:
    files = list_files(parse_teacher(model, "teacher").files()).values()
    # A directory may have the same weights in both formats.
    size = max(
        sum(file.stat().st_size for file in files if file.suffix == suffix)
        for suffix in (".safetensors", ".bin")
    )
    return size * (TRAINING_COPIES if is_fine_tuned(model) else INFERENCE_COPIES)
