"""Score and report a run whose result is the clients' own models, and not a global student."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from statistics import fmean

from fedkd._utils.files import read_arrays
from fedkd.app.report.epsilon import PrivacyCosts
from fedkd.app.report.formatting import DASH, format_bytes, format_epsilon, format_interval
from fedkd.app.report.layout import describe_seeds, render_page, write_page
from fedkd.app.report.metrics import Metric
from fedkd.app.report.results import SeedResult, load_results, read_result
from fedkd.app.report.sections.leakage import describe_leakage
from fedkd.app.report.summary import TEACHER_PREFIX, Summary, summarize_metrics, write_summary
from fedkd.app.report.terminal.table import print_notes, print_table
from fedkd.app.scenario.config import Scenario
from fedkd.app.tasks.classification.client_models import ClientModels
from fedkd.app.tasks.classification.sites import mean_over_clients
from fedkd.app.tasks.classification.task import ClassificationTask
from fedkd.data.samples import format_truncated
from fedkd.errors import Notice
from fedkd.federation.run_directory import RunDirectory

METRICS = {
    "own_accuracy": Metric("Accuracy on own test data", short_name="own acc"),
    "accuracy": Metric("Accuracy on all test data", short_name="acc"),
}


class TaskWithoutStudent(ClassificationTask):
    """Classification with an ``[algorithm]`` that has no student. Only its results differ."""

    @staticmethod
    def has_baselines(scenario: Scenario, folder: RunDirectory) -> bool:
        """Return whether the clients' models have been scored."""
        return all("clients" in row for row in read_result(folder).methods.values())

    @staticmethod
    def add_baselines(scenario: Scenario, seed: int, folder: RunDirectory) -> None:
        """Score the clients' models. Like a baseline, this is outside the protocol."""
        result = read_result(folder)
        clients = (
            ClientModels(folder, has_student=False).score() if scenario.data.has_test_set else {}
        )
        names = folder.read_manifest().clients
        unscored = [name for name in names if name not in clients]
        if clients and unscored:
            text = (
                f"The scores cover only {len(clients)} of {len(names)} clients, because "
                f"the algorithm left no model at {format_truncated(unscored)}."
            )
            notice = Notice(text, code="clients_without_model", clients=unscored)
            folder.warn(notice)
            codes = {**result.warning_codes, text: notice.code}
            result = replace(result, warnings=[*result.warnings, text], warning_codes=codes)
        row = {**mean_over_clients(clients), "clients": clients}
        replace(result, methods=dict.fromkeys(result.methods, row)).write()

    @staticmethod
    def print_table(folder: Path) -> None:
        """Print each client's scores, traffic and privacy cost."""
        results = load_results(folder)
        print_table(*_client_table(results))
        headline = _headline(_summarize(results))
        print_notes("", *headline, *describe_leakage(results))

    def load_metrics(self, folder: Path) -> Summary:
        """Summarize the clients' mean scores across completed seeds."""
        return _summarize(load_results(folder))

    def render_opening(self, results: Sequence[SeedResult]) -> str:
        """Return nothing, so that a notebook shows the metrics."""
        return ""

    def write_report(self, folder: Path) -> Path:
        """Write ``summary.json`` and ``report.html``."""
        results = load_results(folder)
        summary = _summarize(results)
        write_summary(folder, summary)
        page = render_page(
            "pages/without_student.html",
            results,
            title=summary.scenario,
            lead=_headline(summary),
            leakage=describe_leakage(results),
            facts=[describe_seeds(results)],
            clients=_client_table(results),
            arrays=[(name, a.shape) for name, a in read_arrays(results[0].folder.arrays).items()],
        )
        return write_page(folder, page)


def _headline(summary: Summary) -> tuple[str, ...]:
    """Say what the run's result is."""
    text = f"{summary.baseline!r} has no global student. Its result is each seed's arrays.npz"
    if not summary.methods[0].clients:
        return (f"{text}, and any models stay with their clients.",)
    return (
        f"{text}, and the models in clients/*/model.",
        "Each is scored on its client's test data (own acc), and on that of all clients (acc).",
    )


def _summarize(results: Sequence[SeedResult]) -> Summary:
    return summarize_metrics(results, METRICS, next(iter(results[0].methods)), "accuracy")


def _client_table(results: Sequence[SeedResult]) -> tuple[list[str], list[list[str]]]:
    """Return a header, a row for each client, and one for their mean and largest ε."""
    (mean,) = _summarize(results).methods
    shown = [metric for metric in METRICS if mean.metrics[metric].interval]
    costs = PrivacyCosts(results)

    def traffic(clients: Sequence[str]) -> list[str]:
        counts = [r.traffic.get(c, (0, 0)) for r in results for c in clients if c in r.clients]
        return [format_bytes(fmean(direction)) for direction in zip(*counts, strict=True)]

    names = list(dict.fromkeys(name for result in results for name in result.clients))
    rows = []
    for name in names:
        own = mean.clients.get(name)
        scores = [format_interval(own[metric].interval) if own else DASH for metric in shown]
        epsilon = costs.epsilon(TEACHER_PREFIX + name)
        rows.append([name, *scores, *traffic([name]), format_epsilon(epsilon)])
    scores = [format_interval(mean.metrics[metric].interval) for metric in shown]
    rows.append(["mean", *scores, *traffic(names), format_epsilon(mean.epsilon)])
    return [mean.name, *(METRICS[m].short_name for m in shown), "sent", "received", "ε"], rows
