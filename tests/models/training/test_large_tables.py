"""The code paths of tables with very many rows, on small tables with lowered limits."""

import numpy as np
import pytest
from sklearn import metrics
from sklearn.linear_model import LogisticRegression

from fedkd.data.types.table import TableRows
from fedkd.generators.perturbation import Perturbation
from fedkd.metrics.risk import replicate_risk_scores
from fedkd.models.tabular.estimator import SklearnModel
from fedkd.models.tabular.mlp import MLP
from fedkd.models.tabular.wide_features import to_sparse
from fedkd.models.training import trainer
from fedkd.pipeline.local_data import LocalData

X = np.random.default_rng(0).normal(size=600)
ROWS = TableRows.from_columns({"x": X, "a": list("uvw") * 200}, "rows", None)
LABELS = (X > 0).astype(np.int64)


@pytest.mark.parametrize(("settings", "size"), [(MLP(), 256), (MLP(epochs=3), 600)])
def test_only_default_epochs_are_shortened(monkeypatch, settings, size):
    monkeypatch.setattr(MLP, "max_epoch_samples", 256)
    seen = []

    def loss(logits, indices):
        seen.extend(indices.tolist())
        return logits.square().mean()

    model = settings.build(2, seed=0, public_inputs=ROWS)
    history = trainer.fit(model, ROWS, loss, settings, seed=0, val_loss_fn=lambda: 1.0)
    assert len(seen) == size * (len(history.val_loss) - 1)
    assert len(set(seen)) > 500


def test_anchored_teacher_learns_from_a_sample_of_the_rows(monkeypatch):
    monkeypatch.setattr(MLP, "max_epoch_samples", 100)
    student = MLP().build(2, seed=0, public_inputs=ROWS)
    data = LocalData(ROWS, LABELS, Perturbation(), (), 1)
    probs = data.teach(student, MLP(), MLP(), ROWS, share=1, temperature=2, seed=0)
    assert (probs.argmax(axis=1) == LABELS).mean() > 0.9


def test_logistic_regression_on_sparse_features_equals_the_dense_one(monkeypatch):
    monkeypatch.setattr("fedkd.models.tabular.estimator.MAX_DENSE_FLOATS", 0)
    settings = SklearnModel(estimator="LogisticRegression").as_student()
    model = settings.build(2, seed=0, public_inputs=ROWS)
    trainer.fit(model, ROWS, trainer.hard_label_loss(LABELS), settings, seed=0)
    dense = model.encoder.transform(ROWS, squash=False).astype(np.float64)
    expected = LogisticRegression().fit(dense, LABELS).predict_proba(dense)
    np.testing.assert_allclose(trainer.predict_proba(model, ROWS), expected, atol=1e-4)


def test_bootstrap_in_blocks_matches_scikit_learn_despite_ties():
    rng = np.random.default_rng(0)
    risk = rng.random(9000).round(4)
    labels = (rng.random(9000) < risk).astype(np.int64)
    weights = rng.standard_exponential((9000, 2))
    scores = replicate_risk_scores(np.column_stack([1 - risk, risk]), labels, weights)
    for name, oracle in {
        "auroc": metrics.roc_auc_score,
        "average_precision": metrics.average_precision_score,
        "brier": metrics.brier_score_loss,
    }.items():
        expected = [oracle(labels, risk, sample_weight=column) for column in weights.T]
        np.testing.assert_allclose(scores[name], expected)


def test_sparse_rows_equal_the_dense_ones_across_blocks():
    rng = np.random.default_rng(0)
    features = rng.integers(-1, 2, (50, 3)).astype(np.float32)
    rows = rng.integers(50, size=150_000)
    np.testing.assert_array_equal(to_sparse(features, rows).toarray(), features[rows])
