"""The report, files and terminal table of a sweep over epsilon."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean
from typing import Any

from markupsafe import Markup

from fedkd._utils.files import write_text
from fedkd.app.baselines.dp_fedavg import DP_FEDAVG
from fedkd.app.report.layout import render_page, write_page
from fedkd.app.report.metrics import aggregate_seeds
from fedkd.app.report.terminal.table import print_notes, print_table
from fedkd.app.sweep.curves import PRIVATE_VOTES, STATISTICS_ALONE, PrivacyCurves
from fedkd.app.sweep.page import print_figure_paths, write_figure_section
from fedkd.app.sweep.points import Trial
from fedkd.app.sweep.results import SweepResults
from fedkd.errors import Notice
from fedkd.federation.privacy.guarantee import Guarantee, weakest_guarantee
from fedkd.federation.run_lookup import seed_guarantee
from fedkd.metrics.intervals import Interval
from fedkd.results.formatting import DASH, format_epsilon, format_interval, format_model, join_words
from fedkd.results.seed_result import SeedResult, read_result

LEAKAGE_TITLES = {"label_tv": "Label inference TV", "member_auc": "Membership AUC"}
_MIN_SEEDS = 3  # The Student-t factor is 12.7 with two seeds, and 4.3 with three.
_BASELINE_NOTES = {
    STATISTICS_ALONE: "spends the whole budget on statistics and trains no teacher",
    DP_FEDAVG: "has the same ε, δ, unit and noise shares. Its tuning on the clients’ validation "
    "data and its preprocessing are not charged, which favors it",
}


@dataclass(frozen=True)
class TrialPrivacy:
    """The guarantee that holds for all clients and seeds of a trial, and its audited leakage.

    ``leakage`` has an interval over seeds, or None, for each key of ``LEAKAGE_TITLES``.
    """

    guarantee: Guarantee
    leakage: Mapping[str, Interval | None]


def trial_privacy(results: Sequence[SeedResult]) -> TrialPrivacy:
    """Read a trial's ledgers and any audits."""
    guarantee = weakest_guarantee(seed_guarantee(result.folder) for result in results)
    audits = [_leakage(result) for result in results]
    leakage = {n: aggregate_seeds([audit[n] for audit in audits]).interval for n in LEAKAGE_TITLES}
    return TrialPrivacy(guarantee, leakage)


def tabulate_curves(curves: PrivacyCurves, setting: str) -> tuple[list[str], list[list[str]]]:
    """Return the header and rows of a table with one row per model and one column per epsilon."""
    epsilons = sorted({point.x for point in curves.points if point.setting == setting})
    rows = []
    for model, points in curves.by_model(setting).items():
        cells = dict.fromkeys(epsilons, DASH)
        for point in points:
            cells[point.x] = format_interval(point.stats.interval, curves.metric.decimals)
            if point.kind == "method" and not point.has_teachers:
                cells[point.x] = "no votes" if model == PRIVATE_VOTES else "no teachers"
        rows.append([format_model(model), *cells.values()])
    title = curves.metric.noun or curves.metric.title
    return [title, *(f"ε = {format_epsilon(epsilon)}" for epsilon in epsilons)], rows


def describe_scores(curves: PrivacyCurves) -> str:
    """Say what the numbers are."""
    count = len(curves.seeds)
    spread = f"means ± standard deviations of {count} seeds" if count > 1 else "of one seed"
    guarantees = join_words(dict.fromkeys(curves.guarantees.values()))
    noun = curves.metric.noun or curves.metric.title
    return f"Test {noun} against each client’s budget ε ({guarantees}). Scores are {spread}."


def describe_curves(curves: PrivacyCurves) -> list[str]:
    """Say what ε leaves out, where methods coincide, and what each baseline is or lacks."""
    notes = list(curves.limits)
    methods = [point for point in curves.points if point.kind == "method"]
    has_votes = any(point.model == PRIVATE_VOTES for point in methods)
    if has_votes:
        text = (
            f"{PRIVATE_VOTES} releases noisy gradients, and the first method distills their soft "
            "labels. Under DP, any methods shown distill one round of DP-SGD teachers instead, "
            "with the same total budget."
        )
        notes.append(Notice(text, code="private_votes"))
    if epsilons := sorted({point.x for point in methods if not point.has_teachers}):
        lacking = "votes" if has_votes else "teachers"
        text = (
            f"At ε = {join_words(map(format_epsilon, epsilons))}, the scenario has no {lacking}, "
            f"and gives the student of “{format_model(STATISTICS_ALONE)}”."
        )
        notes.append(Notice(text, code="no_teachers", epsilons=epsilons))
    if len(curves.seeds) < _MIN_SEEDS:
        text = f"With fewer than {_MIN_SEEDS} `seeds`, standard deviations are unreliable."
        if len(curves.seeds) == 1:
            text = "With one seed, intervals leave out the randomness of DP. Add more `seeds`."
        notes.append(Notice(text, code="few_seeds"))
    models = {point.model for point in curves.points if math.isfinite(point.x)}
    for name, note in _BASELINE_NOTES.items():
        label = f"“{format_model(name)}”"
        if name in models:
            notes.append(f"{label} {note}.")
        else:
            text = (
                f"{label} is missing: it needs `run.baselines = true`, or cannot use these models."
            )
            notes.append(Notice(text, code="missing_baseline", baseline=name))
    return notes


def print_curves(curves: PrivacyCurves, folder: Path) -> None:
    """Print each setting's table, the notes and the paths of the plot and its numbers."""
    for setting in curves.guarantees:
        print_notes("", *([setting or "defaults"] if len(curves.guarantees) > 1 else []))
        print_table(*tabulate_curves(curves, setting))
    print_notes("", describe_scores(curves), *describe_curves(curves))
    print_figure_paths(curves, folder)


def write_curves(results: SweepResults, curves: PrivacyCurves) -> Path:
    """Write the figure, its numbers and ``report.html``, and return the report's path."""
    write_text(results.folder / f"{curves.file_name}.csv", curves.to_frame().to_csv(index=False))
    caption = "∞ is without DP. Markers at the same ε stand side by side."
    opening = write_figure_section(
        curves, results.folder, "Privacy-utility trade-off", describe_scores(curves), caption
    )
    completed = [entry.trial for entry in results.trials if not entry.result.error]
    privacy = [trial_privacy(list(map(read_result, trial.folders))) for trial in completed]
    audited = any(interval for trial in privacy for interval in trial.leakage.values())
    header = [
        "Run",
        "Teachers or votes",
        "Unit",
        "ε",
        *(LEAKAGE_TITLES.values() if audited else ()),
    ]
    page = render_page(
        "pages/privacy_sweep.html",
        (),
        title=results.scenario,
        kind="sweep",
        lead=[describe_scores(curves)],
        opening=opening,
        tables={setting: tabulate_curves(curves, setting) for setting in curves.guarantees},
        notes=describe_curves(curves),
        header=header,
        rows=[_row(*pair)[: len(header)] for pair in zip(completed, privacy, strict=True)],
        audited=audited,
        errors=[(t.trial.name, t.result.error) for t in results.trials if t.result.error],
    )
    return write_page(results.folder, page)


def _row(trial: Trial, privacy: TrialPrivacy) -> list[str]:
    scenario = trial.scenario
    guarantee = privacy.guarantee
    return [
        Markup('<a href="../{}/report.html">{}</a>').format(scenario.folder().name, trial.name),
        "yes" if read_result(trial.folders[0]).has_teachers else "no",
        guarantee.unit or "none",
        format_epsilon(math.inf if guarantee.epsilon is None else guarantee.epsilon),
        *map(format_interval, privacy.leakage.values()),
    ]


def _leakage(result: SeedResult) -> dict[str, float | None]:
    """Return the client-averaged label inference error and best membership inference AUC."""
    members = list((result.audit.get("membership") or {}).values())
    attacks = {attack for client in members for attack in client}
    aucs = (_mean("auc", [client.get(attack) for client in members]) for attack in attacks)
    return {
        "label_tv": _mean("tv", (result.audit.get("label_inference") or {}).values()),
        "member_auc": max((auc for auc in aucs if auc is not None), default=None),
    }


def _mean(name: str, clients: Iterable[Mapping[str, Any] | None]) -> float | None:
    values = [client[name] for client in clients if client and client.get(name) is not None]
    return fmean(values) if values else None
