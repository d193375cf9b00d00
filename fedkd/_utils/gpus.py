"""Whether CUDA works in this process, and which GPUs it has.

Asking starts CUDA, which takes memory on the GPU, and which a forked process then cannot use. So
only ask for a model that would compute there.
"""

import os
import sys
from contextlib import suppress
from functools import cache

from fedkd._utils.logs import warn_all
from fedkd.errors import Notice

# PyTorch's build for the oldest CUDA runs with every driver of CUDA 12, and on V100 and older GPUs.
_OLDEST_BUILD = "https://download.pytorch.org/whl/cu126"


def cuda_works() -> bool:
    """Return whether PyTorch finds a CUDA GPU and can run a kernel on it."""
    import torch  # noqa: PLC0415  # slow to import

    return torch.cuda.is_available() and _try_kernel() is None


def cuda_problem() -> str | None:
    """Say why PyTorch cannot use this machine's GPU, and what helps. None if there is no GPU."""
    import torch  # noqa: PLC0415  # slow to import

    if torch.cuda.is_available():
        return _try_kernel()
    if not torch.cuda.device_count():  # The count includes GPUs whose driver CUDA cannot use.
        return None
    return f"The GPU's driver is too old for this PyTorch, or does not start. {_advise_build()}"


@cache  # once per process, since every model asks for its device
def warn_of_unusable_gpu() -> None:
    """Warn if models compute on the CPU although the machine has a GPU."""
    if problem := cuda_problem():
        text = f"Computing on the CPU. {problem} To hide this warning, set FEDKD_DEVICE=cpu."
        warn_all([Notice(text, code="unusable_gpu")])


@cache  # A model must not change its device in the middle of a run.
def _try_kernel() -> str | None:
    """Return None if a kernel runs, or else the cause and its remedy."""
    import torch  # noqa: PLC0415  # slow to import

    try:
        torch.ones(1, device="cuda").add(1).item()  # Reading the value waits for any error.
    except Exception as error:  # PyTorch has several types for a CUDA that does not start.
        cause = str(error).partition("\n")[0].partition(". ")[0].rstrip(".")
        if "out of memory" in cause or "busy" in cause:
            return f"Other processes occupy the GPU ({cause}). End them, and restart Python."
        if "forked" in cause:
            return "A forked process cannot use its parent's CUDA. Use the start method 'spawn'."
        return f"This PyTorch cannot compute on the GPU ({cause}). {_advise_build()}"
    return None


def _advise_build() -> str:
    import torch  # noqa: PLC0415  # slow to import

    if not (torch.version.cuda or "").startswith("13."):
        return "Install the build that https://pytorch.org/get-started/locally/ lists for this GPU."
    package = f"torch=={torch.__version__.partition('+')[0]}"
    return (
        "For a driver or GPU from before CUDA 13, install the build for CUDA 12.6: "
        f"`pip install --force-reinstall {package} --index-url {_OLDEST_BUILD}`."
    )


def gpu_names() -> tuple[str, ...]:
    """Return the name of each CUDA GPU that this process can use."""
    import torch  # noqa: PLC0415  # slow to import

    count = torch.cuda.device_count() if cuda_works() else 0
    return tuple(map(torch.cuda.get_device_name, range(count)))


def free_gpu_memory() -> int:
    """Return the first GPU's free bytes, up to the size of the smallest, or 0 without one."""
    import torch  # noqa: PLC0415  # slow to import

    with suppress(RuntimeError, AssertionError):  # The latter is that of a build without CUDA.
        if cuda_works():
            # Asking for another GPU's free memory would start CUDA on it.
            gpus = map(torch.cuda.get_device_properties, range(torch.cuda.device_count()))
            return int(min(torch.cuda.mem_get_info()[0], *(gpu.total_memory for gpu in gpus)))
    return 0


def is_gpu_occupied() -> bool:
    """Return whether this process has a GPU on which CUDA does not start, as if that is full."""
    import torch  # noqa: PLC0415  # slow to import

    return torch.cuda.is_available() and not cuda_works()


def select_gpu(index: int) -> dict[str, str]:
    """Return the variable with which a new process sees only the GPU that is ``cuda:index`` here.

    A scheduler may have granted only some of the machine's GPUs, by their numbers or UUIDs.
    """
    is_rocm = "HIP_VISIBLE_DEVICES" in os.environ  # ROCm reads CUDA's variable if it has none.
    variable = "HIP_VISIBLE_DEVICES" if is_rocm else "CUDA_VISIBLE_DEVICES"
    visible = os.environ.get(variable)
    return {variable: visible.split(",")[index].strip() if visible else str(index)}


def release_gpu() -> bool:
    """Free unused memory for other processes on the GPU, and tell whether CUDA still works.

    This collects no garbage, which takes longer than a small task. Models leave the GPU when they
    have computed.
    """
    torch = sys.modules.get("torch")
    if torch is not None and torch.cuda.is_initialized():
        try:
            torch.cuda.synchronize()
            torch.cuda.empty_cache()
        except RuntimeError:  # After a failed kernel, every CUDA call of the process fails.
            return False
    return True


def memory_of_others() -> tuple[int, int]:
    """Return the bytes that other processes hold on the GPU and its total, or zeros if unknown."""
    import torch  # noqa: PLC0415  # slow to import

    with suppress(RuntimeError):
        if torch.cuda.is_initialized():  # type: ignore[no-untyped-call]  # untyped in PyTorch
            free, total = torch.cuda.mem_get_info()
            return total - free - torch.cuda.memory_reserved(), total
    return 0, 0


os.register_at_fork(after_in_child=_try_kernel.cache_clear)
