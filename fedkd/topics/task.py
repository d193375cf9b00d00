"""Distills topic models into one small topic model: the second family of tasks."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from fedkd.data.federation import Federation
from fedkd.errors import DeployError, ModelError, ScenarioError, expected
from fedkd.methods.compatibility import check_compatibility
from fedkd.models import check_model_specs
from fedkd.report.metrics import Metric
from fedkd.report.results import load_results
from fedkd.report.summary import Summary
from fedkd.report.terminal.plan import Plan
from fedkd.run_directory import RunDirectory
from fedkd.scenario.config import Scenario
from fedkd.scenario.privacy import PrivacyConfig
from fedkd.scenario.topics import TopicModelConfig, TopicsConfig
from fedkd.student import Prediction, check_texts
from fedkd.topics import baselines, deployment, selection
from fedkd.topics.method import parse_topic_methods
from fedkd.topics.model import predict
from fedkd.topics.plan import plan
from fedkd.topics.prepare import input_hashes, prepare
from fedkd.topics.report.summary import headline, print_topic_table, summarize_topics
from fedkd.topics.rounds import check_rounds


class TopicTask:
    """Implements :class:`fedkd.task.Task` for clients with topic models."""

    name = "topics"
    client_config_key = "topics"

    def check(self, scenario: Scenario, *, deployed: bool = False) -> None:
        """Refuse methods that cannot be, most of ``[privacy]``, and ``whole`` where deployed."""
        parse_topic_methods(scenario.method)
        check_model_specs(scenario.teacher, scenario.student)  # unused here, but a typo is an error
        if scenario.privacy is not None:
            _check_privacy(scenario.privacy)
        check_compatibility((), scenario.aggregation, None, scenario.adversary, topics=True)
        _check_unread_keys(scenario)
        check_rounds(scenario.rounds, scenario.clients)
        if scenario.clients.partition.by == "domain":
            relation = "be another rule beside [topics], whose documents have no domain"
            remedy = "by = 'dirichlet', alpha = 0.5"
            raise ScenarioError(expected("clients.partition.by", "domain", relation, remedy))
        if deployed and (scenario.topics or TopicsConfig()).centralized:
            raise DeployError(
                expected(
                    "topics.centralized",
                    True,
                    "be false in a deployment, whose clients have documents of their own",
                    "centralized = false, or `fedkd run` on one machine",
                )
            )

    def plan(self, scenario: Scenario) -> Plan:
        """Say what the clients would hold and send, by the first seed's documents."""
        return plan(scenario)

    def input_hashes(self, scenario: Scenario) -> dict[str, str]:
        """Return the digests of the corpus and of the text encoders."""
        return input_hashes(scenario)

    def prepare(self, scenario: Scenario, seed: int, folder: RunDirectory) -> Federation:
        """Deal the documents; write configurations, policies and embeddings for the clients."""
        return prepare(scenario, seed, folder)

    def has_baselines(self, scenario: Scenario, folder: RunDirectory) -> bool:
        """Whether the result holds every reference model that the scenario names."""
        return baselines.has_baselines(scenario, folder)

    def add_baselines(self, scenario: Scenario, seed: int, folder: RunDirectory) -> None:
        """Train the reference models that the scenario names under ``topics.baselines``."""
        baselines.add_baselines(scenario, seed, folder)

    def selection_metrics(self, scenario: Scenario) -> Mapping[str, Metric]:
        """Return measures on the public and the held-out documents."""
        return selection.selection_metrics()

    def evaluate(
        self, scenario: Scenario, seed: int, names: Collection[str]
    ) -> Mapping[str, Mapping[str, float]]:
        """Read the students' topics, or the seed's result."""
        return selection.evaluate_students(scenario, seed, names)

    def client_model(self, scenario: Scenario, index: int, name: str) -> TopicModelConfig:
        """Return the client's ``[topics.teacher]``, its overrides laid over."""
        return (scenario.topics or TopicsConfig()).teacher.for_client(index, name)

    def open_deployment(self, scenario: Scenario, seed: int) -> deployment.TopicDeployment:
        """Read the public and the held-out documents."""
        return deployment.open_deployment(scenario, seed)

    def write_report(self, folder: Path) -> Path:
        """Write ``summary.json``, ``summary.md`` and ``report.html``."""
        from fedkd.topics.report.page import write_topic_report  # noqa: PLC0415  # matplotlib

        return write_topic_report(folder)

    def print_table(self, folder: Path) -> None:
        """Print teachers, references and students, one row each."""
        print_topic_table(folder)

    def load_metrics(self, folder: Path) -> Summary:
        """Return every topic model over the finished seeds."""
        return summarize_topics(load_results(folder))

    def headline(self, summary: Summary) -> Sequence[str]:
        """Return the main findings as sentences."""
        return (headline(summary),)

    def load_student(self, folder: Path) -> SavedTopicModel:
        """Load the network, its vocabulary and how it reads texts."""
        return SavedTopicModel(predict.load_predictor(folder))

    def format_predictions(self, student: Path, texts: Sequence[str]) -> list[str]:
        """Return the largest topics of each text."""
        return predict.format_predictions(predict.predict_topics(student, texts), texts)

    def export_student(self, student: Path, file: Path) -> str:
        """Raise :class:`ModelError`: what counts and embeds texts is no part of the network."""
        relation = "be a classifier: a topic model reads word counts and embeddings made elsewhere"
        raise ModelError(expected("student", str(student), relation, "`fedkd predict` on it"))


def _check_unread_keys(scenario: Scenario) -> None:
    """Refuse keys that would leave out or rename documents, and that topic models do not read."""
    data, labels = scenario.data, scenario.labels
    if scenario.clients.evaluate_student:
        relation = "be false beside [topics], whose clients measure no student"
        remedy = "evaluate_student = false"
        raise ScenarioError(expected("clients.evaluate_student", True, relation, remedy))
    for key, value in (
        ("data.max_samples", data.max_samples),
        ("data.transfer.source", data.transfer.source),
        ("data.transfer.from", data.transfer.from_ != "train" and data.transfer.from_),
        ("server", scenario.server and "a table"),
        ("labels.keep", labels.keep),
        ("labels.rename", labels.rename),
    ):
        if value:
            relation = "be absent beside [topics], which take the whole corpus as it is"
            raise ScenarioError(expected(key, value, relation, f"removing {key}"))


def _check_privacy(privacy: PrivacyConfig) -> None:
    """Refuse what has no form here.

    Mechanisms change label probabilities, and topics are aligned by reading each client's own.
    """
    mechanisms = [privacy.mechanism, *(override.mechanism for override in privacy.override)]
    noisy = next((m.name for m in mechanisms if m is not None and m.name != "none"), "none")
    for key, value, due, remedy in (
        (
            "privacy.secure_aggregation",
            privacy.secure_aggregation,
            False,
            "secure_aggregation = false",
        ),
        ("privacy.mechanism", noisy, "none", "topics.vocabulary.epsilon"),
        ("privacy.epsilon", privacy.epsilon, None, "vocabulary_epsilon, for the words alone"),
    ):
        if value != due:
            relation = f"be {'absent' if due is None else repr(due)} beside [topics]"
            raise ScenarioError(expected(key, value, relation, remedy))


@dataclass(frozen=True)
class SavedTopicModel:
    """A distilled topic model that says what texts are about."""

    predictor: predict.TopicPredictor

    def predict(self, texts: Sequence[str]) -> Prediction:
        """Return the shares of the topics, which are named by their first words."""
        prediction = self.predictor.predict(check_texts(texts))
        topics = tuple(" ".join(words) for words in prediction.top_words)
        return Prediction(topics, prediction.proportions)
