"""The ``[[method]]`` tables of a scenario with topics: which students are distilled."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal, Self

from pydantic import Field, model_validator

from fedkd.errors import PolicyError, ScenarioError, expected
from fedkd.registry import parse_config
from fedkd.run_directory import check_student_names
from fedkd.scenario.base import BaseConfig, PositiveFloat, PositiveInt
from fedkd.scenario.config import MethodSpec
from fedkd.scenario.privacy import PrivacyPolicy
from fedkd.scenario.topics import HiddenSizes

TransportPlanKind = Literal["index", "permutation", "soft", "unbalanced"]
SoftLabel = Literal["bn", "repo"]
TopicWeights = Literal["uniform", "size", "likelihood"]
LatentLoss = Literal["w2", "squared-error"]


class TopicQuery(BaseConfig):
    """What every teacher is asked for: word distributions of one kind at a temperature."""

    temperature: float
    soft_label: SoftLabel

    @property
    def name(self) -> str:
        """A name for files and requests."""
        return f"{self.soft_label}-{self.temperature:g}"


class TopicMethod(BaseConfig):
    """A student and its loss; with ``alpha`` 0 it learns from the public documents alone."""

    name: Literal["topics"] = "topics"
    display_name: str | None = Field(
        None, description="name in results, instead of one made from keys"
    )
    alpha: float = Field(
        0.9, ge=0, le=1, description="share of what teachers say in the loss, 0 to 1"
    )
    temperature: PositiveFloat = Field(2.0, description="T of the soft word distributions")
    soft_label: SoftLabel = Field(
        "bn", description="teachers' words with the decoder's batch norm, or as published without"
    )
    word_loss: bool = Field(True, description="the cross-entropy of word distributions is on")
    weights: TopicWeights = Field("size", description="how much each teacher counts on a document")
    latent_weight: float = Field(
        0.0, ge=0, description="weight of W2² between latents (the paper: 1)"
    )
    latent_loss: LatentLoss = Field(
        "w2",
        description="how latents are compared: W2² (w2), or the squared error of means and log "
        "variances, the mean over topics (squared-error)",
    )
    align: TransportPlanKind = Field(
        "permutation", description="method for matching topics across teachers"
    )
    standardize: bool = Field(True, description="latents get mean 0 and deviation 1 first")
    proportions_weight: float = Field(
        0.0, ge=0, description="weight of the cross-entropy between topic proportions"
    )
    control: Literal["uniform", "shuffled"] | None = Field(
        None, description="no knowledge in the words: all alike, or another document's answer"
    )
    distill_epochs: PositiveInt | None = Field(
        None,
        description="epochs that learn from teachers; the others from documents alone; all when "
        "absent",
    )
    hidden_sizes: HiddenSizes | None = Field(
        None, description="another width of the student's encoder"
    )

    @model_validator(mode="after")
    def _check_terms(self) -> Self:
        if self.alpha and not (self.word_loss or self.latent_weight or self.proportions_weight):
            relation = "be true where latent_weight and proportions_weight are 0, and teachers would say nothing"
            raise ValueError(
                expected("word_loss", False, relation, "word_loss = true, or alpha = 0")
            )
        return self

    @property
    def key(self) -> str:
        """The name under which results are kept, unique within a scenario."""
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
        """What it needs of every teacher."""
        return TopicQuery(temperature=self.temperature, soft_label=self.soft_label)

    @property
    def needs_alignment(self) -> bool:
        """Whether it compares latents, and so needs topics that correspond."""
        return bool(self.alpha and (self.latent_weight or self.proportions_weight))


def parse_topic_methods(specs: Sequence[MethodSpec]) -> tuple[TopicMethod, ...]:
    """Return the students that a scenario lists.

    Raises :class:`ScenarioError` for another method's name, an unknown key or value, and for two
    students of the same key.
    """
    methods: list[TopicMethod] = []
    for number, spec in enumerate(specs):
        path = f"method.{number}"
        if spec.name != "topics":
            relation = "be 'topics' beside [topics]"
            raise ScenarioError(
                expected(f"{path}.name", spec.name, relation, "name = 'topics', or no [topics]")
            )
        methods.append(parse_config(TopicMethod, spec.model_dump(), path))
    check_student_names([method.key for method in methods])
    return tuple(methods)


def distinct_queries(methods: Sequence[TopicMethod]) -> tuple[TopicQuery, ...]:
    """Return what the teachers are asked for, each query once.

    Where every student learns from documents alone, the first one's query, so that topics can be
    set side by side.
    """
    queries = tuple(dict.fromkeys(method.query for method in methods if method.alpha))
    return queries or (methods[0].query,)


def check_topic_policy(policy: PrivacyPolicy) -> None:
    """Raise :class:`PolicyError` where a client's policy names a mechanism.

    Mechanisms change label probabilities, and a topic model's answers would leave as they are.
    """
    if policy.mechanism.name != "none":
        raise PolicyError(
            expected(
                "mechanism",
                policy.mechanism.name,
                "be 'none' for topic models",
                "topics.vocabulary.epsilon, and fewer rows or larger anonymous counts",
            )
        )
