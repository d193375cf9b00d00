"""Round a student's weights, so that the messages that carry it compress well.

Trained weights have random low bits, which no lossless compressor shrinks. Multiples of a power of
two end in zero bits instead. They are still ordinary float32 values, so neither the protocol nor
the saved files know about the rounding. On the texts and tables that were tried, downloads shrank
to between a quarter and four fifths, and accuracy changed by at most 0.003.
"""

import math

import numpy as np
import torch
from torch import Tensor

from fedkd.models.base import Classifier
from fedkd.models.bow.classifier import BowClassifier
from fedkd.models.featurized import ModelInputs, Subset
from fedkd.models.frozen_features import FeatureClassifier
from fedkd.models.training.trainer import predict_logits

# The grids to try, in steps per standard deviation. The first has an error of 2% of the weights'
# spread. A coarser one could erase what a round teaches about rare features, which few probes have.
RESOLUTIONS = (16, 32, 64, 128, 256)
MAX_LOGIT_ERROR = 0.01  # as a root mean square, so that probabilities change by about 1%
MAX_PROBES = 1000
MIN_WEIGHTS = 1024  # Rounding a smaller matrix would save next to nothing.


@torch.no_grad()
def round_weights(classifier: Classifier, inputs: ModelInputs) -> None:
    """Round large weight matrices in place, to the coarsest grid that preserves the logits.

    A grid can be too coarse for the small weights of a feature with large values. If even the
    finest one changes the logits by more than ``MAX_LOGIT_ERROR``, the weights stay exact. So do
    biases and buffers.

    This only applies to linear layers on frozen features. Other networks may be pretrained. A round
    changes their weights by less than a step of the grid, and ``inputs`` would not show what they
    forget.

    Args:
        classifier: A trained classifier.
        inputs: Featurized samples, on some of which the logits are compared.
    """
    if not isinstance(classifier, BowClassifier | FeatureClassifier):
        return
    parameters = classifier.module.parameters()
    exact = {p: p.clone() for p in parameters if p.ndim > 1 and p.numel() >= MIN_WEIGHTS}
    if not exact:
        return
    probes = Subset(inputs, np.arange(0, len(inputs), math.ceil(len(inputs) / MAX_PROBES)))
    expected = predict_logits(classifier, probes)
    for resolution in RESOLUTIONS:
        for parameter, weights in exact.items():
            parameter.copy_(_round_to_grid(weights, resolution))
        errors = predict_logits(classifier, probes) - expected
        if np.sqrt(np.square(errors).mean()) <= MAX_LOGIT_ERROR:
            return
    for parameter, weights in exact.items():
        parameter.copy_(weights)


def _round_to_grid(weights: Tensor, resolution: int) -> Tensor:
    """Round to multiples of the power of two nearest to the standard deviation / ``resolution``."""
    std = float(weights.std())
    if not 0 < std < math.inf:
        return weights
    step = 2.0 ** round(math.log2(std / resolution))
    return (weights / step).round_().mul_(step).add_(0.0)  # The sum turns -0 into 0.
