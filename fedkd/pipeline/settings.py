"""The settings of the pipeline, and the defaults that all entry points share."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from fedkd.aggregation.config import AggregationConfig
from fedkd.generators.base import GeneratorKind
from fedkd.methods.base import Method
from fedkd.transport.ground_cost import LabelSpace


@dataclass(frozen=True)
class PipelineSettings:
    """How students are distilled from the clients' replies.

    Attributes:
        methods: The distillation methods, the main one first. Each gives one student.
        aggregation: The aggregation settings, which a method may override.
        spaces: The classes and ground cost of each method, by its key.
        has_teachers: Whether the predictions come from teachers, and not from the generator alone.
        generator_teacher: Whether the generator's classifier joins the teachers.
        protection: The type of all clients' privacy mechanism, "mixed", or None without any.
        positive: Index of the positive class, or None to derive it from the class frequencies.
    """

    methods: Sequence[Method]
    aggregation: AggregationConfig
    spaces: Mapping[str, LabelSpace]
    has_teachers: bool = True
    generator_teacher: bool = False
    protection: str | None = None
    positive: int | None = None


def choose_generator_teacher(
    kind: type[GeneratorKind], methods: Sequence[Method], aggregation: AggregationConfig
) -> tuple[bool, str]:
    """Return whether a generator's classifier joins the teachers by default, and why.

    Args:
        kind: The kind of generator.
        methods: The distillation methods.
        aggregation: The aggregation settings, which a method may override.

    Example:
        >>> from fedkd.generators import TableKind
        >>> from fedkd.methods.knot import KNOT
        >>> choose_generator_teacher(TableKind, [KNOT()], AggregationConfig(robust="median"))[0]
        False
    """
    if not kind.joins_teachers:
        return False, f"teachers do better on {kind.noun}"
    if any(aggregation.for_method(method.aggregation).robust != "none" for method in methods):
        return False, "aggregation is robust, and one client can falsify the statistics"
    if any(method.weights == "bias" for method in methods):
        return False, "the generator's classifier has no bias vector"
    return True, "it pools what small sites cannot learn alone"
