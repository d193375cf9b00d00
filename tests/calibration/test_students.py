"""Students return calibrated probabilities, which survive saving."""

from types import SimpleNamespace

import numpy as np
import pytest
import scipy
import torch
from torch import nn

import fedkd
from fedkd._utils.files import read_json, write_json
from fedkd.aggregation.config import AggregationConfig
from fedkd.aggregation.ensemble import ArrayEnsemble
from fedkd.aggregation.priors import fit_ensemble
from fedkd.calibration import Calibration, DecisionRule
from fedkd.errors import ArgumentError, FedkdWarning
from fedkd.federation.privacy.accountant import PrivacyEvent, compute_epsilon
from fedkd.federation.privacy.dp_sgd_training import fit_dp_sgd
from fedkd.federation.privacy.keystream import NoiseKey, NoiseStream
from fedkd.methods.knot import KNOT
from fedkd.metrics.scores import decision_scores
from fedkd.models.bow.model import BagOfWords
from fedkd.models.featurized import VectorInputs
from fedkd.models.output_calibration import apply_calibration
from fedkd.models.output_layout import OutputLayout
from fedkd.models.shallow import DenseNetwork
from fedkd.models.subclass_head import MarginalizedClassifier
from fedkd.models.training.trainer import predict_proba
from fedkd.pipeline.label_free_calibration import Population, add_class_prior, fit_calibration
from fedkd.pipeline.queries import Queries
from tests.errors import raises
from tests.models.conftest import sentences

X = np.random.default_rng(0).normal(size=(600, 2)).astype(np.float32)


def risks(x, intercept=-4.0):
    risk = 1 / (1 + np.exp(-intercept - x[:, 0]))
    return np.stack([1 - risk, risk], axis=1)


def distill(teacher, student=None, **options):
    torch.manual_seed(0)
    student = nn.Linear(2, 2) if student is None else student
    options = {"method": "cross-entropy", "epochs": 8, "learning_rate": 0.1} | options
    return fedkd.distill([teacher], X, student, class_names=[0, 1], **options)


def test_prior_correction_does_not_inflate_the_risk_of_a_rare_class():
    rate = risks(X)[:, 1].mean()
    raw = distill(risks(X), calibration="none")
    assert raw.predict_proba(X)[:, 1].mean() > 2 * rate
    result = distill(risks(X))
    assert result.calibration.prior_source == "estimated"
    own_module = result.student(torch.from_numpy(X)).softmax(dim=1)
    assert own_module[:, 1].mean().item() == pytest.approx(rate, rel=0.02)


@pytest.mark.parametrize(
    "counts", [{"class_counts": [[95, 5]], "odds": np.ones((len(X), 1))}, {"class_prior": [95, 5]}]
)
def test_class_counts_override_a_biased_teacher_and_are_saved(counts, tmp_path):
    distill(risks(X), "mlp", learning_rate=None, **counts).save(tmp_path)
    assert fedkd.load_student(tmp_path).predict_proba(X)[:, 1].mean() == pytest.approx(0.05, 0.03)
    calibration = Calibration.load(tmp_path)
    assert calibration.prior_source == "class-counts"
    assert calibration.describe() in (tmp_path / "README.md").read_text()


def test_intercepts_undo_a_large_bias_against_a_rare_class():
    log_odds = np.random.default_rng(0).normal(-5, 2, 20_000)
    rate = scipy.special.expit(log_odds).mean()
    probs = scipy.special.expit(np.stack([-log_odds - 3, log_odds + 3], axis=1))
    prior = np.array([1 - rate, rate])
    ensemble = ArrayEnsemble(len(probs), 2, np.ones(1), probs=probs[:, None], class_prior=prior)
    population = Population(ensemble, np.arange(len(probs)))
    calibration = fit_calibration(probs, population, method=KNOT())
    assert calibration.apply(probs)[:, 1].mean() == pytest.approx(rate, rel=0.05)


@pytest.mark.parametrize("is_drawn", [True, False])
def test_queries_that_were_drawn_by_class_are_not_reweighted(is_drawn):
    """The open-set odds say that the queries of class 1 resemble the real rows far more."""
    probs = np.eye(2)[np.arange(400) % 2] * 0.96 + 0.02
    ensemble = ArrayEnsemble(
        len(probs),
        2,
        np.array([100.0]),
        probs=probs[:, None],
        odds=np.exp(3 * probs[None, :, 1] - 2),
        class_counts=np.array([[0.5, 0.5]]),
        class_scales=np.ones((1, 2)),
    )
    generator = SimpleNamespace(
        class_prior=(np.full(2, 0.5), 0.0), class_counts=np.full(2, 50), has_classifier=True
    )
    view = add_class_prior(ensemble, ensemble, Queries(None, generator, is_drawn=is_drawn))
    calibration = fit_calibration(probs, Population(view, np.arange(400)), method=KNOT())
    assert (np.abs(calibration.intercepts).max() < 0.01) == is_drawn


def test_student_keeps_the_confidence_of_teachers_that_nobody_validates():
    label = np.arange(300) % 5
    words = np.array(["apple", "river", "stone", "cloud", "tiger"])
    votes = np.tile(label, (5, 1))
    votes[np.arange(300) // 60, np.arange(300)] = (label + 1 + np.arange(300) // 5 % 4) % 5
    teachers = list(0.01 + 0.95 * np.eye(5)[votes])  # Their mean gives the true class 0.77.
    inputs = words[label].tolist()
    result = fedkd.distill(teachers, inputs, method="cross-entropy", num_augmented=0)
    assert result.calibration.temperature_source == "none"
    assert result.predict_proba(inputs).max(axis=1).mean() == pytest.approx(0.77, abs=0.03)


@pytest.mark.parametrize("prior", [[1, 2, 3], [0, 0], [-1, 2]])
def test_invalid_class_prior_is_refused(prior):
    with raises(ArgumentError, key="class_prior"):
        distill(risks(X), class_prior=prior)


def test_student_without_a_bias_is_reported_as_uncalibrated():
    with pytest.warns(FedkdWarning) as caught:
        result = distill(risks(X, 0), nn.Linear(2, 2, bias=False), class_prior=[9, 1])
    assert "calibration_failed" in [warning.message.args[0].code for warning in caught]
    assert result.calibration == Calibration()


def test_robust_aggregation_ignores_the_class_counts_of_an_attacker():
    probs = np.stack([risks(X), risks(X), np.tile([0.0, 1.0], (len(X), 1))], axis=1)
    ensemble = ArrayEnsemble(len(X), 2, np.ones(3), class_counts=probs.sum(axis=0), probs=probs)
    view = fit_ensemble(ensemble, AggregationConfig(prior_strength=0, robust="median"))
    prior = Population(view, np.arange(len(X))).prior
    np.testing.assert_allclose(prior.frequencies, risks(X).mean(axis=0), atol=1e-3)


@pytest.mark.parametrize("layout", [OutputLayout(2, 3, 4.0), OutputLayout(1, 2)])
def test_calibration_is_folded_into_subclass_outputs(layout):
    texts, _ = sentences(20)
    size = layout.num_outputs(3)
    inner = BagOfWords().build(size, seed=0, public_inputs=texts, fit_inputs=texts)
    for weight in inner.module.parameters():
        weight.detach().normal_(generator=torch.Generator().manual_seed(0))
    student = MarginalizedClassifier(3, inner, layout)
    probs = predict_proba(student, texts)
    calibration = Calibration(0.5, (1.0, 0.0, -1.0))
    calibrated = apply_calibration(student, calibration, student.featurize(texts), probs)
    expected = probs**2 * np.exp([1, 0, -1])
    expected /= expected.sum(axis=1, keepdims=True)
    np.testing.assert_allclose(predict_proba(calibrated, texts), expected, atol=1e-5)


@pytest.mark.slow
def test_dp_sgd_estimates_a_rare_class_within_its_budget(monkeypatch):
    rng = np.random.default_rng(0)
    x = rng.normal(size=(8000, 2)).astype(np.float32)
    label = (rng.random(len(x)) < risks(x, -3)[:, 1]).astype(np.int64)
    torch.manual_seed(0)
    layers = nn.Sequential(nn.Linear(2, 2))
    network = DenseNetwork(layers, lambda inputs, rows: inputs.batch(rows)["vectors"])
    draws = []
    normal = NoiseStream.normal
    monkeypatch.setattr(NoiseStream, "normal", lambda s, shape: draws.append(0) or normal(s, shape))
    event = PrivacyEvent("gaussian", 20.0, 30)
    inputs = VectorInputs(x), label, VectorInputs(X)
    fit_dp_sgd(network, *inputs, event=event, max_grad_norm=0.5, key=NoiseKey(0, "a"))
    mean = layers(torch.from_numpy(x)).softmax(dim=1)[:, 1].mean().item()
    assert mean == pytest.approx(label.mean(), rel=0.15)
    assert len(draws) == 27 + 1
    spent = [PrivacyEvent("gaussian", 20.0, 27), PrivacyEvent("gaussian", 20 / 3**0.5)]
    assert compute_epsilon(spent, 1e-5) == pytest.approx(compute_epsilon([event], 1e-5), rel=1e-3)


def test_decision_scores_by_hand():
    probs = np.array([[0.4, 0.25, 0.35], [0.6, 0.1, 0.3]])
    cost = np.abs(np.subtract.outer(range(3), range(3))).astype(float)
    scores = decision_scores(probs, np.array([2, 0]), cost, DecisionRule(class_weights=(1, 1, 1.5)))
    assert scores == {"balanced_macro_f1": 1.0, "argmax_cost": 1.0, "min_cost": 0.5}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("privacy", "source"),
    [
        ({}, "validation"),
        ({"privacy": {"epsilon": 8.0, "statistics_only": True}}, "class-counts"),
        ({"privacy": {"epsilon": 8.0}}, "validation"),
    ],
)
def test_run_without_public_data_matches_the_class_frequencies(privacy, source, tmp_path):
    rng = np.random.default_rng(0)
    x = rng.normal(size=(3000, 2)).round(2)
    label = rng.random(len(x)) < risks(x, -2.5)[:, 1]
    rows = (f"{a},{b},{int(y)}" for (a, b), y in zip(x, label, strict=True))
    (tmp_path / "data.csv").write_text("\n".join(["a,b,label", *rows]))
    bounds = {"minimum": -5, "maximum": 5}
    fields = [{"name": name, "type": "number", "constraints": bounds} for name in "ab"]
    write_json(tmp_path / "schema.json", {"fields": fields})
    data = {"source": str(tmp_path / "data.csv"), "schema": str(tmp_path / "schema.json")}
    data["input_type"] = "table"
    model = {"model": "mlp", "epochs": 5}
    scenario = {
        "name": "rare",
        "seeds": [0],
        "data": data | {"transfer": {"from": "synthetic", "max_samples": 1000}},
        "clients": {"count": 2},
        "teacher": model,
        "student": model,
        "method": [{"name": "cross-entropy"}],
        "run": {"output_dir": str(tmp_path / "runs"), "baselines": False},
    }
    results = fedkd.run(scenario | privacy)
    result = read_json(results.seeds[0].result)
    assert result["calibration"]["cross-entropy"]["prior_source"] == source
    scores = result["methods"]["cross-entropy"]
    assert scores["balanced_macro_f1"] > scores["macro_f1"]
    risk = fedkd.load_student(results.folder).predict_proba(x)[:, 1]
    assert risk.mean() == pytest.approx(label.mean(), rel=0.1)
    sentence = Calibration.load(results.seeds[0].student("cross-entropy")).describe()
    assert sentence[:40] in (results.folder / "report.html").read_text()
