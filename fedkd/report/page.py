"""The page about the students of classifiers: what they reach, at what cost, and why."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import fmean

from fedkd.metrics.scores import GAP_METRICS, METRIC_NAMES
from fedkd.metrics.sharpness import CONTROL_PREFIX
from fedkd.report.charts.clients import (
    MAX_CLIENTS,
    draw_labels,
    draw_partition,
    draw_stage_times,
)
from fedkd.report.charts.methods import (
    compare_methods,
    predictions_to_plot,
    reliability_caption,
    reliability_curves,
)
from fedkd.report.export.model_cards import write_model_cards
from fedkd.report.formatting import format_bytes, format_interval, format_number
from fedkd.report.layout import describe_seeds, render_page, write_page
from fedkd.report.metrics import (
    MetricStats,
    ScoreCell,
    ScoreGroup,
    ScoreRow,
    bootstrap_error_cell,
    score_cell,
)
from fedkd.report.results import (
    SeedResult,
    load_labels,
    load_results,
    mean_bytes_sent,
    mean_traffic,
)
from fedkd.report.sections.audit import audit_section
from fedkd.report.sections.client_evaluation import client_evaluation_section
from fedkd.report.sections.confusions import MAX_METHODS, build_confusion_section
from fedkd.report.sections.leakage import describe_leakage
from fedkd.report.sections.rounds import rounds_section
from fedkd.report.sections.sharpness import SharpnessControl, find_sharpness_controls
from fedkd.report.sections.subclasses import subclass_section
from fedkd.report.summary import (
    MAX_TEACHERS,
    METRIC_SPECS,
    TEACHER_PREFIX,
    Summary,
    SummaryRow,
    summarize,
    write_summary,
)
from fedkd.report.summary_text import describe_outliers, headline
from fedkd.scenario.server import SERVER_MODEL

_CONTROLLED = ("semantic_distance", "w1", "accuracy", "nll")


def write_report(config_folder: Path) -> Path:
    """Write ``summary.json``, ``report.html`` and the students' model cards; return the page.

    Raises:
        DataError: no seed has finished.
    """
    results = load_results(config_folder)
    summary = summarize(results)
    write_summary(config_folder, summary)
    write_model_cards(results, summary)
    return write_page(config_folder, render_report(results, summary))


def render_report(results: Sequence[SeedResult], summary: Summary) -> str:
    """Return the report of these seeds as HTML."""
    labels = load_labels(results)
    predictions = predictions_to_plot(results, summary, labels)
    by_label = _label_tables(results)
    label_header, label_scores = _label_scores(by_label)
    return render_page(
        "pages/classification.html",
        results,
        title=summary.scenario,
        lead=(*headline(summary), *describe_outliers(results)),
        leakage=describe_leakage(results),
        facts=_facts(results),
        table_note=_table_note(summary),
        measures=[METRIC_SPECS[name] for name in METRIC_NAMES],
        groups=_groups(summary),
        gaps=[METRIC_SPECS[name] for name in GAP_METRICS],
        students=_students(summary),
        teachers=_teachers(summary),
        clients=_clients(summary),
        controlled=[METRIC_SPECS[name] for name in _CONTROLLED],
        controls=[_control_group(control) for control in find_sharpness_controls(summary)],
        comparison=compare_methods(summary),
        reliability=reliability_curves(predictions),
        reliability_caption=reliability_caption(len(predictions), len(summary.methods)),
        confusions=build_confusion_section(predictions, labels),
        label_header=label_header,
        label_scores=label_scores,
        by_label=by_label,
        partition=draw_partition(results[0], labels),
        geometry=draw_labels(labels),
        client_rows=_client_rows(results),
        at_clients=client_evaluation_section(results),
        rounds=rounds_section(results),
        subclasses=subclass_section(results),
        audit=audit_section(results),
        seconds=draw_stage_times(results),
        epoch_seconds=_epoch_seconds(results),
    )


def _facts(results: Sequence[SeedResult]) -> list[tuple[str, str]]:
    first = results[0]
    rows = sum(int(client.get("num_samples") or 0) for client in first.clients.values())
    return [
        describe_seeds(results),
        ("Clients", str(len(first.clients))),
        ("Private rows", f"{rows:,}"),
        ("Labels", str(len(first.class_names))),
        ("Sent by clients", format_bytes(mean_bytes_sent(results))),
        ("Time a seed", f"{fmean(sum(r.seconds.values()) for r in results):.0f} s"),
    ]


def _table_note(summary: Summary) -> str:
    if len(summary.seeds) == 1:
        return (
            "One seed: no interval is over seeds, and differences may be chance. Measures are over "
            "the test rows of all clients together; the second line is the difference from "
            f"{summary.baseline}."
        )
    return (
        f"Mean ± half width of the 95 % Student-t interval over {len(summary.seeds)} seeds, on the "
        "test rows of all clients together. The second line is the paired difference from "
        f"{summary.baseline}, bold and colored where its intervals over seeds and over test rows "
        "exclude zero (green is better); these are not corrected for the number of comparisons. "
        "What is said of the best method above is, by Holm's method."
    )


def _groups(summary: Summary) -> list[ScoreGroup]:
    groups = {
        "Methods": summary.methods_in_order,
        "Baselines": summary.select_baselines(MAX_TEACHERS),
    }
    shown = [
        ScoreGroup(title, tuple(_score_row(row, summary) for row in rows))
        for title, rows in groups.items()
        if rows
    ]
    every = [row for rows in groups.values() for row in rows]
    errors = tuple(
        bootstrap_error_cell(
            METRIC_SPECS[m],
            [row.metrics[m] for row in every],
            [row.paired[m] for row in every if m in row.paired],
        )
        for m in METRIC_NAMES
    )
    if any(cell.value for cell in errors):
        shown.append(
            ScoreGroup("Other test rows move these by up to", (ScoreRow("95 %", errors, "note"),))
        )
    return shown


def _students(summary: Summary) -> ScoreGroup | None:
    """Return what each student loses against its teachers; nothing for results without that."""
    rows = summary.students
    if all(row.metrics[gap].interval is None for row in rows for gap in GAP_METRICS):
        return None
    cells = {
        row.name: tuple(score_cell(METRIC_SPECS[g], row.metrics[g]) for g in GAP_METRICS)
        for row in rows
    }
    return ScoreGroup("", tuple(ScoreRow(name, figures) for name, figures in cells.items()))


def _teachers(summary: Summary) -> ScoreGroup | None:
    """Return every teacher, where they are too many for the main table."""
    teachers = [row for row in summary.baselines if row.name.startswith(TEACHER_PREFIX)]
    if len(teachers) <= MAX_TEACHERS:
        return None
    return ScoreGroup("Teachers", tuple(_score_row(row, summary) for row in teachers))


def _score_row(row: SummaryRow, summary: Summary) -> ScoreRow:
    cells = tuple(
        score_cell(METRIC_SPECS[m], row.metrics[m], row.paired.get(m)) for m in METRIC_NAMES
    )
    if row.is_control:
        return ScoreRow(row.name, cells, "control", "CE^γ control")
    if row.name == summary.baseline:
        return ScoreRow(row.name, cells, "baseline", "baseline")
    return ScoreRow(row.name, cells)


def _clients(summary: Summary) -> list[ScoreGroup]:
    """Return every row on each client's own test rows; nothing for too many clients."""
    rows = (*summary.methods_in_order, *summary.select_baselines(0))
    names = dict.fromkeys(client for row in rows for client in row.clients)
    if len(names) > MAX_CLIENTS:
        return []
    return [
        ScoreGroup(
            client,
            tuple(
                ScoreRow(
                    row.name,
                    tuple(
                        score_cell(METRIC_SPECS[m], row.clients[client][m]) for m in METRIC_NAMES
                    ),
                    "control" if row.is_control else "",
                )
                for row in rows
                if client in row.clients
            ),
        )
        for client in names
    ]


def _control_group(control: SharpnessControl) -> ScoreGroup:
    """Return a method, its control and the baseline, and what of the gain sharpness explains."""

    def plain(name: str, kind: str, metrics: Mapping[str, MetricStats]) -> ScoreRow:
        cells = (ScoreCell(format_interval(metrics[m].interval)) for m in _CONTROLLED)
        return ScoreRow(name, tuple(cells), kind)

    beyond = (
        score_cell(METRIC_SPECS[m], None, control.gain_over_control.get(m)) for m in _CONTROLLED
    )
    shares = (
        f"{format_number(100 * control.recovered[m], 0)} %" if m in control.recovered else "–"
        for m in _CONTROLLED
    )
    return ScoreGroup(
        "",
        (
            plain(control.row.name, "baseline", control.row.metrics),
            plain(f"CE^γ ({control.control.name})", "control", control.control.metrics),
            plain(control.baseline.name, "control", control.baseline.metrics),
            ScoreRow("Beyond sharpness (row − CE^γ)", tuple(beyond), "control"),
            ScoreRow(
                "Share of the gain that sharpness alone brings",
                tuple(map(ScoreCell, shares)),
                "control",
            ),
        ),
    )


def _client_rows(results: Sequence[SeedResult]) -> list[tuple[str, ...]]:
    traffic = mean_traffic(results)
    return [
        (
            name,
            str(client.get("teacher", "–")),
            f"{client.get('num_samples', 0):,}",
            f"{client.get('num_test', 0):,}",
            *(map(format_bytes, traffic[name]) if name in traffic else ("–", "–")),
            *(
                _mean_figure(results, name, figure)
                for figure in ("agreement", "distance", "influence")
            ),
        )
        for name, client in results[0].clients.items()
    ]


def _label_scores(
    tables: Mapping[str, Sequence[tuple[str, ...]]],
) -> tuple[list[str], list[tuple[str, ...]]]:
    """Return heading and rows of the F1 of each label, a column a student, from their tables."""
    names = [name for name in tables if not name.startswith(CONTROL_PREFIX)][:MAX_METHODS]
    if not names:
        return [], []
    rows = [
        (own[0][0], own[0][-1], *(f1 for *_, f1, _ in own))
        for own in zip(*(tables[name] for name in names), strict=True)
    ]
    return ["Label", "Test rows", *names], rows


def _epoch_seconds(results: Sequence[SeedResult]) -> list[tuple[str, ...]]:
    """Return a row a student: what the parts of an epoch took, means over seeds."""
    parts = ("forward", "loss", "backward", "step")
    return [
        (name, *(format_number(fmean(seed[part] for seed in seeds)) for part in parts))
        for name in results[0].methods
        if (seeds := [r.epoch_seconds[name] for r in results if r.epoch_seconds.get(name)])
    ]


def _label_tables(results: Sequence[SeedResult]) -> dict[str, list[tuple[str, ...]]]:
    """Return a table for each student and the global model: a row a label, means over seeds."""
    names = [name for name in results[0].per_class if name in {*results[0].methods, SERVER_MODEL}]
    tables = {}
    for name in names:
        seeds = [result.per_class[name] for result in results if name in result.per_class]
        tables[name] = [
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


def _mean_figure(results: Sequence[SeedResult], client: str, figure: str) -> str:
    """Return the mean over seeds of a figure that a client may lack."""
    values = [r.clients[client][figure] for r in results if figure in r.clients.get(client, {})]
    return format_number(fmean(values)) if values else "–"
