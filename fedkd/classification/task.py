"""Distils classifiers into one classifier: the first family of tasks."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from fedkd.classification.deployment import ClassifierDeployment, open_deployment
from fedkd.classification.global_model import check_server
from fedkd.classification.plan import plan
from fedkd.classification.prepare import input_digests, prepare
from fedkd.classification.references import add_references, has_references
from fedkd.classification.rounds import check_pretraining, check_rounds
from fedkd.classification.selection import measure_students, selection_measures
from fedkd.data.federation import Federation
from fedkd.errors import DeployError, ScenarioError, expected
from fedkd.methods import parse_methods
from fedkd.methods.secure_sum import plan_secure_sum
from fedkd.methods.support import check_support
from fedkd.models import check_tables, classifier, is_finished, own_settings, parse_model, training
from fedkd.models.base import Classifier
from fedkd.models.determinism import single_thread
from fedkd.models.finished import PLACES
from fedkd.models.received import check_travels
from fedkd.report.formatting import printable
from fedkd.report.measures import Measure
from fedkd.report.plan_table import Plan
from fedkd.report.results import load_results
from fedkd.report.summary import Summary, summarise
from fedkd.report.summary_text import headline, print_results
from fedkd.run_folder import RunFolder
from fedkd.scenario.tables import ModelSpec, Scenario
from fedkd.student import Prediction, check_texts


class ClassificationTask:
    """Implements :class:`fedkd.task.Task` for parties with classifiers."""

    name = "classification"
    party_table = "teacher"

    def check(self, scenario: Scenario, *, deployed: bool = False) -> None:
        """Refuse methods and models that cannot be."""
        methods = parse_methods(scenario.method)
        check_tables(scenario.teacher, scenario.student)
        check_support(methods, scenario.targets, scenario.privacy, scenario.adversary)
        count = scenario.parties.count
        summed = plan_secure_sum(methods, scenario.targets, scenario.privacy, count)
        check_server(scenario.server, methods, summed=summed is not None)
        check_rounds(
            scenario.rounds,
            methods,
            parties=scenario.parties,
            teacher=scenario.teacher,
            server=scenario.server,
            privacy=scenario.privacy,
        )
        check_pretraining(scenario.server, scenario.teacher, scenario.privacy)
        if scenario.parties.measure_student:
            check_travels(parse_model(scenario.student, "student"))
            if not methods[0].one_output_a_label:
                relation = "be false for a student with several outputs a label"
                remedy = "another first [[method]], such as name = 'knot'"
                raise ScenarioError(expected("parties.measure_student", True, relation, remedy))
        if deployed and scenario.adversary:
            raise DeployError(
                "Expected adversary to be absent in a deployment: a party attacks by its own will. "
                "Try [adversary] in the party.toml of those that shall"
            )

    def plan(self, scenario: Scenario) -> Plan:
        """Say what the parties would hold and send, by the first seed's data."""
        return plan(scenario)

    def input_digests(self, scenario: Scenario) -> dict[str, str]:
        """Return the digests of data, matrix and models."""
        return input_digests(scenario)

    def prepare(self, scenario: Scenario, seed: int, folder: RunFolder) -> Federation:
        """Deal the rows; write policies and the label spaces' cache."""
        return prepare(scenario, seed, folder)

    def has_references(self, scenario: Scenario, folder: RunFolder) -> bool:
        """Whether both bounds are there, which are the same for every scenario."""
        return has_references(folder)

    def add_references(self, scenario: Scenario, seed: int, folder: RunFolder) -> None:
        """Train the student on true labels."""
        add_references(scenario, seed, folder)

    def measures(self, scenario: Scenario) -> Mapping[str, Measure]:
        """Return measures on the server's, the transfer and the test rows."""
        return selection_measures(scenario)

    def measure(
        self, scenario: Scenario, seed: int, names: Collection[str]
    ) -> Mapping[str, Mapping[str, float]]:
        """Ask the students of a seed, or read its result."""
        return measure_students(scenario, seed, names)

    def party_model(self, scenario: Scenario, index: int, name: str) -> ModelSpec:
        """Return the party's ``[teacher]``, its overrides laid over.

        Files, addresses and code of a teacher that exists are for the party itself to name.
        """
        settings = own_settings(scenario.teacher.for_party(index, name).settings)
        if is_finished(settings["model"]):
            settings = {key: value for key, value in settings.items() if key not in PLACES}
        return ModelSpec(**settings)

    def open_deployment(self, scenario: Scenario, seed: int) -> ClassifierDeployment:
        """Read the transfer set and the test set."""
        return open_deployment(scenario, seed)

    def write_report(self, folder: Path) -> Path:
        """Write ``summary.json`` and ``report.html``."""
        from fedkd.report.page import write_report  # noqa: PLC0415  # imports matplotlib

        return write_report(folder)

    def print_table(self, folder: Path) -> None:
        """Print references and methods, one row each."""
        print_results(folder)

    def figures(self, folder: Path) -> Summary:
        """Return methods and references over the finished seeds."""
        return summarise(load_results(folder))

    def headline(self, summary: Summary) -> Sequence[str]:
        """Return the main findings as sentences."""
        return headline(summary)

    def load_student(self, folder: Path) -> SavedClassifier:
        """Load a classifier and its label names."""
        return SavedClassifier(classifier.load(folder), classifier.label_names(folder))

    def prediction_lines(self, student: Path, texts: Sequence[str]) -> list[str]:
        """Return ``label  probability  text`` for each text."""
        prediction = self.load_student(student).predict(texts)
        width = max(len(label) for label in prediction.labels)
        return [
            f"{label:<{width}}  {row.max():.3f}  {printable(text)}"
            for label, row, text in zip(
                prediction.labels, prediction.probabilities, texts, strict=True
            )
        ]

    def export_student(self, student: Path, file: Path) -> str:
        """Write a classifier as an ONNX graph that gives label probabilities."""
        from fedkd.models.onnx_export import export_onnx  # noqa: PLC0415  # only where it is asked for
        from fedkd.report.onnx_readme import write_onnx_readme  # noqa: PLC0415

        export = export_onnx(student, file)
        write_onnx_readme(export)
        near = f"within {export.difference:.1g} of the student on {export.rows} texts"
        return f"onnx     {export.file}  ({near})"


@dataclass(frozen=True)
class SavedClassifier:
    """A distilled classifier that labels texts."""

    model: Classifier
    labels: tuple[str, ...]

    def predict(self, texts: Sequence[str]) -> Prediction:
        """Return the class probabilities of each text."""
        with single_thread():
            return Prediction(self.labels, training.predict(self.model, check_texts(texts)))
