"""Ordinary inputs are read as they were meant, or refused with advice that works."""

import numpy as np
import pandas as pd
import pytest
import torch
from datasets import ClassLabel, Dataset, DatasetDict
from sklearn.linear_model import LogisticRegression
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler

import fedkd
from fedkd._utils import user_code
from fedkd.aggregation import barycenter
from fedkd.data.config import LabelsConfig
from fedkd.data.label_space import build_label_space
from fedkd.data.types import to_inputs
from fedkd.errors import ModelError, ScenarioError
from fedkd.losses import knot_loss
from fedkd.models.tabular.estimator import SklearnModel
from fedkd.models.training.trainer import predict_proba
from tests.errors import codes, raises

COST = np.array([[0, 1, 2.0], [1, 0, 3], [2, 3, 0]]) / 3
PROBS = np.random.default_rng(0).dirichlet(np.ones(3), (4, 2))
TEXTS = [f"{word} soup {index}" for index, word in enumerate(["cold", "warm"] * 30)]
X = np.random.default_rng(0).normal(size=(90, 2))


@pytest.fixture(autouse=True)
def _isolated(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(user_code, "_functions", {})


def in_scenario(cost):
    np.save("cost.npy", cost)
    return build_label_space(LabelsConfig(geometry="matrix", matrix="cost.npy"), "abc").cost


@pytest.mark.parametrize(
    "use",
    [
        in_scenario,
        lambda cost: knot_loss(torch.zeros(4, 3), PROBS, cost).item(),
        lambda cost: barycenter(PROBS, cost=cost),
    ],
    ids=["scenario", "loss", "barycenter"],
)
def test_rounding_errors_of_a_cost_are_removed_but_small_costs_are_not(use):
    errors = np.array([[-2, 1, 0], [0, 1, 0], [0, -1, 2]]) * 1e-7
    np.testing.assert_allclose(use(COST + errors), use(COST), atol=1e-5)
    with raises((ValueError, ScenarioError), code="invalid_ground_cost", value=1):
        use(np.array([[1, 1000, 2], [1000, 0, 3], [2, 3, 0]]))


def test_teacher_probability_that_is_negative_by_rounding_counts_as_zero():
    probs = np.tile([[0.9, 0.1, 1 - 0.9 - 0.1], [0.1, 0.1, 0.8]], (30, 1))
    assert probs.min() < 0
    result = fedkd.distill([probs], TEXTS, prior_strength=0)
    np.testing.assert_allclose(result.soft_labels, probs, atol=1e-5)


def reviews(labels):
    columns = {"text": TEXTS, "label": labels * 30}
    return Dataset.from_dict(columns).cast_column("label", ClassLabel(names=["bad", "good"]))


@pytest.mark.slow
@pytest.mark.parametrize("on_bad_rows", ["error", "drop"])
@pytest.mark.parametrize("has_class_names", [True, False])
def test_test_split_with_hidden_labels_is_replaced_by_another(on_bad_rows, has_class_names):
    splits = DatasetDict(train=reviews([0, 1]), validation=reviews([0, 1]), test=reviews([-1, -1]))
    if not has_class_names:
        splits = {name: split.to_pandas() for name, split in splits.items()}
    settings = {"data.on_bad_rows": on_bad_rows, "clients.count": 2}
    with raises(ValueError, code="unlabeled_test_split"):
        fedkd.plan({"data.source": splits, **settings})
    advised = {"train": splits["train"], "test": splits["validation"]}
    fedkd.plan({"data.source": advised, **settings})


def test_column_of_a_dataset_can_be_the_transfer_set():
    public = Dataset.from_dict({"text": [f"public {text}" for text in TEXTS]})
    data = {"source": reviews([0, 1]), "transfer": public["text"]}
    settings = {"data.transfer.num_augmented": 0, "clients.count": 2}
    assert fedkd.plan({"data": data}, settings).num_transfer == len(TEXTS)


@pytest.mark.slow
def test_listing_many_categories_in_a_schema_ends_the_warning_about_them():
    names = [f"C{index}" for index in range(150)]
    table = pd.DataFrame({"code": names * 8, "x": np.arange(1200.0), "label": ["a", "b"] * 600})
    public = table[:450].drop(columns="label").assign(x=np.linspace(0.5, 1200.5, 450))
    data = {"source": table, "transfer": public, "input_type": "table"}
    warnings = fedkd.plan({"data": data, "clients.count": 2}).warnings
    assert "data.schema" in warnings[codes(warnings).index("too_many_categories")]
    fields = [{"name": "code", "categories": names}, {"name": "x", "type": "number"}]
    plan = fedkd.plan({"data": data | {"schema": {"fields": fields}}, "clients.count": 2})
    assert "too_many_categories" not in codes(plan.warnings)


def weighted(weights):
    return make_pipeline(StandardScaler(), LogisticRegression(class_weight=weights))


@pytest.mark.parametrize("classes", [["well", "ill", "dead"], [1, 2, 3], [0, 1, 2]])
def test_class_weight_refers_to_the_labels_even_if_a_client_lacks_a_class(classes):
    fedkd.register(lambda: weighted({classes[1]: 9}), name="weighted")
    indices = np.array([1, 2] * 45)
    rows = to_inputs(X)
    teacher = SklearnModel(estimator="weighted")
    fitted = teacher.fit(rows, indices, 3, public=rows, seed=0, class_names=list(map(str, classes)))
    expected = weighted({1: 9}).fit(X, indices).predict_proba(X)
    np.testing.assert_allclose(predict_proba(fitted, rows)[:, 1:], expected, atol=1e-4)


@pytest.mark.slow
def test_run_passes_the_class_names_to_every_model_with_a_class_weight():
    data = {"data.source": (X, np.where(X[:, 0] > 0, "ill", "well")), "clients.count": 2}
    with raises(ModelError, code="unknown_class_weight"):
        fedkd.plan(data, teachers=weighted({"sick": 2}))
    result = fedkd.run(data | {"data.transfer.max_samples": 200}, teachers=weighted({"ill": 2}))
    assert all(model.predict_proba(X).shape == (90, 2) for model in result.client_models.values())
