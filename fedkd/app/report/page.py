"""The HTML report of a classification run."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any

from fedkd.app.report.algorithm_table import COLUMN_NOTES, build_table, table_to_dict
from fedkd.app.report.charts.clients import (
    MAX_CLIENTS,
    draw_labels,
    draw_partition,
    draw_stage_times,
    has_equal_costs,
)
from fedkd.app.report.federated_scores import client_evaluation_section
from fedkd.app.report.layout import describe_seeds, render_page, write_page
from fedkd.app.report.metrics import MetricStats, ScoreGroup, ScoreRow, compare_rows, score_cell
from fedkd.app.report.model_cards import source_names, write_model_cards
from fedkd.app.report.opening import opening_html
from fedkd.app.report.result_warnings import result_warnings
from fedkd.app.report.sections.abstention import abstention_section
from fedkd.app.report.sections.algorithms import algorithms_section
from fedkd.app.report.sections.audit import audit_section
from fedkd.app.report.sections.calibration import calibration_section, predictions_to_plot
from fedkd.app.report.sections.communication import draw_communication
from fedkd.app.report.sections.confusions import MAX_METHODS, confusion_section
from fedkd.app.report.sections.risk import risk_section
from fedkd.app.report.sections.rounds import rounds_section
from fedkd.app.report.sections.scores import measured_metrics, scores_section
from fedkd.app.report.sections.site_gains import sites_section
from fedkd.app.report.sections.teachers import teachers_section
from fedkd.app.report.sections.update import update_section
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
    overview_table,
)
from fedkd.app.scenario.sharing import PathMask
from fedkd.data.server_config import SERVER_MODEL
from fedkd.metrics.scores import GAP_METRICS, METRIC_NAMES
from fedkd.metrics.sharpness import CONTROL_PREFIX
from fedkd.results.formatting import (
    DASH,
    format_bytes,
    format_epsilon,
    format_model,
    format_number,
    shorten,
)
from fedkd.results.seed_result import SeedResult, load_labels, load_results

_SPECS = REGRESSION_SPECS | METRIC_SPECS
_MAX_FACT_WIDTH = 48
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
    has_costs = labels is not None and not has_equal_costs(labels)
    if not has_costs and "w1" not in summary.table_metrics:  # It is then a mere error rate.
        summary = replace(summary, titles={n: m for n, m in summary.titles.items() if n != "w1"})
    render = partial(
        render_page,
        title=summary.scenario,
        client_evaluation=client_evaluation_section(results),
        opening=opening_html(results, summary),
        findings=result_warnings(results, summary),
        facts=_facts(results),
        summary=summary,
        geometry=draw_labels(labels) if labels and has_costs else None,
        client_rows=_client_rows(results),
        seconds=draw_stage_times(results),
        teachers=teachers_section(results, summary, has_costs=has_costs),
        scores=scores_section(summary),
        update=update_section(results),
    )
    if results[0].num_held_out:
        return render(
            "pages/agreement.html",
            results,
            classes=results[0].class_names,
            calibration=calibration_section(results, {}),
            rounds=rounds_section(results, "agreement"),
        )
    predictions = predictions_to_plot(results, summary)
    per_class = _per_class_tables(results, summary)
    has_ensemble = not (results[0].stand_in or results[0].has_private_rounds)
    risk = risk_section(results, summary)
    return render(
        "pages/classification.html",
        results,
        algorithms=algorithms_section(results) if compares_algorithms(results) else "",
        overview=overview_table(results, summary),
        overview_notes=COLUMN_NOTES,
        sites=sites_section(summary.sites, has_left_models=bool(results[0].client_scores["final"])),
        risk=risk,
        audit=audit_section(results),
        communication=draw_communication(results, summary),
        gaps=[METRIC_SPECS[name] for name in GAP_METRICS],
        students=_distillation_gaps(summary) if has_ensemble else None,
        metrics=[_SPECS[name] for name in _client_metrics(summary)],
        clients=client_tables(summary),
        controlled=[METRIC_SPECS[name] for name in measured_metrics(summary, _CONTROL_METRICS)],
        controls=compare_with_controls(summary) if has_costs else [],
        calibration=calibration_section(results, {} if risk else predictions)
        + abstention_section(results),
        confusions=confusion_section(predictions, labels) if labels else "",
        f1_table=_per_class_f1(per_class),
        per_class=per_class,
        partition=draw_partition(results[0], labels) if labels else None,
        rounds=rounds_section(results),
    )


def _facts(results: Sequence[SeedResult]) -> list[tuple[str, str]]:
    first = results[0]
    time = f"{fmean(sum(r.seconds.values()) for r in results):.0f} s"
    if first.num_folds:
        time += " without cross-validation"
    sizes = {"Private samples": sum(first.train_sizes.values())}
    if first.num_held_out:
        sizes |= {"Transfer samples": first.num_transfer or 0, "Held out": first.num_held_out}
    scope = f" for {first.row_names[0]}" if first.is_one_of_several else ""
    mask = PathMask()
    scenario = mask.read(first.folder.scenario)
    sources = source_names(scenario) if "data" in scenario else ()
    named = [name for name in sources if name not in mask.placeholders.values()]
    if len(named) > 1:  # The parts of one dataset, such as its sites, share its name.
        named = list(dict.fromkeys(name.partition(":")[0] for name in named))
    facts = [
        ("Data", shorten(", ".join(named), _MAX_FACT_WIDTH)),
        ("Student", _describe_model(scenario.get("student", {}))),
        describe_seeds(results),
        ("Sites", str(len(first.clients))),
        *((name, f"{size:,}") for name, size in sizes.items() if size),
        ("Classes", str(len(first.class_names))),
        (f"Training time{' per seed' * (len(results) > 1)}{scope}", time),
    ]
    return [(name, value) for name, value in facts if value]


def _describe_model(table: Mapping[str, Any]) -> str:
    """Name a model by its type and any checkpoint or estimator. The scenario has its settings."""
    names = (str(table.get(key, "")) for key in ("name", "encoder", "estimator"))
    public = ", ".join(name for name in names if name and not name.startswith("<"))  # not a path
    return format_model(table.get("model", ""), shorten(public, _MAX_FACT_WIDTH))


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
    return measured_metrics(summary, (*REGRESSION_SPECS, *METRIC_NAMES))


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
    def upload(client: str) -> str:
        counts = [r.traffic[client][0] for r in results if client in r.bytes]
        return format_bytes(fmean(counts)) if counts else DASH

    def train_size(client: Mapping[str, Any]) -> str:
        is_known = "num_samples" in client and not client.get("pretrained")
        return f"{client['num_samples']:,}" if is_known else "?"

    return [
        (
            name,
            str(client.get("model") or client.get("teacher", DASH))
            if results[0].has_teachers and not results[0].has_private_rounds
            else DASH,
            train_size(client),
            f"{client['num_test']:,}" if client.get("num_test") else DASH,
            upload(name),
            *(_client_mean(results, name, key) for key in ("agreement", "distance", "influence")),
        )
        for name, client in results[0].clients.items()
    ]


def _per_class_f1(
    tables: Mapping[str, Sequence[tuple[str, ...]]],
) -> tuple[list[str], list[tuple[str, ...]]]:
    """Return the header and rows of the per-class F1 table, if there are several students."""
    names = [name for name in tables if not name.startswith(CONTROL_PREFIX)][:MAX_METHODS]
    if len(names) < 2:
        return [], []
    rows = [
        (entries[0][0], entries[0][-1], *(f1 for *_, f1, _ in entries))
        for entries in zip(*(tables[name] for name in names), strict=True)
    ]
    return ["F1 by class", "Support", *names], rows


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
            if any(s[label]["support"] for s in seeds)  # A recall of 0 would look like a failure.
        ]
    return tables


def _client_mean(results: Sequence[SeedResult], client: str, key: str) -> str:
    values = [r.clients[client][key] for r in results if key in r.clients.get(client, {})]
    return format_number(fmean(values)) if values else DASH
