"""The ``[faults]`` table: fault injection for simulated clients."""

from typing import Annotated, Literal, get_args

from pydantic import Field

from fedkd.config import BaseConfig

FaultKind = Literal[
    "drop", "delay", "crash-before", "crash-after", "corrupt", "nan", "replay", "oversize"
]
FaultStage = Literal["describe", "train", "predict", "bias", "evaluate", "follow_up"]
# Follow-up requests are opt-in, since most methods send none.
_DEFAULT_STAGES: tuple[FaultStage, ...] = ("describe", "train", "predict", "bias", "evaluate")


class FaultsConfig(BaseConfig):
    """Random faults injected into the replies of simulated clients."""

    rate: Annotated[float, Field(ge=0, le=1)] = Field(
        0.0, description="Probability of injecting a fault into a client's reply."
    )
    kinds: tuple[FaultKind, ...] = Field(
        get_args(FaultKind), description="Fault types to inject, sampled uniformly."
    )
    stages: tuple[FaultStage, ...] = Field(
        _DEFAULT_STAGES, description="Protocol stages in which faults are injected."
    )
    clients: tuple[str, ...] | None = Field(
        None, description="Names of the clients to inject faults into. Defaults to all."
    )

    @property
    def always_fails(self) -> bool:
        """Whether faulty clients fail a required request no matter how often it is retried."""
        harmless = {"delay", "replay"}  # a late reply may still come in time
        required = {"describe", "train", "predict"}
        return (
            self.rate == 1 and not harmless & set(self.kinds) and bool(required & set(self.stages))
        )
