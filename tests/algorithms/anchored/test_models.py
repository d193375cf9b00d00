"""Anchored rounds with estimators, with images on public queries, and with LELP."""

import numpy as np
import pandas as pd
import pytest
from sklearn.datasets import load_digits

from fedkd.algorithms.anchored import VALIDATION
from fedkd.app.scenario.load import parse_scenario
from fedkd.results.seed_result import read_result
from tests.end_to_end.small import run
from tests.errors import events

TREES = {"model": "sklearn", "params": {"max_leaf_nodes": 8}}
NEIGHBORS = {"model": "sklearn", "estimator": "KNeighborsClassifier"}
MLP = {"model": "mlp", "hidden_sizes": [32], "max_steps": 100, "batch_size": 64}


def federation(folder, data, **changes):
    values = {
        "name": "anchored",
        "seeds": [0],
        "data": data,
        "clients": {"count": 3, "partition": {"by": "dirichlet", "alpha": 1.0}},
        "teacher": MLP,
        "student": MLP,
        "method": [{"name": "cross-entropy"}],
        "run": {"output_dir": str(folder), "baselines": False},
    }
    return parse_scenario(values | changes)


@pytest.fixture
def checkerboard(tmp_path):
    """A table whose classes have the same means and marginals, so statistics say little."""
    points = np.random.default_rng(0).uniform(-1, 1, (900, 2))
    frame = pd.DataFrame(points, columns=["x", "y"]).assign(label=points.prod(axis=1) > 0)
    frame.to_csv(tmp_path / "table.csv", index=False)
    source = str(tmp_path / "table.csv")
    return {"source": source, "input_type": "table", "transfer": {"max_samples": 400}}


def scores(folder, name):
    """Return a test metric of student 0 and of the final student."""
    result = read_result(folder)
    key, final = next(iter(result.methods.items()))
    return result.rounds[0]["students"][key][name], final[name]


@pytest.mark.parametrize(
    ("changes", "count", "chosen"),
    [
        ({"teacher": TREES}, 5, set()),
        ({"teacher": NEIGHBORS}, 1, {"algorithm.rounds"}),
        ({"teacher": TREES, "student": TREES}, None, {"teachers"}),
        ({"teacher": TREES | {"override": [NEIGHBORS | {"clients": [0]}]}}, 5, {"some teachers"}),
    ],
    ids=["boosting", "no regressor", "estimator student", "mixed"],
)
def test_plan_says_which_estimators_predict_once(tmp_path, checkerboard, changes, count, chosen):
    plan = federation(tmp_path, checkerboard, **changes).plan
    assert (plan.algorithm.rounds if plan.algorithm.validates_student else None) == count
    keys = {choice.key for choice in plan.choices}
    assert keys & {"algorithm.rounds", "teachers", "some teachers"} == chosen


@pytest.mark.slow
def test_boosted_trees_improve_the_student_beside_an_estimator_without_rounds(
    tmp_path, checkerboard
):
    teacher = TREES | {"override": [NEIGHBORS | {"clients": [0], "params": {}}]}
    folder = run(federation(tmp_path, checkerboard, teacher=teacher, algorithm={"rounds": 3}))
    assert events(folder, code="rounds_declined", clients=["client-0"])
    first, final = scores(folder, "nll")
    assert final < 0.9 * first


@pytest.mark.slow
def test_lelp_student_keeps_what_the_rounds_learned(tmp_path, checkerboard):
    method = {"name": "lelp", "splitter": "pca"}
    folder = run(federation(tmp_path, checkerboard, method=[method], algorithm={"rounds": 3}))
    assert "subclasses" in {entry["kind"] for entry in folder.records("ledger")}
    first, final = scores(folder, "nll")
    assert final < 0.9 * first


@pytest.mark.slow
def test_cnn_improves_on_public_images_without_statistics(tmp_path):
    digits = load_digits()
    np.savez(tmp_path / "digits.npz", x=digits.images / 16, y=digits.target)
    data = {
        "source": str(tmp_path / "digits.npz"),
        "input_type": "image",
        "transfer": {"from": "train", "max_samples": 400, "num_augmented": 0},
    }
    cnn = {"model": "cnn", "channels": [8], "hidden_size": 32, "max_steps": 60}
    rounds = {"name": "anchored", "rounds": 3}
    folder = run(federation(tmp_path, data, teacher=cnn, student=cnn, algorithm=rounds))
    released = {entry["kind"] for entry in folder.records("ledger") if entry["arrays"]}
    assert released == {"probabilities", VALIDATION}
    first, final = scores(folder, "nll")
    assert final < 0.9 * first
