"""The seam between the two families of tasks: classifiers and topic models.

:func:`get_task` is the only place that asks which family a scenario belongs to. Everything above it
(command line, experiments, deployments, the server's app) asks the family through :class:`Task`.
"""

from __future__ import annotations

import tomllib
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Protocol

from pydantic import BaseModel

from fedkd._utils.files import can_write, read_json
from fedkd.data.federation import Federation, PublicSets
from fedkd.data.samples import TextDataset
from fedkd.errors import DataError, ScenarioError, expected
from fedkd.protocol.client_config import check_transfer_size
from fedkd.report.metrics import Metric
from fedkd.report.summary import Summary
from fedkd.report.terminal.plan import Plan
from fedkd.run_directory import RunDirectory
from fedkd.scenario.client import ClientSettings, PrivateFile
from fedkd.scenario.config import Scenario
from fedkd.scenario.privacy import PrivacyPolicy
from fedkd.student import Student


class Deployment(Protocol):
    """One seed on real machines: what server and clients each lay out for themselves."""

    @property
    def public(self) -> PublicSets:
        """What both sides know, each from the sources that the scenario names."""

    def can_read(self, file: Path) -> bool:
        """Whether private rows can be read from this file."""

    def read_private(
        self, file: PrivateFile, settings: ClientSettings
    ) -> tuple[TextDataset, Sequence[str]]:
        """Return a client's rows and what its operator should know; raises :class:`DataError`."""

    def resolve_policy(self, policy: PrivacyPolicy) -> PrivacyPolicy:
        """Return a client's policy that allows what will be asked alone, with its noise calibrated.

        Raises :class:`~fedkd.errors.PolicyError` for a mechanism that does not fit.
        """

    def write_client(
        self,
        staging_dir: Path,
        home: Path,
        settings: ClientSettings,
        private: TextDataset,
        test: TextDataset,
    ) -> Sequence[str]:
        """Check the client's model and make its rows ready; called from where its node will run.

        Args:
            staging_dir: folder for the files that must not change once a teacher is trained.
            home: the client's folder of this seed, for what is only computed ahead.
            settings: its ``client.toml``.
            private: rows that the teacher is trained on.
            test: rows that only measure it.

        Returns:
            Notes for its operator.
        """

    def prepare_server(self, folder: RunDirectory) -> Sequence[str]:
        """Check the student and compute ahead what the server needs; return warnings."""


class Task(Protocol):
    """A family of tasks; ``fedkd.<name>.task`` has its class."""

    @property
    def name(self) -> str:
        """Its package in ``fedkd``, ``clients`` and ``server``: classification or topics."""

    def check(self, scenario: Scenario, *, deployed: bool = False) -> None:
        """Refuse methods and settings that cannot be, before any data is read.

        Raises:
            ScenarioError: for what no run can do.
            DeployError: for what only a simulation can do, where the clients are ``deployed``.
        """

    def plan(self, scenario: Scenario) -> Plan:
        """Load the first seed's data and say what would happen; ask :func:`make_plan` instead."""

    def input_hashes(self, scenario: Scenario) -> dict[str, str]:
        """Return a digest of everything that a seed reads, by what messages call it.

        That is the sha256 of each file, and the commit of a data set from the hub.
        """

    def prepare(self, scenario: Scenario, seed: int, folder: RunDirectory) -> Federation:
        """Deal a seed's rows to simulated clients and write what this family adds to the folder.

        Raises a :class:`~fedkd.errors.FedkdError` for data, models or policies that do not fit.
        """

    def has_baselines(self, scenario: Scenario, folder: RunDirectory) -> bool:
        """Whether the result of a seed holds every reference model."""

    def add_baselines(self, scenario: Scenario, seed: int, folder: RunDirectory) -> None:
        """Train what students are compared with, outside the protocol, and add it to the result."""

    def selection_metrics(self, scenario: Scenario) -> Mapping[str, Metric]:
        """Return by what settings can be chosen after a run, by name, the best to choose by first.

        ``test/…`` are measures on test rows; no other reads any.
        """

    def evaluate(
        self, scenario: Scenario, seed: int, names: Collection[str]
    ) -> Mapping[str, Mapping[str, float]]:
        """Return some of :meth:`measures` of a finished seed, by student, in order of methods."""

    @property
    def client_config_key(self) -> str:
        """The table of ``client.toml`` that describes a client's model."""

    def client_model(self, scenario: Scenario, index: int, name: str) -> BaseModel:
        """Return the model that the scenario gives to one client."""

    def open_deployment(self, scenario: Scenario, seed: int) -> Deployment:
        """Read the public sets of a seed, relative to the current directory."""

    def write_report(self, folder: Path) -> Path:
        """Write summary and page over a configuration's finished seeds; return the page."""

    def print_table(self, folder: Path) -> None:
        """Print the measures of a configuration's finished seeds."""

    def load_metrics(self, folder: Path) -> Summary:
        """Return what the finished seeds of a configuration come to.

        Raises:
            DataError: no seed has finished.
        """

    def headline(self, summary: Summary) -> Sequence[str]:
        """Return the main findings as sentences."""

    def load_student(self, folder: Path) -> Student:
        """Load a saved student, to ask it for predictions."""

    def format_predictions(self, student: Path, texts: Sequence[str]) -> list[str]:
        """Return in lines for the terminal what a saved student predicts for texts."""

    def export_student(self, student: Path, file: Path) -> str:
        """Write a saved student as an ONNX graph; return a line that says how near it is to it."""


def get_task(scenario: Scenario) -> Task:
    """Return the family that a scenario belongs to; nothing of the other one is imported."""
    return _family("classification" if scenario.topics is None else "topics")


def make_plan(scenario: Scenario) -> Plan:
    """Return what a scenario would do, without doing it.

    Raises a :class:`~fedkd.errors.FedkdError` for whatever a run would refuse before its first
    message.
    """
    task = get_task(scenario)
    task.check(scenario, deployed=scenario.run.backend == "remote")
    check_output_dir(scenario.run.output_dir)
    check_resumable(scenario)
    plan = task.plan(scenario)
    if scenario.run.backend == "remote":
        check_transfer_size(plan.num_transfer)
    return plan


def check_output_dir(out: str) -> None:
    """Raise :class:`ScenarioError` unless ``run.output_dir`` can be written to."""
    if not can_write(Path(out), is_dir=True):
        relation = "be a folder that may be written to"
        raise ScenarioError(expected("run.output_dir", out, relation, "output_dir = 'results'"))


def check_resumable(scenario: Scenario) -> None:
    """Check that results which are there already go on from the same files.

    Otherwise a seed would be called complete, or averaged with others, whose data were different.
    Raises :class:`DataError` naming the files that have changed since.
    """
    for file in scenario.folder().glob("*/scenario.toml"):
        RunDirectory(file.parent).check_format()
    for file in sorted(scenario.folder().glob("*/federation.json")):
        before = read_json(file).get("inputs")
        if before is None:
            continue  # deployments record no input hashes
        try:
            now = get_task(scenario).input_hashes(scenario)
        except DataError:
            return  # the data are gone, so nothing new can be added to the results
        changed = sorted(n for n in before.keys() | now.keys() if before.get(n) != now.get(n))
        if changed:
            relation = f"be as they were for the results in {file.parent}"
            remedy = "`fedkd run` with --fresh, which discards those results and runs anew"
            raise DataError(expected("files", changed, relation, remedy))


def task_from_results(folder: Path) -> Task:
    """Return the family whose results lie in the folder of a configuration.

    The scenario is not loaded: its plugins may be gone. Raises :class:`DataError` where no seed was
    ever started.
    """
    for file in folder.glob("*/scenario.toml"):
        scenario = tomllib.loads(file.read_text(encoding="utf-8"))
        return _family("topics" if "topics" in scenario else "classification")
    raise DataError(expected("folder", str(folder), "hold a run", "runs/NAME, after fedkd run"))


def task_from_student(folder: Path) -> Task:
    """Return the family of a saved student; an incomplete one is left to its loader."""
    try:
        kind = read_json(folder / "fedkd.json")["kind"]
    except (OSError, ValueError, KeyError, TypeError):
        kind = None
    return _family("topics" if kind == "topics" else "classification")


def _family(name: str) -> Task:
    if name == "topics":
        from fedkd.topics.task import TopicTask  # noqa: PLC0415

        return TopicTask()
    from fedkd.classification.task import ClassificationTask  # noqa: PLC0415

    return ClassificationTask()
