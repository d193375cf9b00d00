"""The page about the students of classifiers: what they reach, at what cost, and why."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import fmean

from fedkd.metrics.scores import GAPS, MEASURES
from fedkd.metrics.sharpness import CONTROL
from fedkd.report.at_parties import student_at_parties
from fedkd.report.audit import audit_section
from fedkd.report.confusions import MOST_METHODS, confusions
from fedkd.report.formatting import byte_text, interval_text, number
from fedkd.report.leakage import leak_sentences
from fedkd.report.measures import (
    Measured,
    ScoreCell,
    ScoreGroup,
    ScoreRow,
    row_error_cell,
    score_cell,
)
from fedkd.report.method_plots import (
    compare_methods,
    reliability_caption,
    reliability_curves,
    shown_predictions,
)
from fedkd.report.model_cards import write_model_cards
from fedkd.report.party_plots import (
    MOST_PARTIES,
    draw_labels,
    draw_partition,
    draw_seconds,
)
from fedkd.report.results import (
    SeedResult,
    load_labels,
    load_results,
    mean_bytes_sent,
    mean_traffic,
)
from fedkd.report.rounds import rounds_section
from fedkd.report.sharpness import SharpnessControl, controls
from fedkd.report.skeleton import render_page, seeds_fact, write_page
from fedkd.report.subclasses import subclass_section
from fedkd.report.summary import (
    MOST_TEACHERS,
    TEACHER,
    TITLES,
    Row,
    Summary,
    summarise,
    write_summary,
)
from fedkd.report.summary_text import headline, outsider_sentence
from fedkd.scenario.server import GLOBAL

_CONTROLLED = ("semantic_distance", "w1", "accuracy", "nll")


def write_report(config_folder: Path) -> Path:
    """Write ``summary.json``, ``report.html`` and the students' model cards; return the page.

    Raises:
        DataError: no seed has finished.
    """
    results = load_results(config_folder)
    summary = summarise(results)
    write_summary(config_folder, summary)
    write_model_cards(results, summary)
    return write_page(config_folder, render_report(results, summary))


def render_report(results: Sequence[SeedResult], summary: Summary) -> str:
    """Return the report of these seeds as HTML."""
    labels = load_labels(results)
    predictions = shown_predictions(results, summary, labels)
    by_label = _label_tables(results)
    label_header, label_scores = _label_scores(by_label)
    return render_page(
        "pages/classification.html",
        results,
        title=summary.scenario,
        lead=(*headline(summary), *outsider_sentence(results)),
        leak=leak_sentences(results),
        facts=_facts(results),
        table_note=_table_note(summary),
        measures=[TITLES[name] for name in MEASURES],
        groups=_groups(summary),
        gaps=[TITLES[name] for name in GAPS],
        students=_students(summary),
        teachers=_teachers(summary),
        parties=_parties(summary),
        controlled=[TITLES[name] for name in _CONTROLLED],
        controls=[_control_group(control) for control in controls(summary)],
        comparison=compare_methods(summary),
        reliability=reliability_curves(predictions),
        reliability_caption=reliability_caption(len(predictions), len(summary.methods)),
        confusions=confusions(predictions, labels),
        label_header=label_header,
        label_scores=label_scores,
        by_label=by_label,
        partition=draw_partition(results[0], labels),
        geometry=draw_labels(labels),
        party_rows=_party_rows(results),
        at_parties=student_at_parties(results),
        rounds=rounds_section(results),
        subclasses=subclass_section(results),
        audit=audit_section(results),
        seconds=draw_seconds(results),
        epoch_seconds=_epoch_seconds(results),
    )


def _facts(results: Sequence[SeedResult]) -> list[tuple[str, str]]:
    first = results[0]
    rows = sum(int(party.get("rows") or 0) for party in first.parties.values())
    return [
        seeds_fact(results),
        ("Parties", str(len(first.parties))),
        ("Private rows", f"{rows:,}"),
        ("Labels", str(len(first.labels))),
        ("Sent by parties", byte_text(mean_bytes_sent(results))),
        ("Time a seed", f"{fmean(sum(r.seconds.values()) for r in results):.0f} s"),
    ]


def _table_note(summary: Summary) -> str:
    if len(summary.seeds) == 1:
        return (
            "One seed: no interval is over seeds, and differences may be chance. Measures are over "
            "the test rows of all parties together; the second line is the difference from "
            f"{summary.baseline}."
        )
    return (
        f"Mean ± half width of the 95 % Student-t interval over {len(summary.seeds)} seeds, on the "
        "test rows of all parties together. The second line is the paired difference from "
        f"{summary.baseline}, bold and coloured where its intervals over seeds and over test rows "
        "exclude zero (green is better); these are not corrected for the number of comparisons. "
        "What is said of the best method above is, by Holm's method."
    )


def _groups(summary: Summary) -> list[ScoreGroup]:
    groups = {
        "Methods": summary.methods_in_order,
        "References": summary.references_with(MOST_TEACHERS),
    }
    shown = [
        ScoreGroup(title, tuple(_score_row(row, summary) for row in rows))
        for title, rows in groups.items()
        if rows
    ]
    every = [row for rows in groups.values() for row in rows]
    errors = tuple(
        row_error_cell(
            TITLES[m],
            [row.measures[m] for row in every],
            [row.paired[m] for row in every if m in row.paired],
        )
        for m in MEASURES
    )
    if any(cell.value for cell in errors):
        shown.append(
            ScoreGroup("Other test rows move these by up to", (ScoreRow("95 %", errors, "note"),))
        )
    return shown


def _students(summary: Summary) -> ScoreGroup | None:
    """Return what each student loses against its teachers; nothing for results without that."""
    rows = summary.students
    if all(row.measures[gap].interval is None for row in rows for gap in GAPS):
        return None
    cells = {row.name: tuple(score_cell(TITLES[g], row.measures[g]) for g in GAPS) for row in rows}
    return ScoreGroup("", tuple(ScoreRow(name, figures) for name, figures in cells.items()))


def _teachers(summary: Summary) -> ScoreGroup | None:
    """Return every teacher, where they are too many for the main table."""
    teachers = [row for row in summary.references if row.name.startswith(TEACHER)]
    if len(teachers) <= MOST_TEACHERS:
        return None
    return ScoreGroup("Teachers", tuple(_score_row(row, summary) for row in teachers))


def _score_row(row: Row, summary: Summary) -> ScoreRow:
    cells = tuple(score_cell(TITLES[m], row.measures[m], row.paired.get(m)) for m in MEASURES)
    if row.is_control:
        return ScoreRow(row.name, cells, "control", "CE^γ control")
    if row.name == summary.baseline:
        return ScoreRow(row.name, cells, "baseline", "baseline")
    return ScoreRow(row.name, cells)


def _parties(summary: Summary) -> list[ScoreGroup]:
    """Return every row on each party's own test rows; nothing for too many parties."""
    rows = (*summary.methods_in_order, *summary.references_with(0))
    names = dict.fromkeys(party for row in rows for party in row.parties)
    if len(names) > MOST_PARTIES:
        return []
    return [
        ScoreGroup(
            party,
            tuple(
                ScoreRow(
                    row.name,
                    tuple(score_cell(TITLES[m], row.parties[party][m]) for m in MEASURES),
                    "control" if row.is_control else "",
                )
                for row in rows
                if party in row.parties
            ),
        )
        for party in names
    ]


def _control_group(control: SharpnessControl) -> ScoreGroup:
    """Return a method, its control and the baseline, and what of the gain sharpness explains."""

    def plain(name: str, kind: str, measures: Mapping[str, Measured]) -> ScoreRow:
        cells = (ScoreCell(interval_text(measures[m].interval)) for m in _CONTROLLED)
        return ScoreRow(name, tuple(cells), kind)

    beyond = (score_cell(TITLES[m], None, control.beyond.get(m)) for m in _CONTROLLED)
    shares = (
        f"{number(100 * control.recovered[m], 0)} %" if m in control.recovered else "–"
        for m in _CONTROLLED
    )
    return ScoreGroup(
        "",
        (
            plain(control.row.name, "baseline", control.row.measures),
            plain(f"CE^γ ({control.control.name})", "control", control.control.measures),
            plain(control.baseline.name, "control", control.baseline.measures),
            ScoreRow("Beyond sharpness (row − CE^γ)", tuple(beyond), "control"),
            ScoreRow(
                "Share of the gain that sharpness alone brings",
                tuple(map(ScoreCell, shares)),
                "control",
            ),
        ),
    )


def _party_rows(results: Sequence[SeedResult]) -> list[tuple[str, ...]]:
    traffic = mean_traffic(results)
    return [
        (
            name,
            str(party.get("teacher", "–")),
            f"{party.get('rows', 0):,}",
            f"{party.get('test_rows', 0):,}",
            *(map(byte_text, traffic[name]) if name in traffic else ("–", "–")),
            *(
                _mean_figure(results, name, figure)
                for figure in ("agreement", "distance", "influence")
            ),
        )
        for name, party in results[0].parties.items()
    ]


def _label_scores(
    tables: Mapping[str, Sequence[tuple[str, ...]]],
) -> tuple[list[str], list[tuple[str, ...]]]:
    """Return heading and rows of the F1 of each label, a column a student, from their tables."""
    names = [name for name in tables if not name.startswith(CONTROL)][:MOST_METHODS]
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
        (name, *(number(fmean(seed[part] for seed in seeds)) for part in parts))
        for name in results[0].methods
        if (seeds := [r.epoch_seconds[name] for r in results if r.epoch_seconds.get(name)])
    ]


def _label_tables(results: Sequence[SeedResult]) -> dict[str, list[tuple[str, ...]]]:
    """Return a table for each student and the global model: a row a label, means over seeds."""
    names = [name for name in results[0].by_label if name in {*results[0].methods, GLOBAL}]
    tables = {}
    for name in names:
        seeds = [result.by_label[name] for result in results if name in result.by_label]
        tables[name] = [
            (
                label,
                *(number(fmean(s[label][m] for s in seeds)) for m in ("precision", "recall", "f1")),
                f"{fmean(s[label]['support'] for s in seeds):,.0f}",
            )
            for label in seeds[0]
        ]
    return tables


def _mean_figure(results: Sequence[SeedResult], party: str, figure: str) -> str:
    """Return the mean over seeds of a figure that a party may lack."""
    values = [r.parties[party][figure] for r in results if figure in r.parties.get(party, {})]
    return number(fmean(values)) if values else "–"
