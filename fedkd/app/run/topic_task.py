"""The topic modeling task: distill the clients' topic models into one student."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from fedkd._utils.arrays import AnyArray
from fedkd.app.baselines import topic_baselines
from fedkd.app.check import word_query_check
from fedkd.app.check.topic_check import dry_run
from fedkd.app.prepare.deployed import topic_setup
from fedkd.app.prepare.topic_data import input_hashes, prepare
from fedkd.app.report.metrics import Metric
from fedkd.app.report.summary import (
    Summary,
)
from fedkd.app.report.topics.topic_summary import (
    TOPIC_METRIC_SPECS,
    print_topic_table,
    summarize_topics,
)
from fedkd.app.scenario.compatibility import check_conflicts
from fedkd.app.scenario.config import TopicScenario
from fedkd.errors import ModelError
from fedkd.results.seed_result import SeedResult, load_results
from fedkd.topics.method import parse_topic_methods
from fedkd.topics.model import predict


class TopicTask:
    """Implementation of :class:`fedkd.app.run.task_type.TaskType` for topic models."""

    name = "topics"
    client_config_key = "topics"

    dry_run = staticmethod(dry_run)
    input_hashes = staticmethod(input_hashes)
    prepare = staticmethod(prepare)
    has_baselines = staticmethod(topic_baselines.has_baselines)
    add_baselines = staticmethod(topic_baselines.add_baselines)
    print_table = staticmethod(print_topic_table)
    load_student = staticmethod(predict.load_predictor)
    server_setup = staticmethod(topic_setup.server_setup)
    client_setup = staticmethod(topic_setup.TopicClientSetup)

    def check(self, scenario: TopicScenario, *, deployed: bool = False) -> None:
        """Reject invalid methods and conflicting settings."""
        parse_topic_methods(scenario.method)
        scenario.check_metrics(TOPIC_METRIC_SPECS)
        check_conflicts(scenario, deployed=deployed)
        if not scenario.plan.queries_transfer_set:
            word_query_check.check_student(scenario)

    def write_report(self, folder: Path) -> Path:
        """Write ``summary.json`` and ``report.html``."""
        from fedkd.app.report.topics.topic_page import (  # noqa: PLC0415  # matplotlib
            write_topic_report,
        )

        return write_topic_report(folder)

    def render_opening(self, results: Sequence[SeedResult]) -> str:
        """Return nothing, so that a notebook shows the metrics."""
        return ""

    def sweep_metrics(self, scenario: TopicScenario) -> dict[str, Metric]:
        """Return the metrics that a sweep can plot."""
        return TOPIC_METRIC_SPECS

    def load_metrics(self, folder: Path) -> Summary:
        """Summarize each model's metrics across completed seeds."""
        return summarize_topics(load_results(folder))

    def format_predictions(
        self, student: Path, texts: Sequence[str], _: object, **_options: bool
    ) -> list[str]:
        """Format the largest topics of each text for the terminal."""
        return predict.format_predictions(predict.load_predictor(student), texts)

    def tabulate_predictions(
        self, student: Path, texts: Sequence[str], _: object
    ) -> tuple[dict[str, AnyArray], Sequence[str]]:
        """Return the largest topic's words and each topic's proportion, numbered from 1."""
        model = predict.load_predictor(student)
        proportions = enumerate(model.predict_proba(texts).T, 1)
        return {"prediction": model.predict(texts)} | {f"topic_{n}": p for n, p in proportions}, ()

    def export_student(self, student: Path, file: Path) -> str:
        """Raise :class:`ModelError`, since only classifiers can be exported to ONNX."""
        raise ModelError(
            "$value is a topic model, which cannot be exported to ONNX.",
            key="student",
            value=str(student),
            code="topic_model",
            hint="Use `fedkd predict`, or `fedkd.load_student` in Python.",
        )
