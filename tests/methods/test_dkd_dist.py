"""What DKD and DIST are for two labels, and for more."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from fedkd.methods.dkd_dist import DIST, DKD, pearson
from fedkd.methods.kd import KD
from fedkd.scenario.config import LabelsConfig
from fedkd.transport.ground_cost import build_label_space

ROWS = 50


def setting(make_intake, labels: int):
    draw = np.random.default_rng(0)
    intake = make_intake(draw.dirichlet(np.ones(labels), (2, ROWS)))
    space = build_label_space(LabelsConfig(), [str(i) for i in range(labels)])
    logits = torch.tensor(draw.normal(size=(ROWS, labels)), requires_grad=True)
    return intake, space, logits


def gradient(method, intake, space, logits):
    loss = method.loss(logits, method.build_targets(intake, space), torch.arange(ROWS))
    return torch.autograd.grad(loss, logits)[0]


@pytest.mark.parametrize("rest", [0.0, 1.0, 8.0])
def test_dkd_with_two_labels_is_plain_distillation(make_intake, rest):
    intake, space, logits = setting(make_intake, 2)
    ours = gradient(DKD(beta=rest), intake, space, logits)
    plain = gradient(KD(temperature=4), intake, space, logits)
    assert abs(ours - plain).max().item() < 1e-8


def test_dkd_with_more_labels_weighs_the_rest_and_keeps_the_optimum(make_intake):
    intake, space, logits = setting(make_intake, 4)
    first, second = (gradient(DKD(beta=b), intake, space, logits) for b in (1.0, 8.0))
    assert abs(first - second).max().item() > 1e-3
    best = DKD().build_targets(intake, space).probs.double().log().requires_grad_()
    assert abs(gradient(DKD(), intake, space, best)).max().item() < 1e-6


@pytest.mark.parametrize("method", [DKD(), DIST()])
def test_one_label_teaches_nothing(make_intake, method):
    assert not gradient(method, *setting(make_intake, 1)).any()


def test_dist_with_two_labels_learns_next_to_nothing_from_rows(make_intake):
    intake, space, logits = setting(make_intake, 2)
    rows = gradient(DIST(intra_class_weight=0), intake, space, logits)
    columns = gradient(DIST(inter_class_weight=0), intake, space, logits)
    assert rows.norm(dim=1).median().item() < 5e-3 * columns.norm(dim=1).median().item()


def test_dist_with_more_labels_learns_from_rows_and_has_the_consensus_as_optimum(make_intake):
    intake, space, logits = setting(make_intake, 4)
    assert abs(gradient(DIST(intra_class_weight=0), intake, space, logits)).max().item() > 1e-4
    best = DIST().build_targets(intake, space).probs.double().log().requires_grad_()
    loss = DIST().loss(best, DIST().build_targets(intake, space), torch.arange(ROWS))
    assert abs(loss).item() < 1e-4


def test_pearson_equals_numpy():
    draw = np.random.default_rng(1)
    first, second = draw.normal(size=(2, 6, 9))
    found = pearson(torch.tensor(first), torch.tensor(second)).numpy()
    expected = [np.corrcoef(a, b)[0, 1] for a, b in zip(first, second, strict=True)]
    np.testing.assert_allclose(found, expected, atol=1e-5)


@pytest.mark.parametrize("labels", [2, 4, 40])
def test_dist_starts_from_equal_answers_as_gently_as_it_goes_on(make_intake, labels):
    """Adam remembers a first gradient of 1e7 for as long as a training lasts."""
    intake, space, logits = setting(make_intake, labels)
    start, later = (gradient(DIST(), intake, space, scale * logits) for scale in (0.0, 1.0))
    assert 0 < start.norm() < 1000 * later.norm()
