"""The settings of the pipeline."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from fedkd.aggregation.config import AggregationConfig
from fedkd.methods.base import Method
from fedkd.transport.ground_cost import LabelSpace


@dataclass(frozen=True)
class PipelineSettings:
    """The settings for distilling students from the clients' replies.

    Attributes:
        methods: The distillation methods, the main one first. Each gives one student.
        aggregation: The aggregation settings, which a method may override.
        spaces: The classes and ground cost of each method, by its key.
        has_teachers: Whether the predictions come from teachers, and not from the generator alone.
        positive: Index of the positive class, or None to derive it from the class frequencies.
        skips_validation: Whether any rounds run without the clients' held-out loss.
    """

    methods: Sequence[Method]
    aggregation: AggregationConfig
    spaces: Mapping[str, LabelSpace]
    has_teachers: bool = True
    positive: int | None = None
    skips_validation: bool = False
