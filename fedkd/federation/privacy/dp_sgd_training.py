"""Full-batch DP-SGD (Abadi et al., 2016) on the principal components of public features.

Noise grows with the number of trained weights, so the first layer is only updated along the few
directions in which the public samples vary most. See
:mod:`fedkd.federation.privacy.mechanisms.dp_sgd` for the privacy analysis.
"""

import math
from contextlib import ExitStack
from dataclasses import replace
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional as F

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd._utils.gradient_steps import count_steps
from fedkd._utils.progress import Progress
from fedkd.calibration import Calibration, match_prior
from fedkd.federation.privacy.accountant import PrivacyEvent
from fedkd.federation.privacy.keystream import NoiseKey
from fedkd.federation.releases.public_features import latent_basis, sample_features
from fedkd.generators.prototypes import fit_projection, signal_to_noise
from fedkd.models.determinism import flush_denormals
from fedkd.models.featurized import ModelInputs
from fedkd.models.rowwise import RowwiseLinear
from fedkd.models.shallow import DenseNetwork
from fedkd.models.training.checkpoints import Checkpoint

# Chosen on held-out training samples of banking77, ag_news, sst2 and adult.
BASE_DIM = 32  # Components at a signal-to-noise ratio of 1, growing with its square root.
BIAS_FEATURE = 0.15  # A constant of 1 would dominate the clipped gradients.
# The learning rate is set so that each trained weight accumulates noise of this standard deviation.
LINEAR_WEIGHT_NOISE = 1.0
HIDDEN_WEIGHT_NOISE = 0.5
MAX_STEP_PER_CLASS = 20.0  # Keeps training stable when there is little noise.
MOMENTUM = 0.8
MICROBATCH_SIZE = 1024
MAX_DENSE_DIM = 1024  # A larger covariance matrix is slow to decompose.
STEPS_PER_INTERCEPT_STEP = 10
MIN_INTERCEPT_SNR = 10.0  # Mean class size over the noise in its residual.
RESIDUAL_SENSITIVITY = math.sqrt(2)  # L2 distance between two distributions
NUM_MATCHING_STEPS = 5  # Each is bounded, and an overconfident teacher needs a large shift.
MIN_FREQUENCY_RATIO = 0.1  # Noise can make the corrected frequency of a class negative.


class _WeightedRecords(NamedTuple):
    features: Tensor
    targets: Tensor
    sample_weight: Tensor


def fit_dp_sgd(
    network: DenseNetwork,
    inputs: ModelInputs,
    label: Int64Array,
    public: ModelInputs,
    *,
    event: PrivacyEvent,
    max_grad_norm: float,
    key: NoiseKey,
    learning_rate: float | None = None,
    declared_samples: int | None = None,
    sample_weight: Float64Array | None = None,
) -> None:
    """Train a network in place, without early stopping, which would consume privacy budget.

    Args:
        network: Layers to train. Their features must not have been fitted on private data.
        inputs: The private samples.
        label: Their class indices, shape (num_samples,).
        public: Unlabeled public samples, which determine the principal components.
        event: Noise multiplier and number of steps.
        max_grad_norm: Maximum L2 norm of each per-sample gradient.
        key: Source of the noise.
        learning_rate: Step size. By default, it shrinks as the noise grows.
        declared_samples: Public size of the training set. Defaults to the exact one.
        sample_weight: Factor on each sample's clipped gradient, shape (num_samples,). The guarantee
            covers any set of samples whose weights sum to at most 1. Defaults to ones.
    """
    first, *rest = network.layers
    assert isinstance(first, nn.Linear)
    weights = np.ones(len(label)) if sample_weight is None else sample_weight
    size = declared_samples or round(weights.sum())
    num_classes = len([*network.layers.parameters()][-1])
    num_reserved = num_intercept_steps(event, size, num_classes)
    event = replace(event, count=event.count - num_reserved)
    snr = signal_to_noise(size, num_classes, event.noise / math.sqrt(event.count))
    dim = round(BASE_DIM * math.sqrt(max(snr, 1)))
    public_features = sample_features(network, public)
    adapter = _Adapter(first, *_fit_components(public_features, dim))
    layers = nn.Sequential(adapter, *rest)

    def precompute(row: Int64Array) -> Tensor:
        """Take one record at a time, since a batch would round it according to its position."""
        return adapter.precompute(network.features(inputs, row))

    batches = [
        _WeightedRecords(
            torch.cat([precompute(row) for row in np.array_split(rows, len(rows) or 1)]),
            torch.from_numpy(label[rows]),
            torch.from_numpy(weights[rows]).float(),
        )
        for rows in np.array_split(np.arange(len(label)), len(label) // MICROBATCH_SIZE + 1)
    ]
    weight_noise = HIDDEN_WEIGHT_NOISE if rest else LINEAR_WEIGHT_NOISE
    step = weight_noise * num_classes * min(snr / event.count, MAX_STEP_PER_CLASS)
    learning_rate = learning_rate or (1 - MOMENTUM) * step / max_grad_norm
    optimizer = torch.optim.SGD(layers.parameters(), learning_rate / size, MOMENTUM)
    _train(layers, optimizer, batches, event=event, max_grad_norm=max_grad_norm, key=key)
    if num_reserved:
        # One query with the noise divided by √n costs exactly as much as n steps.
        stddev = RESIDUAL_SENSITIVITY * event.noise / math.sqrt(num_reserved)
        noise = key.stream("residuals", "dp-sgd intercepts").normal((num_classes,))
        with flush_denormals(), RowwiseLinear():
            residuals = (_residual_sum(layers, batches) + stddev * noise) / size
        public_probs = _predict(layers, adapter.precompute(public_features)).numpy()
        bias = [*network.layers.parameters()][-1].detach()
        bias += torch.from_numpy(_fit_intercepts(public_probs, residuals, stddev / size))
    adapter.merge()


def num_intercept_steps(event: PrivacyEvent, num_samples: int, num_classes: int) -> int:
    """Return the budget for intercept correction, in steps, or 0 if noise would dominate.

    Clipping shrinks the large gradients of a rare class, so DP-SGD underestimates its frequency
    (Bagdasaryan et al., NeurIPS 2019). The intercepts' gradient is bounded without clipping.
    """
    count = event.count // STEPS_PER_INTERCEPT_STEP
    noise = RESIDUAL_SENSITIVITY * event.noise
    snr = signal_to_noise(num_samples, num_classes, noise / math.sqrt(max(count, 1)))
    return count if snr >= MIN_INTERCEPT_SNR else 0


@torch.no_grad()
def _predict(layers: nn.Module, features: Tensor) -> Tensor:
    """Return probabilities, shape (batch_size, num_classes), with zeros for non-finite logits."""
    return torch.softmax(layers.eval()(features).double(), dim=1).nan_to_num()


def _residual_sum(layers: nn.Module, batches: list[_WeightedRecords]) -> Float64Array:
    """Return each class's size minus its summed probability, shape (num_classes,)."""
    sums = []
    for features, targets, sample_weight in batches:
        probs = _predict(layers, features)
        residuals = F.one_hot(targets, probs.shape[1]) - probs
        sums.append((sample_weight[:, None] * residuals).sum(dim=0))
    return torch.stack(sums).sum(dim=0).numpy()


def _fit_intercepts(public: Float64Array, residuals: Float64Array, stddev: float) -> Float64Array:
    """Return the intercepts that raise the mean of public predictions by noisy mean residuals."""
    residuals = residuals - residuals.mean()
    noise = (len(residuals) - 1) * stddev**2
    residuals *= max(0, 1 - noise / (np.square(residuals).sum() or 1))  # James–Stein shrinkage
    mean = public.mean(axis=0)
    target = np.maximum(mean + residuals, MIN_FREQUENCY_RATIO * mean)
    intercepts = np.zeros(len(target))
    for _ in range(NUM_MATCHING_STEPS):
        shifted = Calibration(1.0, tuple(intercepts.tolist())).apply(public)
        intercepts += match_prior(shifted, target)
    return intercepts


def _train(
    layers: nn.Module,
    optimizer: torch.optim.Optimizer,
    batches: list[_WeightedRecords],
    *,
    event: PrivacyEvent,
    max_grad_norm: float,
    key: NoiseKey,
) -> None:
    """Take ``event.count`` steps, each on the noisy sum of all clipped gradients."""
    # Resuming adds no step, and the steps lost since the checkpoint were never released.
    checkpoint = Checkpoint(event, layers, optimizer)
    steps = range(checkpoint.restore(0), event.count)
    count_steps(steps.start)  # The optimizer reports only the steps after the checkpoint.
    with Progress("DP-SGD teacher", len(steps)) as bar, flush_denormals():
        for step in steps:
            clipped = (_clipped_sum(layers.train(), max_grad_norm, *batch) for batch in batches)
            sums = zip(*clipped, strict=True)
            for (name, parameter), parts in zip(layers.named_parameters(), sums, strict=True):
                noise = key.stream(f"step {step}", f"dp-sgd {name}").normal(tuple(parameter.shape))
                noise *= event.noise * max_grad_norm
                parameter.grad = sum(parts, torch.from_numpy(noise)).float()
            optimizer.step()
            checkpoint.save(step + 1)
            bar.advance()


class _Adapter(nn.Module):
    """A frozen linear layer plus a trainable function of the components ``x @ matrix + shift``."""

    def __init__(self, layer: nn.Linear, matrix: Tensor, shift: Tensor) -> None:
        super().__init__()
        self.weight = layer.weight.detach()
        self.bias = layer.bias.detach()
        self.matrix = matrix
        self.shift = shift
        self.update = nn.Linear(len(shift), layer.out_features, bias=False)
        nn.init.zeros_(self.update.weight)

    def precompute(self, features: Tensor) -> Tensor:
        """Concatenate the frozen layer's output and the components."""
        frozen = features @ self.weight.T + self.bias
        return torch.hstack([frozen, features @ self.matrix + self.shift])

    def forward(self, precomputed: Tensor) -> Tensor:
        frozen, components = precomputed.tensor_split([len(self.bias)], dim=1)
        return torch.add(frozen, self.update(components))

    def merge(self) -> None:
        """Add the update to the original layer."""
        self.weight += self.update.weight.detach() @ self.matrix.T
        self.bias += self.update.weight.detach() @ self.shift


def _fit_components(features: Tensor, dim: int) -> tuple[Tensor, Tensor]:
    """Fit the map ``x @ matrix + shift`` to components of mean norm 1 and a constant feature."""
    basis = None
    if features.is_sparse or features.shape[1] > MAX_DENSE_DIM:
        basis = latent_basis(features, dim)
        features = features @ basis
    mean, matrix = (torch.from_numpy(a).float() for a in fit_projection(features.numpy(), dim))
    matrix /= ((features - mean) @ matrix).norm(dim=1).mean().clamp(min=1e-3)
    shift = F.pad(-mean @ matrix, (0, 1), value=BIAS_FEATURE)
    matrix = F.pad(matrix, (0, 1))
    return matrix if basis is None else basis @ matrix, shift


def _clipped_sum(
    layers: nn.Module,
    max_grad_norm: float,
    features: Tensor,
    targets: Tensor,
    sample_weight: Tensor | None = None,
) -> tuple[Tensor, ...]:
    """Return the weighted sum of the clipped per-sample gradients for each parameter.

    A sample's gradient in a linear layer is the outer product of its input and its output's
    gradient. Both the norms and the sums come from these same factors (Bu et al., 2023). Ghost
    clipping would take a second backward pass, whose rounding hostile weights could amplify.

    Samples whose gradient overflows contribute zero. They are masked without a branch, or a job
    could make the time depend on whether a record overflows.
    """
    # With a masked row in every batch, the effect of masked rows cannot depend on the data either.
    features = F.pad(features, (0, 0, 0, 1), value=torch.nan)
    factors = _gradient_factors(layers, features, F.pad(targets, (0, 1)))
    squares = torch.stack([a.square().sum(1) * b.square().sum(1) for a, b in factors]).sum(0)
    weights = (max_grad_norm / squares.sqrt()).clamp(max=1)
    if sample_weight is not None:
        weights = weights * F.pad(sample_weight, (0, 1))
    finite = squares.float().isfinite()[:, None]
    sums = (
        torch.where(finite, weights[:, None] * slopes, 0).T @ torch.where(finite, inputs, 0)
        for slopes, inputs in factors
    )
    return tuple(total.view_as(p) for total, p in zip(sums, layers.parameters(), strict=True))


def _gradient_factors(
    layers: nn.Module, features: Tensor, targets: Tensor
) -> list[tuple[Tensor, Tensor]]:
    """Return each parameter's output gradients and inputs in float64, each (batch_size, dim).

    A sample's rows do not depend on the other samples in any bit; see :mod:`fedkd.models.rowwise`.
    """
    calls: list[tuple[nn.Linear, Tensor, Tensor]] = []

    def record(layer: nn.Linear, inputs: tuple[Tensor, ...], output: Tensor) -> None:
        calls.append((layer, inputs[0].detach().double(), output))

    with ExitStack() as hooks, RowwiseLinear():
        for module in layers.modules():
            if isinstance(module, nn.Linear):
                hooks.enter_context(module.register_forward_hook(record))
        logits = layers(features.detach().requires_grad_())
    loss = F.cross_entropy(logits, targets, reduction="sum")
    gradients = torch.autograd.grad(loss, [output for _, _, output in calls])
    factors = []
    for (layer, inputs, _), gradient in zip(calls, gradients, strict=True):
        factors.append((gradient.double(), inputs))
        if layer.bias is not None:
            factors.append((gradient.double(), inputs.new_ones(len(inputs), 1)))
    return factors
