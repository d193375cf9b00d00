"""DKD and DIST losses for binary and multiclass problems."""

import numpy as np
import pytest
import torch

from fedkd.data.config import LabelsConfig
from fedkd.data.label_space import build_label_space
from fedkd.methods.kd import KD
from tests.methods.extra import extra

NUM_SAMPLES = 50


def make_inputs(make_predictions, num_classes: int):
    rng = np.random.default_rng(0)
    predictions = make_predictions(rng.dirichlet(np.ones(num_classes), (2, NUM_SAMPLES)))
    space = build_label_space(LabelsConfig(), [str(i) for i in range(num_classes)])
    logits = torch.tensor(rng.normal(size=(NUM_SAMPLES, num_classes)), requires_grad=True)
    return predictions, space, logits


def gradient(method, predictions, space, logits):
    loss = method.loss(logits, method.build_targets(predictions, space), torch.arange(NUM_SAMPLES))
    return torch.autograd.grad(loss, logits)[0]


@pytest.mark.parametrize("beta", [0.0, 1.0, 8.0])
def test_binary_dkd_equals_vanilla_kd(make_predictions, beta):
    predictions, space, logits = make_inputs(make_predictions, 2)
    actual = gradient(extra.DKD(beta=beta), predictions, space, logits)
    plain = gradient(KD(temperature=4), predictions, space, logits)
    assert abs(actual - plain).max().item() < 1e-8


def test_multiclass_dkd_depends_on_beta_and_is_stationary_at_targets(make_predictions):
    predictions, space, logits = make_inputs(make_predictions, 4)
    first, second = (gradient(extra.DKD(beta=b), predictions, space, logits) for b in (1.0, 8.0))
    assert abs(first - second).max().item() > 1e-3
    best = extra.DKD().build_targets(predictions, space).probs.double().log().requires_grad_()
    assert abs(gradient(extra.DKD(), predictions, space, best)).max().item() < 1e-6


@pytest.mark.parametrize("method", [extra.DKD(), extra.DIST()])
def test_gradient_is_zero_for_a_single_class(make_predictions, method):
    assert not gradient(method, *make_inputs(make_predictions, 1)).any()


def test_dist_method_has_negligible_inter_class_gradient_with_two_classes(make_predictions):
    predictions, space, logits = make_inputs(make_predictions, 2)
    inter_class = gradient(extra.DIST(intra_class_weight=0), predictions, space, logits)
    intra_class = gradient(extra.DIST(inter_class_weight=0), predictions, space, logits)
    assert inter_class.norm(dim=1).median().item() < 5e-3 * intra_class.norm(dim=1).median().item()


def test_dist_correlation_loss_has_inter_class_gradient_and_is_zero_at_targets(make_predictions):
    predictions, space, logits = make_inputs(make_predictions, 4)
    assert (
        abs(gradient(extra.DIST(intra_class_weight=0), predictions, space, logits)).max().item()
        > 1e-4
    )
    best = extra.DIST().build_targets(predictions, space).probs.double().log().requires_grad_()
    loss = extra.DIST().loss(
        best, extra.DIST().build_targets(predictions, space), torch.arange(NUM_SAMPLES)
    )
    assert abs(loss).item() < 1e-4


def test_pearson_equals_numpy():
    rng = np.random.default_rng(1)
    first, second = rng.normal(size=(2, 6, 9))
    result = extra.pearson(torch.tensor(first), torch.tensor(second)).numpy()
    expected = [np.corrcoef(a, b)[0, 1] for a, b in zip(first, second, strict=True)]
    np.testing.assert_allclose(result, expected, atol=1e-5)


@pytest.mark.parametrize("num_classes", [2, 4, 40])
def test_dist_gradient_is_bounded_at_uniform_predictions(make_predictions, num_classes):
    """A huge first gradient would inflate Adam's second-moment estimate for the entire run."""
    predictions, space, logits = make_inputs(make_predictions, num_classes)
    start, later = (
        gradient(extra.DIST(), predictions, space, scale * logits) for scale in (0.0, 1.0)
    )
    assert 0 < start.norm() < 1000 * later.norm()
