"""A user's pipeline gets the user's columns. The oracle is the same pipeline, fitted directly."""

from dataclasses import replace
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from sklearn.base import clone
from sklearn.calibration import CalibratedClassifierCV
from sklearn.compose import make_column_selector, make_column_transformer
from sklearn.ensemble import HistGradientBoostingClassifier, VotingClassifier
from sklearn.feature_extraction.text import CountVectorizer
from sklearn.impute import SimpleImputer
from sklearn.linear_model import LogisticRegression
from sklearn.model_selection import GridSearchCV
from sklearn.naive_bayes import GaussianNB, MultinomialNB
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import FunctionTransformer, OneHotEncoder, OrdinalEncoder, StandardScaler

import fedkd
from fedkd._utils import user_code
from fedkd.app.binding.python_inputs import open_scenario
from fedkd.data.split.federated_data import split_federation
from fedkd.errors import FedkdError, ModelError
from fedkd.models import parse_teachers
from fedkd.models.training.rare_features import drop_rare_features
from fedkd.models.training.trainer import predict_proba
from tests.app.api.blends import always_blend_the_teacher
from tests.app.deploy import hospitals
from tests.app.deploy.jobs import run_job, submit
from tests.app.deploy.reviews import configure
from tests.errors import codes, raises
from tests.logistic import PENALTY
from tests.patients import patients

TABLE = patients(120).assign(id=range(120))[["id", "ward", "outcome", "age", "glucose", "smoker"]]
TABLE = TABLE.astype({"ward": "category", "smoker": bool})


@pytest.fixture(autouse=True)
def _isolated(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(user_code, "_functions", {})


def selecting(categories, numbers, encoder=None):
    steps = (encoder or OneHotEncoder(), categories), (StandardScaler(), numbers)
    return make_pipeline(make_column_transformer(*steps), LogisticRegression())


def third_column(frame):
    return frame.iloc[:, [2]]


def second_of_array(array):
    return array[:, [1]]


def settings(*tables):
    inputs = sorted(set(tables[0]) - {"id", "outcome"})
    data = {"source": list(tables), "input_type": "table", "input_columns": inputs}
    return {"data": data | {"label_column": "outcome", "test_size": 0}}


def teach(teachers, table=TABLE, first=None, min_frequency=1):
    """Fit, save and load the teacher of the second of two sites."""
    tables = table if first is None else first, table
    with open_scenario(settings(*tables), {"teachers": teachers}) as scenario:
        sites = split_federation(scenario.plan.data, scenario.labels, scenario.clients, 0).clients
        model = parse_teachers(scenario.teacher, [site.name for site in sites])[1]
    data = sites[1].train
    rows = drop_rare_features(model, data.inputs, min_frequency)
    fitted = model.fit(rows, data.label, 2, public=sites[0].train.inputs, seed=0)
    fitted.save(Path("saved"), ["ill", "well"])
    return model.load(Path("saved"))


def assert_same(teacher, estimator, table=TABLE):
    inputs = table.drop(columns="outcome")
    rows = inputs.to_numpy() if "x0" in inputs else inputs
    expected = clone(estimator).fit(rows, table.outcome).predict_proba(rows)
    np.testing.assert_allclose(predict_proba(teacher, inputs), expected, atol=1e-4)


BY_POSITION = selecting([1], [2, -2])
ESTIMATORS = {
    "names": selecting(["ward"], ["age", "glucose"]),
    "index": selecting(TABLE.columns[1:2], TABLE.columns[3:]),
    "positions": BY_POSITION,
    "mask and slice": selecting([False, True, False, False, False], slice(2, 4)),
    "dtypes": selecting(
        make_column_selector(dtype_include=["category", bool]),
        make_column_selector("age|glucose", dtype_include="int64"),
    ),
    "function": make_pipeline(FunctionTransformer(third_column), GaussianNB()),
    "search": GridSearchCV(BY_POSITION, {f"logisticregression__{PENALTY}": [0.001, 1]}, cv=2),
    "calibrated": CalibratedClassifierCV(BY_POSITION, cv=2),
    "voting": VotingClassifier([("a", BY_POSITION), ("b", selecting([], ["age"]))], voting="soft"),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", ESTIMATORS)
def test_pipeline_finds_its_columns_among_an_id_and_the_label(name):
    assert_same(teach(ESTIMATORS[name]), ESTIMATORS[name])


@pytest.mark.slow
def test_positions_of_a_sites_own_pipeline_follow_that_sites_order():
    assert_same(teach([GaussianNB(), BY_POSITION], first=TABLE.iloc[:, ::-1]), BY_POSITION)


@pytest.mark.slow
@pytest.mark.parametrize(
    "estimator",
    [
        MultinomialNB(),
        make_pipeline(FunctionTransformer(second_of_array), GaussianNB()),
        HistGradientBoostingClassifier(max_iter=3, monotonic_cst=[0, 1, 0]),
    ],
)
def test_array_of_counts_arrives_unchanged(estimator):
    counts = np.random.default_rng(0).poisson(TABLE[["age", "glucose", "age"]])
    table = pd.DataFrame(counts).add_prefix("x").assign(outcome=TABLE.outcome)
    assert_same(teach(estimator, table), estimator, table)


class WithEmptyClasses(GaussianNB):
    """Like CatBoost, it has `classes_` before it is fitted."""

    classes_ = ()


def test_estimator_with_empty_classes_is_trained():
    table = TABLE[["age", "glucose", "outcome"]]
    assert_same(teach(WithEmptyClasses(), table), GaussianNB(), table)


def test_pipeline_imputes_its_own_missing_values():
    table = TABLE.assign(age=TABLE.age.where(TABLE.id % 3 > 0))
    imputer = make_column_transformer((SimpleImputer(add_indicator=True), ["age"]))
    estimator = make_pipeline(imputer, GaussianNB())
    assert_same(teach(estimator, table), estimator, table)


@pytest.mark.slow
@pytest.mark.parametrize("dtype", ["category", object])
@pytest.mark.parametrize("encoder", [OneHotEncoder(drop="first"), OrdinalEncoder()])
def test_unseen_categories_and_gaps_are_predicted_without_affecting_other_rows(encoder, dtype):
    teacher = teach(selecting(["ward"], ["age"], encoder), TABLE.astype({"ward": dtype}))
    queries = TABLE[:4].assign(ward=["north", "new", None, "east"], age=[30, 20, 89, None])
    probs = predict_proba(teacher, queries)
    assert np.isfinite(probs).all() and probs[2, 0] > probs[1, 0] + 0.2
    np.testing.assert_allclose(probs[:1], predict_proba(teacher, queries[:1]))


@pytest.mark.slow
@pytest.mark.parametrize("min_frequency", [1, 2])
def test_pipeline_learns_no_rare_category_or_word(min_frequency):
    notes = [f"the patient was seen in room {i} and felt {y}" for i, y in enumerate(TABLE.outcome)]
    common = TABLE.astype({"ward": str}).assign(note=notes)
    table = common.copy()
    table.loc[0, ["ward", "note"]] = "secret", "the patient is called secret"
    steps = (OneHotEncoder(), ["ward"]), (CountVectorizer(), "note")
    estimator = make_pipeline(make_column_transformer(*steps), LogisticRegression())
    teacher = teach(estimator, table, common, min_frequency)
    features = " ".join(teacher.estimator.inner[0].get_feature_names_out())
    assert "north" in features and "patient" in features
    assert features.count("secret") == (2 if min_frequency == 1 else 0)
    assert ("secret" in Path("saved/fedkd.json").read_text()) == (min_frequency == 1)


def test_pipeline_that_selects_nothing_gets_encoded_strings():
    teacher = teach(make_pipeline(StandardScaler(), LogisticRegression()))
    assert np.mean(predict_proba(teacher, TABLE).argmax(axis=1) == (TABLE.outcome == "well")) > 0.85


@pytest.mark.parametrize("numbers", [["id"], [0], ["typo"], ["outcome"], [5], ["ward"], [1]])
def test_selection_that_cannot_work_is_refused_before_training(numbers):
    with raises(ModelError, key="teacher.estimator", value="Pipeline"):
        fedkd.plan(settings(TABLE[:60], TABLE[60:]), teachers=selecting([], numbers))


@pytest.mark.slow
def test_positions_skip_the_index_in_teachers_and_client_models(monkeypatch):
    always_blend_the_teacher(monkeypatch)
    table = patients(600)[["outcome", "ward", "glucose", "age"]].rename_axis("visit")
    table = table.assign(outcome=table.age > 55, constant="yes")
    overrides = {"run.baselines": False, "data.transfer.max_samples": 500}
    sites = [table[:200], table[200:400]]
    result = fedkd.fit(sites, "outcome", teachers=selecting([0, 3], [2]), overrides=overrides)
    assert "column_positions" in codes(result.warnings)
    result.client_models["site-0"].save("saved")
    user_code._functions.clear()
    fedkd.register(lambda: selecting([0, 3], [2]), "Pipeline")
    loaded = fedkd.load_student("saved")
    for model in (result.student, loaded, replace(loaded, model=loaded.model.own)):
        assert model.score(table[400:], table.outcome[400:]) > 0.9


@pytest.mark.slow
@pytest.mark.parametrize(
    ("categories", "code"),
    [
        (["ward"], None),
        ([1], "column_positions"),
        (make_column_selector(dtype_include="category"), "unknown_dtypes"),
    ],
)
def test_deployed_client_refuses_a_selection_that_the_schema_would_change(
    categories, code, tmp_path
):
    fedkd.register(lambda: selecting(categories, ["age"]), "own")
    root = hospitals.deploy(tmp_path)
    patients(200).iloc[:, ::-1].to_csv(root / "clients/a/train.csv", index=False)
    configure(root / "clients/a", teacher={"model": "sklearn", "estimator": "own"})
    if code:
        with raises(FedkdError, code=code):
            run_job(root, submit(root, "algorithm.rounds=1"))
    else:
        run = run_job(root, submit(root, "algorithm.rounds=1"))
        assert not [event for event in run.records("events") if event["event"] == "unusable reply"]


@pytest.mark.slow
@pytest.mark.parametrize("min_frequency", [1, 2])
@pytest.mark.parametrize("selector", [["code"], [5]], ids=["name", "position"])
def test_pipeline_learns_no_rare_number_that_it_encodes_as_a_category(selector, min_frequency):
    table = TABLE.assign(code=[123, *np.resize(np.arange(100, 400, 10), len(TABLE) - 1)])
    teacher = teach(selecting(selector, ["glucose"]), table, min_frequency=min_frequency)
    (_, encoder, _), (_, scaler, _), *_ = teacher.estimator.inner[0].transformers_
    assert 110 in encoder.categories_[0]
    assert (123 in encoder.categories_[0]) == (min_frequency == 1)
    assert scaler.mean_ == pytest.approx([table.glucose.mean()])  # Measurements are all kept.
