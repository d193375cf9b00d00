"""Configuration of the ``[[method]]`` tables in a topic modeling scenario."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal

from pydantic import Field

from fedkd._utils.registry import parse_config
from fedkd.config import BaseConfig, PositiveFloat
from fedkd.errors import ScenarioError
from fedkd.methods.spec import MethodSpec, check_student_names

TransportPlanKind = Literal["index", "permutation", "soft", "unbalanced"]
SoftLabel = Literal["bn", "repo"]
WORD_COUNT_CONTROL = "word-counts"  # The student of word queries, trained without any topics.


class TopicQuery(BaseConfig):
    """Type and temperature of the word distributions requested from each teacher."""

    temperature: float
    soft_label: SoftLabel

    @property
    def name(self) -> str:
        """The soft label type and temperature, as used in file names and request IDs."""
        return f"{self.soft_label}-{self.temperature:g}"


class TopicMethod(BaseConfig):
    """One student topic model. The keys from ``alpha`` on need ``topics.queries = "documents"``."""

    name: Literal["topics"] = "topics"
    display_name: str | None = Field(
        None, description="Name of the student in results. Derived from its settings by default."
    )
    alpha: float = Field(
        0.9, ge=0, le=1, description="Weight of the distillation loss. The ELBO gets 1 - alpha."
    )
    temperature: PositiveFloat = Field(2.0, description="Softmax temperature for distillation.")
    soft_label: SoftLabel = Field(
        "bn",
        description="Compute the teachers' word distributions with the decoder's batch norm (bn), "
        "or without it as in the code of Adhya & Sanyal (repo).",
    )
    weights: Literal["uniform", "size"] = Field(
        "size", description="Weight teachers equally (uniform) or by training set size (size)."
    )
    latent_weight: float = Field(
        0.0, ge=0, description="Weight of the loss between student and teacher latent posteriors."
    )
    align: TransportPlanKind = Field(
        "permutation", description="Method for matching topics across teachers before averaging."
    )
    standardize: bool = Field(
        True, description="Scale the teachers' latent means to zero mean and unit variance."
    )
    control: Literal["uniform", "shuffled"] | None = Field(
        None, description="Ablation that makes soft labels uniform or shuffles them by document."
    )

    @property
    def key(self) -> str:
        """Name of the student in results, unique within a scenario."""
        if self.display_name:
            return self.display_name
        if self.alpha == 0:
            return "student-alone"
        parts = ["topics", self.weights, *filter(None, (self.control,))]
        if self.latent_weight:
            parts += [self.align, f"w2-{self.latent_weight:g}"]
        return "/".join(parts)

    @property
    def query(self) -> TopicQuery:
        """The soft labels to request from each teacher."""
        return TopicQuery(temperature=self.temperature, soft_label=self.soft_label)

    @property
    def needs_alignment(self) -> bool:
        """Whether the loss compares latents and therefore requires aligned topics."""
        return bool(self.alpha and self.latent_weight)


def parse_topic_methods(specs: Sequence[MethodSpec]) -> tuple[TopicMethod, ...]:
    """Validate a topic scenario's ``[[method]]`` tables, including that their names are unique."""
    methods: list[TopicMethod] = []
    for index, spec in enumerate(specs):
        path = f"method.{index}"
        if spec.name != "topics":
            raise ScenarioError(
                "$key must be 'topics' with [topics], got $value.",
                key=f"{path}.name",
                value=spec.name,
            )
        methods.append(parse_config(TopicMethod, spec.model_dump(), path))
    check_student_names([method.key for method in methods])
    return tuple(methods)


def word_query_students(specs: Sequence[MethodSpec]) -> tuple[str, ...]:
    """Validate the ``[[method]]`` tables of a scenario with word queries; return their names."""
    methods = parse_topic_methods(specs)
    for index, method in enumerate(methods):
        for key in sorted(method.model_fields_set - {"name", "display_name"}):
            raise ScenarioError(
                "$key belongs to the loss on public documents, but the queries are words.",
                key=f"method.{index}.{key}",
                value=getattr(method, key),
                hint="Remove it, or set `topics.queries = 'documents'`.",
            )
    names = tuple(method.display_name or method.name for method in methods)
    if WORD_COUNT_CONTROL in names:
        key = f"method.{names.index(WORD_COUNT_CONTROL)}.display_name"
        raise ScenarioError(
            "$key is $value, the control's name.", key=key, value=WORD_COUNT_CONTROL
        )
    check_student_names(names)
    return names


def distinct_queries(methods: Sequence[TopicMethod]) -> tuple[TopicQuery, ...]:
    """Return the distinct teacher queries that the methods need.

    If no method distills, return the first one's query so that the report can still compare topics.
    """
    queries = tuple(dict.fromkeys(method.query for method in methods if method.alpha))
    return queries or (methods[0].query,)
