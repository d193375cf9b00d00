"""The hardware settings of the ``[run]`` table."""

from __future__ import annotations

from contextvars import ContextVar
from typing import Literal

from pydantic import Field

from fedkd.scenario.base import BaseConfig, PositiveInt


class RuntimeConfig(BaseConfig):
    """Device, CPU threads and reproducibility of training and inference."""

    device: Literal["auto", "cpu", "cuda", "mps"] = Field(
        "auto",
        description="Device of transformers, encoders and topic models. 'auto' uses FEDKD_DEVICE "
        "if that variable is set, or else the first available of CUDA, MPS and the CPU.",
    )
    threads: PositiveInt | None = Field(
        None,
        description="CPU threads per large model; small models use one. Defaults to "
        "OMP_NUM_THREADS or the available cores, and to 1 with `deterministic`.",
    )
    deterministic: bool = Field(
        False, description="Use deterministic algorithms and, by default, float32 and one thread."
    )

    @property
    def numerics(self) -> RuntimeConfig:
        """The settings that identify a result. Threads only count if it must be reproducible."""
        threads = (self.threads or 1) if self.deterministic else None
        return RuntimeConfig(device=self.device, threads=threads, deterministic=self.deterministic)


RUNTIME: ContextVar[RuntimeConfig | None] = ContextVar("runtime", default=None)
