"""Distillation methods and their registry."""

from __future__ import annotations

from collections.abc import Sequence
from typing import get_args

from fedkd._utils.registry import Registry
from fedkd.aggregation.config import AggregationConfig
from fedkd.errors import ScenarioError
from fedkd.methods.base import Method, Requirements, Targets
from fedkd.methods.spec import BaselineName, MethodSpec, check_student_names

__all__ = ["METHODS", "Method", "Requirements", "Targets", "needs_bias", "parse_methods"]


METHODS = Registry(
    "fedkd.methods",
    Method,
    {
        "crd": "fedkd.methods.feature_distillation:CRD",
        "cross-entropy": "fedkd.methods.baselines:CrossEntropy",
        "dist": "fedkd.methods.dkd_dist:DIST",
        "dkd": "fedkd.methods.dkd_dist:DKD",
        "ds-fl": "fedkd.methods.baselines:DSFL",
        "embedding-distillation": "fedkd.methods.feature_distillation:EmbeddingDistillation",
        "feddf": "fedkd.methods.baselines:FedDF",
        "fedmd": "fedkd.methods.baselines:FedMD",
        "fitnet": "fedkd.methods.feature_distillation:FitNet",
        "kd": "fedkd.methods.kd:KD",
        "knot": "fedkd.methods.knot:KNOT",
        "lelp": "fedkd.methods.lelp:LELP",
        "rkd": "fedkd.methods.feature_distillation:RKD",
        "symmetric-kl": "fedkd.methods.baselines:SymmetricKL",
        "vid": "fedkd.methods.feature_distillation:VID",
    },
)


def parse_methods(specs: Sequence[MethodSpec]) -> tuple[Method, ...]:
    """Validate a scenario's ``[[method]]`` tables and return the methods in order."""
    methods: list[Method] = []
    for index, spec in enumerate(specs):
        path = f"method.{index}"
        if spec.name == "topics":
            raise ScenarioError(
                "$key is $value, which requires a [topics] table.",
                key=f"{path}.name",
                value=spec.name,
                hint="Add the table or choose a classification method.",
            )
        if spec.name.lower() in get_args(BaselineName):
            message = "$key is $value, which does not distill. Put it in a [[baseline]] table."
            raise ScenarioError(message, key=f"{path}.name", value=spec.name)
        methods.append(METHODS.parse(spec.model_dump(), path))
    check_student_names([method.key for method in methods])
    return tuple(methods)


def needs_bias(methods: Sequence[Method], settings: AggregationConfig) -> bool:
    """Return whether any method needs bias vectors (teacher predictions on random text)."""
    return any(
        method.weights == "bias"
        or settings.for_method(method.aggregation).prior_correction == "bias"
        for method in methods
    )
