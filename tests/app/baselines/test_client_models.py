"""The models that clients get back, and the two accuracies that a simulation reports."""

from dataclasses import replace
from unittest import mock

import numpy as np
import pandas as pd
import pytest

import fedkd
from fedkd._utils.file_hashes import hash_directory
from fedkd.app.deploy.students.personalize import find_client, personalize_client
from fedkd.data.samples import Samples
from fedkd.data.types.table import TableRows
from fedkd.errors import FedkdWarning
from fedkd.models import parse_teacher
from fedkd.models.personalization.own_model import OwnModel
from fedkd.models.spec import ModelSpec
from fedkd.models.training.trainer import predict_proba

pytestmark = pytest.mark.usefixtures("blank_charts")
MLP = {"model": "mlp", "hidden_sizes": [], "max_steps": 25, "learning_rate": 0.1}
TREE = {"model": "sklearn", "estimator": "DecisionTreeClassifier", "params": {"max_depth": 2}}
THRESHOLDS = {"low": -0.8, "high": 0.8}


def site(threshold, size=300, seed=0):
    frame = pd.DataFrame(np.random.default_rng(seed).normal(size=(size, 2)), columns=["x", "z"])
    return frame.assign(label=(frame.x > threshold) * 1)


def accuracies(result, models):
    """Return the accuracy of each client's model on its own test file, and on all of them."""
    tests = [Samples.read(result.seeds[0].client(i) / "test.jsonl") for i in range(len(models))]
    scores = []
    for index, model in enumerate(models):
        hits = [predict_proba(model.model, t.inputs).argmax(1) == t.label for t in tests]
        scores.append([hits[index].mean(), np.concatenate(hits).mean()])
    return np.array(scores)


@pytest.mark.slow
def test_each_site_gets_a_better_model_than_the_student(tmp_path, monkeypatch):
    sites = {"low": site(-0.8), "high": site(0.8, seed=1), "tiny": site(0, 18, seed=2)}
    overrides = {
        "teacher": MLP | {"override": [TREE | {"clients": ["high"]}]},
        "student": MLP,
        "data.transfer.max_samples": 300,
        "run.output_dir": str(tmp_path),
    }
    result = fedkd.fit(sites, "label", overrides=overrides)
    before = hash_directory(result.seeds[0].root, "clients")
    monkeypatch.delattr(OwnModel, "rank")  # The run has already cross-validated.
    with pytest.warns(FedkdWarning) as caught:
        models = dict(result.client_models)
    assert [w.message.args[0].details["sites"] for w in caught] == [["tiny"]]
    assert hash_directory(result.seeds[0].root, "clients") == before, "nothing is released"
    for name, threshold in THRESHOLDS.items():
        new = site(threshold, seed=9)
        assert models[name].score(new, new.label) > 0.93 > result.student.score(new, new.label)
    np.testing.assert_allclose(models["tiny"](new), result.student(new), atol=1e-6)
    models["high"].save(tmp_path / "high")
    assert models["high"].blend.weight and not models["high"].is_distilled
    np.testing.assert_allclose(fedkd.load_student(tmp_path / "high")(new), models["high"](new))
    with mock.patch.object(OwnModel, "fit", autospec=True, side_effect=OwnModel.fit) as fit:
        again, _ = personalize_client(find_client(result.folder, "high", None), tmp_path / "again")
    assert fit.call_count == 1
    np.testing.assert_allclose(again(new), models["high"](new))

    expected = accuracies(result, list(models.values()))
    metrics = result.metrics[["own_accuracy", "accuracy"]]
    np.testing.assert_allclose(result.client_metrics, expected)
    np.testing.assert_allclose(metrics.loc["client-models"], expected.mean(axis=0))
    assert metrics.accuracy["centralized+site"] > metrics.accuracy["centralized"] + 0.1


@pytest.mark.slow
@pytest.mark.parametrize("baselines", [None, [{"name": "client-models"}, {"name": "local-only"}]])
def test_artificial_partition_reports_own_and_pooled_accuracy(baselines, tmp_path):
    site(0, 400).to_csv(file := tmp_path / "all.csv", index=False)
    settings = {
        "data": {"source": str(file), "input_type": "table", "transfer": {"max_samples": 200}},
        "clients": {"count": 2, "partition": {"by": "dirichlet", "alpha": 2.0}},
        "teacher": MLP,
        "student": MLP,
        "method": "cross-entropy",
        "baseline": baselines,
        "run.output_dir": str(tmp_path),
    }
    result = fedkd.run(settings)
    metrics = result.metrics[["own_accuracy", "accuracy"]]
    shared = accuracies(result, [result.student] * 2)
    np.testing.assert_allclose(metrics.loc["cross-entropy"], shared.mean(axis=0))
    expected = accuracies(result, list(result.client_models.values()))
    np.testing.assert_allclose(result.client_metrics, expected)
    assert "centralized+site" not in metrics.index and metrics.notna().all(axis=None)
    assert ("client-models" in metrics.index) == bool(baselines)


def test_selection_is_reused_only_for_the_same_recipe_and_samples():
    frame = site(0, 40)
    data = Samples.of(TableRows.from_python(frame[["x", "z"]], "x"), frame.label.to_numpy())
    tree, mlp = (parse_teacher(ModelSpec(**settings), "teacher") for settings in (TREE, MLP))
    recipe = OwnModel(tree, 2)
    winner = recipe.families(data)[1][2]  # It shares its name with the other regressions.
    probs = np.full((40, 2), 0.5)
    recipe = replace(recipe, selection=recipe.record_selection(data, winner, probs))
    with mock.patch.object(OwnModel, "rank") as rank:
        selected, out_of_fold = recipe.select(data)
        assert selected == winner and np.array_equal(out_of_fold, probs) and not rank.called
        recipe.select(data.with_columns(label=1 - data.label))
        replace(recipe, seed=1).select(data)
        replace(recipe, config=mlp).select(data)
        replace(recipe, selection={"out_of_fold": probs}).select(data)  # an incomplete record
    assert rank.call_count == 4


def test_own_network_learns_a_class_that_only_the_student_knows():
    label = np.arange(300) % 3
    noise = np.random.default_rng(0).normal(0, 0.1, (300, 3))
    rows = TableRows.from_python(np.eye(3)[label] + noise, "x")
    private = Samples.of(rows, label).select(np.flatnonzero(label == 0))
    public = np.flatnonzero(label > 0)
    recipe = OwnModel(parse_teacher(ModelSpec(**MLP), "teacher"), 3)
    model = recipe.distill(private, rows[public], np.eye(3)[label[public]])
    assert (predict_proba(model, rows).argmax(axis=1) == label).all()


# Of the 8.5 letters and 3.45 characters of an ID in an average text, the ID is lost.
@pytest.mark.parametrize(("period", "fractions"), [(200, [pytest.approx(0.29, abs=0.01)]), (2, [])])
def test_check_says_how_much_text_a_bag_of_words_withholds(period, fractions, tmp_path):
    texts = [f"a {'good' if i % 2 else 'bad'} film w{i % period}" for i in range(200)]
    frame = pd.DataFrame({"text": texts, "label": np.arange(200) % 2})
    if not fractions:  # Distinct texts of common words.
        frame["text"] += [" very" * (i // 14) + " long" * (i % 14) for i in range(200)]
    frame.to_csv(file := tmp_path / "texts.csv", index=False)
    plan = fedkd.plan({"data.source": str(file), "clients.count": 2, "method": "cross-entropy"})
    assert [w.details["fraction"] for w in plan.warnings if w.code == "rare_words"] == fractions


@pytest.mark.parametrize(("num_ids", "fractions"), [(160, [pytest.approx(0.8, abs=0.1)]), (40, [])])
def test_check_warns_if_most_texts_have_no_usable_term(num_ids, fractions, tmp_path):
    texts = [f"id{i}" if i < num_ids else f"a good film id{i}" for i in range(200)]
    pd.DataFrame({"text": texts, "label": np.arange(200) % 2}).to_csv(file := tmp_path / "a.csv")
    plan = fedkd.plan({"data.source": str(file), "clients.count": 2, "method": "cross-entropy"})
    assert [w.details["fraction"] for w in plan.warnings if w.code == "unusable_texts"] == fractions
