"""``data.cv``: a student without a test set, and out-of-fold scores."""

from collections import Counter
from dataclasses import replace

import numpy as np
import pandas as pd
import pytest
from sklearn.metrics import f1_score, log_loss, roc_auc_score

import fedkd
from clients.client import load_client
from fedkd._utils.files import read_arrays, read_json
from fedkd.app.prepare.classifier_data import split_data
from fedkd.app.prepare.folds import reason_to_cross_validate, split_fold
from fedkd.app.report.sites_text import describe_folds
from fedkd.app.report.summary import MEAN_BASELINE
from fedkd.app.run import cross_validation, runner
from fedkd.app.run.runner import run_scenario
from fedkd.calibration.selection import Selection
from fedkd.callbacks import Callback
from fedkd.data.samples import Samples
from fedkd.errors import DataError, FedkdError
from fedkd.federation.run_lookup import find_ledger_dirs
from fedkd.results.seed_result import read_result
from fedkd.students.student_trainer import ROUND_OUTPUTS_FILE
from tests.cache.tiny import tiny, write_data

pytestmark = pytest.mark.usefixtures("blank_charts")
SITES = {"data.domain_column": "site", "clients.partition.by": "domain"}
TWO_FOLDS = SITES | {"data.cv": 2, "algorithm.rounds": 1, "teacher.max_steps": 2}
SHORT_TEACHERS = {"teacher.max_steps": 10}
NO_OPEN_SET = {"aggregation.instance_weights": "none"}


def split(scenario):
    return split_data(scenario, 0)


def patients():
    """Two sites, each with 30 people who have two rows."""
    rng = np.random.default_rng(0)
    frame = pd.DataFrame(rng.normal(size=(120, 2)), columns=["a", "b"])
    frame["y"] = frame.a + rng.normal(size=120)
    frame["person"] = np.arange(120) // 2
    return frame


def fit(frame, folder, changes, **arguments):
    small = {"data.transfer.max_samples": 60, "student.epochs": 2}
    overrides = small | {"run.output_dir": str(folder)} | changes
    sites = {"north": frame[:60], "south": frame[60:]}
    return fedkd.fit(sites, "y", group="person", overrides=overrides, **arguments)


@pytest.mark.parametrize("unit", ["group", "text"])
def test_every_sample_is_tested_once_and_never_trained_on_at_any_site(unit, tmp_path):
    file = write_data(tmp_path / "data.csv")
    frame = pd.read_csv(file, index_col=0)
    frame["dialogue_id"] = np.arange(len(frame)) // 2  # Some of the dialogues span two sites.
    pd.concat([frame, frame[frame.site == "x"].assign(site="y")]).to_csv(file)
    groups = {"data.group_column": "dialogue_id"} if unit == "group" else {}
    data = split(tiny(tmp_path, SITES, groups, {"data.cv": 5}))

    def units(federation, part):
        return Counter(u for c in federation.clients for u in getattr(getattr(c, part), unit))

    everything = units(data, "train")
    tested = Counter()
    for number in range(5):
        fold = split_fold(data, number, 5, seed=0)
        assert not units(fold, "train") & units(fold, "test")
        assert units(fold, "train") + units(fold, "test") == everything
        tested += units(fold, "test")
    assert tested == everything and tested.total() == len(pd.read_csv(file))


@pytest.mark.parametrize(
    ("size", "changes", "expected"),
    [
        (150, {}, "x, y, z"),
        (600, {}, ""),  # The test sets suffice.
        (45, {}, " 9 "),  # Not even all of a site's samples do, but the pooled scores gain.
        (150, {"clients.partition.by": "iid"}, " 30 "),
        (150, {"clients.label_shifts": [0, 0, 1]}, ""),
        (150, {"data.cv": 2}, ""),
    ],
)
def test_folds_are_suggested_where_they_help_and_are_allowed(size, changes, expected, tmp_path):
    write_data(tmp_path / "data.csv", size=size)
    scenario = tiny(tmp_path, SITES, changes)
    reason = reason_to_cross_validate(scenario, split(scenario))
    assert expected in reason if expected else not reason


@pytest.mark.slow
def test_default_run_only_suggests_folds(tmp_path, monkeypatch):
    monkeypatch.delattr(runner, "run_folds")
    result = run_scenario(tiny(tmp_path, TWO_FOLDS, NO_OPEN_SET, {"data.cv": None}))
    assert result.num_folds is None and result.sites.num_test_samples.sum() == 30
    assert "cv=5" in str(result) and "cv=5" in result.report.read_text()
    assert "out-of-fold" not in str(result)


def test_supplied_test_set_is_not_mixed_into_folds(tmp_path):
    files = {"train": write_data(tmp_path / "a.csv"), "test": write_data(tmp_path / "b.csv", 1, 36)}
    scenario = tiny(tmp_path, SITES, {"data.source": files})
    assert not reason_to_cross_validate(scenario, split(scenario))
    data = split(tiny(tmp_path, TWO_FOLDS, {"data.source": files}))
    assert sum(len(client.train) + len(client.test) for client in data.clients) == 150
    assert "unused_splits" in [warning.code for warning in data.warnings]


@pytest.mark.slow
def test_scores_are_those_of_the_students_that_did_not_see_the_rows(tmp_path, monkeypatch):
    frame = patients().assign(y=lambda rows: (rows.y > 0).astype(int))
    risks = pd.Series(np.nan, frame.index)
    balanced = risks.copy()
    simulate = runner._simulate

    def predict_unseen_rows(grid_for, folder, seed, **options):
        simulate(grid_for, folder, seed, **options)
        seen = [Samples.read(folder.client(index) / "private.jsonl").group for index in (0, 1)]
        unseen = frame[~frame.person.astype(str).isin(np.concatenate(seen))]
        assert len(unseen) == (60 if folder.is_fold else 0)
        if len(unseen):
            student = fedkd.load_student(folder.root / "student")
            risks[unseen.index] = student.predict_proba(unseen)[:, 1]
            balanced[unseen.index] = student.with_rule("balanced").predict(unseen)

    monkeypatch.setattr(runner, "_simulate", predict_unseen_rows)
    result = fit(frame, tmp_path, SHORT_TEACHERS, cv=2)

    scores = result.metrics.iloc[0]
    assert scores.nll == pytest.approx(log_loss(frame.y, risks), abs=1e-5)
    assert scores.auroc == pytest.approx(roc_auc_score(frame.y, risks), abs=1e-3)
    assert scores.balanced_macro_f1 == pytest.approx(f1_score(frame.y, balanced, average="macro"))
    briers = np.square(risks - frame.y).to_numpy().reshape(2, 60).mean(axis=1)
    np.testing.assert_allclose(result.sites.student, briers, atol=1e-5)
    (run,) = result.seeds
    assert set(Counter(read_arrays(run.predictions_file)["groups"]).values()) == {2}
    assert result.client_models["north"].blend.num_samples == 60
    assert list(result.client_metrics.index) == ["north", "south"]

    assert result.num_folds == read_json(result.folder / "summary.json")["num_folds"] == 2
    card = (run.root / "student" / "README.md").read_text()
    texts = [result.report.read_text(), card]
    for shown in (*texts, result, result.metrics, result.sites, result.client_metrics):
        assert "out-of-fold" in str(shown)
    assert "agreement" not in card + str(result)
    assert "cv" not in result.export_job(tmp_path / "job", bounded=False).read_text()


@pytest.mark.slow
def test_tiny_folds_select_the_rounds_of_the_refit(tmp_path):
    write_data(tmp_path / "data.csv", size=120)
    scenario = tiny(tmp_path, TWO_FOLDS, {"algorithm.rounds": 2, "run.baselines": False})
    result = read_result(run_scenario(scenario).seeds[0])
    assert result.has_anchored_rounds and result.is_refit


@pytest.mark.slow
def test_folds_select_nothing_if_any_client_has_dp(tmp_path):
    write_data(tmp_path / "data.csv", size=780)
    privacy = {"privacy.override": [{"clients": ["x"], "epsilon": 4}], "run.baselines": False}
    scenario = tiny(tmp_path, TWO_FOLDS, privacy, {"data.transfer.num_augmented": 0}, public=True)
    (run,) = run_scenario(scenario).seeds
    result = read_result(run)
    assert result.has_anchored_rounds and not result.is_refit
    assert load_client(run.client(1)).schedule.holds_out


def test_selection_is_the_median_round_with_its_mean_blend():
    def fold(kept, weight):
        return [
            {"round": n, "kept": n == kept, "held_out_loss": n, "scales": weight and [weight, n]}
            for n in range(kept + 2)
        ]

    unanswered = fold(5, None)
    folds = [fold(0, 9.0), fold(2, 1.0), fold(7, 2.0), unanswered]
    assert cross_validation.select_round(folds) == Selection(2, [1.5, 2.0], 3.0, [-1.0, -1.0])
    assert cross_validation.select_round([unanswered]) == Selection()
    without_samples = [record | {"held_out_loss": None} for record in fold(1, 2.0)]
    assert cross_validation.select_round([without_samples]) == Selection(1, [2.0, 1], None, [0.0])


@pytest.mark.slow
@pytest.mark.parametrize(("best", "secure"), [(0, False), (2, False), (1, True)])
def test_student_learns_from_all_rows_with_the_folds_selection(best, secure, tmp_path, monkeypatch):
    write_data(tmp_path / "data.csv", size=420)
    select = cross_validation.select_round
    chosen = {"best": best, "scales": [0.25, 1.25]}
    monkeypatch.setattr(cross_validation, "select_round", lambda f: replace(select(f), **chosen))
    changes = {"algorithm.rounds": 3, "run.baselines": False, "privacy.secure_aggregation": secure}
    (run,) = run_scenario(tiny(tmp_path, TWO_FOLDS, changes)).seeds

    clients = [load_client(run.client(index)) for index in range(3)]
    assert sum(len(client.load_private_data("private").label) for client in clients) == 420
    assert sum(len(client.local_data().training_labels) for client in clients) == 420
    result = read_result(run)
    assert [record["kept"] for record in result.rounds] == [False] * best + [True]
    assert result.rounds[best]["held_out_loss"] > 0
    last, first = (read_arrays(run.at_round(n).round_dir / ROUND_OUTPUTS_FILE) for n in (best, 0))
    rest = np.log(np.load(run.soft_labels)) - 0.25 * last["transfer"] - 1.25 * first["transfer"]
    assert np.diff(rest).std(axis=0).max() < 1e-3  # only intercepts


@pytest.mark.slow
def test_mean_baseline_predicts_the_mean_of_the_other_folds(tmp_path):
    result = fit(patients(), tmp_path, NO_OPEN_SET, cv=2, bins=3, method="kd")
    arrays = read_arrays(result.seeds[0].predictions_file)
    first, second = (arrays["target"][arrays["fold"] == fold] for fold in (0, 1))
    residuals = np.concatenate([first - second.mean(), second - first.mean()])
    assert result.metrics.rmse[MEAN_BASELINE] == pytest.approx(np.sqrt(np.mean(residuals**2)))


@pytest.mark.slow
def test_every_experiment_and_baseline_is_cross_validated(tmp_path):
    changes = {
        "data.cv": 2,
        "data.transfer.num_augmented": 0,
        "clients.count": 2,
        "algorithm": {"name": "consensus", "rounds": 2},
        "method": [{"name": "cross-entropy"}, {"name": "kd"}],
        "baseline": [
            {"name": "local-only"},
            {"name": "fedavg", "num_rounds": 2, "learning_rate": 0.1},
        ],
    }
    scenario = tiny(tmp_path, changes, public=True)
    results = run_scenario(scenario)
    result = read_result(results.seeds[0])
    assert len(scenario.experiments) == 2
    for name in (*result.methods, "fedavg", "centralized"):
        assert (
            sum(row["support"] for row in result.per_class[name].values()) == 120
        )  # 30 are public
    assert 0 < results.metrics.accuracy["clients/local-only"] <= 1
    assert results.table.loc[list(result.methods)].notna().all(axis=None)
    for name in result.methods:
        assert "out-of-fold" in (result.folder.student(name) / "README.md").read_text()


@pytest.mark.slow
def test_interrupted_folds_resume_and_stay_out_of_the_ledger(tmp_path, monkeypatch):
    write_data(tmp_path / "data.csv", size=81)
    privacy = {"privacy": {"epsilon": 8.0, "secure_aggregation": True}}
    scenario = tiny(tmp_path, TWO_FOLDS, privacy, {"algorithm.name": "one-shot"})
    simulate = runner._simulate
    seeds = []

    def interrupt(grid_for, folder, seed, **options):
        if not folder.done:
            seeds.append(seed)
            simulate(grid_for, folder, seed, **options)
            raise KeyboardInterrupt

    monkeypatch.setattr(runner, "_simulate", interrupt)
    for _ in range(3):
        with pytest.raises(KeyboardInterrupt):
            run_scenario(scenario)
    assert find_ledger_dirs(scenario.folder()) == [scenario.folder(0)]
    ledger = (scenario.folder(0) / "ledger.jsonl").read_bytes()
    run_scenario(scenario)
    results = run_scenario(scenario)

    assert len(seeds) == len(set(seeds)) == 3  # Each fold has its own noise.
    (run,) = results.seeds
    assert (run.root / "ledger.jsonl").read_bytes() == ledger and not run.folds.exists()
    assert results.metrics.epsilon.iloc[0] == pytest.approx(8, rel=0.01)
    assert results.sites.num_test_samples.tolist() == [27] * 3 and results.sites.gain.notna().all()
    assert "ε" in describe_folds([read_result(run)])[0]


@pytest.mark.slow
def test_folds_do_not_reach_callbacks(tmp_path):
    rounds = []

    class Recorder(Callback):
        def on_round_end(self, metrics):
            rounds.append(metrics)

    scenario = tiny(tmp_path, TWO_FOLDS, NO_OPEN_SET, {"run.baselines": False})
    result = run_scenario(scenario, callbacks=[Recorder()])
    assert result.num_folds == 2 and [metrics.round for metrics in rounds] == [0, 1]
    assert "centralized" in run_scenario(tiny(tmp_path, TWO_FOLDS, NO_OPEN_SET)).metrics.index


@pytest.mark.parametrize(
    ("changes", "key"),
    [
        ({"data.cv": 1}, "data.cv"),
        ({"data.cv": True}, "data.cv"),
        ({"data.cv": 151}, "data.cv"),
        ({"data.group_column": "site"}, "data.cv"),
        ({"data.test_size": 0.3}, "data.test_size"),
    ],
)
def test_impossible_folds_are_refused_by_the_plan(changes, key, tmp_path):
    with pytest.raises(FedkdError) as error:
        fedkd.plan(tiny(tmp_path, TWO_FOLDS, changes))
    assert error.value.key == key


def test_fold_that_cannot_run_leaves_no_completed_seed(tmp_path, monkeypatch):
    def refuse(*_):
        raise DataError("Too few.", code="too_few")

    monkeypatch.setattr("fedkd.app.run.cross_validation.prepare", refuse)
    with pytest.raises(DataError, match="fold 1 of 2"):
        run_scenario(tiny(tmp_path, TWO_FOLDS))
    assert not list(tmp_path.rglob("result.json"))
