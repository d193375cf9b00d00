"""Distills classifiers into one classifier: the first family of tasks."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from fedkd.classification.baselines import add_baselines, has_baselines
from fedkd.classification.deployment import ClassifierDeployment, open_deployment
from fedkd.classification.plan import plan
from fedkd.classification.prepare import input_hashes, prepare
from fedkd.classification.rounds import check_pretraining, check_rounds
from fedkd.classification.selection import evaluate_students, selection_metrics
from fedkd.classification.server_model import check_server
from fedkd.data.federation import Federation
from fedkd.errors import DeployError, ScenarioError, expected
from fedkd.methods import parse_methods
from fedkd.methods.compatibility import check_compatibility
from fedkd.methods.secure_aggregation import plan_secure_aggregation
from fedkd.models import check_model_specs, classifier, filter_settings, is_pretrained, parse_model
from fedkd.models.base import Classifier
from fedkd.models.determinism import single_thread
from fedkd.models.safe_load import check_portable
from fedkd.report.formatting import sanitize
from fedkd.report.metrics import Metric
from fedkd.report.results import load_results
from fedkd.report.summary import Summary, summarize
from fedkd.report.summary_text import headline, print_results
from fedkd.report.terminal.plan import Plan
from fedkd.run_directory import RunDirectory
from fedkd.scenario.config import ModelSpec, Scenario
from fedkd.student import Prediction, check_texts
from fedkd.teachers.base import LOCATION_KEYS
from fedkd.training import trainer


class ClassificationTask:
    """Implements :class:`fedkd.task.Task` for clients with classifiers."""

    name = "classification"
    client_config_key = "teacher"

    def check(self, scenario: Scenario, *, deployed: bool = False) -> None:
        """Refuse methods and models that cannot be."""
        methods = parse_methods(scenario.method)
        check_model_specs(scenario.teacher, scenario.student)
        check_compatibility(methods, scenario.aggregation, scenario.privacy, scenario.adversary)
        count = scenario.clients.count
        summed = plan_secure_aggregation(methods, scenario.aggregation, scenario.privacy, count)
        check_server(scenario.server, methods, secure_aggregation=summed is not None)
        check_rounds(
            scenario.rounds,
            methods,
            clients=scenario.clients,
            teacher=scenario.teacher,
            server=scenario.server,
            privacy=scenario.privacy,
        )
        check_pretraining(scenario.server, scenario.teacher, scenario.privacy)
        if scenario.clients.evaluate_student:
            check_portable(parse_model(scenario.student, "student"))
            if not methods[0].one_output_per_class:
                relation = "be false for a student with several outputs a label"
                remedy = "another first [[method]], such as name = 'knot'"
                raise ScenarioError(expected("clients.evaluate_student", True, relation, remedy))
        if deployed and scenario.adversary:
            raise DeployError(
                "Expected adversary to be absent in a deployment: a client attacks by its own will. "
                "Try [adversary] in the client.toml of those that shall"
            )

    def plan(self, scenario: Scenario) -> Plan:
        """Say what the clients would hold and send, by the first seed's data."""
        return plan(scenario)

    def input_hashes(self, scenario: Scenario) -> dict[str, str]:
        """Return the digests of data, matrix and models."""
        return input_hashes(scenario)

    def prepare(self, scenario: Scenario, seed: int, folder: RunDirectory) -> Federation:
        """Deal the rows; write policies and the label spaces' cache."""
        return prepare(scenario, seed, folder)

    def has_baselines(self, scenario: Scenario, folder: RunDirectory) -> bool:
        """Whether both bounds are there, which are the same for every scenario."""
        return has_baselines(folder)

    def add_baselines(self, scenario: Scenario, seed: int, folder: RunDirectory) -> None:
        """Train the student on true labels."""
        add_baselines(scenario, seed, folder)

    def selection_metrics(self, scenario: Scenario) -> Mapping[str, Metric]:
        """Return measures on the server's, the transfer and the test rows."""
        return selection_metrics(scenario)

    def evaluate(
        self, scenario: Scenario, seed: int, names: Collection[str]
    ) -> Mapping[str, Mapping[str, float]]:
        """Ask the students of a seed, or read its result."""
        return evaluate_students(scenario, seed, names)

    def client_model(self, scenario: Scenario, index: int, name: str) -> ModelSpec:
        """Return the client's ``[teacher]``, its overrides laid over.

        Files, addresses and code of a teacher that exists are for the client itself to name.
        """
        settings = filter_settings(scenario.teacher.for_client(index, name).settings)
        if is_pretrained(settings["model"]):
            settings = {key: value for key, value in settings.items() if key not in LOCATION_KEYS}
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

    def load_metrics(self, folder: Path) -> Summary:
        """Return methods and references over the finished seeds."""
        return summarize(load_results(folder))

    def headline(self, summary: Summary) -> Sequence[str]:
        """Return the main findings as sentences."""
        return headline(summary)

    def load_student(self, folder: Path) -> SavedClassifier:
        """Load a classifier and its label names."""
        return SavedClassifier(
            classifier.load_classifier(folder), classifier.load_class_names(folder)
        )

    def format_predictions(self, student: Path, texts: Sequence[str]) -> list[str]:
        """Return ``label  probability  text`` for each text."""
        prediction = self.load_student(student).predict(texts)
        width = max(len(label) for label in prediction.labels)
        return [
            f"{label:<{width}}  {row.max():.3f}  {sanitize(text)}"
            for label, row, text in zip(
                prediction.labels, prediction.probabilities, texts, strict=True
            )
        ]

    def export_student(self, student: Path, file: Path) -> str:
        """Write a classifier as an ONNX graph that gives label probabilities."""
        from fedkd.onnx_export import export_onnx  # noqa: PLC0415  # only where it is asked for
        from fedkd.report.onnx_readme import write_onnx_readme  # noqa: PLC0415

        export = export_onnx(student, file)
        write_onnx_readme(export)
        near = f"within {export.max_abs_error:.1g} of the student on {export.num_samples} texts"
        return f"onnx     {export.file}  ({near})"


@dataclass(frozen=True)
class SavedClassifier:
    """A distilled classifier that labels texts."""

    model: Classifier
    class_names: tuple[str, ...]

    def predict(self, texts: Sequence[str]) -> Prediction:
        """Return the class probabilities of each text."""
        with single_thread():
            return Prediction(
                self.class_names, trainer.predict_proba(self.model, check_texts(texts))
            )
