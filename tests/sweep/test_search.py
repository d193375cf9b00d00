"""Tests of Optuna hyperparameter search: resuming, pruning and failed trials."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

import optuna
import pytest

from fedkd.app.scenario.sweep import SweepConfig
from fedkd.app.sweep.points import TrialParams
from fedkd.app.sweep.search import run_search

SPACE = {
    "student.learning_rate": {"low": 1e-4, "high": 1.0, "log": True},
    "student.hidden_size": {"low": 8, "high": 64},
    "clients.partition": [{"by": "iid"}, {"by": "shards", "shards_per_client": 2}],
}
Evaluations = list[tuple[int, int, TrialParams]]


def settings(**changes: object) -> SweepConfig:
    return SweepConfig(**{"space": SPACE, "num_trials": 14, "parallel_trials": 3} | changes)


def loss(values: TrialParams, seeds: int) -> float:
    penalty = 0.1 if values["clients.partition"] == {"by": "iid"} else 0.0
    return (values["student.hidden_size"] - 40) ** 2 / 900 + penalty + 0.01 * seeds


def search(folder: Path, table: SweepConfig, evaluations: Evaluations, calls: int = 10**6) -> None:
    """Run a search with three seeds, interrupting it after ``calls`` evaluations."""

    def evaluate(sampled: Mapping[int, TrialParams], seeds: int) -> Mapping[int, float | None]:
        nonlocal calls
        calls -= 1
        if calls < 0:
            raise KeyboardInterrupt
        evaluations.extend((number, seeds, values) for number, values in sampled.items())
        return {number: loss(values, seeds) for number, values in sampled.items()}

    folder.mkdir(exist_ok=True)
    run_search(table, range(3), evaluate, folder, maximize=False)


@pytest.mark.slow
def test_resumed_search_samples_same_trials(tmp_path: Path) -> None:
    uninterrupted: Evaluations = []
    search(tmp_path / "whole", settings(), uninterrupted)
    first: Evaluations = []
    with pytest.raises(KeyboardInterrupt):
        search(tmp_path / "killed", settings(), first, calls=7)
    resumed: Evaluations = []
    search(tmp_path / "killed", settings(), resumed)
    assert first == uninterrupted[: len(first)]
    assert len({number for number, *_ in first}) > 3
    assert resumed == uninterrupted


def test_trials_stay_in_search_space_and_run_all_seeds_unless_pruned(
    tmp_path: Path,
) -> None:
    evaluations: Evaluations = []
    search(tmp_path, settings(), evaluations)
    runs = {number: max(s for n, s, _ in evaluations if n == number) for number, *_ in evaluations}
    assert set(runs) == set(range(14))
    assert set(runs.values()) > {3}, "expected both pruned and completed trials"
    for _, _, values in evaluations:
        assert 1e-4 <= values["student.learning_rate"] <= 1
        assert isinstance(values["student.hidden_size"], int)
        assert values["clients.partition"] in SPACE["clients.partition"]
    study = optuna.load_study(study_name=None, storage=f"sqlite:///{tmp_path / 'study.db'}")
    states = {trial.number: trial.state.name for trial in study.trials}
    assert states == {n: "COMPLETE" if seeds == 3 else "PRUNED" for n, seeds in runs.items()}


def test_search_without_pruning_evaluates_all_seeds_at_once(tmp_path: Path) -> None:
    evaluations: Evaluations = []
    search(tmp_path, settings(prune=False, num_trials=4), evaluations)
    assert [(number, seeds) for number, seeds, _ in evaluations] == [(n, 3) for n in range(4)]


def test_search_continues_after_failed_trials(tmp_path: Path) -> None:
    sampled: list[int] = []

    def evaluate(values: Mapping[int, TrialParams], seeds: int) -> Mapping[int, float | None]:
        sampled.extend(values)
        return dict.fromkeys(values)

    run_search(settings(num_trials=5), [0], evaluate, tmp_path, maximize=True)
    assert sampled == list(range(5))
