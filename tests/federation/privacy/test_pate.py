"""PATE trains any teacher, and no shard can fail or change more than its own vote."""

import itertools
import json
from dataclasses import replace

import numpy as np
import pytest
from hypothesis import given, settings

from fedkd.app.run.task_type import make_plan
from fedkd.errors import ModelError, ScenarioError
from fedkd.federation.privacy.keystream import NoiseKey
from fedkd.federation.privacy.mechanisms.base import TeacherSetup
from fedkd.federation.privacy.mechanisms.pate import PATE
from fedkd.federation.run_lookup import seed_guarantee
from fedkd.models.spec import ModelSpec
from fedkd.models.tabular.preprocessing import TableEncoder
from fedkd.results.seed_result import read_result
from tests.cache.tiny import complete
from tests.data.groups import scenario
from tests.errors import raises
from tests.federation.privacy.people import CLASSES, HEAVY_PERSON, ROWS, Record, neighbors, samples
from tests.patients import PATIENT_SCHEMA, patients

TREE = {"model": "sklearn", "estimator": "DecisionTreeClassifier"}
MECHANISM = PATE(num_teachers=3)
BOTH_CLASSES = [Record("a", 0, 0), Record("a", 1, 1)]


def count_votes(folder, model, records, **changes):
    data = samples(records, ROWS)
    setup = TeacherSetup(folder, ModelSpec(**model), CLASSES, 0, NoiseKey(0, "a"), None, 1e-5)
    setup = replace(setup, unit="person", groups=data.group, **changes)
    assert MECHANISM.fit_teacher(setup, data.inputs, data.label, ROWS)
    return np.rint(MECHANISM.predict_ensemble(setup, ROWS) * MECHANISM.num_teachers)


@pytest.mark.slow
def test_person_changes_at_most_one_vote_per_query(tmp_path):
    folders = (tmp_path / str(index) for index in itertools.count())

    def squared_change(pair):
        first, second = (count_votes(next(folders), TREE, records) for records in pair)
        return np.square(first - second).sum(axis=1).max()

    @settings(max_examples=8, deadline=None, database=None)
    @given(neighbors())
    def check(pair):
        assert squared_change(pair) <= 2

    check()
    assert squared_change(HEAVY_PERSON) == 2


def test_empty_shards_abstain_and_a_shard_of_one_class_votes_for_it(tmp_path):
    votes = count_votes(tmp_path, {"model": "sklearn"}, [Record("a", 0, 1)] * 3)
    assert votes.tolist() == [[0, 1]] * len(ROWS)


@pytest.mark.parametrize(
    ("estimator", "params"),
    [
        ("HistGradientBoostingClassifier", {"early_stopping": True, "max_iter": 1}),
        ("KNeighborsClassifier", {"n_neighbors": 5}),
    ],
    ids=["in-training", "in-prediction"],
)
def test_sub_teacher_that_fails_on_its_shard_abstains(tmp_path, estimator, params):
    model = {"model": "sklearn", "estimator": estimator, "params": params}
    assert not count_votes(tmp_path, model, BOTH_CLASSES).any()


def test_invalid_settings_are_refused_before_the_charge(tmp_path):
    with raises(ModelError, key="model.params"):
        count_votes(tmp_path, TREE | {"params": {"max_depth": -1}}, BOTH_CLASSES, on_start=None)


def test_preprocessing_is_fitted_on_public_rows_only(tmp_path, monkeypatch):
    fitted = []
    original = TableEncoder.fit
    monkeypatch.setattr(TableEncoder, "fit", lambda rows: fitted.append(rows) or original(rows))
    count_votes(tmp_path, TREE, BOTH_CLASSES)
    assert fitted and all(rows is ROWS for rows in fitted)


def table_scenario(tmp_path, monkeypatch, privacy, **transfer):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "schema.json").write_text(json.dumps(PATIENT_SCHEMA))
    student = {"model": "sklearn", "estimator": "LogisticRegression"}
    tables = {"teacher": TREE, "student": student, "privacy": privacy}
    tables["run"] = {"baselines": False}
    data = {"schema": "schema.json", "group_column": None, "transfer": transfer}
    return scenario(patients(600), tables, **data)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mechanism", "origin"), [("pate", "train"), ("pate", "schema"), (None, "train")]
)
def test_tree_teachers_teach_a_student_under_dp(tmp_path, monkeypatch, mechanism, origin):
    privacy = {"epsilon": 5000}  # This tests the plumbing, with too few shards for real noise.
    if mechanism:
        privacy["mechanism"] = {"name": mechanism, "num_teachers": 3}
    transfer = {"from": origin, "max_samples": 100}
    run = complete(table_scenario(tmp_path, monkeypatch, privacy, **transfer))
    used = {entry["mechanism"] for entry in run.records("ledger") if entry["unit"]}
    assert used == {mechanism or "gaussian"}
    assert seed_guarantee(run).unit == "record"
    assert read_result(run).methods["cross-entropy"]["accuracy"] > 0.7


def test_pate_shares_its_budget_with_a_generator_unless_that_gets_nothing(tmp_path, monkeypatch):
    privacy = {"epsilon": 3, "mechanism": {"name": "pate"}}
    shared = table_scenario(tmp_path, monkeypatch, privacy)
    make_plan(shared)
    assert shared.plan.privacy.shared_mechanism.statistics_cost > 0
    privacy["mechanism"]["statistics_cost"] = 0
    with raises(ScenarioError, key="privacy.mechanism", value="pate"):
        make_plan(table_scenario(tmp_path, monkeypatch, privacy))
