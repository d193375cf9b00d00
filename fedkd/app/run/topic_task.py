"""The topic modeling task: train one topic model from the clients' documents.

Its methods import what trains or predicts, so that ``fedkd report`` starts without PyTorch.
"""
# ruff: noqa: PLC0415

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from fedkd.app.report.metrics import Metric
from fedkd.app.report.topics.topic_page import write_topic_report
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

if TYPE_CHECKING:
    from fedkd.app.prepare.deployed.topic_setup import TopicClientSetup, TopicServerSetup
    from fedkd.app.prepare.topic_data import TopicData
    from fedkd.app.report.terminal.dry_run import DryRun
    from fedkd.federation.client_settings import ClientSettings
    from fedkd.federation.protocol.job import PublicData


class TopicTask:
    """Implementation of :class:`fedkd.app.run.task_type.TaskType` for topic models."""

    name = "topics"
    client_config_key = "topics"

    summarize = staticmethod(summarize_topics)
    write_report = staticmethod(write_topic_report)

    def dry_run(self, scenario: TopicScenario) -> DryRun:
        """Load the first seed's documents and describe the run."""
        from fedkd.app.check.topic_check import dry_run

        return dry_run(scenario)

    def preflight(
        self, scenario: TopicScenario, seeds: Sequence[int]
    ) -> tuple[TopicData, Sequence[str]]:
        """Prepare the first of ``seeds``, and return the data with all warnings."""
        from fedkd.app.check.topic_check import preflight

        return preflight(scenario, seeds)

    def prepare(self, scenario: TopicScenario, seed: int) -> TopicData:
        """Partition the documents across simulated clients."""
        from fedkd.app.prepare.topic_data import prepare

        return prepare(scenario, seed)

    def server_setup(self, scenario: TopicScenario, seed: int) -> TopicServerSetup:
        """Load a seed's public documents on a deployed server."""
        from fedkd.app.prepare.deployed.topic_setup import server_setup

        return server_setup(scenario, seed)

    def client_setup(
        self, scenario: TopicScenario, settings: ClientSettings, public: PublicData
    ) -> TopicClientSetup:
        """Combine a job with a deployed client's own settings."""
        from fedkd.app.prepare.deployed.topic_setup import TopicClientSetup

        return TopicClientSetup(scenario, settings, public)

    def has_baselines(self, scenario: TopicScenario, folder: RunDirectory) -> bool:
        """Return whether a seed's result already contains all baselines."""
        from fedkd.app.baselines.topic_baselines import has_baselines

        return has_baselines(scenario, folder)

    def add_baselines(self, scenario: TopicScenario, seed: int, folder: RunDirectory) -> None:
        """Train the baselines, and add them to the result."""
        from fedkd.app.baselines.topic_baselines import add_baselines

        add_baselines(scenario, seed, folder)

    def early_baselines(
        self, scenario: TopicScenario, seed: int, folder: RunDirectory
    ) -> TaskSource:
        """Start no baseline early, since they use the vocabulary that the run agrees on."""
        return tuple

    def check(self, scenario: TopicScenario, *, deployed: bool = False) -> None:
        """Reject invalid algorithms and methods, and conflicting settings."""
        from fedkd.app.prepare.topic_data import topic_algorithm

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

    def sweep_metrics(self, scenario: TopicScenario) -> dict[str, Metric]:
        """Return the metrics that a sweep can plot."""
        return TOPIC_METRIC_SPECS

    def export_student(self, student: Path, file: Path) -> str:
        """Raise :class:`ModelError`, since only classifiers can be exported to ONNX."""
        raise ModelError(
            "$value is a topic model, which cannot be exported to ONNX.",
            key="student",
            value=str(student),
            code="topic_model",
            hint="Use `fedkd predict`, or `fedkd.load_student` in Python.",
        )
