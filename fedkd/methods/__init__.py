"""Distillation methods: one file each, found by name."""

from __future__ import annotations

from collections.abc import Sequence

from fedkd.errors import ScenarioError, expected
from fedkd.methods.base import Method, Targets
from fedkd.registry import Registry
from fedkd.run_folder import check_student_names
from fedkd.scenario.tables import MethodSpec
from fedkd.scenario.targets import Combination

__all__ = [
    "METHODS",
    "Method",
    "Targets",
    "needs_bias",
    "parse_methods",
]


METHODS = Registry(
    "fedkd.methods",
    Method,
    {
        "crd": "fedkd.methods.embedding_companions:Crd",
        "cross-entropy": "fedkd.methods.baselines:CrossEntropy",
        "dist": "fedkd.methods.dkd_dist:Dist",
        "dkd": "fedkd.methods.dkd_dist:Dkd",
        "embedding-distillation": "fedkd.methods.embedding_companions:EmbeddingDistillation",
        "fitnet": "fedkd.methods.embedding_companions:FitNet",
        "kd": "fedkd.methods.kd:Kd",
        "knot": "fedkd.methods.knot:Knot",
        "lelp": "fedkd.methods.lelp:Lelp",
        "logit-average": "fedkd.methods.baselines:LogitAverage",
        "rkd": "fedkd.methods.embedding_companions:Rkd",
        "sharpened-average": "fedkd.methods.baselines:SharpenedAverage",
        "symmetric-kl": "fedkd.methods.baselines:SymmetricKl",
        "vid": "fedkd.methods.embedding_companions:Vid",
    },
)


def parse_methods(specs: Sequence[MethodSpec]) -> tuple[Method, ...]:
    """Return the methods a scenario lists, in order.

    Raises :class:`ScenarioError` for an unknown name, key or value, and for two methods with the
    same key.
    """
    methods: list[Method] = []
    for number, spec in enumerate(specs):
        path = f"method.{number}"
        if spec.name == "topics":
            remedy = "a [topics] table, on backend inline or ray"
            raise ScenarioError(expected(f"{path}.name", spec.name, "be a known method", remedy))
        methods.append(METHODS.parse(spec.model_dump(), path))
    check_student_names([method.key for method in methods])
    return tuple(methods)


def targets_path(method: Method, number: int, key: str) -> str:
    """Return the path of a key of ``[targets]`` as it holds for one method, by its number."""
    own = method.combination is not None and key in method.combination.model_fields_set
    return f"method.{number}.targets.{key}" if own else f"targets.{key}"


def needs_bias(methods: Sequence[Method], settings: Combination) -> bool:
    """Return whether any method weighs or corrects the teachers by their answer to random text."""
    return any(
        method.weights == "bias" or settings.for_method(method.combination).prior == "bias"
        for method in methods
    )
