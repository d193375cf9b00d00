"""Cross-validation of the federation, for sites whose test sets are too small."""

from __future__ import annotations

from collections import Counter

import numpy as np
import pandas as pd
import pytest

from fedkd._utils.files import read_arrays
from fedkd.app.experiment import runner
from fedkd.app.experiment.results import find_ledger_dirs
from fedkd.app.experiment.runner import run_scenario
from fedkd.app.report.results import read_result
from fedkd.app.tasks.classification.folds import count_folds, fold_scenario, split_fold
from fedkd.callbacks import Callback
from fedkd.data.federation import split_federation
from fedkd.errors import DataError
from tests.cache.tiny import tiny, write_data

pytestmark = pytest.mark.usefixtures("cross_validation", "blank_charts")
SITES = {"data.domain_column": "site", "clients.partition.by": "domain"}
THREE_FOLDS = SITES | {"data.test_size": 0.33, "rounds.count": 1, "teacher.max_steps": 2}


def split(scenario):
    return split_federation(scenario.plan.data, scenario.labels, scenario.clients, 0)


@pytest.mark.parametrize("unit", ["group", "text"])
def test_every_sample_is_tested_once_and_never_trained_on_at_any_site(unit, tmp_path):
    file = write_data(tmp_path / "data.csv")
    frame = pd.read_csv(file, index_col=0)  # Some of its dialogues span two sites.
    pd.concat([frame, frame[frame.site == "x"].assign(site="y")]).to_csv(file)
    groups = {"data.group_column": "dialogue_id"} if unit == "group" else {}
    data = split(tiny(tmp_path, SITES, groups))

    def units(federation, part):
        return Counter(u for c in federation.clients for u in getattr(getattr(c, part), unit))

    everything = units(data, "train") + units(data, "test")
    tested = units(data, "test")
    for number in range(1, 5):
        fold = split_fold(data, number, 5, seed=0)
        assert not units(fold, "train") & units(fold, "test")
        assert units(fold, "train") + units(fold, "test") == everything
        tested += units(fold, "test")
    assert tested == everything


@pytest.mark.parametrize(
    ("size", "changes", "expected"),
    [
        (150, {}, 5),
        (150, {"data.test_size": 0.25}, 4),
        (600, {}, 1),  # The test sets suffice.
        (45, {}, 1),  # Not even all samples do.
        (150, {"run.baselines": False}, 1),
        (150, {"clients.partition.by": "iid"}, 1),
        (150, {"clients.label_shifts": [0, 0, 1]}, 1),
        (150, {"student": {"model": "transformer", "name": "bert"}}, 1),
        (150, {"student": {"model": "transformer", "name": "bert"}, "run.baselines": True}, 5),
    ],
)
def test_folds_run_only_where_they_help_and_are_allowed(size, changes, expected, tmp_path):
    write_data(tmp_path / "data.csv", size=size)
    scenario = tiny(tmp_path, SITES, changes)
    assert count_folds(scenario, split(scenario)) == expected


def test_supplied_test_set_is_not_mixed_into_folds(tmp_path):
    files = {"train": write_data(tmp_path / "a.csv"), "test": write_data(tmp_path / "b.csv", 1, 36)}
    scenario = tiny(tmp_path, SITES, {"data.source": files})
    assert count_folds(scenario, split(scenario)) == 1


def test_folds_have_the_protocol_of_the_first_method(tmp_path):
    methods = [{"name": "cross-entropy"}, {"name": "knot", "weights": "uniform"}]
    scenario = tiny(tmp_path, SITES, {"method": methods})
    assert fold_scenario(scenario).plan.student_rounds == scenario.plan.student_rounds is not None


@pytest.mark.parametrize("privacy", [{}, {"privacy": {"epsilon": 8.0, "secure_aggregation": True}}])
def test_interrupted_folds_resume_and_leave_the_run_unchanged(privacy, tmp_path, monkeypatch):
    write_data(tmp_path / "data.csv", size=81)
    scenario = tiny(tmp_path, THREE_FOLDS, privacy)
    (run,) = run_scenario(scenario, cross_validate=False).seeds
    before = {f: f.read_bytes() for f in run.root.rglob("*") if f.is_file() and f != run.result}
    methods = read_result(run).methods
    simulate = runner._simulate
    seeds = []

    def interrupt_second(grid_for, folder, seed):
        seeds.append(seed)
        simulate(grid_for, folder, seed)
        if len(seeds) == 2:
            raise KeyboardInterrupt

    monkeypatch.setattr(runner, "_simulate", interrupt_second)
    with pytest.raises(KeyboardInterrupt):
        run_scenario(scenario)
    assert find_ledger_dirs(run.root.parent) == [run.root]
    run_scenario(scenario)
    run_scenario(scenario)

    assert len(seeds) == 3 and len({0, *seeds}) == 3  # Each fold has its own noise.
    changed = {file.name for file, content in before.items() if file.read_bytes() != content}
    assert changed <= {"README.md"}  # Every report rewrites the model card.
    result = read_result(run)
    assert result.methods == methods and not run.folds.exists()
    folds = [read_arrays(file) for file in run.baselines.glob("sites-*.npz")]
    for index, name in enumerate("xyz"):
        site = result.sites["clients"][name]
        hits = [fold[f"{index}/student"].argmax(1) == fold[f"{index}/label"] for fold in folds]
        assert site["scores"]["student"]["accuracy"] == pytest.approx(np.concatenate(hits).mean())
        assert site["num_samples"] == 27 and site["paired_errors"]["personalized"]["accuracy"] > 0


def test_folds_do_not_reach_callbacks(tmp_path):
    rounds = []

    class Recorder(Callback):
        def on_round_end(self, metrics):
            rounds.append(metrics)

    write_data(tmp_path / "data.csv", size=81)
    scenario = tiny(tmp_path, THREE_FOLDS, {"data.test_size": 0.5})
    result = read_result(run_scenario(scenario, callbacks=[Recorder()]).seeds[0])
    assert result.sites["num_folds"] == 2 and len(rounds) == result.num_rounds == 1


def test_fold_that_cannot_run_leaves_the_results_of_the_test_set(tmp_path, monkeypatch):
    def refuse(*_):
        raise DataError("Mrs Q is missing.", code="too_few")

    monkeypatch.setattr("fedkd.app.experiment.cross_validation.prepare", refuse)
    write_data(tmp_path / "data.csv", size=81)
    results = run_scenario(tiny(tmp_path, THREE_FOLDS))
    page = results.report.read_text()
    assert "too_few" in page and "Mrs Q" not in page
    assert read_result(results.seeds[0]).sites["clients"]["x"]["limitation"]
