"""The scenario's ``[faults]`` table: what clients do wrong on purpose."""

from __future__ import annotations

from typing import Annotated, Literal, get_args

from pydantic import Field

from fedkd.requests import FaultStage
from fedkd.scenario.base import BaseConfig

FaultKind = Literal[
    "drop", "delay", "crash-before", "crash-after", "corrupt", "nan", "replay", "oversize"
]
# Follow-up questions are left out unless they are named: most methods ask none. "bias" includes
# the density ratios.
_USUAL: tuple[FaultStage, ...] = ("describe", "train", "predict", "bias", "evaluate")


class FaultsConfig(BaseConfig):
    """Faults that simulated clients commit on purpose, drawn at random."""

    seed: Annotated[int, Field(ge=0)] = Field(0, description="another seed draws other faults")
    rate: Annotated[float, Field(ge=0, le=1)] = Field(
        0.0, description="share of replies that are faulty"
    )
    kinds: tuple[FaultKind, ...] = Field(
        get_args(FaultKind), description="kinds of fault, equally likely"
    )
    stages: tuple[FaultStage, ...] = Field(
        _USUAL, description="kinds of request whose replies may be faulty"
    )
    clients: tuple[str, ...] | None = Field(
        None, description="names of faulty clients; all when absent"
    )
    delay: Annotated[float, Field(ge=0)] = Field(
        0.5, description="seconds that a delayed reply waits"
    )

    @property
    def always_fails(self) -> bool:
        """Whether a faulty client gives no usable reply, however often it is asked."""
        harmless = {"delay", "replay"}  # a late reply may still come in time
        asked = {"describe", "train", "predict"}
        return self.rate == 1 and not harmless & set(self.kinds) and bool(asked & set(self.stages))
