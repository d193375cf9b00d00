"""The losses under ``torch.compile``, ``vmap`` and meta tensors, and their module forms."""

import numpy as np
import pytest
import torch
from safetensors.torch import load_model
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode

from fedkd.losses import (
    KDLoss,
    KnotLoss,
    LELPLoss,
    TopicDistillationLoss,
    cost_matrix,
    gaussian_w2,
    kd_loss,
    knot_loss,
    lelp_loss,
    topic_distillation_loss,
)
from fedkd.models.modules.adapter import ModuleClassifier
from tests.errors import raises
from tests.gpu.device import CUDA

LOGITS, OTHER = torch.randn(2, 5, 4, generator=torch.Generator().manual_seed(0))
PROBS = OTHER.softmax(dim=1)
UNIFORM = 1 - np.eye(4)
ORDINAL = cost_matrix([1, 2, 4, 8]) / 7
SQUARED = torch.tensor(ORDINAL**2)


def with_subclasses(loss):
    return lambda x, p: loss(x.view(-1, 2, 2), p[:, :2].softmax(1), p.view(-1, 2, 2).softmax(2))


def with_posteriors(loss):
    return lambda x, p: loss(x, p, mean=x, std=x.exp(), teacher_mean=p, teacher_std=0.5)


def with_teachers(loss):
    return lambda x, p: loss(x, torch.stack([p, p.flip(1)], dim=1), p[:, :2])


TRACEABLE = {
    "kd": KDLoss(temperature=2, validate_args=False),
    "kd, indices": lambda x, p: kd_loss(x, p.argmax(dim=1), validate_args=False),
    "lelp": with_subclasses(LELPLoss(validate_args=False)),
    "topics": with_posteriors(TopicDistillationLoss(validate_args=False)),
    "w2": lambda x, p: gaussian_w2(x, p, p, 1.0, reduction="sum", validate_args=False),
    "knot, uniform": KnotLoss(UNIFORM, validate_args=False),
    "knot, ordinal": with_teachers(KnotLoss(ORDINAL, objective="sum", validate_args=False)),
}
CHECKED = {
    "kd": kd_loss,
    "kd, indices": lambda x, p: kd_loss(x, p.argmax(dim=1)),
    "lelp": with_subclasses(lelp_loss),
    "topics": with_posteriors(topic_distillation_loss),
    "w2": lambda x, p: gaussian_w2(x, p, p, 1.0, reduction="sum"),
    "knot, uniform": KnotLoss(UNIFORM),
    "knot, ordinal": with_teachers(KnotLoss(ORDINAL)),
}
WITH_GRAPH_BREAK = {
    "function": lambda x, p: knot_loss(x, p, ORDINAL),
    "sinkhorn": lambda x, p: knot_loss(x, p, SQUARED),
    "pot": KnotLoss(ORDINAL**2, solver="pot"),
    "barycenter": with_teachers(KnotLoss(ORDINAL, objective="barycenter")),
}


def value_and_gradient(loss, logits=LOGITS, probs=PROBS):
    logits = logits.clone().requires_grad_()
    value = loss(logits, probs)
    return value, torch.autograd.grad(value, logits)[0]


class NoHostAccess(TorchDispatchMode):
    """Fails if a value is read, or copied from an accelerator to the CPU."""

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        assert func is not torch.ops.aten._local_scalar_dense.default
        result = func(*args, **(kwargs or {}))
        assert not (func is torch.ops.aten._to_copy.default and args[0].is_cuda and result.is_cpu)
        return result


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:The .grad attribute")  # PyTorch's, at a graph break
@pytest.mark.parametrize("name", [*CHECKED, *WITH_GRAPH_BREAK])
def test_compiled_loss_matches_eager_loss(name):
    torch.compiler.reset()
    loss = (CHECKED | WITH_GRAPH_BREAK)[name]
    compiled = torch.compile(loss, backend="aot_eager", fullgraph=name in CHECKED)
    for size in (5, 3):  # The second size is traced as a dynamic shape.
        batch = LOGITS[:size], PROBS[:size]
        actual = value_and_gradient(compiled, *batch)
        torch.testing.assert_close(actual, value_and_gradient(loss, *batch))


@pytest.mark.parametrize("name", [*CHECKED, "function"])
def test_vmap_gives_per_sample_gradients(name):
    loss = (CHECKED | WITH_GRAPH_BREAK)[name]
    actual = torch.vmap(torch.func.grad(loss))(LOGITS[:, None], PROBS[:, None])
    pairs = zip(LOGITS[:, None], PROBS[:, None], strict=True)
    expected = torch.stack([value_and_gradient(loss, *pair)[1] for pair in pairs])
    torch.testing.assert_close(actual, expected)


def test_cost_that_was_first_seen_under_vmap_works_afterward():
    def loss(logits, probs):
        return knot_loss(logits, probs, 3 * SQUARED.sqrt())

    gradients = torch.vmap(torch.func.grad(loss))(LOGITS, PROBS)
    torch.testing.assert_close(value_and_gradient(loss)[1], gradients / len(LOGITS))


@pytest.mark.parametrize("name", [*CHECKED, "function"])
def test_loss_accepts_meta_tensors(name):
    loss = (CHECKED | WITH_GRAPH_BREAK)[name]
    value, gradient = value_and_gradient(loss, LOGITS.to("meta"), PROBS.to("meta"))
    assert value.is_meta and value.shape == () and gradient.shape == LOGITS.shape


@pytest.mark.slow
@pytest.mark.parametrize("name", TRACEABLE)
@pytest.mark.gpu
def test_unchecked_loss_stays_on_the_device_and_reads_no_value(name):
    with NoHostAccess():
        expected = TRACEABLE[name](LOGITS, PROBS)
    with NoHostAccess():
        actual = TRACEABLE[name](LOGITS.to(CUDA), PROBS.to(CUDA))
    assert float(actual) == pytest.approx(float(expected))


@pytest.mark.parametrize(
    ("module", "function", "adapt", "options"),
    [
        (KDLoss, kd_loss, lambda loss: loss, {"temperature": 3}),
        (LELPLoss, lelp_loss, with_subclasses, {"temperature": 3}),
        (
            TopicDistillationLoss,
            topic_distillation_loss,
            with_posteriors,
            {"temperature": 3, "latent_weight": 0.5},
        ),
    ],
)
def test_module_matches_its_function(module, function, adapt, options):
    loss = adapt(module(reduction="none", **options))
    expected = adapt(lambda *x, **named: function(*x, reduction="none", **named, **options))
    torch.testing.assert_close(loss(LOGITS, PROBS), expected(LOGITS, PROBS))
    with raises(ValueError, key="logits"):
        loss(LOGITS * np.nan, PROBS)


def test_knot_module_copies_the_cost_and_keeps_its_precision():
    cost = ORDINAL.copy()
    loss = KnotLoss(cost, ce_weight=0).bfloat16()
    cost *= 2
    expected = (LOGITS.softmax(dim=1).numpy() @ ORDINAL[:, 0]).mean()
    assert float(loss(LOGITS, [0] * 5)) == pytest.approx(expected, abs=1e-6)
    assert not loss.state_dict()
    with raises(ValueError, key="cost"):
        loss(LOGITS[:, :3], [0] * 5)


@pytest.mark.parametrize("row", [0, 20, 39])
def test_knot_loss_notices_any_change_of_a_large_uniform_cost(row):
    cost = 1 - np.eye(40)
    logits = 30 * torch.eye(40)[38]
    options = {"ce_weight": 0, "relative_reg": 0.2}
    assert float(knot_loss(logits, row, cost, **options)) == pytest.approx(1)
    cost[row, 38] = 2
    assert float(knot_loss(logits, row, cost, **options)) == pytest.approx(2, abs=0.01)


@pytest.mark.slow
def test_compiled_student_is_saved_with_its_plain_weight_names(tmp_path):
    layer = nn.Linear(4, 4)
    compiled = torch.compile(nn.Sequential(torch.compile(layer, backend="eager")), backend="eager")
    keys = list(compiled.state_dict())
    ModuleClassifier(4, compiled).save(tmp_path, list("abcd"))
    plain = nn.Sequential(nn.Linear(4, 4))
    load_model(plain, tmp_path / "model.safetensors")
    assert plain[0].weight.equal(layer.weight) and list(compiled.state_dict()) == keys
