"""Metrics compared with scikit-learn and hand-computed values, and their invariances."""

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from sklearn.metrics import accuracy_score, classification_report, f1_score, log_loss

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd.errors import DataError
from fedkd.metrics.calibration import (
    calibration_curve,
    expected_calibration_error,
    negative_log_likelihood,
)
from fedkd.metrics.scores import (
    METRIC_NAMES,
    accuracy,
    compute_scores,
    distillation_gap,
    macro_f1,
    per_class_scores,
)
from fedkd.metrics.semantics import semantic_distance, wasserstein_error
from tests.errors import raises

Case = tuple[Float64Array, Int64Array]
LINE = np.arange(5.0)[:, None]
LINE_COST = np.abs(LINE - LINE.T)


@st.composite
def predictions(draw: st.DrawFn, num_classes: int | None = None) -> Case:
    k = num_classes or draw(st.integers(2, 6))
    n = draw(st.integers(1, 40))
    generator = np.random.default_rng(draw(st.integers(0, 2**32 - 1)))
    probs = generator.dirichlet(np.full(k, draw(st.floats(0.3, 5.0))), size=n)
    probs = (probs + 1e-4) / (probs + 1e-4).sum(axis=1, keepdims=True)
    return probs, generator.integers(0, k, size=n)


def test_distillation_gap_is_ensemble_score_minus_student_score() -> None:
    y_true = np.array([0, 1, 2, 2])
    ensemble, student = np.eye(3)[y_true], np.eye(3)[[0, 1, 2, 1]]
    expected = {"accuracy_gap": 1 / 4, "macro_f1_gap": 1 - (1 + 2 / 3 + 2 / 3) / 3}
    assert distillation_gap(ensemble, student, y_true) == pytest.approx(expected)
    assert distillation_gap(student, student, y_true) == {"accuracy_gap": 0, "macro_f1_gap": 0}


@pytest.mark.slow
@given(predictions())
def test_accuracy_f1_and_nll_match_sklearn(case: Case) -> None:
    probs, y_true = case
    predicted = probs.argmax(axis=1)
    assert accuracy(y_true, predicted) == pytest.approx(accuracy_score(y_true, predicted))
    assert macro_f1(y_true, predicted) == pytest.approx(
        f1_score(y_true, predicted, labels=np.unique(y_true), average="macro")
    )
    assert negative_log_likelihood(probs, y_true) == pytest.approx(
        log_loss(y_true, probs, labels=range(probs.shape[1]))
    )


@settings(max_examples=20, deadline=None)
@given(predictions())
def test_per_class_scores_match_sklearn(case: Case) -> None:
    probs, y_true = case
    names, predicted = [f"label {i}" for i in range(probs.shape[1])], probs.argmax(axis=1)
    expected = classification_report(
        *(y_true, predicted),
        labels=range(len(names)),
        target_names=names,
        output_dict=True,
        zero_division=0,
    )
    for name, scores in per_class_scores(y_true, predicted, names).items():
        assert list(scores.values()) == pytest.approx(list(expected[name].values()))


def test_macro_f1_ignores_absent_classes() -> None:
    y_true, predicted = np.array([0, 0, 4]), np.array([0, 4, 4])
    assert macro_f1(y_true, predicted) == pytest.approx(2 / 3)
    assert macro_f1(np.array([0, 0]), np.array([0, 3])) == pytest.approx(2 / 3)


def test_opposite_errors_cancel_in_semantic_distance_but_not_w1() -> None:
    probs, y_true = np.array([[0.5, 0, 0, 0, 0.5]]), np.array([2])
    assert semantic_distance(probs, y_true, LINE) == 0
    assert wasserstein_error(probs, y_true, LINE_COST) == 2


def test_semantic_distance_is_macro_averaged() -> None:
    probs = np.eye(5)[[0, 0, 0, 4]]
    y_true = np.array([0, 0, 0, 2])
    assert semantic_distance(probs, y_true, LINE) == pytest.approx((0 + 2) / 2)


def test_w1_indexes_cost_by_true_then_predicted_class() -> None:
    cost = np.array([[0.0, 3.0], [7.0, 0.0]])
    assert wasserstein_error(np.array([[0.75, 0.25]]), np.array([1]), cost) == pytest.approx(5.25)


@given(predictions(num_classes=5))
def test_semantic_distance_lower_bounds_w1_per_class(case: Case) -> None:
    probs, y_true = case
    for label in np.unique(y_true):
        rows = y_true == label
        sd = semantic_distance(probs[rows], y_true[rows], LINE)
        assert sd <= wasserstein_error(probs[rows], y_true[rows], LINE_COST) + 1e-12


@given(predictions())
def test_w1_with_zero_one_cost_is_probability_of_wrong_classes(case: Case) -> None:
    probs, y_true = case
    cost = 1 - np.eye(probs.shape[1])
    off = 1 - probs[np.arange(len(y_true)), y_true]
    assert wasserstein_error(probs, y_true, cost) == pytest.approx(off.mean())


def test_perfect_predictions_have_perfect_scores() -> None:
    y_true = np.array([0, 3, 1, 4, 2])
    scores = compute_scores(np.eye(5)[y_true], y_true, LINE_COST, LINE)
    assert [getattr(scores, m) for m in METRIC_NAMES] == [1.0, 1.0, 0.0, 0.0, 0.0, 0.0]
    assert compute_scores(np.eye(5)[y_true], y_true, LINE_COST, None).semantic_distance is None


def test_nll_clips_zero_probabilities() -> None:
    assert negative_log_likelihood(np.array([[1.0, 0.0]]), np.array([1])) == pytest.approx(
        -np.log(1e-12)
    )


def test_ece_is_zero_for_calibrated_predictions() -> None:
    probs = np.repeat([[0.8, 0.2], [0.6, 0.4]], [10, 5], axis=0)
    y_true = np.array([0] * 8 + [1] * 2 + [0] * 3 + [1] * 2)
    assert expected_calibration_error(probs, y_true) == pytest.approx(0)


def test_ece_is_one_for_confident_wrong_predictions() -> None:
    assert expected_calibration_error(np.eye(2)[[0, 0]], np.array([1, 1])) == 1


def test_ece_matches_hand_computed_value() -> None:
    probs = np.array([[0.9, 0.1], [0.9, 0.1], [0.55, 0.45], [0.55, 0.45]])
    y_true = np.array([0, 1, 0, 0])
    assert expected_calibration_error(probs, y_true) == pytest.approx(0.5 * 0.4 + 0.5 * 0.45)


@given(predictions())
def test_calibration_bins_partition_the_samples(case: Case) -> None:
    probs, y_true = case
    bins = calibration_curve(probs, y_true)
    used = bins.counts > 0
    assert bins.counts.sum() == len(y_true)
    assert (bins.confidence[used] > bins.edges[:-1][used]).all()
    assert (bins.confidence[used] <= bins.edges[1:][used] + 1e-12).all()
    hits = np.sum(bins.counts[used] * bins.accuracy[used])
    assert hits == pytest.approx(np.sum(probs.argmax(axis=1) == y_true))


@given(predictions(num_classes=5))
def test_scores_are_invariant_to_sample_and_class_order(case: Case) -> None:
    probs, y_true = case
    generator = np.random.default_rng(int(probs[0, 0] * 2**32))
    rows, labels = generator.permutation(len(y_true)), generator.permutation(5)
    points = generator.normal(size=(5, 2))
    cost = np.linalg.norm(points[:, None] - points[None], axis=-1)
    inverse = np.argsort(labels)
    before = compute_scores(probs, y_true, cost, points)
    by_row = compute_scores(probs[rows], y_true[rows], cost, points)
    by_label = compute_scores(
        probs[:, labels], inverse[y_true], cost[np.ix_(labels, labels)], points[labels]
    )
    for metric in METRIC_NAMES:
        assert getattr(by_row, metric) == pytest.approx(getattr(before, metric))
        assert getattr(by_label, metric) == pytest.approx(getattr(before, metric))


@pytest.mark.parametrize(
    ("probs", "y_true", "fields"),
    [
        (np.empty((0, 3)), np.empty(0, np.int64), {"code": "empty_test_set"}),
        (np.array([[0.5, 0.5]]), np.array([-1]), {"key": "y_true"}),
        (np.array([[0.5, 0.5]]), np.array([2]), {"key": "y_true"}),
        (np.array([[0.5, np.nan]]), np.array([0]), {"code": "not_finite"}),
        (np.array([[0.9, 0.5]]), np.array([0]), {"code": "not_normalized"}),
        (np.array([[1.2, -0.2]]), np.array([0]), {"code": "not_normalized"}),
        (np.array([[0.5, 0.5]]), np.array([0, 1]), {"code": "shape_mismatch"}),
    ],
)
def test_compute_scores_rejects_invalid_predictions(
    probs: Float64Array, y_true: Int64Array, fields: dict
) -> None:
    with raises(DataError, **fields):
        compute_scores(probs, y_true, 1 - np.eye(probs.shape[1]), None)


def test_compute_scores_rejects_misshaped_coordinates() -> None:
    probs, y_true = np.array([[0.5, 0.5]]), np.array([0])
    with raises(ValueError, key="coordinates", value=(5, 1)):
        compute_scores(probs, y_true, 1 - np.eye(2), LINE)
