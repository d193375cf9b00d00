"""Synthetic sweep results and reports."""

import math
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np

from fedkd.app.report.metrics import Metric, aggregate_seeds
from fedkd.app.report.summary import METRIC_SPECS
from fedkd.app.sweep.curves import CurvePoint, PrivacyCurves
from fedkd.app.sweep.page import write_sweep_page
from fedkd.app.sweep.points import Trial
from fedkd.app.sweep.results import EvaluatedTrial, SweepResults
from fedkd.app.sweep.trial_scores import TrialResult
from tests.app.report.fake_audit import write_fake_audit
from tests.app.report.fake_run import write_fake_run
from tests.end_to_end.small import small

SCORE = "test/accuracy"


def fake_results(folder: Path, scores: list[list[float]]) -> SweepResults:
    """Build sweep results from each trial's per-seed scores."""
    scenario, seeds = small(folder), range(len(scores[0]))
    trials = [
        EvaluatedTrial(
            Trial(
                {"student.hidden_size": 2**index},
                scenario.model_copy(update={"name": f"point-{index}"}),
            ),
            TrialResult({seed: {"knot": {SCORE: row[seed]}} for seed in seeds}),
        )
        for index, row in enumerate(scores)
    ]
    metrics = {SCORE: Metric("Accuracy")}
    keys = ("student.hidden_size",)
    return SweepResults(
        "small", folder / "sweep", keys, tuple(seeds), metrics, SCORE, tuple(trials)
    )


def write_fake_page(folder: Path, scores: list[list[float]]) -> Path:
    """Write the report of a grid with these per-seed scores."""
    return write_sweep_page(fake_results(folder, scores))


def fake_curves(settings: Sequence[str] = ("",)) -> PrivacyCurves:
    """Build curves whose two methods have teachers only from epsilon 4."""
    rng = np.random.default_rng(0)
    points = []
    for setting in settings:
        for epsilon in (1.0, 2.0, 4.0, 8.0, math.inf):
            level = 0.7 - 0.25 / epsilon
            alone = aggregate_seeds(rng.normal(level, 0.004, 3).tolist())
            for model, gain in (("knot", 0.04), ("kd", 0.03)):
                own = aggregate_seeds(rng.normal(level + gain, 0.004, 3).tolist())
                stats = own if epsilon >= 4 else alone
                points.append(CurvePoint(setting, model, "method", epsilon, epsilon >= 4, stats))
            others = {
                "statistics-alone": alone,
                "dp-fedavg": aggregate_seeds([0.75 - 0.4 / epsilon] * 3),
            }
            if math.isinf(epsilon):
                others = {"centralized": aggregate_seeds([0.76] * 3)}
            kind = "reference" if math.isinf(epsilon) else "baseline"
            points += [CurvePoint(setting, n, kind, epsilon, False, s) for n, s in others.items()]
    guarantees = dict.fromkeys(settings, "record-level DP, δ = 10⁻⁵")
    return PrivacyCurves("accuracy", METRIC_SPECS["accuracy"], (0, 1, 2), tuple(points), guarantees)


def write_fake_privacy_page(folder: Path, clients: Sequence[str]) -> Path:
    """Write the page of an audited sweep over epsilon."""
    results = fake_results(folder, [[0.8, 0.9], [0.7, 0.8]])
    for index, evaluated in enumerate(results.trials):
        trial = evaluated.trial
        write_fake_run(
            trial.scenario.folder(), seeds=trial.scenario.seeds, clients=clients, rows=60
        )
        for seed in trial.folders:
            write_fake_audit(seed.root, clients, 0.8 - 0.1 * index)
    return write_sweep_page(replace(results, curves=fake_curves()))
