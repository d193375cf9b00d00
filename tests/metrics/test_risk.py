"""Risk metrics against scikit-learn."""

from dataclasses import asdict

import numpy as np
import pytest
from scipy.special import expit, logit
from sklearn import metrics

from fedkd.metrics.risk import compute_risk_scores, replicate_risk_scores
from fedkd.metrics.scores import score_by_client
from tests.logistic import logistic_regression

RNG = np.random.default_rng(0)
LOGITS = RNG.normal(-2, 1, 2000).round(1)  # with ties
Y = (RNG.random(2000) < expit(LOGITS)).astype(np.int64)
RISK = expit(2 * LOGITS + 3)
PROBS = np.column_stack([1 - RISK, RISK])


def reference(weights: np.ndarray) -> dict[str, float]:
    options = {"sample_weight": weights}
    line = logistic_regression(C=1e12, tol=1e-10).fit(logit(RISK)[:, None], Y, **options)
    return {
        "balanced_accuracy": metrics.balanced_accuracy_score(Y, RISK > 0.5, **options),
        "brier": metrics.brier_score_loss(Y, RISK, **options),
        "auroc": metrics.roc_auc_score(Y, RISK, **options),
        "average_precision": metrics.average_precision_score(Y, RISK, **options),
        "calibration_slope": line.coef_.item(),
        "predicted_observed": weights @ RISK / (weights @ Y),
    }


def test_scores_match_scikit_learn_whichever_class_is_positive() -> None:
    expected = pytest.approx(reference(np.ones(2000)), rel=1e-5)
    assert asdict(compute_risk_scores(PROBS, Y)) == expected
    nudged = PROBS[:, ::-1] + [-1e-12, 1e-12]  # Ties go to the same class as before.
    assert asdict(compute_risk_scores(nudged, 1 - Y, positive=0)) == expected


def test_replicates_match_scikit_learn_with_sample_weights() -> None:
    weights = RNG.exponential(size=(2000, 2))
    replicates = {name: v[1] for name, v in replicate_risk_scores(PROBS, Y, weights).items()}
    expected = reference(weights[:, 1])
    slope = expected.pop("calibration_slope")
    assert replicates.pop("calibration_slope") == pytest.approx(slope, abs=0.01)
    assert replicates == pytest.approx(expected)


def test_many_classes_have_a_brier_score_but_no_auroc() -> None:
    probs = RNG.dirichlet(np.ones(4), 100)
    y_true = np.arange(100) % 4
    scores = compute_risk_scores(probs, y_true)
    assert scores.brier == pytest.approx(metrics.brier_score_loss(y_true, probs))
    assert scores.auroc is None


@pytest.mark.parametrize(
    ("risk", "y_true", "auroc"),
    [([0.2, 0.7], [1, 1], None), ([0.0, 1.0], [0, 1], 1.0), ([0.3, 0.3], [0, 1], 0.5)],
)
def test_undetermined_metrics_are_none(risk: list, y_true: list, auroc: float | None) -> None:
    probs = np.column_stack([1 - np.array(risk), risk])
    scores = compute_risk_scores(probs, np.array(y_true))
    assert (scores.auroc, scores.calibration_slope) == (auroc, None)
    replicates = replicate_risk_scores(probs, np.array(y_true), np.ones((2, 3)))
    assert set(replicates) == {name for name, v in asdict(scores).items() if v is not None}


def test_all_clients_share_the_positive_class() -> None:
    owner = ((Y == 0) & (np.arange(2000) > 20)).astype(np.int64)  # Client "a" has mostly events.
    scores = score_by_client(PROBS, Y, owner, ["a", "b"], cost=1 - np.eye(2), coordinates=None)
    expected = RISK[owner == 0].sum() / Y.sum()
    assert scores["clients"]["a"]["predicted_observed"] == pytest.approx(expected)


def test_calibration_slope_of_nearly_separated_outcomes_matches_scikit_learn() -> None:
    logits = np.linspace(-5, 5, 200)
    outcomes = (logits > 0).astype(np.int64)
    outcomes[[99, 100]] = 1, 0
    line = logistic_regression(C=1e12, tol=1e-12).fit(logits[:, None], outcomes)
    scores = compute_risk_scores(expit(np.outer(logits, [-1, 1])), outcomes)
    assert scores.calibration_slope == pytest.approx(line.coef_.item(), rel=1e-3)
