"""Steps in whitened coordinates, with which a table network needs a third as many as with Adam.

Adam ignores that a layer's inputs are correlated. Their second moments change little in a short
fit, so they are estimated once, and each gradient is multiplied by their inverse (Benzing, 2022).
Each unit's step is then scaled so that it changes the unit's output by about the learning rate.

Only anchored rounds take such steps. A model that learns from labels alone overfits with them: on
200 rows, its log loss was up to ten times that with Adam.
"""

from contextlib import ExitStack
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from fedkd._utils.arrays import Int64Array
from fedkd.models.base import Classifier, TrainableModel
from fedkd.models.featurized import ModelInputs
from fedkd.models.frozen_features import FeatureClassifier
from fedkd.models.head import capture_inputs
from fedkd.models.training.optimizer import Optimizer

PACE = 3  # the number of Adam's steps that one of these replaces
# Of a layer. Whitening costs their square, so with more, a step would take as long as three.
MAX_INPUTS = 768
NUM_ROWS = 768  # that estimate the moments
MOMENTUM = 0.5
RIDGE = 0.5  # of the inputs' mean variance. It keeps a rare category from fitting noisy labels.
MIN_RARE_RIDGE = 0.1  # of that, for an input that hardly varies
JITTER = 1e-5  # of an input's second moment, in case it is constant like that of the bias
ADAMW_KEYS = ("learning_rate", "weight_decay", "batch_size", "max_steps")


def has_default_steps(settings: TrainableModel) -> bool:
    """Return whether these are a table network's settings, in which nobody has tuned AdamW."""
    return settings.has_linear_path and not settings.changed_keys(ADAMW_KEYS)


def can_whiten(classifier: Classifier) -> bool:
    """Return whether a network is narrow enough, and has no wrapper with further parameters."""
    is_narrow = all(x.in_features <= MAX_INPUTS for x in _linear_layers(classifier.module))
    return is_narrow and isinstance(classifier, FeatureClassifier)


class WhitenedSGD(Optimizer):
    """Normalized SGD with momentum on whitened inputs, for a network of linear layers.

    Args:
        classifier: The classifier to update in place.
        inputs: The featurized dataset.
        indices: The samples that it trains on, shape (num_train,).
        learning_rate: The root mean square change of a unit's output in a step.
        ridge: What is added to each input's second moment, relative to their mean variance.
        favors_rare_inputs: Whether those get a smaller ridge, as soft labels have little noise.
    """

    @torch.no_grad()
    def __init__(
        self,
        classifier: Classifier,
        inputs: ModelInputs,
        indices: Int64Array,
        *,
        learning_rate: float,
        ridge: float = RIDGE,
        favors_rare_inputs: bool = False,
    ) -> None:
        super().__init__(classifier.module, learning_rate, weight_decay=0.0)
        self._layers = _linear_layers(classifier.module)
        count = min(len(indices), NUM_ROWS)
        with ExitStack() as stack:
            captured = [stack.enter_context(capture_inputs(layer)) for layer in self._layers]
            classifier.logits(inputs, indices[np.arange(count) * len(indices) // count])
        self._inverses = [
            _inverse_moments(values, ridge, favors_rare_inputs=favors_rare_inputs)
            for (values,) in captured
        ]
        self._num_steps = 0
        self._velocities = [torch.zeros(x.out_features, x.in_features + 1) for x in self._layers]
        self._mean_squares = [torch.zeros(layer.out_features, 1) for layer in self._layers]

    def state_dict(self) -> tuple[Any, ...]:
        """Return the state for a checkpoint. A resumed fit estimates the same moments again."""
        return self._learning_rate, self._num_steps, self._velocities, self._mean_squares

    def load_state_dict(self, state: tuple[Any, ...]) -> None:
        """Restore the result of :meth:`state_dict`."""
        self._learning_rate, self._num_steps, self._velocities, self._mean_squares = state

    @torch.no_grad()
    def step(self) -> None:
        """Update all layers."""
        self._num_steps += 1
        rate = self._learning_rate / (1 - MOMENTUM**self._num_steps)
        parts = zip(self._layers, self._inverses, self._velocities, self._mean_squares, strict=True)
        for layer, inverse, velocity, mean_squares in parts:
            weight, bias = layer.weight, layer.bias
            assert weight.grad is not None and bias.grad is not None
            gradient = torch.column_stack([weight.grad, bias.grad])
            direction = gradient @ inverse
            # This is the mean square by which the direction changes each unit's output.
            squares = gradient.mul_(direction).sum(dim=1, keepdim=True)
            mean_squares.lerp_(squares, 1 / self._num_steps)
            velocity.lerp_(direction, 1 - MOMENTUM)
            update = velocity * mean_squares.clamp(min=torch.finfo().tiny).rsqrt_()
            weight.sub_(update[:, :-1], alpha=rate)
            bias.sub_(update[:, -1], alpha=rate)


def _linear_layers(module: nn.Module) -> list[nn.Linear]:
    return [layer for layer in module.modules() if isinstance(layer, nn.Linear)]


def _inverse_moments(values: Tensor, ridge: float, *, favors_rare_inputs: bool) -> Tensor:
    """Invert the damped second moments of a layer's inputs and of its bias's constant input.

    Values that are not finite give such a result instead of an error. That counts as divergence,
    which a deployed client hides.

    Args:
        values: The inputs, shape (num_rows, dim).
        ridge: See :class:`WhitenedSGD`.
        favors_rare_inputs: See :class:`WhitenedSGD`.

    Returns:
        Shape (dim + 1, dim + 1).
    """
    padded = nn.functional.pad(values, (0, 1), value=1.0)
    moments = (padded.T @ padded).double() / len(values)
    squares = moments.diagonal()[:-1]
    variances = (squares - moments[-1, :-1].square()).clamp(min=0)
    scale = variances.mean() + 1e-12
    if favors_rare_inputs:
        scale = (scale * variances).sqrt().clamp(min=MIN_RARE_RIDGE * scale)
    squares += ridge * scale + JITTER * squares
    factor, error = torch.linalg.cholesky_ex(moments)
    if error:
        return torch.full(moments.shape, torch.nan)
    return torch.cholesky_inverse(factor).float()
