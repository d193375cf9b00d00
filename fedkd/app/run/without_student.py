"""Report a run in which no algorithm has a global student."""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from statistics import fmean

from fedkd._utils.files import read_arrays
from fedkd.app.report.algorithm_table import build_table, table_to_dict
from fedkd.app.report.epsilon import PrivacyCosts
from fedkd.app.report.layout import describe_seeds, render_page, write_page
from fedkd.app.report.metrics import Metric, aggregate_seeds
from fedkd.app.report.sections.algorithms import algorithms_section
from fedkd.app.report.summary import (
    LOCAL_BASELINE,
    METRIC_SPECS,
    OWN_SPECS,
    TEACHER_PREFIX,
    Summary,
    summarize_metrics,
    write_summary,
)
from fedkd.app.run.classifier_task import ClassificationTask
from fedkd.app.scenario.config import Scenario
from fedkd.federation.run_directory import RunDirectory
from fedkd.results.formatting import format_bytes, format_epsilon, format_interval
from fedkd.results.seed_result import SeedResult, client_models_row, load_results, read_result

METRICS = {**OWN_SPECS, "accuracy": METRIC_SPECS["accuracy"]}
HEADLINE = (
    "This run has no global student. An algorithm's result is its arrays.npz, and any models that "
    "it leaves at the clients."
)


class TaskWithoutStudent(ClassificationTask):
    """Classification in which no ``[[algorithm]]`` has a student. Only its results differ."""

    @staticmethod
    def has_baselines(scenario: Scenario, folder: RunDirectory) -> bool:
        """Return whether the result has the only possible baseline, if the scenario lists it."""
        is_listed = any(baseline.name == LOCAL_BASELINE for baseline in scenario.baseline)
        return not is_listed or LOCAL_BASELINE in read_result(folder).baselines

    @staticmethod
    def add_baselines(scenario: Scenario, seed: int, folder: RunDirectory) -> None:
        """Train and score ``local-only``, if the scenario lists it."""
        from fedkd.app.baselines import local_only  # noqa: PLC0415  # imports PyTorch

        files = local_only.train_local_models(scenario, seed, folder)
        if files:
            row = client_models_row(local_only.score_local_models(folder, files))
            replace(read_result(folder), baselines={LOCAL_BASELINE: row}).write()

    @staticmethod
    def summarize(results: Sequence[SeedResult]) -> Summary:
        """Summarize the clients' mean scores across seeds."""
        return summarize_metrics(results, METRICS, next(iter(results[0].methods)), "accuracy")

    def sweep_metrics(self, scenario: Scenario) -> dict[str, Metric]:
        """Return the only metric that the clients' models have."""
        return {"accuracy": METRICS["accuracy"]}

    def write_report(self, folder: Path) -> Path:
        """Write ``summary.json`` and ``report.html``."""
        results = load_results(folder)
        summary = self.summarize(results)
        write_summary(folder, summary, table=table_to_dict(build_table(results)))
        page = render_page(
            "pages/without_student.html",
            results,
            title=summary.scenario,
            lead=(HEADLINE,),
            facts=[describe_seeds(results)],
            algorithms=algorithms_section(results),
            clients=_client_table(results),
            arrays=[(name, a.shape) for name, a in read_arrays(results[0].folder.arrays).items()],
        )
        return write_page(folder, page)


def _client_table(results: Sequence[SeedResult]) -> tuple[list[str], list[list[str]]]:
    """Return a header, and a row for each algorithm and client."""
    rows = []
    for name in results[0].row_names:
        runs = [result.experiment(name) for result in results]
        privacy = PrivacyCosts(runs)
        for client in dict.fromkeys(client for run in runs for client in run.clients):
            seeds = [run.client_scores["final"].get(client, {}) for run in runs]
            stats = (aggregate_seeds([seed.get(metric) for seed in seeds]) for metric in METRICS)
            scores = [format_interval(values.interval) for values in stats]
            counts = [run.traffic.get(client, (0, 0)) for run in runs if client in run.clients]
            traffic = [format_bytes(fmean(direction)) for direction in zip(*counts, strict=True)]
            epsilon = format_epsilon(privacy.epsilon(TEACHER_PREFIX + client))
            rows.append([f"{name}: {client}", *scores, *traffic, epsilon])
    return ["", "Own test data", "All test data", "Sent", "Received", "ε"], rows
