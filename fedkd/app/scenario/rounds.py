"""The ``[rounds]`` table of a classification scenario, which selects a built-in algorithm."""

from __future__ import annotations

from typing import Any, Literal

from pydantic import Field, model_validator

from fedkd.errors import ScenarioError
from fedkd.federation.rounds import RoundsConfig


class RoundsTable(RoundsConfig):
    """The rounds of a classification run. Without this table, the plan chooses them.

    Anchored teachers start from the student and learn what it gets wrong on their data. The
    clients' held-out loss stops the rounds and calibrates the student, also if there is only one
    round of independent teachers. With a consensus, independent teachers train on each other's soft
    labels between rounds, as in FedMD, FedDF and DS-FL. One-shot teachers predict once, and the
    clients receive nothing.
    """

    protocol: Literal["anchored", "consensus", "one-shot", "votes"] | None = Field(
        None,
        description="What clients receive between rounds: the student, soft labels or nothing. The "
        "default is `anchored`, or `consensus` for FedMD, FedDF and DS-FL, unless another "
        "setting rules it out. `one-shot` is the papers' single round, without validation. Under "
        "DP without public data, the default is `votes`: noisy gradients on the queries.",
    )

    @model_validator(mode="before")
    @classmethod
    def _count_one_shot(cls, values: Any) -> Any:
        if not isinstance(values, dict) or values.get("protocol") != "one-shot":
            return values
        if values.get("count", 1) != 1:
            message = "$key is $value, but the protocol 'one-shot' has one round. Remove either."
            raise ScenarioError(message, key="count", value=values["count"])
        return {**values, "count": 1}
