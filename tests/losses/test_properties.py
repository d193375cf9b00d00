"""Values and gradients of the losses against POT and PyTorch, over shapes, dtypes and strides."""

from dataclasses import dataclass

import numpy as np
import ot
import pytest
import torch
from hypothesis import assume, given, settings
from hypothesis import strategies as st
from torch.nn import functional as F

from fedkd.aggregation import barycenter
from fedkd.losses import (
    cost_matrix,
    gaussian_w2,
    kd_loss,
    knot_loss,
    lelp_loss,
    topic_distillation_loss,
)

property_settings = settings(max_examples=30, deadline=None, derandomize=True)
dtypes = st.sampled_from([torch.float32, torch.float64, torch.float16, torch.bfloat16])
batches = st.sampled_from([(3,), (1,), (), (2, 2)])
sizes, temperatures = st.integers(1, 3), st.floats(0.5, 4)


@dataclass
class Case:
    """A source of random inputs with given dtypes and memory layout."""

    rng: np.random.Generator
    dtype: torch.dtype
    target_dtype: torch.dtype
    layout: str
    reduction: str

    def strided(self, x):
        if self.layout == "transposed":
            return x.transpose(0, -1).contiguous().transpose(0, -1)
        return x.repeat_interleave(2, dim=-1)[..., ::2] if self.layout == "sliced" else x

    def leaf(self, *shape, low=-2.0):
        values = torch.tensor(self.rng.uniform(low, 2, shape), dtype=self.dtype)
        return self.strided(values).requires_grad_()

    def probs(self, *shape):
        """Return probabilities to pass to a loss, and their full float64 equivalent."""
        batch = [1 if self.layout == "broadcast" else n for n in shape[:-1][:1]]
        values = self.rng.dirichlet(np.ones(shape[-1]), (*batch, *shape[1:-1]))
        probs = self.strided(torch.tensor(values, dtype=self.target_dtype))
        exact = F.normalize(probs.double(), p=1, dim=-1).expand(shape)
        return probs.flip(0).double().numpy()[::-1] if self.layout == "numpy" else probs, exact

    def check(self, loss, expected, *leaves):
        if self.reduction != "none":
            expected = getattr(expected, self.reduction)()
        assert loss.dtype == torch.promote_types(self.dtype, torch.float32)
        torch.testing.assert_close(loss.double(), expected, atol=1e-4, rtol=1e-4)
        upstream = torch.tensor(self.rng.normal(size=loss.shape))
        gradients = [torch.autograd.grad((x * upstream).sum(), leaves) for x in (loss, expected)]
        torch.testing.assert_close(*gradients, atol=2e-4, rtol=2 * torch.finfo(self.dtype).eps)


cases = st.builds(
    Case,
    st.integers(0, 2**32).map(np.random.default_rng),
    dtypes,
    dtypes,
    st.sampled_from(["contiguous", "transposed", "sliced", "broadcast", "numpy"]),
    st.sampled_from(["mean", "sum", "none"]),
)


def pot_cost(a, b, cost, epsilon):
    if not epsilon:
        return ot.emd2(a, b.contiguous(), cost)
    plan = ot.sinkhorn(a, b, cost, epsilon, stopThr=1e-10)  # differentiated by unrolling
    return (plan * (cost + epsilon * (plan / a.outer(b)).log())).sum()


def kl(probs, logits):
    return F.kl_div(logits.log_softmax(-1), probs, reduction="none").sum(-1)


def soften(probs, temperature):
    return F.normalize(probs ** (1 / temperature), p=1, dim=-1)


@pytest.mark.parametrize("solver", ["auto", "sinkhorn", "pot"])
@property_settings
@given(cases, batches, st.tuples(sizes, st.sampled_from([5, 2, 17])), st.data())
def test_knot_loss_matches_pot(solver, case, batch, shape, data):
    objective = data.draw(st.sampled_from(["sum", "mixture"]))
    batch = batch or (1,) * (case.layout == "broadcast")  # teachers are not broadcast
    logits, (targets, probs) = case.leaf(*batch, shape[1]), case.probs(*batch, *shape)
    cost = torch.tensor(cost_matrix(case.rng.random(shape[1])))
    if solver != "auto":  # asymmetric
        cost = case.strided(cost * torch.tensor(case.rng.uniform(0.5, 1, cost.shape)))
    weight_shape = data.draw(st.sampled_from([(*batch, shape[0]), shape[:1], (*batch, 1), ()]))
    weights = case.rng.uniform(0.1, 1, weight_shape)
    options = {"objective": objective, "solver": solver, "tolerance": 1e-5}
    loss = knot_loss(
        logits,
        targets,
        cost,
        weights=weights,
        relative_reg=0.3,
        ce_weight=0,
        reduction=case.reduction,
        **options,
    )

    w = torch.tensor(weights).expand(probs.shape[:-1])
    if objective == "mixture":
        probs, w = F.normalize(w[..., None, :] @ probs, p=1, dim=-1), torch.ones(*batch, 1)
    student, expected = logits.double().softmax(-1), torch.zeros(w.shape).double()
    args = (cost.T.contiguous(), 0.3 * float(cost.max()) * (solver == "sinkhorn"))
    for index in np.ndindex(w.shape):
        a, b = student[index[:-1]], probs[index]
        expected[index] = pot_cost(a, b, *args)
    case.check(loss, (w * expected).sum(-1), logits)


@pytest.mark.parametrize("solver", ["auto", "pot"])
@property_settings
@given(cases, batches, st.integers(1, 6))
def test_knot_loss_to_class_indices_is_the_expected_cost(solver, case, batch, num_classes):
    logits, labels = case.leaf(*batch, num_classes), case.rng.integers(num_classes, size=batch)
    cost = case.rng.random((num_classes, num_classes)) * (1 - np.eye(num_classes))
    loss = knot_loss(
        logits, labels, cost, ce_weight=0, solver=solver, tolerance=1e-5, reduction=case.reduction
    )
    case.check(loss, (logits.double().softmax(-1) * torch.tensor(cost[labels])).sum(-1), logits)


@pytest.mark.parametrize(("ce_weight", "expected"), [(None, 1.0), (0.3, 0.3)])
@property_settings
@given(cases, batches)
def test_knot_loss_adds_cross_entropy_with_any_cost(ce_weight, expected, case, batch):
    logits, labels = case.leaf(*batch, 3), case.rng.integers(3, size=batch)
    cost, log_probs = cost_matrix([0, 1, 5]), logits.double().log_softmax(-1)
    loss = knot_loss(logits, labels, cost, ce_weight=ce_weight, reduction=case.reduction)
    transport = (log_probs.exp() * torch.tensor(cost[labels])).sum(-1)
    cross_entropy = -(log_probs * torch.tensor(np.eye(3)[labels])).sum(-1)
    case.check(loss, transport + expected * cross_entropy, logits)


@property_settings
@given(cases, st.integers(2, 6))
def test_exact_barycenter_on_a_line_has_the_median_cdf(case, num_classes):
    logits, (targets, probs) = case.leaf(2, num_classes), case.probs(2, 4, num_classes)
    center = probs[:, :3].cumsum(2).median(dim=1).values.diff(prepend=torch.zeros(2, 1))
    options = {"cost": cost_matrix(range(num_classes)), "weights": [2, 2, 2, 0], "solver": "pot"}
    torch.testing.assert_close(barycenter(probs, **options), center)
    loss = knot_loss(logits, targets, objective="barycenter", reduction=case.reduction, **options)
    case.check(loss, F.cross_entropy(logits.double(), center, reduction="none"), logits)


@property_settings
@given(cases, batches, st.integers(1, 9), temperatures)
def test_kd_loss_matches_kl_div(case, batch, num_classes, t):
    logits, (targets, probs) = case.leaf(*batch, num_classes), case.probs(*batch, num_classes)
    loss = kd_loss(logits, targets, temperature=t, reduction=case.reduction)
    case.check(loss, t**2 * kl(soften(probs, t), logits.double() / t), logits)


@property_settings
@given(cases, st.lists(st.sampled_from([3, 2, 1]), min_size=3, max_size=4), temperatures)
def test_lelp_loss_matches_kl_div(case, shape, t):
    logits, (subclass_probs, r) = case.leaf(*shape), case.probs(*shape)
    targets, probs = case.probs(shape[0], shape[-2])
    loss = lelp_loss(logits, targets, subclass_probs, temperature=t, reduction=case.reduction)
    f, r = (x.double().reshape(shape[0], -1, *shape[-2:]) for x in (logits, r))
    p = soften(probs, t)
    expected = t**2 * kl((p[:, None, :, None] * r).flatten(2), f.flatten(2) / t).mean(1)
    case.check(loss, expected, logits)


@property_settings
@given(cases, batches, sizes, temperatures)
def test_topic_loss_matches_cross_entropy_plus_squared_error(case, batch, dim, t):
    logits, (targets, probs) = case.leaf(*batch, 7), case.probs(*batch, 7)
    mean, std, other = case.leaf(*batch, dim), case.leaf(*batch, dim, low=0.1), case.leaf(dim)
    options = {"teacher_mean": other, "teacher_std": 0.5, "temperature": t, "latent_weight": 0.3}
    loss = topic_distillation_loss(
        logits, targets, mean=mean, std=std, reduction=case.reduction, **options
    )
    words = -(soften(probs, t) * (logits.double() / t).log_softmax(-1)).sum(-1)
    latent = ((mean.double() - other) ** 2 + (std.double() - 0.5) ** 2).sum(-1)
    assert torch.autograd.grad(loss.sum(), other, allow_unused=True, retain_graph=True) == (None,)
    case.check(loss, t**2 * words + 0.3 * latent, logits, mean, std)


@property_settings
@given(cases, sizes)
def test_gaussian_w2_matches_pot(case, dim):
    leaves = [case.leaf(dim, low=0.1) for _ in range(4)]
    m, s, n, t = (x.double() for x in leaves)
    assume(not s.equal(t))  # POT takes a square root, whose gradient at 0 is NaN
    expected = ot.gaussian.bures_wasserstein_distance(m, n, (s**2).diag(), (t**2).diag()) ** 2
    case.check(gaussian_w2(*leaves, reduction=case.reduction), expected.squeeze(), *leaves)
