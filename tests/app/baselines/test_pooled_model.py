"""Regressions or trees replace the pooled baseline or a site's own model if they are better."""

import re
import shlex
from dataclasses import replace
from unittest import mock

import numpy as np
import pytest

import fedkd
from fedkd.app.baselines.supervised import SupervisedTrainer
from fedkd.app.report.summary import summarize
from fedkd.app.run.tree_advice import suggest_trees
from fedkd.data.samples import Samples
from fedkd.data.types.table import TableRows
from fedkd.federation.run_directory import RunDirectory
from fedkd.models import parse_model, parse_teacher
from fedkd.models.personalization import own_model
from fedkd.models.personalization.own_model import TREES, OwnModel
from fedkd.models.spec import ModelSpec
from fedkd.models.tabular import estimator
from fedkd.models.training.trainer import predict_proba
from fedkd.results.seed_result import SeedResult, read_result

X = np.random.default_rng(0).normal(size=(1000, 4))
STRIPE = np.abs(X[:, 0]) < 0.6  # easy for trees, and impossible for a linear model
WEAK = parse_model(ModelSpec(model="mlp", max_steps=1), "student")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "label", "expected"),
    [
        # The boundaries are oblique, since trees would win if they followed the axes.
        ({"model": "mlp", "hidden_sizes": [32]}, X[:, :2].sum(1) * X[:, 2:].sum(1) > 0, False),
        # The tree is perfect on its training rows, so it would win if it saw the validation set.
        ({"model": "sklearn", "estimator": "DecisionTreeClassifier"}, X.sum(axis=1) > 0, True),
    ],
)
def test_validation_chooses_the_model_that_suits_the_data(settings, label, expected):
    data = Samples.of(TableRows.from_python(X, "X"), label)
    model = parse_model(ModelSpec(**settings), "student")
    trainer = SupervisedTrainer(2, 0, data.inputs)
    classifier, name, trees_win = trainer.fit_best(model, data.select(range(800)))
    assert (name == "logistic regression") == expected and name != TREES and not trees_win
    assert np.mean(predict_proba(classifier, data.inputs[800:]).argmax(1) == label[800:]) > 0.85
    own = OwnModel(parse_teacher(ModelSpec(**settings), "teacher"), 2)
    assert (own.rank(data)[0][0] is not own) == expected


def test_site_that_is_too_small_to_cross_validate_gets_a_regression():
    own = OwnModel(WEAK, 2)
    data = Samples.of(TableRows.from_python(X[:19], "X"), X[:19, 0] > 0)
    assert own.select(data)[0].name == "logistic regression"
    assert own.select(data.select(np.flatnonzero(data.label)))[0] is own  # It needs two classes.


@pytest.mark.slow
def test_own_model_is_about_as_good_as_the_base_rate_without_signal():
    inputs = np.random.default_rng(0).normal(size=(2000, 25))
    label = np.arange(2000) % 8 == 0
    data = Samples.of(TableRows.from_python(inputs, "X"), label)
    site = data.select(range(120))
    teacher = parse_teacher(ModelSpec(model="sklearn", estimator="LogisticRegression"), "teacher")
    recipe, _ = OwnModel(teacher, 2).rank(site)[0]
    risk = predict_proba(recipe.fit(site), data.inputs[120:])[:, 1]
    assert np.mean((risk - label[120:]) ** 2) < 1.03 * label.var()


def table(label, groups=()):
    return Samples.of(TableRows.from_python(X[: len(label)], "X"), label, groups)


@pytest.mark.slow
def test_stock_trees_win_where_shallow_ones_underfit():
    recipe, _ = OwnModel(WEAK, 2).rank(table(STRIPE))[0]
    assert recipe.name == TREES and "max_depth" not in recipe.config.params


@pytest.mark.slow
@pytest.mark.parametrize("label", [STRIPE[:200], X.sum(axis=1) > 0], ids=["small", "linear"])
def test_stock_trees_are_not_fitted_where_they_are_unlikely_to_win(label):
    with mock.patch.object(OwnModel, "fit", autospec=True, side_effect=OwnModel.fit) as fit:
        OwnModel(WEAK, 2).rank(table(label))
    tried = [call.args[0] for call in fit.call_args_list]
    assert {m.config.params.get("max_depth") for m in tried if m.name == TREES} == {3}


@pytest.mark.parametrize(
    ("regression", "trees", "num_fits", "winner"),
    [
        ([0.1] * 5, [0.3] * 5, 1, "logistic regression"),
        ([0.1] * 5, [0.11] * 5, 4, "logistic regression"),
        ([0.1] * 5, [0.15, *[0.08] * 4], 5, TREES),
        # Only the last fold has the hard samples, so being ten times worse before means nothing.
        ([*[0.001] * 4, 0.3], [*[0.01] * 4, 0.1], 5, TREES),
        ([0.01] * 5, [np.repeat([1, 0], [1, 39]), *[0.0] * 4], 5, TREES),
        ([0.01] * 5, [np.repeat([1, 0], [20, 20]), *[0.0] * 4], 1, "logistic regression"),
    ],
    ids=["far behind", "slightly behind", "unlucky first fold", "rare class", "slip", "blunders"],
)
def test_candidate_is_dropped_only_if_it_cannot_catch_up(
    monkeypatch, regression, trees, num_fits, winner
):
    """Each model is scripted by its squared errors in each of the five folds."""
    label = np.arange(200) % 2
    scores = {"teacher’s model": [0.5] * 5, "logistic regression": regression, TREES: trees}
    fitted = []

    def fit(recipe, _, keys):
        fitted.append(recipe)
        return scores[recipe.name][fitted.count(recipe) - 1]

    def predict(score, inputs):
        return np.abs(np.eye(2)[label[: len(inputs)]] - np.sqrt(score).reshape(-1, 1))

    monkeypatch.setattr(own_model, "assign_folds", lambda *_: np.arange(200) // 40)
    monkeypatch.setattr(OwnModel, "fit", fit)
    monkeypatch.setattr(own_model.trainer, "predict_proba", predict)
    selected, out_of_fold = OwnModel(WEAK, 2).select(table(label))
    names = [recipe.name for recipe in fitted]
    assert (names.count(TREES), names.count("teacher’s model")) == (num_fits, 1)
    assert selected.name == winner and np.isfinite(out_of_fold).all()


def test_large_table_keeps_the_trees_despite_a_class_with_one_row():
    label = np.r_[2, np.arange(10_000) % 2]
    data = Samples.of(TableRows.from_python(label[:, None] + 0.5, "X"), label)
    stock = OwnModel(WEAK, 4).families(data)[-1][-1]
    assert stock.name == TREES
    stock.config.params["max_iter"] = 1
    assert predict_proba(stock.fit(data), data.inputs[1:3]).shape == (2, 4)


@pytest.mark.parametrize(("has_groups", "stops"), [(False, True), (True, False)])
def test_trees_of_a_large_table_stop_early_unless_that_would_divide_a_person(has_groups, stops):
    label = np.arange(10_001) % 2
    groups = [str(row // 2) for row in range(len(label))] if has_groups else ()
    data = Samples.of(TableRows.from_python(label[:, None] + 0.5, "X"), label, groups)
    assert OwnModel(WEAK, 2).families(data)[-1][-1].config.params["early_stopping"] is stops


def test_very_wide_table_is_not_given_to_trees(monkeypatch):
    monkeypatch.setattr(own_model, "MAX_TREE_COLUMNS", 0)
    _, *rivals = OwnModel(WEAK, 2).families(table(STRIPE))
    assert {rival.name for family in rivals for rival in family} == {"logistic regression"}


def test_trees_fit_a_subset_of_a_table_that_is_too_large_to_be_dense(monkeypatch):
    monkeypatch.setattr(own_model, "LARGE_TABLE_ROWS", 10)
    monkeypatch.setattr(estimator, "MAX_DENSE_FLOATS", 400)
    trees = OwnModel(WEAK, 2).families(table(STRIPE))[-1][0].fit(table(STRIPE))
    assert trees.estimator._predictors[0][0].nodes["count"][0] == 100


@pytest.mark.slow
def test_pooled_model_is_not_chosen_on_the_few_rows_of_early_stopping():
    """Those would be too few to show that trees win, or could prefer them by chance."""
    data = table(STRIPE[:150])
    assert SupervisedTrainer(2, 0, data.inputs).fit_best(WEAK, data)[1:] == (TREES, True)


@pytest.mark.slow
@pytest.mark.parametrize(("num_people", "expected"), [(500, True), (10, False)])
def test_trees_cannot_clearly_win_on_a_few_people(num_people, expected):
    data = table(STRIPE[:500], [str(row % num_people) for row in range(500)])
    assert SupervisedTrainer(2, 0, data.inputs).fit_best(WEAK, data)[1:] == (TREES, expected)


@pytest.mark.slow
@pytest.mark.usefixtures("blank_charts")
def test_printed_arguments_for_trees_give_a_better_student(tmp_path):
    sites = [(X[start:500:2], STRIPE[start:500:2]) for start in range(2)]
    overrides = {"run.output_dir": str(tmp_path), "data.transfer.max_samples": 200}
    linear = {"model": "sklearn", "estimator": "LogisticRegression"}
    first = fedkd.fit(sites, teachers=linear, student=linear, overrides=overrides)
    result = read_result(first.seeds[0])
    summary = summarize([result])
    assert all(TREES in summary.row(name).label for name in ("centralized", "centralized+site"))
    assert [row.own_model for row in summary.sites.rows] == [TREES] * 2
    other = replace(result, baselines={"centralized": {"model": "logistic regression"}})
    assert "2 of 3" in summarize([result, other, result]).row("centralized").label

    (advice,) = (w for w in first.warnings if getattr(w, "code", "") == "trees_fit_better")
    python, _, shell = re.findall("`(.*?)`", advice)
    arguments = dict(re.findall(r'(\w+)="(\w+)"', python))
    second = fedkd.fit(sites, **arguments, overrides=overrides | {"run.baselines": False})
    seen = X[:500], STRIPE[:500]
    assert second.student.score(*seen) > 0.9 > first.student.score(*seen)
    edited = fedkd.load_scenario(first.seeds[0].scenario, shlex.split(shell)[1::2])
    expected = fedkd.load_scenario(second.seeds[0].scenario)
    assert (edited.teacher, edited.student) == (expected.teacher, expected.student)


@pytest.mark.usefixtures("small_clusters")
@pytest.mark.parametrize(
    ("setting", "pooled", "is_advised"),
    [
        ("student.epochs = 2", {}, True),
        ("", {"trees_win": False}, False),
        ("", {"brier": 0.3}, False),
        ("privacy.epsilon = 1.0", {}, False),
        ("student.model = 'sklearn'", {}, False),
        ("baseline = [{ name = 'fedavg' }]", {}, False),
        ("method = [{ name = 'lelp' }]", {}, False),
        ("algorithm = [{ name = 'fedmd' }]", {}, False),
    ],
)
def test_trees_are_only_advised_where_they_help_and_can_run(tmp_path, setting, pooled, is_advised):
    file = tmp_path / "clusters.toml"
    file.write_text(
        "name = 'a'\nclients.count = 2\ndata.source = 'generated:clusters'\n"
        f"run.output_dir = '{tmp_path}'\n{setting}"
    )
    baselines = {"centralized": {"trees_win": True, "brier": 0.1} | pooled}
    result = SeedResult(RunDirectory(tmp_path), 0, {"knot": {"brier": 0.2}}, baselines)
    result.write()
    suggest_trees(fedkd.load_scenario(file), result)
    assert bool(read_result(result.folder).warnings) == is_advised
