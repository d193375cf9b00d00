"""A saved student is untrusted: loading it gives a working model or an error, never a crash."""

import io
import json
import subprocess
import sys
from importlib.metadata import version
from pathlib import Path
from zipfile import ZIP_DEFLATED

import numpy as np
import pytest
import torch
from sklearn.neighbors import KDTree
from sklearn.tree._tree import Tree

from fedkd._utils.files import read_json, write_json
from fedkd.data.types import to_inputs
from fedkd.errors import ModelError
from fedkd.models.allocation import SPARE_VALUES, AllocationLimit
from fedkd.models.bow.model import BagOfWords
from fedkd.models.hf.transformer import Transformer
from fedkd.models.saved_classifier import load_classifier
from fedkd.models.tabular.estimator import ESTIMATORS
from fedkd.models.tabular.mlp import MLP
from fedkd.models.training.trainer import predict_proba
from fedkd.models.vision.cnn import CNN
from fedkd.topics.model.network import TopicArchitecture, build_network
from fedkd.topics.topic_model import TopicModel, load_topic_model
from tests.errors import raises

from .conftest import make, sentences
from .crafted_students import (
    CLASSES,
    LABEL,
    ROWS,
    fit_estimator,
    nodes,
    read_archive,
    save,
    write_archive,
)

TREE = "DecisionTreeClassifier"
BOOSTING = "GradientBoostingClassifier"
HISTOGRAMS = "HistGradientBoostingClassifier"
VARIANTS = [
    *((name, {}) for name in ESTIMATORS),
    (TREE, {"max_leaf_nodes": 5}),
    (TREE, {"ccp_alpha": 0.03, "class_weight": "balanced"}),
    (BOOSTING, {"init": "zero", "subsample": 0.5, "max_leaf_nodes": 3}),
    (HISTOGRAMS, {"early_stopping": True, "interaction_cst": [[0, 1]]}),
    ("KNeighborsClassifier", {"algorithm": "ball_tree", "p": 1, "weights": "distance"}),
]


@pytest.mark.slow
@pytest.mark.parametrize(("name", "params"), VARIANTS)
def test_honest_estimator_predicts_the_same_after_loading(name, params, tmp_path):
    for label in (LABEL, 2 * (LABEL > 0), np.ones_like(LABEL)):
        model = fit_estimator(name, label, **params)
        loaded = load_classifier(save(model, tmp_path))
        np.testing.assert_array_equal(predict_proba(loaded, ROWS), predict_proba(model, ROWS))


def test_teacher_is_read_again_only_if_its_file_changes(tmp_path):
    first = load_classifier(save(fit_estimator(TREE), tmp_path))
    assert load_classifier(tmp_path).estimator is first.estimator
    retrained = load_classifier(save(fit_estimator(TREE, 2 - LABEL), tmp_path))
    expected = predict_proba(first, ROWS)[:, ::-1]
    np.testing.assert_allclose(predict_proba(retrained, ROWS), expected)
    (tmp_path / "estimator.skops").unlink()
    with raises(ModelError, key="estimator"):
        load_classifier(tmp_path)


def first_tree(estimator):
    return np.ravel(getattr(estimator, "estimators_", [estimator]))[0].tree_


def first_nodes(estimator):
    """Return the writable left children and features of an estimator's first tree."""
    if hasattr(estimator, "_predictors"):
        array = estimator._predictors[0][0].nodes
        return {"left": array["left"], "feature": array["feature_idx"]}
    tree = first_tree(estimator)
    return {"left": tree.children_left, "feature": tree.feature}


@pytest.mark.parametrize("name", [TREE, BOOSTING, HISTOGRAMS, "ExtraTreesClassifier"])
@pytest.mark.parametrize(("array", "value"), [("left", 2**30), ("left", 0), ("feature", 2**30)])
def test_tree_with_a_wild_index_or_a_cycle_is_refused(name, array, value, tmp_path):
    model = fit_estimator(name)
    first_nodes(model.estimator)[array][0] = value
    with raises(ModelError, key="estimator"):
        load_classifier(save(model, tmp_path))


DAMAGE = {
    "bitset": (HISTOGRAMS, lambda e: e._predictors[0][0].nodes["is_categorical"].fill(1)),
    "scores": (HISTOGRAMS, lambda e: setattr(e, "n_trees_per_iteration_", 10**9)),
    "stages": (BOOSTING, lambda e: setattr(e, "estimators_", np.tile(e.estimators_, 2))),
    "no tree": (BOOSTING, lambda e: setattr(e.estimators_[1, 0], "tree_", None)),
    "loss": (BOOSTING, lambda e: setattr(e._loss, "is_multiclass", False)),
    "width": ("RandomForestClassifier", lambda e: setattr(e, "n_classes_", 10**9)),
    "classes": (TREE, lambda e: setattr(e, "classes_", e.classes_ + 1)),
    "depth": (TREE, lambda e: setattr(e.tree_, "max_depth", 0)),
    "categories": (TREE, lambda e: setattr(e, "is_categorical_", np.ones(1, bool))),
    "encoder": ("ExtraTreesClassifier", lambda e: setattr(e, "_preprocessor", e.estimators_[0])),
    "coefficients": ("LogisticRegression", lambda e: setattr(e, "coef_", e.coef_[:2])),
    "function": ("GaussianNB", lambda e: setattr(e, "predict_proba", np.exp)),
    "neighbors": ("KNeighborsClassifier", lambda e: e._y.fill(10**9)),
}


@pytest.mark.parametrize(("name", "damage"), DAMAGE.values(), ids=DAMAGE)
def test_inconsistent_estimator_is_refused(name, damage, tmp_path):
    model = fit_estimator(name)
    damage(model.estimator)
    with raises(ModelError, key="estimator"):
        load_classifier(save(model, tmp_path))


@pytest.mark.skipif(not hasattr(Tree, "split_kind"), reason="needs scikit-learn 1.10")
@pytest.mark.parametrize("name", [TREE, BOOSTING, "RandomForestClassifier"])
@pytest.mark.parametrize(
    ("kind", "counts"), [(1, [-1, -1]), (2, [-1, -1]), (-1, [-1, -1]), (0, [-1, 2**30]), (0, [-1])]
)
def test_categorical_tree_is_refused(name, kind, counts, tmp_path):
    model = fit_estimator(name)
    first_tree(model.estimator).split_kind[0] = kind
    schema, members = read_archive(save(model, tmp_path))
    tree = next(node for node in nodes(schema) if node["__loader__"] == "TreeNode")
    file = tree["__reduce__"]["args"]["content"][3]["file"]
    assert np.load(io.BytesIO(members[file])).tolist() == [-1, -1]
    stream = io.BytesIO()
    np.save(stream, counts)
    write_archive(tmp_path, schema, members | {file: stream.getvalue()})
    with raises(ModelError, key="estimator"):
        load_classifier(tmp_path)


@pytest.mark.filterwarnings("error::sklearn.exceptions.InconsistentVersionWarning")
def test_estimator_of_another_version_loads_unless_its_format_differs(tmp_path, monkeypatch):
    model = fit_estimator(TREE)
    with monkeypatch.context() as patch:
        patch.setattr("sklearn.base.__version__", "1.99.0")
        schema, members = read_archive(save(model, tmp_path))
    load_classifier(tmp_path)
    (tree,) = (node for node in nodes(schema) if node["__loader__"] == "TreeNode")
    tree["__reduce__"]["args"]["content"] *= 2
    write_archive(tmp_path, schema, members)
    with pytest.raises(ModelError) as refusal:
        load_classifier(tmp_path)
    assert refusal.value.code == "library_version"
    assert all(number in str(refusal.value) for number in ("1.99.0", version("scikit-learn")))


@pytest.mark.filterwarnings("error::FutureWarning")
def test_penalty_of_logistic_regression_has_either_name_in_every_version():
    inverse, direct, default = (
        fit_estimator("LogisticRegression", max_iter=100, **params).estimator.coef_
        for params in ({"C": 0.125}, {"alpha": 8}, {})
    )
    np.testing.assert_array_equal(inverse, direct)
    assert np.linalg.norm(direct) < np.linalg.norm(default)


def test_search_tree_in_the_file_is_ignored(tmp_path):
    model = fit_estimator("KNeighborsClassifier")
    expected = predict_proba(model, ROWS)
    model.estimator._tree = KDTree(np.ones((900, 2)))
    loaded = load_classifier(save(model, tmp_path))
    np.testing.assert_array_equal(predict_proba(loaded, ROWS), expected)


@pytest.mark.parametrize("attack", ["features", "outputs", "array header", "compression"])
def test_archive_that_would_crash_skops_is_refused(attack, tmp_path):
    schema, members = read_archive(save(fit_estimator(TREE), tmp_path))
    if attack in ("features", "outputs"):
        (tree,) = (node for node in nodes(schema) if node["__loader__"] == "TreeNode")
        position = 0 if attack == "features" else 2
        tree["__reduce__"]["args"]["content"][position].update(content=str(10**8), __id__=1)
    if attack == "array header":
        header = io.BytesIO()
        fields = {"descr": "<i8", "fortran_order": False, "shape": (10**12, 0)}
        np.lib.format.write_array_header_1_0(header, fields)
        members[next(iter(members))] = header.getvalue()
    write_archive(tmp_path, schema, members, ZIP_DEFLATED if attack == "compression" else 0)
    with raises(ModelError, key="estimator"):
        load_classifier(tmp_path)


@pytest.mark.slow
def test_mutated_estimators_neither_crash_nor_hang(tmp_path):
    command = [sys.executable, "-m", "tests.models.crafted_students", str(tmp_path), "12"]
    root = Path(__file__).parents[2]
    result = subprocess.run(command, cwd=root, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr[-2000:]
    assert min(json.loads(result.stdout).values()) > 10, "both outcomes occur"


def test_allocation_limit_counts_large_and_numerous_tensors():
    with AllocationLimit(10):
        torch.empty(SPARE_VALUES + 10)
        with pytest.raises(ValueError, match="larger"):
            torch.zeros((1,))
    with AllocationLimit(0), pytest.raises(ValueError, match="larger"):
        [torch.ones(1) for _ in range(10**5)]


def edit(file, **values):
    write_json(file, read_json(file) | values)


def build(kind):
    if kind == "mlp":
        return make(MLP(), ROWS)
    if kind == "cnn":
        return make(CNN(), to_inputs(np.zeros((4, 8, 8, 3), np.uint8)))
    small = Transformer(num_layers=1, hidden_size=16, num_heads=2, vocab_size=300)
    return make(BagOfWords(hidden_size=4) if kind == "bow" else small, sentences(20)[0])


def test_unknown_architecture_is_blamed_only_on_a_newer_transformers(tmp_path):
    build("transformer").save(tmp_path, CLASSES)
    for saved, code in (("5.100.0", "library_version"), ("4.0.0", "unreadable_file")):
        edit(tmp_path / "config.json", model_type="future", transformers_version=saved)
        with raises(ModelError, code=code):
            load_classifier(tmp_path)


@pytest.fixture
def no_large_tensors(monkeypatch):
    """Fail where a large layer would be initialized, instead of running out of memory."""
    reset = torch.nn.Linear.reset_parameters

    def checked(layer):
        if layer.weight.numel() > 2 * SPARE_VALUES:
            pytest.fail("a huge layer was built")
        reset(layer)

    monkeypatch.setattr(torch.nn.Linear, "reset_parameters", checked)


@pytest.mark.usefixtures("no_large_tensors")
@pytest.mark.parametrize(
    ("kind", "file", "values"),
    [
        ("mlp", "fedkd.json", {"hidden_sizes": [10**4, 10**4]}),
        ("bow", "fedkd.json", {"hidden_size": 3 * 10**7}),
        ("bow", "fedkd.json", {"num_features": 2**31 - 1}),
        ("cnn", "fedkd.json", {"hidden_size": 10**6}),
        ("cnn", "fedkd.json", {"shape": [2**20, 2**20, 3]}),
        ("transformer", "config.json", {"intermediate_size": 10**7}),
        ("transformer", "config.json", {"num_hidden_layers": 10**9}),
        ("transformer", "config.json", {"num_labels": 10**9}),
    ],
)
def test_absurd_size_is_refused_before_it_is_allocated(kind, file, values, tmp_path):
    build(kind).save(tmp_path, CLASSES)
    edit(tmp_path / file, **values)
    with pytest.raises(ModelError):
        load_classifier(tmp_path)


@pytest.mark.usefixtures("no_large_tensors")
def test_absurd_topic_network_is_refused(tmp_path):
    architecture = TopicArchitecture(vocab_size=3, num_topics=2, embedding_dim=0, inputs="bow")
    network = build_network(architecture, 0)
    TopicModel(tuple("abc"), np.ones(3), np.eye(2, 3), network).save(tmp_path)
    load_topic_model(tmp_path)
    saved = read_json(tmp_path / "fedkd.json")["architecture"]
    edit(tmp_path / "fedkd.json", architecture=saved | {"hidden_sizes": [10**4, 10**4]})
    with raises(ModelError, key="folder"):
        load_topic_model(tmp_path)
