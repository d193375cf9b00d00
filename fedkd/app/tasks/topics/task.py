"""The topic modeling task: distill the clients' topic models into one student."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from fedkd.app.report.results import load_results
from fedkd.app.report.summary import Summary
from fedkd.app.scenario.compatibility import check_compatibility
from fedkd.app.scenario.config import Scenario
from fedkd.app.tasks.topics import baselines, deployment, selection
from fedkd.app.tasks.topics.plan import plan
from fedkd.app.tasks.topics.prepare import input_hashes, prepare
from fedkd.app.tasks.topics.report.summary import headline, print_topic_table, summarize_topics
from fedkd.errors import DeployError, ScenarioError
from fedkd.federation.privacy.config import PrivacyConfig
from fedkd.models import check_model_specs
from fedkd.topics.config import TopicsConfig
from fedkd.topics.method import parse_topic_methods
from fedkd.topics.model import predict

_ROUND_KEYS = {"count", "clients_per_round", "client_fraction", "early_stopping"}


class TopicTask:
    """Implementation of :class:`fedkd.app.tasks.task_type.TaskType` for topic models."""

    name = "topics"
    client_config_key = "topics"

    plan = staticmethod(plan)
    input_hashes = staticmethod(input_hashes)
    prepare = staticmethod(prepare)
    has_baselines = staticmethod(baselines.has_baselines)
    add_baselines = staticmethod(baselines.add_baselines)
    print_table = staticmethod(print_topic_table)
    selection_metrics = staticmethod(selection.selection_metrics)
    evaluate = staticmethod(selection.evaluate_students)
    load_student = staticmethod(predict.load_predictor)
    headline = staticmethod(headline)
    server_setup = staticmethod(deployment.server_setup)
    client_setup = staticmethod(deployment.TopicClientSetup)

    def check(self, scenario: Scenario, *, deployed: bool = False) -> None:
        """Reject invalid methods and settings that topic models do not support."""
        parse_topic_methods(scenario.method)
        check_model_specs(scenario.teacher, scenario.student)  # Unused here, but catch typos.
        if scenario.privacy is not None:
            _check_privacy(scenario.privacy)
        check_compatibility((), scenario.aggregation, None, scenario.adversary, topics=True)
        _check_unsupported_keys(scenario, deployed=deployed)
        _check_rounds(scenario)
        if scenario.clients.partition.by == "domain":
            hint = "List one file per client in `data.source`, or use `by = 'dirichlet'`."
            raise _unsupported("clients.partition.by", "domain", hint)
        if deployed and (scenario.topics or TopicsConfig()).centralized:
            raise DeployError(
                "$key is only available in simulation.",
                key="topics.centralized",
                value=True,
                hint="Set it to false or use `fedkd run` on one machine.",
            )

    def write_report(self, folder: Path) -> Path:
        """Write ``summary.json`` and ``report.html``."""
        from fedkd.app.tasks.topics.report.page import write_topic_report  # noqa: PLC0415  # matplotlib

        return write_topic_report(folder)

    def load_metrics(self, folder: Path) -> Summary:
        """Summarize each model's metrics across completed seeds."""
        return summarize_topics(load_results(folder))

    def format_predictions(self, student: Path, texts: Sequence[str]) -> list[str]:
        """Format the largest topics of each text for the terminal."""
        return predict.format_predictions(predict.load_predictor(student).predict(texts), texts)

    def export_student(self, student: Path, file: Path) -> str:
        """Export a topic model as an ONNX graph that outputs topic proportions."""
        from fedkd.app.report.onnx_readme import write_onnx_readme  # noqa: PLC0415  # only for exports
        from fedkd.app.tasks.topics.export import export_topic_model  # noqa: PLC0415

        export = export_topic_model(student, file)
        write_onnx_readme(export, topics=True)
        return str(export)


def _unsupported(key: str, value: object, hint: str = "Remove it.") -> ScenarioError:
    return ScenarioError(
        "Topic models do not support $key ($value).", key=key, value=value, hint=hint
    )


def _check_rounds(scenario: Scenario) -> None:
    rounds = scenario.rounds
    if rounds is None or rounds.count == 1:
        return
    for key in sorted(rounds.model_fields_set - _ROUND_KEYS):
        raise _unsupported(f"rounds.{key}", getattr(rounds, key))
    rounds.check_quorum(scenario.clients.count, scenario.clients.quorum)
    if (stopping := rounds.early_stopping) is None:
        return
    if stopping.metric != "coherence":
        raise _unsupported("rounds.early_stopping.metric", stopping.metric, "Use 'coherence'.")
    if scenario.topics is not None and scenario.topics.centralized:
        message = "$key would see the test documents, which `topics.centralized` makes public."
        raise ScenarioError(message, key="rounds.early_stopping", hint="Remove one of them.")


def _check_unsupported_keys(scenario: Scenario, *, deployed: bool) -> None:
    data, labels = scenario.data, scenario.labels
    if not (data.has_test_set or deployed):
        key = "test_size" if data.labeled else "labeled"
        raise _unsupported(f"data.{key}", getattr(data, key))
    for key, value in (
        ("clients.evaluate_student", scenario.clients.evaluate_student),
        ("baseline", [config.name for config in scenario.baseline]),
        ("data.input_type", data.input_type != "text" and data.input_type),
        ("data.input_columns", data.input_columns),
        ("data.max_samples", data.max_samples),
        ("data.transfer.source", data.transfer.source),
        ("data.transfer.num_augmented", data.transfer.num_augmented),
        ("data.transfer.from", data.transfer.from_ != "train" and data.transfer.from_),
        ("server", scenario.server and "a table"),
        ("labels.override", labels.override and "a table"),
        ("labels.keep", labels.keep),
        ("labels.rename", labels.rename),
    ):
        if value:
            raise _unsupported(key, value)


def _check_privacy(privacy: PrivacyConfig) -> None:
    # Topic alignment needs individual predictions, and mechanisms only protect class probabilities.
    if privacy.secure_aggregation:
        raise _unsupported("privacy.secure_aggregation", True)
    hint = "Remove it. `topics.vocabulary.epsilon` protects the word counts only."
    for mechanism in (privacy.mechanism, *(override.mechanism for override in privacy.override)):
        if mechanism is not None and mechanism.name != "none":
            raise _unsupported("privacy.mechanism", mechanism.name, hint)
    if privacy.epsilon is not None:
        raise _unsupported("privacy.epsilon", privacy.epsilon, hint)
