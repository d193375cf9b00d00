"""The seam between the two families of tasks: classifiers and topic models.

:func:`task_of` is the only place that asks which family a scenario belongs to. Everything above it
(command line, experiments, deployments, the server's app) asks the family through :class:`Task`.
"""

from __future__ import annotations

import tomllib
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Protocol

from pydantic import BaseModel

from fedkd.data.federation import Federation, PublicSets
from fedkd.data.rows import Rows
from fedkd.errors import DataError, ScenarioError, expected
from fedkd.files import can_write, read_json
from fedkd.protocol.party_config import check_transfer_rows
from fedkd.report.measures import Measure
from fedkd.report.plan_table import Plan
from fedkd.report.summary import Summary
from fedkd.run_folder import RunFolder
from fedkd.scenario.party import PartySettings, PrivateFile
from fedkd.scenario.privacy import PrivacyPolicy
from fedkd.scenario.tables import Scenario
from fedkd.student import Student


class Deployment(Protocol):
    """One seed on real machines: what server and parties each lay out for themselves."""

    @property
    def public(self) -> PublicSets:
        """What both sides know, each from the sources that the scenario names."""

    def reads(self, file: Path) -> bool:
        """Whether private rows can be read from this file."""

    def read_private(
        self, file: PrivateFile, settings: PartySettings
    ) -> tuple[Rows, Sequence[str]]:
        """Return a party's rows and what its operator should know; raises :class:`DataError`."""

    def settle_policy(self, policy: PrivacyPolicy) -> PrivacyPolicy:
        """Return a party's policy that allows what will be asked alone, with its noise calibrated.

        Raises :class:`~fedkd.errors.PolicyError` for a mechanism that does not fit.
        """

    def write_party(
        self, draft: Path, home: Path, settings: PartySettings, private: Rows, test: Rows
    ) -> Sequence[str]:
        """Check the party's model and make its rows ready; called from where its node will run.

        Args:
            draft: folder for the files that must not change once a teacher is trained.
            home: the party's folder of this seed, for what is only computed ahead.
            settings: its ``party.toml``.
            private: rows that the teacher is trained on.
            test: rows that only measure it.

        Returns:
            Notes for its operator.
        """

    def prepare_server(self, folder: RunFolder) -> Sequence[str]:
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
            DeployError: for what only a simulation can do, where the parties are ``deployed``.
        """

    def plan(self, scenario: Scenario) -> Plan:
        """Load the first seed's data and say what would happen; ask :func:`make_plan` instead."""

    def input_digests(self, scenario: Scenario) -> dict[str, str]:
        """Return a digest of everything that a seed reads, by what messages call it.

        That is the sha256 of each file, and the commit of a data set from the hub.
        """

    def prepare(self, scenario: Scenario, seed: int, folder: RunFolder) -> Federation:
        """Deal a seed's rows to simulated parties and write what this family adds to the folder.

        Raises a :class:`~fedkd.errors.FedkdError` for data, models or policies that do not fit.
        """

    def has_references(self, scenario: Scenario, folder: RunFolder) -> bool:
        """Whether the result of a seed holds every reference model."""

    def add_references(self, scenario: Scenario, seed: int, folder: RunFolder) -> None:
        """Train what students are compared with, outside the protocol, and add it to the result."""

    def measures(self, scenario: Scenario) -> Mapping[str, Measure]:
        """Return by what settings can be chosen after a run, by name, the best to choose by first.

        ``test/…`` are measures on test rows; no other reads any.
        """

    def measure(
        self, scenario: Scenario, seed: int, names: Collection[str]
    ) -> Mapping[str, Mapping[str, float]]:
        """Return some of :meth:`measures` of a finished seed, by student, in order of methods."""

    @property
    def party_table(self) -> str:
        """The table of ``party.toml`` that describes a party's model."""

    def party_model(self, scenario: Scenario, index: int, name: str) -> BaseModel:
        """Return the model that the scenario gives to one party."""

    def open_deployment(self, scenario: Scenario, seed: int) -> Deployment:
        """Read the public sets of a seed, relative to the current directory."""

    def write_report(self, folder: Path) -> Path:
        """Write summary and page over a configuration's finished seeds; return the page."""

    def print_table(self, folder: Path) -> None:
        """Print the measures of a configuration's finished seeds."""

    def figures(self, folder: Path) -> Summary:
        """Return what the finished seeds of a configuration come to.

        Raises:
            DataError: no seed has finished.
        """

    def headline(self, summary: Summary) -> Sequence[str]:
        """Return the main findings as sentences."""

    def load_student(self, folder: Path) -> Student:
        """Load a saved student, to ask it for predictions."""

    def prediction_lines(self, student: Path, texts: Sequence[str]) -> list[str]:
        """Return in lines for the terminal what a saved student predicts for texts."""

    def export_student(self, student: Path, file: Path) -> str:
        """Write a saved student as an ONNX graph; return a line that says how near it is to it."""


def task_of(scenario: Scenario) -> Task:
    """Return the family that a scenario belongs to; nothing of the other one is imported."""
    return _family("classification" if scenario.topics is None else "topics")


def make_plan(scenario: Scenario) -> Plan:
    """Return what a scenario would do, without doing it.

    Raises a :class:`~fedkd.errors.FedkdError` for whatever a run would refuse before its first
    message.
    """
    task = task_of(scenario)
    task.check(scenario, deployed=scenario.run.backend == "remote")
    check_place(scenario.run.out)
    check_results(scenario)
    plan = task.plan(scenario)
    if scenario.run.backend == "remote":
        check_transfer_rows(plan.transfer_rows)
    return plan


def check_place(out: str) -> None:
    """Raise :class:`ScenarioError` unless ``run.out`` can be written to."""
    if not can_write(Path(out), folder=True):
        relation = "be a folder that may be written to"
        raise ScenarioError(expected("run.out", out, relation, "out = 'results'"))


def check_results(scenario: Scenario) -> None:
    """Check that results which are there already go on from the same files.

    Otherwise a seed would be called complete, or averaged with others, whose data were different.
    Raises :class:`DataError` naming the files that have changed since.
    """
    for file in scenario.folder().glob("*/scenario.toml"):
        RunFolder(file.parent).check_format()
    for file in sorted(scenario.folder().glob("*/federation.json")):
        before = read_json(file).get("inputs")
        if before is None:
            continue  # deployments record no input hashes
        try:
            now = task_of(scenario).input_digests(scenario)
        except DataError:
            return  # the data are gone, so nothing new can be added to the results
        changed = sorted(n for n in before.keys() | now.keys() if before.get(n) != now.get(n))
        if changed:
            relation = f"be as they were for the results in {file.parent}"
            remedy = "`fedkd run` with --fresh, which discards those results and runs anew"
            raise DataError(expected("files", changed, relation, remedy))


def task_of_results(folder: Path) -> Task:
    """Return the family whose results lie in the folder of a configuration.

    The scenario is not loaded: its plugins may be gone. Raises :class:`DataError` where no seed was
    ever started.
    """
    for file in folder.glob("*/scenario.toml"):
        scenario = tomllib.loads(file.read_text(encoding="utf-8"))
        return _family("topics" if "topics" in scenario else "classification")
    raise DataError(expected("folder", str(folder), "hold a run", "runs/NAME, after fedkd run"))


def task_of_student(folder: Path) -> Task:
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
