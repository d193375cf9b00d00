"""What the report of a sweep over epsilon adds: notes on its curves, guarantees and leakage."""

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import Any

from fedkd.app.baselines.dp_fedavg import DP_FEDAVG
from fedkd.app.report.metrics import aggregate_seeds
from fedkd.app.sweep.curves import PRIVATE_VOTES, STATISTICS_ALONE, PrivacyCurves
from fedkd.app.sweep.points import Trial
from fedkd.errors import Notice
from fedkd.federation.privacy.guarantee import Guarantee, weakest_guarantee
from fedkd.federation.run_lookup import seed_guarantee
from fedkd.metrics.intervals import Interval
from fedkd.results.formatting import format_epsilon, format_interval, format_model, join_words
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


def tabulate_guarantees(trials: Mapping[str, Trial]) -> tuple[list[str], list[list[str]], bool]:
    """Return the header and rows of the completed trials, and whether any has been audited.

    Args:
        trials: Each trial by its label, which is the first cell of its row.
    """
    privacy = [trial_privacy(list(map(read_result, trial.folders))) for trial in trials.values()]
    audited = any(interval for trial in privacy for interval in trial.leakage.values())
    leakage = LEAKAGE_TITLES.values() if audited else ()
    header = ["Run", "Teachers or votes", "Unit", "ε", *leakage]
    rows = map(_row, trials, trials.values(), privacy, strict=True)
    return header, [row[: len(header)] for row in rows], audited


def _row(label: str, trial: Trial, privacy: TrialPrivacy) -> list[str]:
    guarantee = privacy.guarantee
    return [
        label,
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
