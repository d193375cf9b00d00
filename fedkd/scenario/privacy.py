"""What a policy and a scenario's ``[privacy]`` table say: mechanism, budget, limits."""

from __future__ import annotations

from typing import Annotated, Any, Literal, Self

from pydantic import Field, field_validator, model_validator

from fedkd.errors import expected
from fedkd.registry import get_registry
from fedkd.requests import REQUESTS, RequestKind
from fedkd.scenario.base import (
    BaseConfig,
    ExtensibleConfig,
    Fraction,
    OverrideConfig,
    PositiveFloat,
    PositiveInt,
    apply_overrides,
)

PrivacyUnit = Literal["record", "client"]
ConsentKey = Literal[
    "allow_codistillation", "allow_pretraining", "allow_student_evaluation"
]  # keys of a policy
MECHANISMS_PACKAGE = "fedkd.privacy.mechanisms"


class MechanismSpec(ExtensibleConfig):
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
        return get_registry(MECHANISMS_PACKAGE).parse(self.model_dump(), "mechanism")


class PrivacyPolicy(BaseConfig):
    """What a client allows: in its own ``policy.toml``, or in a scenario for simulated clients."""

    unit: PrivacyUnit | None = Field(
        None,
        description="whom epsilon protects, a training record or the whole client; what the "
        "mechanism protects when absent",
    )
    epsilon: PositiveFloat | None = Field(
        None, description="privacy budget: the most that all releases together may spend"
    )
    delta: Fraction = Field(
        1e-5, description="the δ of the guarantee; it must lie below 1 / rows of the client"
    )
    vocabulary_epsilon: PositiveFloat | None = Field(
        None,
        description="budget of the word counts that topic models release, over all runs; it does "
        "not cover what topics answer",
    )
    mechanism: MechanismSpec = Field(default_factory=MechanismSpec)
    # Only the built-in ones: a plugin must be accepted explicitly.
    allowed_mechanisms: tuple[str, ...] = Field(
        (
            "none",
            "dp-sgd",
            "pate",
            "randomized-response",
            "laplace",
            "gaussian",
            "temperature",
            "top-k",
            "rounding",
            "argmax",
        ),
        description="mechanisms that a scenario may ask this client for instead",
    )
    allowed_requests: tuple[RequestKind, ...] | None = Field(
        None,
        description="kinds of request that are answered; all that keep the guarantee when absent",
    )
    max_queries: PositiveInt | None = Field(
        None, description="number of public rows answered at most, over all requests"
    )
    max_bytes: PositiveInt | None = Field(
        None, description="number of bytes sent at most, over all replies"
    )
    min_train_samples: PositiveInt = Field(
        1, description="private rows that the client must have to take part"
    )
    min_clients: Annotated[int, Field(ge=3)] | None = Field(
        None,
        description="clients that must be in a secure aggregation; more than two in three when absent",
    )
    max_near_duplicate_fraction: Annotated[float, Field(ge=0, le=1)] | None = Field(
        None, description="share of transfer rows that may nearly repeat a private row"
    )
    allow_codistillation: bool | None = Field(
        None,
        description="the teacher learns from what all clients answered ([rounds]); when absent "
        "only in a simulation",
    )
    allow_pretraining: bool | None = Field(
        None,
        description="the teacher learns labeled rows of the server's before its own "
        "(server.pretrain_teachers); when absent only in a simulation",
    )
    allow_student_evaluation: bool | None = Field(
        None,
        description="the finished student may come, to be measured on the client's own test rows "
        "(clients.evaluate_student); when absent only in a simulation",
    )

    @field_validator("allowed_mechanisms")
    @classmethod
    def _check_names(cls, names: tuple[str, ...]) -> tuple[str, ...]:
        registry = get_registry(MECHANISMS_PACKAGE)
        for name in names:
            if registry.find(name) is None:
                mechanisms = ", ".join(registry.names())
                raise ValueError(
                    expected("allowed_mechanisms", name, "be a mechanism", f"one of: {mechanisms}")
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
        accepted = (
            get_registry(MECHANISMS_PACKAGE).find(other) for other in self.allowed_mechanisms
        )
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
        uncovered = sorted(set(self.allowed_requests or ()) - set(self.covered_requests))
        if uncovered:
            raise ValueError(
                expected(
                    "allowed_requests",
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
        return tuple(kind for kind, r in REQUESTS.items() if protection not in r.not_covered_by)

    @property
    def effective_requests(self) -> tuple[RequestKind, ...]:
        """The kinds of request that are answered."""
        return self.covered_requests if self.allowed_requests is None else self.allowed_requests


class PrivacyOverride(OverrideConfig, BaseConfig):
    """Another policy for some clients; an absent key keeps the common value."""

    epsilon: PositiveFloat | None = Field(None, description="their privacy budget")
    delta: Fraction | None = Field(None, description="the δ of their guarantee")
    mechanism: MechanismSpec | None = Field(None, description="What protects them instead.")
    max_queries: PositiveInt | None = Field(
        None, description="number of public rows that they answer at most"
    )
    min_train_samples: PositiveInt | None = Field(
        None, description="private rows that they must have to take part"
    )
    allow_codistillation: bool | None = Field(
        None, description="whether their teachers learn from digests ([rounds])"
    )
    allow_pretraining: bool | None = Field(
        None, description="whether their teachers learn the server's rows too"
    )
    allow_student_evaluation: bool | None = Field(
        None, description="whether they measure the finished student (clients.evaluate_student)"
    )


class PrivacyConfig(PrivacyPolicy):
    """What leaves the clients and at what price; in a simulation it becomes their policies."""

    secure_aggregation: bool = Field(
        False, description="the server gets the weighted sum over clients and no single answer"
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

    def for_client(self, index: int, name: str) -> PrivacyPolicy:
        """Return the policy of one client.

        One whose own table names a mechanism that bounds nothing has no use for the common epsilon,
        and of the common requests it answers those that its mechanism covers.
        """
        values = self.model_dump(exclude={"override", "secure_aggregation"}, exclude_unset=True)
        own = [override for override in self.override if override.applies_to(index, name)]
        named = [override.mechanism for override in own if override.mechanism is not None]
        if named and named[-1].resolve().unit is None:
            values.pop("epsilon", None)
        if named and self.allowed_requests is not None:
            covered = PrivacyPolicy(mechanism=named[-1]).covered_requests
            values["allowed_requests"] = [kind for kind in self.allowed_requests if kind in covered]
        return PrivacyPolicy(**apply_overrides(values, own, index, name))
