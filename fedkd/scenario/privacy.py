"""What a policy and a scenario's ``[privacy]`` table say: mechanism, budget, limits."""

from __future__ import annotations

from typing import Annotated, Any, Literal, Self

from pydantic import Field, field_validator, model_validator

from fedkd.errors import expected
from fedkd.registry import registry_of
from fedkd.requests import REQUESTS, RequestKind
from fedkd.scenario.base import (
    Count,
    Fraction,
    Frozen,
    OpenTable,
    OverrideTable,
    Positive,
    lay_over,
)

Unit = Literal["record", "party"]
Acceptance = Literal["accepts_digest", "accepts_rows", "accepts_student"]  # keys of a policy
MECHANISMS = "fedkd.privacy.mechanisms"


class MechanismSpec(OpenTable):
    """What is done to a teacher, or to each of its answers, before anything leaves."""

    name: str = Field(
        "none", description="a DP mechanism, or an output perturbation without a guarantee"
    )

    @model_validator(mode="after")
    def _check_settings(self) -> Self:
        self.resolve()
        return self

    def resolve(self) -> Any:
        """Return the :class:`~fedkd.privacy.mechanisms.base.Mechanism` that this names."""
        return registry_of(MECHANISMS).parse(self.model_dump(), "mechanism")


class PrivacyPolicy(Frozen):
    """What a party allows: in its own ``policy.toml``, or in a scenario for simulated parties."""

    unit: Unit | None = Field(
        None,
        description="whom epsilon protects, a training record or the whole party; what the "
        "mechanism protects when absent",
    )
    epsilon: Positive | None = Field(
        None, description="privacy budget: the most that all releases together may spend"
    )
    delta: Fraction = Field(
        1e-5, description="the δ of the guarantee; it must lie below 1 / rows of the party"
    )
    words_epsilon: Positive | None = Field(
        None,
        description="budget of the word counts that topic models release, over all runs; it does "
        "not cover what topics answer",
    )
    mechanism: MechanismSpec = Field(default_factory=MechanismSpec)
    # Only the built-in ones: a plugin must be accepted explicitly.
    accepts: tuple[str, ...] = Field(
        (
            "none",
            "dp-sgd",
            "pate",
            "randomised-response",
            "laplace",
            "gaussian",
            "temperature",
            "top-k",
            "rounding",
            "argmax",
        ),
        description="mechanisms that a scenario may ask this party for instead",
    )
    requests: tuple[RequestKind, ...] | None = Field(
        None,
        description="kinds of request that are answered; all that keep the guarantee when absent",
    )
    most_rows: Count | None = Field(
        None, description="number of public rows answered at most, over all requests"
    )
    most_bytes: Count | None = Field(
        None, description="number of bytes sent at most, over all replies"
    )
    minimum_rows: Count = Field(1, description="private rows that the party must have to take part")
    least_parties: Annotated[int, Field(ge=3)] | None = Field(
        None, description="parties that must be in a secure sum; more than two in three when absent"
    )
    near_duplicates: Annotated[float, Field(ge=0, le=1)] | None = Field(
        None, description="share of transfer rows that may nearly repeat a private row"
    )
    accepts_digest: bool | None = Field(
        None,
        description="the teacher learns from what all parties answered ([rounds]); when absent "
        "only in a simulation",
    )
    accepts_rows: bool | None = Field(
        None,
        description="the teacher learns labelled rows of the server's before its own "
        "(server.pretrain_teachers); when absent only in a simulation",
    )
    accepts_student: bool | None = Field(
        None,
        description="the finished student may come, to be measured on the party's own test rows "
        "(parties.measure_student); when absent only in a simulation",
    )

    @field_validator("accepts")
    @classmethod
    def _check_names(cls, names: tuple[str, ...]) -> tuple[str, ...]:
        registry = registry_of(MECHANISMS)
        for name in names:
            if registry.find(name) is None:
                mechanisms = ", ".join(registry.names())
                raise ValueError(
                    expected("accepts", name, "be a mechanism", f"one of: {mechanisms}")
                )
        return names

    @model_validator(mode="after")
    def _check_unit_epsilon_and_requests(self) -> Self:
        name, unit = self.mechanism.name, self.mechanism.resolve().unit
        if self.unit is not None and unit is not None and self.unit != unit:
            raise ValueError(
                expected(
                    "unit",
                    self.unit,
                    f"be {unit!r}, which {name!r} protects",
                    f"unit = {unit!r}, or leaving it out",
                )
            )
        accepted = (registry_of(MECHANISMS).find(other) for other in self.accepts)
        bounded = unit is not None or any(kind and kind.unit for kind in accepted)
        if self.epsilon is not None and not bounded:
            raise ValueError(
                expected(
                    "epsilon",
                    self.epsilon,
                    f"be absent: {name!r} bounds nothing",
                    "mechanism = { name = 'dp-sgd' }",
                )
            )
        uncovered = sorted(set(self.requests or ()) - set(self.covered_requests))
        if uncovered:
            raise ValueError(
                expected(
                    "requests",
                    uncovered,
                    f"be kinds that {name!r} covers",
                    f"some of {', '.join(self.covered_requests)}",
                )
            )
        return self

    @property
    def covered_requests(self) -> tuple[RequestKind, ...]:
        """The kinds of request whose answers keep the mechanism's guarantee."""
        protection = self.mechanism.resolve().protection
        return tuple(kind for kind, r in REQUESTS.items() if protection not in r.uncovered_by)

    @property
    def allowed_requests(self) -> tuple[RequestKind, ...]:
        """The kinds of request that are answered."""
        return self.covered_requests if self.requests is None else self.requests


class PrivacyOverride(OverrideTable, Frozen):
    """Another policy for some parties; an absent key keeps the common value."""

    epsilon: Positive | None = Field(None, description="their privacy budget")
    delta: Fraction | None = Field(None, description="the δ of their guarantee")
    mechanism: MechanismSpec | None = Field(None, description="What protects them instead.")
    most_rows: Count | None = Field(
        None, description="number of public rows that they answer at most"
    )
    minimum_rows: Count | None = Field(
        None, description="private rows that they must have to take part"
    )
    accepts_digest: bool | None = Field(
        None, description="whether their teachers learn from digests ([rounds])"
    )
    accepts_rows: bool | None = Field(
        None, description="whether their teachers learn the server's rows too"
    )
    accepts_student: bool | None = Field(
        None, description="whether they measure the finished student (parties.measure_student)"
    )


class Privacy(PrivacyPolicy):
    """What leaves the parties and at what price; in a simulation it becomes their policies."""

    secure_sum: bool = Field(
        False, description="the server gets the weighted sum over parties and no single answer"
    )
    override: tuple[PrivacyOverride, ...] = ()

    @model_validator(mode="after")
    def _check_overridden_units(self) -> Self:
        for override in self.override:
            unit = None if override.mechanism is None else override.mechanism.resolve().unit
            if self.unit is not None and unit not in (None, self.unit):
                relation = f"be absent beside privacy.override, where a mechanism protects a {unit}"
                raise ValueError(expected("unit", self.unit, relation, "leaving it out"))
        return self

    def for_party(self, index: int, name: str) -> PrivacyPolicy:
        """Return the policy of one party.

        One whose own table names a mechanism that bounds nothing has no use for the common epsilon,
        and of the common requests it answers those that its mechanism covers.
        """
        values = self.model_dump(exclude={"override", "secure_sum"}, exclude_unset=True)
        own = [override for override in self.override if override.holds_for(index, name)]
        named = [override.mechanism for override in own if override.mechanism is not None]
        if named and named[-1].resolve().unit is None:
            values.pop("epsilon", None)
        if named and self.requests is not None:
            covered = PrivacyPolicy(mechanism=named[-1]).covered_requests
            values["requests"] = [kind for kind in self.requests if kind in covered]
        return PrivacyPolicy(**lay_over(values, own, index, name))
