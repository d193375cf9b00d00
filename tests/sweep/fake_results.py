"""Synthetic sweep results and reports."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from fedkd._utils.files import append_jsonl
from fedkd.app.report.metrics import Metric
from fedkd.app.sweep.evaluation import TrialResult
from fedkd.app.sweep.page import write_sweep_page
from fedkd.app.sweep.points import SweepFile, Trial
from fedkd.app.sweep.results import EvaluatedTrial, SweepResults
from tests.report.fake_audit import write_fake_audit
from tests.report.fake_run import write_fake_run
from tests.system.small import small

SCORE, COST = "transfer/agreement", "bytes"


def fake_results(
    folder: Path, scores: list[list[float]], costs: list[float], *, higher: bool = True
) -> SweepResults:
    """Build sweep results from each trial's per-seed scores and cost."""
    scenario, seeds = small(folder), range(len(scores[0]))
    trials = [
        EvaluatedTrial(
            Trial(
                {"student.hidden_size": 2**index},
                scenario.model_copy(update={"name": f"point-{index}"}),
            ),
            TrialResult({seed: {"knot": {SCORE: row[seed], COST: cost}} for seed in seeds}),
        )
        for index, (row, cost) in enumerate(zip(scores, costs, strict=True))
    ]
    metrics = {SCORE: Metric("Agreement", higher), COST: Metric("Bytes", False)}
    metrics["size"] = Metric("Size", False)
    keys, method = ("student.hidden_size",), 0
    return SweepResults(
        "small", folder / "sweep", keys, tuple(seeds), metrics, method, tuple(trials)
    )


def write_fake_page(folder: Path, scores: list[list[float]], costs: list[float]) -> Path:
    """Write a sweep report and the run directories that it links to."""
    results = fake_results(folder, scores, costs)
    for evaluated in results.trials:
        run_dir = evaluated.trial.scenario.folder()
        write_fake_run(run_dir, seeds=results.seeds, rows=60)
        (run_dir / "report.html").write_text("trial report")
    return write_sweep_page(results, SweepFile("small.toml"))


def write_fake_privacy_page(folder: Path, clients: Sequence[str]) -> Path:
    """Write the page of an audited sweep with no, record-level and client-level privacy."""
    results, trials = fake_results(folder, [[0.8, 0.9], [0.7, 0.8], [0.5, 0.6]], [1, 2, 3]), []
    for index, (name, unit) in enumerate(
        {"none": None, "dp-sgd": "record", "pate": "client"}.items()
    ):
        values = {"privacy": {"mechanism": {"name": name}}}
        trial = Trial(values, small(folder, public=True, seeds=results.seeds, **values))
        write_fake_run(
            trial.scenario.folder(), seeds=results.seeds, clients=clients, rows=120 - 30 * index
        )
        epsilon = 10.0**index if unit else None
        entry = {
            "kind": "probabilities",
            "row_range": [0, 9],
            "metric_names": [],
            "mechanism": name,
        }
        entry |= {"unit": unit, "delta": 1e-5, "epsilon_spent": epsilon}
        for seed in trial.folders:
            write_fake_audit(seed.root, clients, 0.8 - 0.1 * index)
            for client in clients:
                append_jsonl(seed.root / "ledger.jsonl", entry | {"client": client})
        trials.append(replace(results.trials[index], trial=trial))
    results = replace(results, keys=("privacy",), trials=tuple(trials))
    return write_sweep_page(results, SweepFile("small.toml"))
