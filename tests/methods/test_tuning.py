"""Hyperparameter selection on held-out transfer samples, and the checks after training."""

import numpy as np
import pytest
import torch
from scipy.special import softmax

from fedkd.aggregation.ensemble import ArrayEnsemble
from fedkd.app.prepare.classifier_data import build_federation
from fedkd.data.types import to_inputs
from fedkd.distillation.options import label_space
from fedkd.errors import ScenarioError
from fedkd.methods import parse_methods
from fedkd.methods.knot import KNOT
from fedkd.methods.lelp import LELP
from fedkd.methods.spec import MethodSpec
from fedkd.models.bow.model import BagOfWords
from fedkd.models.tabular.mlp import MLP
from fedkd.models.training.trainer import predict_proba
from fedkd.pipeline.fitting import StudentSetup, fit_student
from fedkd.pipeline.student import train_student
from tests.end_to_end.small import small
from tests.errors import codes, raises

CLASSES = ("a", "b", "c")
SPACE = label_space(None, CLASSES)


def linear_teacher(num_samples: int) -> tuple[np.ndarray, np.ndarray]:
    features = np.random.default_rng(0).normal(size=(num_samples, 3))
    return features, softmax(2 * features, axis=1)


def train(method, features, probs, **settings):
    ensemble = ArrayEnsemble(len(probs), 3, np.ones(1), probs=probs[:, None])
    model = MLP(**{"hidden_sizes": (8,), "epochs": 10} | settings)
    return train_student(method, ensemble, SPACE, StudentSetup(model, 3, to_inputs(features), 0))


def test_lbfgs_gets_further_on_knots_loss_by_starting_with_its_smooth_part(monkeypatch):
    """The small change of a round is all within the reach of the transport term's kinks."""
    rng = np.random.default_rng(0)
    words = rng.zipf(1.3, (600, 8)) % 300
    texts = to_inputs([" ".join(f"w{word}" for word in row) for row in words])
    probs = softmax(0.1 * rng.normal(size=(300, 20))[words].sum(axis=1), axis=1)
    ensemble = ArrayEnsemble(len(probs), 20, np.ones(1), probs=probs[:, None])
    space = label_space(None, tuple(map(str, range(20))))
    method = KNOT(temperature=2)
    setup = StudentSetup(BagOfWords().with_steps(200), 20, texts, 0)

    def final_loss():
        targets = method.build_targets(ensemble, space)
        return min(fit_student(method, targets, ensemble, space, setup)[1].val_loss)

    with_start = final_loss()
    monkeypatch.setattr(KNOT, "smooth_part", None)
    assert with_start < final_loss()


def test_knot_temperature_softens_only_the_cross_entropy_term():
    logits, probs = map(torch.from_numpy, linear_teacher(20))
    ensemble = ArrayEnsemble(20, 3, np.ones(1), probs=probs.numpy()[:, None])
    method = KNOT(temperature=3, ce_weight=0.5)
    loss = method.loss(logits, method.build_targets(ensemble, SPACE), torch.arange(20))
    total_variation = (logits.softmax(dim=1) - probs).abs().sum(dim=1).mean() / 2
    soft = torch.nn.functional.cross_entropy(logits / 3, (probs.log() / 3).softmax(dim=1))
    assert loss.item() == pytest.approx((total_variation + 0.5 * 9 * soft).item(), rel=1e-4)


def test_knot_selects_the_temperature_with_the_lowest_held_out_loss():
    trained = train(KNOT(), *linear_teacher(1000))
    scores = dict(zip((2, 1, 4), trained.tuning_scores, strict=True))
    assert trained.method.temperature == min(scores, key=scores.get)
    assert len(set(scores.values())) == 3


@pytest.mark.parametrize(
    ("method", "expected"),
    [(KNOT(), 2), (KNOT(temperature=3), 3), (KNOT(objective="sum"), None)],
    ids=lambda value: getattr(value, "key", value),
)
def test_knot_runs_no_trials_on_a_small_transfer_set(method, expected):
    trained = train(method, *linear_teacher(100))
    assert (trained.method.temperature, trained.tuning_scores) == (expected, ())


@pytest.mark.parametrize("options", [{"objective": "sum"}, {"ce_weight": 0}])
def test_knot_refuses_a_temperature_without_a_cross_entropy_term(options):
    with raises(ScenarioError, key="method.0.temperature", value=2):
        parse_methods([MethodSpec(name="knot", temperature=2, **options)])


@pytest.mark.slow
def test_default_temperature_does_not_make_the_student_overconfident():
    """On noisy hard labels, training at a temperature of 2 alone would double the logits."""
    features, truth = linear_teacher(900)
    noise = np.random.default_rng(1).gumbel(size=truth.shape)
    votes = np.eye(3)[(np.log(truth) + noise).argmax(axis=1)]
    errors = []
    for method in (KNOT(), KNOT(temperature=2)):
        # A linear student cannot fit the noise, so only the temperature changes its confidence.
        settings = {"hidden_sizes": (), "epochs": 30, "learning_rate": 0.05}
        student = train(method, features, votes, **settings).classifier
        confidence = predict_proba(student, to_inputs(features)).max(axis=1).mean()
        errors.append(abs(confidence - truth.max(axis=1).mean()))
    assert errors[0] < 0.05 < errors[1]


@pytest.mark.parametrize(
    ("method", "setting", "expected"),
    [
        (LELP(), {}, []),
        (LELP(), {"has_hidden_layer": False}, ["no_hidden_layer"]),
        (LELP(), {"num_classes": 77}, ["too_many_classes"]),
        (KNOT(), {"num_teachers": 1}, []),
        (KNOT(objective="sum"), {}, []),
        (KNOT(objective="sum"), {"num_teachers": 2}, ["no_majority"]),
    ],
)
def test_methods_name_the_settings_in_which_they_cannot_help(method, setting, expected):
    suitable = {"num_classes": 2, "num_teachers": 3, "has_hidden_layer": True}
    assert [note.code for note in method.limitations(**suitable | setting)] == expected


@pytest.mark.parametrize("hidden_size", [0, 8])
def test_check_warns_about_lelp_with_a_linear_student(hidden_size, tmp_path):
    models = {"teacher": {"hidden_size": 16}, "student": {"hidden_size": hidden_size}}
    federation = build_federation(
        small(tmp_path, public=True, method=[{"name": "lelp"}], **models), 0
    )
    assert ("no_hidden_layer" in codes(federation.warnings)) == (hidden_size == 0)


@pytest.mark.slow
def test_warns_about_a_class_that_only_the_teachers_predict():
    features, probs = linear_teacher(300)
    learnable = train(KNOT(), features, probs, epochs=40)
    assert "classes_never_predicted" not in [note.code for note in learnable.warnings]
    probs = softmax(2 * features * [1, 1, 0] - [0, 0, 9], axis=1)
    probs[:10] = [0.05, 0.05, 0.9]  # unrelated to the features
    notes = {note.code: note for note in train(KNOT(), features, probs, epochs=40).warnings}
    assert notes["classes_never_predicted"].details["classes"] == ["c"]
