"""The DP-SGD training loop for networks of linear layers (Abadi et al., CCS 2016, Algorithm 1).

See :mod:`fedkd.privacy.mechanisms.dp_sgd` for the privacy analysis.
"""

from __future__ import annotations

import logging

import numpy as np
import torch
from opacus.grad_sample import GradSampleModuleFastGradientClipping
from torch import Tensor
from torch.nn import functional as F

from fedkd._utils.arrays import Int64Array
from fedkd._utils.progress import Progress
from fedkd.errors import ModelError
from fedkd.models.base import Classifier, DenseClassifier, DenseNetwork
from fedkd.models.inputs import ModelInputs
from fedkd.privacy.accountant import PrivacyEvent
from fedkd.privacy.keystream import NoiseKey
from fedkd.training.checkpoints import Checkpoint

logging.getLogger("opacus").setLevel(logging.WARNING)


def fit_dp_sgd(
    classifier: Classifier,
    inputs: ModelInputs,
    label: Int64Array,
    *,
    event: PrivacyEvent,
    max_grad_norm: float,
    learning_rate: float | None,
    key: NoiseKey,
    lr_scale: float = 1.0,
    declared_samples: int | None = None,
) -> None:
    """Train a classifier in place with DP-SGD.

    There is no early stopping, since validating on private data would consume extra budget.

    Args:
        classifier: Model to train. Its features must not have been fitted on private data.
        inputs: Features of the private texts.
        label: Class indices, shape (num_samples,).
        event: Noise multiplier, sampling rate and number of steps.
        max_grad_norm: Maximum L2 norm of each per-sample gradient.
        learning_rate: Learning rate, or None for the model's default times ``lr_scale``.
        key: Source of randomness for the noise and for Poisson sampling.
        lr_scale: Multiplier for the default learning rate.
        declared_samples: Public dataset size that scales the gradients. Defaults to the exact one.

    Raises:
        ModelError: If the classifier does not consist of linear layers.
    """
    if not isinstance(classifier, DenseClassifier):
        raise ModelError(
            "DP-SGD requires $key to be 'bow', 'encoder', 'cnn' or 'mlp', but got $value.",
            key="teacher.model",
            value=type(classifier).__name__,
        )
    network = classifier.as_dense()
    wrapped = GradSampleModuleFastGradientClipping(
        network.layers, max_grad_norm=max_grad_norm, loss_reduction="sum", use_ghost_clipping=True
    )
    parameters = list(network.layers.parameters())
    optimizer = torch.optim.SGD(parameters, lr=learning_rate or lr_scale * network.learning_rate)
    targets = torch.from_numpy(label)
    network.layers.train()
    # Resuming adds no step, and the steps lost since the checkpoint were never released.
    checkpoint = Checkpoint(event, network.layers, optimizer)
    steps = range(checkpoint.restore(0), event.count)
    with Progress("DP-SGD teacher", len(steps)) as bar:
        for step in steps:
            draws = key.stream(f"step {step}", "dp-sgd sample").uniform((len(label),))
            batch = np.flatnonzero(draws < event.rate)
            _clipped_sum(wrapped, network, inputs, targets, batch)
            for index, parameter in enumerate(parameters):
                stream = key.stream(f"step {step}", f"dp-sgd noise {index}")
                noise = torch.from_numpy(stream.normal(tuple(parameter.shape)).astype(np.float32))
                assert parameter.grad is not None
                parameter.grad += event.noise * max_grad_norm * noise
                parameter.grad /= event.rate * (declared_samples or len(label))
            optimizer.step()
            checkpoint.save(step + 1)
            bar.advance()
    wrapped.to_standard_module()
    if network.copy_back is not None:
        network.copy_back()
    classifier.module.eval()


def _clipped_sum(
    wrapped: GradSampleModuleFastGradientClipping,
    network: DenseNetwork,
    inputs: ModelInputs,
    targets: Tensor,
    indices: Int64Array,
) -> None:
    """Store the sum of clipped per-sample gradients in ``.grad``.

    Ghost clipping (Li et al., 2022) uses one backward pass for the norms and one for the weighted
    sum. Samples with a non-finite gradient norm cannot be clipped and contribute zero.
    """
    wrapped.zero_grad()
    if not len(indices):
        for parameter in network.layers.parameters():
            parameter.grad = torch.zeros_like(parameter)
        return
    # Opacus's backward hooks need an input that requires gradients.
    logits = wrapped(network.features(inputs, indices).requires_grad_())
    loss = F.cross_entropy(logits, targets[torch.from_numpy(indices)], reduction="none")
    torch.autograd.backward(loss.sum(), retain_graph=True)
    weights = wrapped.get_clipping_coef()
    finite = torch.isfinite(wrapped.get_norm_sample()).numpy()
    if not finite.all():
        # Zero times NaN is still NaN, so remove these samples from the batch.
        _clipped_sum(wrapped, network, inputs, targets, indices[finite])
        return
    wrapped.zero_grad()
    wrapped.disable_hooks()
    torch.autograd.backward((weights * loss).sum())
    wrapped.enable_hooks()
