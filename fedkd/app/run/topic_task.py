"""The topic modeling task: train one topic model from the clients' documents."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from fedkd._utils.arrays import AnyArray
from fedkd.app.baselines import topic_baselines
from fedkd.app.check.topic_check import dry_run, preflight
from fedkd.app.prepare.deployed import topic_setup
from fedkd.app.prepare.topic_data import prepare, topic_algorithm
from fedkd.app.report.metrics import Metric
from fedkd.app.report.topics.topic_summary import (
    TOPIC_METRIC_SPECS,
    summarize_topics,
)
from fedkd.app.scenario.compatibility import check_conflicts
from fedkd.app.scenario.config import TopicScenario
from fedkd.app.scenario.consent import check_scenario_entries
from fedkd.errors import ModelError, PolicyError
from fedkd.federation.client_config import MIN_TRANSFER_SAMPLES
from fedkd.federation.run_directory import RunDirectory
from fedkd.federation.tasks import TaskSource
from fedkd.topics.model.settings import student_settings
from fedkd.topics.topic_model import check_new_texts, format_predictions, load_topic_model


class TopicTask:
    """Implementation of :class:`fedkd.app.run.task_type.TaskType` for topic models."""

    name = "topics"
    client_config_key = "topics"

    dry_run = staticmethod(dry_run)
    preflight = staticmethod(preflight)
    prepare = staticmethod(prepare)
    has_baselines = staticmethod(topic_baselines.has_baselines)
    add_baselines = staticmethod(topic_baselines.add_baselines)
    summarize = staticmethod(summarize_topics)
    server_setup = staticmethod(topic_setup.server_setup)
    client_setup = staticmethod(topic_setup.TopicClientSetup)

    def early_baselines(
        self, scenario: TopicScenario, seed: int, folder: RunDirectory
    ) -> TaskSource:
        """Start no baseline early, since they use the vocabulary that the run agrees on."""
        return tuple

    def check(self, scenario: TopicScenario, *, deployed: bool = False) -> None:
        """Reject invalid algorithms and methods, and conflicting settings."""
        scenario.check_metrics(TOPIC_METRIC_SPECS)
        privacy = scenario.plan.privacy
        for experiment in scenario.experiments:
            check_conflicts(experiment, deployed=deployed)
            if topic_algorithm(experiment).trains_networks:
                student_settings(scenario.topics)
            # The number of public documents changes the sizes of the steps, but not their kinds.
            schedule = experiment.plan.schedule((), range(MIN_TRANSFER_SAMPLES))
            check_scenario_entries(privacy, schedule.allow_entries)
            if privacy.secure_aggregation and any(step.individual for step in schedule):
                raise PolicyError(
                    f"$key hides the clients' own replies, but {experiment.plan.algorithm.name!r} "
                    "weights them.",
                    key="privacy.secure_aggregation",
                    value=True,
                    code="conflict",
                    hint="Turn it off, or set `algorithm.name = 'topic-clusters'`.",
                )

    def write_report(self, folder: Path) -> Path:
        """Write ``summary.json`` and ``report.html``."""
        from fedkd.app.report.topics.topic_page import (  # noqa: PLC0415  # matplotlib
            write_topic_report,
        )

        return write_topic_report(folder)

    def sweep_metrics(self, scenario: TopicScenario) -> dict[str, Metric]:
        """Return the metrics that a sweep can plot."""
        return TOPIC_METRIC_SPECS

    def format_predictions(
        self, student: Path, texts: Sequence[str], _: object, **_options: object
    ) -> list[str]:
        """Format the largest topics of each text for the terminal, followed by any warning."""
        lines = format_predictions(load_topic_model(student), texts)
        return [*lines, *check_new_texts("the input", texts)]

    def tabulate_predictions(
        self, student: Path, texts: Sequence[str], _: object
    ) -> tuple[dict[str, AnyArray], Sequence[str]]:
        """Return the largest topic's words and each topic's proportion, numbered from 1."""
        model = load_topic_model(student)
        proportions = model.text_proportions(texts)
        columns = {f"topic_{number}": column for number, column in enumerate(proportions.T, 1)}
        notices = check_new_texts("the input", texts)
        return {"prediction": model.name_largest(proportions), **columns}, notices

    def export_student(self, student: Path, file: Path) -> str:
        """Raise :class:`ModelError`, since only classifiers can be exported to ONNX."""
        raise ModelError(
            "$value is a topic model, which cannot be exported to ONNX.",
            key="student",
            value=str(student),
            code="topic_model",
            hint="Use `fedkd predict`, or `fedkd.load_student` in Python.",
        )
