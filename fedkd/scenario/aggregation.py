"""The scenario's ``[aggregation]`` table: how the teachers' answers are combined into targets."""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import Field

from fedkd.scenario.base import BaseConfig

RobustRule = Literal["none", "median", "trimmed-mean", "geometric-median", "expguard", "agreement"]


class AggregationConfig(BaseConfig):
    """What the server does with the teachers' answers before a method sees them.

    A ``[[method]]`` may differ from the scenario with a table ``aggregation`` of its own, so that
    students of corrected and of uncorrected answers stand side by side.
    """

    prior_correction: Literal["none", "mean-prediction", "bias"] = Field(
        "mean-prediction",
        description="divide each teacher's answers by what it answers anyway: its mean answer on "
        "the transfer set, or its answer to random text (bias)",
    )
    prior_strength: Annotated[float, Field(ge=0, le=1)] | Literal["tuned"] = Field(
        "tuned",
        description="power of that prior from 0 (no correction) to 1 (all of it), or 'tuned': as "
        "large as costs next to no accuracy, judged without labels",
    )
    abstain: Literal["none", "density-ratio"] = Field(
        "none", description="a client counts on a row as far as the row looks like its own ones"
    )
    robust: RobustRule = Field(
        "none",
        description="keeps few bad teachers from doing harm: a median or the mean without the "
        "extremes in place of the weighted mean; less weight for teachers far from the others "
        "(expguard); or none for those that agree with nobody (agreement)",
    )
    max_client_weight: Annotated[float, Field(gt=0, le=1)] = Field(
        1.0,
        description="largest share that a client may weigh by its size; others get the excess",
    )

    def for_method(self, aggregation: AggregationConfig | None) -> AggregationConfig:
        """Return these settings with what a method sets differently."""
        changes = {} if aggregation is None else aggregation.model_dump(exclude_unset=True)
        return AggregationConfig(**(self.model_dump() | changes))
