"""The training loop of DP-SGD (Abadi et al., CCS 2016, Algorithm 1) for all kinds of linear layers.

:mod:`fedkd.privacy.mechanisms.dp_sgd` has the proof and the price.
"""

from __future__ import annotations

import logging

import numpy as np
import torch
from opacus.grad_sample import GradSampleModuleFastGradientClipping
from torch import Tensor, nn
from torch.nn import functional as F

from fedkd._utils.arrays import Int64Array
from fedkd._utils.progress import Progress
from fedkd.errors import ModelError, expected
from fedkd.models.base import Classifier, DenseClassifier, DenseNetwork
from fedkd.models.inputs import Inputs
from fedkd.privacy.accountant import PrivacyEvent
from fedkd.privacy.keystream import NoiseKey

logging.getLogger("opacus").setLevel(logging.WARNING)


def fit_dp_sgd(
    classifier: Classifier,
    inputs: Inputs,
    label: Int64Array,
    *,
    event: PrivacyEvent,
    max_grad_norm: float,
    learning_rate: float | None,
    key: NoiseKey,
    lr_scale: float = 1.0,
) -> None:
    """Train ``classifier`` in place with noisy gradients.

    The last weights are kept: choosing among them by held-out rows would look at the rows again.

    Args:
        classifier: untrained; what its features were fitted on must not be private.
        inputs: its features of the private texts.
        label: their labels, (rows,) int64.
        event: what the training may cost: noise multiplier, sampling rate and number of steps.
        max_grad_norm: largest Euclidean norm of a record's gradient.
        learning_rate: step size; None takes the default of the kind of model.
        key: what the noise and the samples are drawn from.
        lr_scale: how much of that default is taken.

    Raises:
        ModelError: the classifier is not made of linear layers.
    """
    if not isinstance(classifier, DenseClassifier):
        kind = type(classifier).__name__
        remedy = "model = 'bow', 'encoder', 'static' or 'mlp'"
        raise ModelError(expected("teacher.model", kind, "be trainable with 'dp-sgd'", remedy))
    network = classifier.as_dense()
    wrapped = GradSampleModuleFastGradientClipping(
        network.layers, max_grad_norm=max_grad_norm, loss_reduction="sum", use_ghost_clipping=True
    )
    parameters = list(network.layers.parameters())
    optimizer = torch.optim.SGD(parameters, lr=learning_rate or lr_scale * network.learning_rate)
    truth = torch.from_numpy(label)
    network.layers.train()
    with Progress("private teacher", event.count) as bar:
        for step in range(event.count):
            chance = key.stream(f"step {step}", "dp-sgd sample").uniform((len(label),))
            rows = np.flatnonzero(chance < event.rate)
            _clipped_sum(wrapped, network, inputs, truth, rows)
            _add_noise(parameters, event.noise * max_grad_norm, key, step)
            for parameter in parameters:
                assert parameter.grad is not None
                parameter.grad /= event.rate * len(label)
            optimizer.step()
            bar.advance()
    wrapped.to_standard_module()
    if network.copy_back is not None:
        network.copy_back()
    classifier.module.eval()


def _clipped_sum(
    wrapped: GradSampleModuleFastGradientClipping,
    network: DenseNetwork,
    inputs: Inputs,
    truth: Tensor,
    indices: Int64Array,
) -> None:
    """Leave in ``.grad`` the sum of the sampled rows' gradients, each at most the clipping norm.

    One backward pass for the norms and a second for the weighted sum (Li et al. 2022). A record
    whose norm is not finite counts as 0: no weight would clip it.
    """
    wrapped.zero_grad()
    if not len(indices):
        for parameter in network.layers.parameters():
            parameter.grad = torch.zeros_like(parameter)
        return
    # Opacus hangs its hooks on the gradient of the input.
    logits = wrapped(network.features(inputs, indices).requires_grad_())
    loss = F.cross_entropy(logits, truth[torch.from_numpy(indices)], reduction="none")
    torch.autograd.backward(loss.sum(), retain_graph=True)
    weights = wrapped.get_clipping_coef()
    finite = torch.isfinite(wrapped.get_norm_sample()).numpy()
    if not finite.all():
        # Times 0 their gradients would still be NaN, so they leave the batch.
        _clipped_sum(wrapped, network, inputs, truth, indices[finite])
        return
    wrapped.zero_grad()
    wrapped.disable_hooks()
    torch.autograd.backward((weights * loss).sum())
    wrapped.enable_hooks()


def _add_noise(parameters: list[nn.Parameter], deviation: float, key: NoiseKey, step: int) -> None:
    for number, parameter in enumerate(parameters):
        stream = key.stream(f"step {step}", f"dp-sgd noise {number}")
        noise = torch.from_numpy(stream.normal(tuple(parameter.shape)).astype(np.float32))
        assert parameter.grad is not None
        parameter.grad += deviation * noise
