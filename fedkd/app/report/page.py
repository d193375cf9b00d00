"""The HTML report of a classification run."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any

from fedkd.app.report.algorithm_table import build_table, table_to_dict
from fedkd.app.report.charts.clients import (
    MAX_CLIENTS,
    draw_labels,
    draw_partition,
    draw_stage_times,
)
from fedkd.app.report.charts.methods import MAX_PANELS, predictions_to_plot
from fedkd.app.report.federated_scores import client_evaluation_section
from fedkd.app.report.layout import describe_seeds, render_page, write_page
from fedkd.app.report.leakage import describe_leakage
from fedkd.app.report.metrics import MetricStats, ScoreGroup, ScoreRow, compare_rows, score_cell
from fedkd.app.report.model_cards import write_model_cards
from fedkd.app.report.opening import opening_html
from fedkd.app.report.sections.algorithms import algorithms_section
from fedkd.app.report.sections.audit import audit_section
from fedkd.app.report.sections.communication import draw_communication
from fedkd.app.report.sections.confusions import MAX_METHODS, confusion_section
from fedkd.app.report.sections.risk import risk_section
from fedkd.app.report.sections.rounds import rounds_section
from fedkd.app.report.sections.scores import measured_metrics, scores_section
from fedkd.app.report.sections.site_gains import sites_section
from fedkd.app.report.sections.teachers import teachers_section
from fedkd.app.report.summary import (
    METRIC_SPECS,
    REGRESSION_SPECS,
    TEACHER_PREFIX,
    Summary,
    SummaryRow,
    compares_algorithms,
    summarize,
    write_summary,
)
from fedkd.app.report.summary_text import (
    describe_outliers,
    overview_table,
)
from fedkd.calibration.scaling import Calibration
from fedkd.data.server_config import SERVER_MODEL
from fedkd.metrics.calibration import calibration_curve
from fedkd.metrics.scores import GAP_METRICS, METRIC_NAMES
from fedkd.metrics.sharpness import CONTROL_PREFIX
from fedkd.results.formatting import format_bytes, format_epsilon, format_number
from fedkd.results.seed_result import SeedResult, load_labels, load_results, mean_bytes_sent

_SPECS = REGRESSION_SPECS | METRIC_SPECS
_CONTROL_METRICS = ("semantic_distance", "w1", "accuracy", "nll")


def write_report(config_folder: Path) -> Path:
    """Write ``summary.json``, ``report.html`` and the model cards; return the report's path.

    Raises:
        DataError: If no seed has completed.
    """
    results = load_results(config_folder)
    summary = summarize(results)
    write_summary(config_folder, summary, table=table_to_dict(build_table(results)))
    write_model_cards(results, summary)
    return write_page(config_folder, render_report(results, summary))


def render_report(results: Sequence[SeedResult], summary: Summary) -> str:
    """Render the HTML report for the given seeds."""
    labels = load_labels(results)
    render = partial(
        render_page,
        title=summary.scenario,
        client_evaluation=client_evaluation_section(results),
        opening=opening_html(results, summary),
        sites=sites_section(summary.sites),
        outliers=describe_outliers(results),
        leakage=describe_leakage(results),
        calibration=_describe_calibration(results),
        facts=_facts(results),
        summary=summary,
        scores=scores_section(summary),
        geometry=draw_labels(labels),
        seconds=draw_stage_times(results),
        teachers=teachers_section(results, summary),
    )
    if results[0].num_held_out:
        rows = [(name, kind, size, sent) for name, kind, size, _, sent, *_ in _client_rows(results)]
        classes = results[0].class_names
        rounds = rounds_section(results, "agreement")
        return render(
            "pages/agreement.html", results, classes=classes, client_rows=rows, rounds=rounds
        )
    predictions = predictions_to_plot(results, summary, labels)
    per_class = _per_class_tables(results, summary)
    label_header, label_scores = _per_class_f1(per_class)
    return render(
        "pages/classification.html",
        results,
        algorithms=algorithms_section(results) if compares_algorithms(results) else "",
        gaps=[METRIC_SPECS[name] for name in GAP_METRICS],
        students=_distillation_gaps(summary),
        metrics=[_SPECS[name] for name in _client_metrics(summary)],
        clients=client_tables(summary),
        controlled=[METRIC_SPECS[name] for name in measured_metrics(summary, _CONTROL_METRICS)],
        controls=compare_with_controls(summary),
        reliability={name: calibration_curve(p.probs, p.y_true) for name, p in predictions.items()},
        risk=risk_section(results, summary),
        max_panels=MAX_PANELS,
        confusions=confusion_section(predictions, labels),
        label_header=label_header,
        label_scores=label_scores,
        per_class=per_class,
        partition=draw_partition(results[0], labels),
        client_rows=_client_rows(results),
        communication=draw_communication(results, summary),
        overview=overview_table(results, summary),
        rounds=rounds_section(results),
        audit=audit_section(results),
    )


def _describe_calibration(results: Sequence[SeedResult]) -> dict[str, list[str]]:
    """Group the students by the sentences on how they were calibrated."""
    students: dict[str, list[str]] = {}
    for result in results:
        for key, record in result.calibration.items():
            group = students.setdefault(Calibration(**record).describe(), [])
            if key not in group:
                group.append(key)
    return students


def _facts(results: Sequence[SeedResult]) -> list[tuple[str, str]]:
    first = results[0]
    time = f"{fmean(sum(r.seconds.values()) for r in results):.0f} s"
    if first.num_folds:
        time += " without cross-validation"
    sizes = {"Private samples": sum(first.train_sizes.values())}
    if first.num_held_out:
        sizes |= {"Transfer samples": first.num_transfer or 0, "Held out": first.num_held_out}
    scope = f" for {first.row_names[0]}" if first.is_one_of_several else ""
    return [
        describe_seeds(results),
        ("Clients", str(len(first.clients))),
        *((name, f"{size:,}") for name, size in sizes.items() if size),
        ("Classes", str(len(first.class_names))),
        (f"Sent by clients{scope}", format_bytes(mean_bytes_sent(results))),
        (f"Training time per seed{scope}", time),
    ]


def _score_row(
    row: SummaryRow,
    stats: Mapping[str, MetricStats],
    names: Sequence[str],
    control: SummaryRow | None = None,
) -> ScoreRow:
    """Format the named metrics, with their differences from ``control`` if it is given."""
    gains = compare_rows(stats, control.metrics) if control else {}
    cells = tuple(score_cell(_SPECS[name], stats[name], gains.get(name)) for name in names)
    kind = "control" if row.is_control else ""
    return ScoreRow(row.display_name, cells, kind, epsilon=format_epsilon(row.epsilon))


def _distillation_gaps(summary: Summary) -> ScoreGroup | None:
    """Tabulate how far each student scores below the teacher ensemble; None if not evaluated."""
    rows = summary.students
    if all(row.metrics[gap].interval is None for row in rows for gap in GAP_METRICS):
        return None
    return ScoreGroup("", tuple(_score_row(row, row.metrics, GAP_METRICS) for row in rows))


def _client_metrics(summary: Summary) -> list[str]:
    regression = [name for name in REGRESSION_SPECS if name in summary.titles]
    return measured_metrics(summary, (*regression, *METRIC_NAMES))


def client_tables(summary: Summary) -> list[ScoreGroup]:
    """Tabulate the shared models and each client's own teacher on that client's test set.

    The result is empty if there are too many clients.
    """
    tables: dict[str, list[ScoreRow]] = {}
    names = _client_metrics(summary)
    for row in summary.models:
        # `align_teachers` joins the names of a client that differs between seeds.
        name = row.name.removeprefix(TEACHER_PREFIX)
        owners = (name, *name.split(" or "))
        for client, stats in row.clients.items():
            if client in owners or not row.name.startswith(TEACHER_PREFIX):
                tables.setdefault(client, []).append(_score_row(row, stats, names))
        if len(tables) > MAX_CLIENTS:
            return []
    return [ScoreGroup(client, tuple(rows)) for client, rows in tables.items()]


def compare_with_controls(summary: Summary) -> list[ScoreGroup]:
    """Tabulate each method's difference from cross-entropy at the same prediction entropy."""
    rows = []
    names = measured_metrics(summary, _CONTROL_METRICS)
    for row in summary.students:
        if control := summary.row(CONTROL_PREFIX + row.name):
            rows.append(_score_row(row, row.metrics, names, control))
    return [ScoreGroup("", tuple(rows))] if rows else []


def _client_rows(results: Sequence[SeedResult]) -> list[tuple[str, ...]]:
    def traffic(client: str, direction: str) -> str:
        counts = [r.bytes[client].get(direction, 0) for r in results if client in r.bytes]
        return format_bytes(fmean(counts)) if counts else "–"

    def train_size(client: Mapping[str, Any]) -> str:
        is_known = "num_samples" in client and not client.get("pretrained")
        return f"{client['num_samples']:,}" if is_known else "unknown"

    return [
        (
            name,
            str(client.get("model") or client.get("teacher", "–"))
            if results[0].has_teachers and not results[0].has_private_rounds
            else "none",
            train_size(client),
            f"{client.get('num_test', 0):,}",
            traffic(name, "up"),
            traffic(name, "down"),
            *(_client_mean(results, name, key) for key in ("agreement", "distance", "influence")),
        )
        for name, client in results[0].clients.items()
    ]


def _per_class_f1(
    tables: Mapping[str, Sequence[tuple[str, ...]]],
) -> tuple[list[str], list[tuple[str, ...]]]:
    """Return the header and rows of the per-class F1 table, with one column per student."""
    names = [name for name in tables if not name.startswith(CONTROL_PREFIX)][:MAX_METHODS]
    if not names:
        return [], []
    rows = [
        (entries[0][0], entries[0][-1], *(f1 for *_, f1, _ in entries))
        for entries in zip(*(tables[name] for name in names), strict=True)
    ]
    return ["Class", "Support", *names], rows


def _per_class_tables(
    results: Sequence[SeedResult], summary: Summary
) -> dict[str, list[tuple[str, ...]]]:
    """Tabulate seed-averaged per-class metrics of students and the model fit on server data."""
    names = [name for name in results[0].per_class if name in {*results[0].methods, SERVER_MODEL}]
    tables = {}
    for name in names:
        seeds = [result.per_class[name] for result in results if name in result.per_class]
        tables[summary.display_name(name)] = [
            (
                label,
                *(
                    format_number(fmean(s[label][m] for s in seeds))
                    for m in ("precision", "recall", "f1")
                ),
                f"{fmean(s[label]['support'] for s in seeds):,.0f}",
            )
            for label in seeds[0]
        ]
    return tables


def _client_mean(results: Sequence[SeedResult], client: str, key: str) -> str:
    values = [r.clients[client][key] for r in results if key in r.clients.get(client, {})]
    return format_number(fmean(values)) if values else "–"
