"""Distillation methods, which turn the teachers' predictions into a student's targets and loss.

A scenario selects a method by name in a ``[[method]]`` table. The exchange with the clients is a
separate choice, made in :mod:`fedkd.algorithms`.

Start at :mod:`.base`, which has the interface and a complete example. :mod:`.kd` is standard
distillation, :mod:`.knot` uses optimal transport, and :mod:`.lelp` uses pseudo-subclasses. The
teachers' weights are computed in :mod:`fedkd.aggregation.weights`, and :mod:`fedkd.losses` has the
losses as plain PyTorch functions.
"""

from collections.abc import Sequence
from typing import get_args

from fedkd._utils.registry import Registry
from fedkd.errors import ScenarioError
from fedkd.methods.base import Method, Requirements, Targets
from fedkd.methods.spec import BaselineName, MethodSpec, check_student_names

__all__ = ["METHODS", "Method", "Requirements", "Targets", "needs_bias", "parse_methods"]


METHODS = Registry(
    "fedkd.methods",
    Method,
    {
        "cross-entropy": "fedkd.methods.baselines:CrossEntropy",
        "sharpened-average": "fedkd.methods.baselines:SharpenedAverage",
        "embedding-distillation": "fedkd.methods.feature_distillation:EmbeddingDistillation",
        "logit-average": "fedkd.methods.baselines:LogitAverage",
        "logit-matching": "fedkd.methods.baselines:LogitMatching",
        "kd": "fedkd.methods.kd:KD",
        "knot": "fedkd.methods.knot:KNOT",
        "lelp": "fedkd.methods.lelp:LELP",
        "symmetric-kl": "fedkd.methods.baselines:SymmetricKL",
    },
)
LOSSES_OF_ALGORITHMS = {
    "fedmd": "logit-matching",
    "ds-fl": "sharpened-average",
}


def parse_methods(specs: Sequence[MethodSpec]) -> tuple[Method, ...]:
    """Validate a scenario's ``[[method]]`` tables and return the methods in order.

    Raises:
        ScenarioError: If a name is not that of a classification method, a setting is invalid, or a
            method's name in the results is already taken.
    """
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
        if loss := LOSSES_OF_ALGORITHMS.get(spec.name):
            raise ScenarioError(
                "$key is $value, which is an algorithm.",
                key=f"{path}.name",
                value=spec.name,
                code="conflict",
                hint=f"Name it in [[algorithm]] instead. Its loss alone is the method {loss!r}.",
            )
        methods.append(METHODS.parse(spec.model_dump(), path))
    check_student_names([method.key for method in methods])
    return tuple(methods)


def needs_bias(methods: Sequence[Method]) -> bool:
    """Return whether any method needs bias vectors (mean teacher predictions on random inputs)."""
    return any(method.weighting.uses_bias for method in methods)
