"""Entry points of the classification task, used by the CLI and the experiment runner."""

from pathlib import Path
from typing import TYPE_CHECKING

from fedkd._utils.file_access import foreign_file_error, is_foreign
from fedkd._utils.files import write_text
from fedkd.algorithms import ALGORITHMS
from fedkd.app.check.classifier_check import dry_run, preflight
from fedkd.app.prepare.classifier_data import prepare
from fedkd.app.prepare.deployed.classifier_setup import ClassifierClientSetup, server_setup
from fedkd.app.prepare.unlabeled import check_classes
from fedkd.app.report.metrics import Metric
from fedkd.app.report.parts import render_template
from fedkd.app.report.summary import (
    AGREEMENT_SPECS,
    DECISION_SPECS,
    METRIC_SPECS,
    REGRESSION_SPECS,
    RISK_SPECS,
    summarize,
)
from fedkd.app.scenario.compatibility import check_conflicts
from fedkd.app.scenario.config import Scenario
from fedkd.app.scenario.experiments import renumber_tables
from fedkd.errors import ScenarioError
from fedkd.federation.privacy.mechanisms import MECHANISMS
from fedkd.federation.releases import EVALUATION, STATISTICS
from fedkd.federation.run_directory import RunDirectory
from fedkd.federation.tasks import TaskSource
from fedkd.generators import GENERATORS
from fedkd.methods import METHODS, parse_methods
from fedkd.methods.requirement_checks import check_custom_method
from fedkd.models import MODELS, check_model_specs
from fedkd.models.base import CLASS_NAMES_KEY

if TYPE_CHECKING:
    from fedkd.models.onnx_export import ExportResult

_REGISTRIES = (ALGORITHMS, METHODS, MODELS, MECHANISMS, STATISTICS, GENERATORS)


class ClassificationTask:
    """Implementation of :class:`fedkd.app.run.task_type.TaskType` for classification."""

    name = "classification"
    client_config_key = "teacher"

    dry_run = staticmethod(dry_run)
    preflight = staticmethod(preflight)
    prepare = staticmethod(prepare)
    server_setup = staticmethod(server_setup)
    client_setup = staticmethod(ClassifierClientSetup)
    summarize = staticmethod(summarize)

    def check(self, scenario: Scenario, *, deployed: bool = False) -> None:
        """Validate the methods, the models and their combination without loading any data."""
        check_model_specs(scenario.plan.teacher, scenario.student)
        for experiment in scenario.experiments:
            with renumber_tables(scenario, experiment):
                check_conflicts(experiment, deployed=deployed)
                _check_plugins(experiment)
        if scenario.baseline:
            from fedkd.app.baselines.classifier_baselines import check_baselines  # noqa: PLC0415

            check_baselines(scenario)
        scenario.check_metrics(METRIC_SPECS | RISK_SPECS | DECISION_SPECS | REGRESSION_SPECS)
        if deployed and not scenario.data.labeled:
            check_classes(scenario.labels.keep or ())

    def has_baselines(self, scenario: Scenario, folder: RunDirectory) -> bool:
        """Return whether a seed's result already contains all baselines."""
        from fedkd.app.baselines.classifier_baselines import has_baselines  # noqa: PLC0415

        return has_baselines(scenario, folder)

    def early_baselines(self, scenario: Scenario, seed: int, folder: RunDirectory) -> TaskSource:
        """Return the source of the baselines' tasks that need no student."""
        from fedkd.app.baselines.classifier_baselines import early_baselines  # noqa: PLC0415

        return early_baselines(scenario, seed, folder)

    def add_baselines(self, scenario: Scenario, seed: int, folder: RunDirectory) -> None:
        """Train the baselines, and add them to the result."""
        from fedkd.app.baselines.classifier_baselines import add_baselines  # noqa: PLC0415

        add_baselines(scenario, seed, folder)

    def write_report(self, folder: Path) -> Path:
        """Write ``summary.json`` and ``report.html``."""
        from fedkd.app.report.page import write_report  # noqa: PLC0415  # `check` needs none

        return write_report(folder)

    def sweep_metrics(self, scenario: Scenario) -> dict[str, Metric]:
        """Return the metrics that a sweep can plot. Without a test set, they measure agreement."""
        if not scenario.data.has_test_scores:
            return AGREEMENT_SPECS
        specs = (REGRESSION_SPECS if scenario.labels.bins else {}) | METRIC_SPECS | RISK_SPECS
        return {name: spec for name, spec in specs.items() if spec.higher_is_better is not None}

    def export_student(self, student: Path, file: Path) -> str:
        """Export a classifier as an ONNX graph that outputs class probabilities."""
        from fedkd.models.onnx_export import export_onnx  # noqa: PLC0415

        readme = file.parent / f"{file.stem}.md"
        if file.suffix == ".onnx" and is_foreign(readme, ") exported by fedkd. It takes"):
            raise foreign_file_error(readme, "Export to another name or directory.")
        export = export_onnx(student, file)
        write_onnx_readme(export)
        return str(export)


def _check_plugins(scenario: Scenario) -> None:
    """Raise :class:`ScenarioError` if a class is shadowed, or a method lacks what it needs."""
    for registry in _REGISTRIES:
        registry.check_plugins(scenario.plugins)
    listed = set(scenario.plan.privacy.released_statistics)
    available = listed - {EVALUATION}  # Its total comes after the students.
    for index, method in enumerate(parse_methods(scenario.method)):
        missing = [name for name in method.requirements.statistics if name not in available]
        if missing:
            raise ScenarioError(
                f"The method {method.key!r} needs the statistics $value, which $key must release.",
                key="privacy.statistics",
                value=missing,
                hint=f"Add `{{ name = {missing[0]!r} }}`. Methods cannot read {EVALUATION!r}.",
            )
        check_custom_method(
            method,
            f"method.{index}.name",
            robust=scenario.plan.aggregation.for_method(method.aggregation).robust,
            is_summed=scenario.plan.secure_sum is not None,
        )


def write_onnx_readme(export: ExportResult) -> None:
    """Write a Markdown file with a runnable example next to the exported graph."""
    from fedkd.models.onnx_export import OPSET, weights_file  # noqa: PLC0415

    text = render_template(
        "onnx_readme.md.jinja",
        export=export,
        opset=OPSET,
        weights=weights_file(export.file),
        metadata_key=CLASS_NAMES_KEY,
    )
    write_text(export.file.with_suffix(".md"), text)
