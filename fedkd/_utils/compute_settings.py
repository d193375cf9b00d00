"""The active device, thread and reproducibility settings."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, Literal

from pydantic import Field

from fedkd._utils.gpus import cuda_problem, cuda_works, warn_of_unusable_gpu
from fedkd.config import BaseConfig, PositiveInt
from fedkd.errors import ScenarioError

if TYPE_CHECKING:
    import torch


class RuntimeConfig(BaseConfig):
    """Device, CPU threads and reproducibility of training and inference."""

    device: Literal["auto", "cpu", "cuda", "mps"] = Field(
        "auto",
        description="Device of transformers, encoders and topic models. 'auto' uses FEDKD_DEVICE "
        "if that variable is set, or else the first of CUDA, MPS and the CPU that works. "
        "On a Ray cluster that starts without a GPU node, 'cuda' asks the autoscaler for one.",
    )
    threads: PositiveInt | None = Field(
        None,
        description="CPU threads per large model; small models use one. Defaults to "
        "OMP_NUM_THREADS or the available cores, divided among the workers of `n_jobs`, and to 1 "
        "with `deterministic`.",
    )
    deterministic: bool = Field(
        False,
        description="Use deterministic algorithms and, by default, float32 and one thread. All "
        "backends then give identical students on the same type of CPU.",
    )

    @property
    def numerics(self) -> RuntimeConfig:
        """The settings that identify a result. Threads only count if it must be reproducible."""
        threads = (self.threads or 1) if self.deterministic else None
        return RuntimeConfig(device=self.device, threads=threads, deterministic=self.deterministic)


RUNTIME: ContextVar[RuntimeConfig | None] = ContextVar("runtime", default=None)
NUM_WORKERS = ContextVar("num_workers", default=1)  # local ones that share this machine's cores


def current_runtime() -> RuntimeConfig:
    """Return the hardware settings of the active run, or the defaults."""
    return RUNTIME.get() or RuntimeConfig()


@contextmanager
def use_runtime(config: RuntimeConfig) -> Iterator[None]:
    """Activate hardware settings. An outer context wins, so a resumed run can change them."""
    with RUNTIME.set(RUNTIME.get() or config):
        yield


def default_device() -> torch.device:
    """Resolve ``run.device``, or raise :class:`ScenarioError` if it is unavailable.

    This starts CUDA, so only call it for a model that can compute on a GPU.
    """
    import torch  # noqa: PLC0415 (slow to import)

    key, name = requested_device()
    if name == "cpu":
        return torch.device(name)
    works = {"cuda": cuda_works(), "mps": torch.mps.is_available(), "cpu": True}
    available = [kind for kind in works if works[kind]]
    # Ray's driver and CPU tasks do not see the GPUs, which are reserved for other tasks.
    on_ray = getattr(current_runtime(), "backend", None) == "ray"
    is_unreserved = on_ray and name == "cuda" and not os.environ.get("CUDA_VISIBLE_DEVICES")
    if name not in ("auto", *available) and not is_unreserved:
        message = f"$key is $value, but PyTorch can only use {' or '.join(available)} here."
        problem = cuda_problem() if name == "cuda" else None
        raise ScenarioError(message, key=key, value=name, hint=problem or "Set it to 'auto'.")
    if available == ["cpu"]:
        warn_of_unusable_gpu()
    return torch.device(name if name in available else available[0])


def expected_device_type() -> str:
    """Return the type of :func:`default_device` if any GPU works, without computing on one."""
    import torch  # noqa: PLC0415 (slow to import)

    _, name = requested_device()
    kinds = ("cuda", "mps") if name == "auto" else {name} & {"cuda", "mps"}
    return next((kind for kind in kinds if getattr(torch, kind).is_available()), "cpu")


def check_device() -> None:
    """Raise :class:`ScenarioError` if the device is unavailable, which only a GPU can be."""
    if requested_device()[1] not in ("auto", "cpu"):
        default_device()


def requested_device() -> tuple[str, str]:
    """Return the setting that selects the device, and its value."""
    name = str(current_runtime().device)
    if name == "auto":
        return "FEDKD_DEVICE", os.environ.get("FEDKD_DEVICE") or name
    return "run.device", name
