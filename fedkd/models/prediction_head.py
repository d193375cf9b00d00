"""A second output layer, with which a model predicts although it trains with its own.

A saved model holds no code, so the rule must be linear in the penultimate features. It is saved as
the output layer itself. Loading, calibration and export therefore need not know about it.
"""

from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import ArrayLike
from torch import nn

from fedkd._utils.arrays import Float64Array
from fedkd.errors import ArgumentError

UNKNOWN_CLASS_MARGIN = 30.0  # in logits, which makes its probability less than 1e-13


class HeadWeights(NamedTuple):
    """The ``weight``, shape (num_classes, dim), and ``bias``, shape (num_classes,), of a layer."""

    weight: Float64Array
    bias: Float64Array


def nearest_prototype(prototypes: ArrayLike, is_known: ArrayLike | None = None) -> HeadWeights:
    """Return the linear layer that predicts the class of the nearest prototype.

    In −‖x − p‖² = 2pᵀx − ‖p‖² − ‖x‖², the last term is the same for all classes. The softmax of the
    negative squared distances is thus that of a linear layer (Snell et al., 2017, equation 8).

    Args:
        prototypes: One point per class, shape (num_classes, dim).
        is_known: Which classes have a prototype, shape (num_classes,). The others are never
            predicted. By default, all have one.

    Returns:
        The arguments of ``site.model.predict_with``: a weight of shape (num_classes, dim), and a
        bias of shape (num_classes,).

    Raises:
        ValueError: If the shapes do not match, or no class is known.

    Example:
        >>> weight, bias = nearest_prototype([[0.0], [4.0]])
        >>> (np.array([[1.9], [2.1]]) @ weight.T + bias).argmax(axis=1)
        array([0, 1])
    """
    points = np.array(prototypes, np.float64)
    if points.ndim != 2:
        message = "$key must have the shape (num_classes, dim), got $value."
        raise ArgumentError(message, key="prototypes", value=points.shape)
    known = np.ones(len(points), bool) if is_known is None else np.asarray(is_known, bool)
    if known.shape != (len(points),) or not known.any():
        message = f"$key must have {len(points)} values, of which at least one is true."
        raise ArgumentError(message, key="is_known")
    # No constant logit is below those of all samples, so stay behind a known class instead.
    points[~known] = points[known][0]
    return HeadWeights(2 * points, -np.square(points).sum(axis=1) - UNKNOWN_CLASS_MARGIN * ~known)


def swap_head(layer: nn.Linear, head: HeadWeights) -> HeadWeights:
    """Copy ``head`` into a layer with a bias, and return the values that it had before."""
    parameters = layer.weight.detach(), layer.bias.detach()
    previous = HeadWeights(*(parameter.cpu().double().numpy().copy() for parameter in parameters))
    for parameter, values in zip(parameters, head, strict=True):
        parameter.copy_(torch.tensor(values, dtype=parameter.dtype))
    return previous
