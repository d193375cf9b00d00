"""A search is a function of its settings: nothing that stops it changes what it draws."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

import optuna
import pytest

from fedkd.scenario.sweep import SweepConfig
from fedkd.sweep.points import TrialParams
from fedkd.sweep.search import OptunaSearch

SPACE = {
    "student.learning_rate": {"low": 1e-4, "high": 1.0, "log": True},
    "student.hidden_size": {"low": 8, "high": 64},
    "clients.partition": [{"by": "iid"}, {"by": "shards", "shards_per_client": 2}],
}
Asked = list[tuple[int, int, TrialParams]]


def settings(**changes: object) -> SweepConfig:
    return SweepConfig(**{"space": SPACE, "num_trials": 14, "parallel_trials": 3} | changes)


def loss(values: TrialParams, seeds: int) -> float:
    by = 0.1 if values["clients.partition"] == {"by": "iid"} else 0.0
    return (values["student.hidden_size"] - 40) ** 2 / 900 + by + 0.01 * seeds


def search(folder: Path, table: SweepConfig, asked: Asked, calls: int = 10**6) -> None:
    """Search with three seeds; the process is gone after so many calls."""

    def evaluate(drawn: Mapping[int, TrialParams], seeds: int) -> Mapping[int, float | None]:
        nonlocal calls
        calls -= 1
        if calls < 0:
            raise KeyboardInterrupt
        asked.extend((number, seeds, values) for number, values in drawn.items())
        return {number: loss(values, seeds) for number, values in drawn.items()}

    folder.mkdir(exist_ok=True)
    OptunaSearch(table, 3, seed=0, maximize=False, folder=folder).run(evaluate)


def test_search_that_was_killed_draws_the_same_settings_again(tmp_path: Path) -> None:
    whole: Asked = []
    search(tmp_path / "whole", settings(), whole)
    first: Asked = []
    with pytest.raises(KeyboardInterrupt):
        search(tmp_path / "killed", settings(), first, calls=7)
    again: Asked = []
    search(tmp_path / "killed", settings(), again)
    assert first == whole[: len(first)]
    assert len({number for number, *_ in first}) > 3
    assert again == whole


def test_every_setting_lies_in_the_space_and_has_all_seeds_unless_it_was_given_up(
    tmp_path: Path,
) -> None:
    asked: Asked = []
    search(tmp_path, settings(), asked)
    runs = {number: max(s for n, s, _ in asked if n == number) for number, *_ in asked}
    assert set(runs) == set(range(14))
    assert set(runs.values()) > {3}, "some are given up, some are not"
    for _, _, values in asked:
        assert 1e-4 <= values["student.learning_rate"] <= 1
        assert isinstance(values["student.hidden_size"], int)
        assert values["clients.partition"] in SPACE["clients.partition"]
    study = optuna.load_study(study_name=None, storage=f"sqlite:///{tmp_path / 'study.db'}")
    states = {trial.number: trial.state.name for trial in study.trials}
    assert states == {n: "COMPLETE" if seeds == 3 else "PRUNED" for n, seeds in runs.items()}


def test_search_without_pruning_runs_all_seeds_of_a_setting_at_once(tmp_path: Path) -> None:
    asked: Asked = []
    search(tmp_path, settings(prune=False, num_trials=4), asked)
    assert [(number, seeds) for number, seeds, _ in asked] == [(n, 3) for n in range(4)]


def test_setting_that_cannot_be_measured_does_not_stop_the_search(tmp_path: Path) -> None:
    drawn: list[int] = []

    def evaluate(values: Mapping[int, TrialParams], seeds: int) -> Mapping[int, float | None]:
        drawn.extend(values)
        return dict.fromkeys(values)

    OptunaSearch(settings(num_trials=5), 1, seed=0, maximize=True, folder=tmp_path).run(evaluate)
    assert drawn == list(range(5))
