"""Calibration of a trained classifier by changing its output layer.

The temperature (Guo et al., ICML 2017) and the intercepts are folded into the weights, so saved and
exported models need no extra step. :mod:`fedkd.calibration` fits them.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial

import numpy as np
import scipy
import torch
from torch import nn

from fedkd._utils.arrays import Float64Array, FloatArray, Int64Array, softmax
from fedkd.calibration.scaling import (
    LOG_TEMPERATURE_STD,
    MAX_TEMPERATURE,
    MIN_TEMPERATURE,
    Calibration,
)
from fedkd.calibration.shrinkage import Shrinkage
from fedkd.errors import ModelError
from fedkd.models.base import Classifier
from fedkd.models.bow.sparse_layer import SparseEmbeddingBag
from fedkd.models.combined import CombinedClassifier
from fedkd.models.featurized import ModelInputs
from fedkd.models.head import output_layer_among
from fedkd.models.modules.adapter import ModuleClassifier
from fedkd.models.output_layout import DEFAULT_LAYOUT, OutputLayout
from fedkd.models.subclass_head import MarginalizedClassifier
from fedkd.models.training import trainer

MIN_PROB = 1e-9
TOLERANCE = 0.02  # applies to the mean error, since single samples deviate more in bfloat16


def temper(probs: Float64Array, temperature: float) -> Float64Array:
    """Apply temperature scaling to probabilities of shape (num_samples, num_classes)."""
    return softmax(np.log(np.maximum(probs, MIN_PROB)) / temperature)


def estimate_temperature(probs: Float64Array, label: Int64Array | FloatArray) -> float:
    """Fit a temperature by minimizing the negative log-likelihood, regularized toward 1.

    Args:
        probs: Predictions on held-out samples, shape (num_samples, num_classes).
        label: Their class indices, shape (num_samples,), or soft labels shaped like ``probs``.
    """

    def loss(log_temperature: float) -> float:
        scaled = temper(probs, float(np.exp(log_temperature)))
        log_probs = np.log(np.maximum(scaled, MIN_PROB))
        if label.ndim == 2:
            nll = -(label * log_probs).sum()
        else:
            nll = -log_probs[np.arange(len(label)), label.astype(np.int64)].sum()
        return float(nll + (log_temperature / LOG_TEMPERATURE_STD) ** 2 / 2)

    bounds = (np.log(MIN_TEMPERATURE), np.log(MAX_TEMPERATURE))
    return float(np.exp(scipy.optimize.minimize_scalar(loss, bounds=bounds, method="bounded").x))


def calibrate(
    classifier: Classifier, inputs: ModelInputs, label: Int64Array | FloatArray
) -> tuple[Classifier, float]:
    """Calibrate a classifier by temperature scaling and return it with the fitted temperature.

    Args:
        classifier: The classifier, whose weights are modified in place.
        inputs: Featurized validation samples.
        label: Their labels, shape (num_samples,), or soft labels, (num_samples, num_classes).

    Raises:
        ModelError: If the output layer is not linear. The scaling is then undone.
    """
    probs = trainer.predict_proba(classifier, inputs)
    temperature = estimate_temperature(probs, label)
    return apply_calibration(classifier, Calibration(temperature), inputs, probs), temperature


def apply_calibration(
    classifier: Classifier, calibration: Calibration, inputs: ModelInputs, probs: Float64Array
) -> Classifier:
    """Fold a calibration into a classifier, and verify the result on some samples.

    Args:
        classifier: The classifier, whose weights are modified in place.
        calibration: The temperature and intercepts.
        inputs: Featurized samples.
        probs: The classifier's current predictions on them, shape (num_samples, num_classes).

    Raises:
        ModelError: If the output layer is not linear or lacks a bias. It is then restored.
    """
    fold = partial(fold_calibration, classifier, calibration)
    expected = calibration.apply(probs)
    return _verified(classifier, fold, inputs, expected, needs_bias=any(calibration.intercepts))


def apply_shrinkage(
    classifier: Classifier, shrinkage: Shrinkage, inputs: ModelInputs, probs: Float64Array
) -> Classifier:
    """Like :func:`apply_calibration`, for a map that mixes the logits of the classes.

    Args:
        classifier: A classifier with one output per class, whose weights are modified in place.
        shrinkage: The map.
        inputs: Featurized samples.
        probs: The classifier's current predictions on them, shape (num_samples, num_classes).
    """

    @torch.no_grad()
    def fold() -> Classifier:
        layer = _output_layer(classifier)
        if layer is not None and layer.bias is not None:
            matrix, intercepts = (torch.from_numpy(array).to(layer.bias) for array in shrinkage)
            by_feature = layer.weight.T if isinstance(layer, nn.Linear) else layer.weight
            by_feature.copy_(by_feature @ matrix)
            layer.bias.copy_(layer.bias @ matrix + intercepts)
        return classifier

    return _verified(classifier, fold, inputs, shrinkage.apply(probs), needs_bias=True)


def _verified(
    classifier: Classifier,
    fold: Callable[[], Classifier],
    inputs: ModelInputs,
    expected: Float64Array,
    *,
    needs_bias: bool,
) -> Classifier:
    """Change the output layer with ``fold``, and undo that unless it predicts as ``expected``."""
    layer = _output_layer(classifier)
    parameters = [] if layer is None else list(layer.parameters(recurse=False))
    originals = [parameter.detach().clone() for parameter in parameters]
    calibrated = fold()
    errors = np.abs(trainer.predict_proba(calibrated, inputs) - expected)
    lacks_bias = needs_bias and (layer is None or layer.bias is None)
    if lacks_bias or not errors.max(axis=1).mean() <= TOLERANCE:
        for parameter, original in zip(parameters, originals, strict=True):
            parameter.detach().copy_(original)
        raise ModelError(
            "The student ($value) cannot be calibrated, because it does not end in a trainable "
            "linear layer with a bias.",
            key="student",
            value=type(classifier).__name__,
            hint="Use another model, or set the method's `calibration` to 'none'.",
        )
    return calibrated


@torch.no_grad()
def fold_calibration(classifier: Classifier, calibration: Calibration) -> Classifier:
    """Change the output layer's parameters in place, unverified; return the classifier to use."""
    if isinstance(classifier, CombinedClassifier):  # Its logits are the mean of its parts'.
        fold_calibration(classifier.words, calibration)
        fold_calibration(classifier.head, calibration)
        return classifier
    layout = DEFAULT_LAYOUT
    if isinstance(classifier, MarginalizedClassifier):
        # Dividing both f and τ by T divides τ log Σ exp(f/τ) by T.
        layout = classifier.layout
        scaled = replace(layout, temperature=layout.temperature / calibration.temperature)
        classifier = replace(classifier, layout=scaled)
    layer = _output_layer(classifier)
    if layer is None:
        return classifier
    for weights in layer.parameters(recurse=False):
        weights.div_(calibration.temperature)
    if calibration.intercepts and layer.bias is not None:
        layer.bias.add_(_output_offsets(calibration.intercepts, layout).to(layer.bias))
    return classifier


def _output_layer(classifier: Classifier) -> nn.Linear | SparseEmbeddingBag | None:
    """Return the last layer that has as many outputs as the network, unless the user froze it."""
    if isinstance(classifier, MarginalizedClassifier):
        classifier = classifier.inner
    layers = [
        layer
        for layer in classifier.module.modules()
        if (isinstance(layer, nn.Linear) and layer.out_features == classifier.num_classes)
        or (isinstance(layer, SparseEmbeddingBag) and len(layer.bias) == classifier.num_classes)
    ]
    last = output_layer_among(layers)
    is_frozen = last is not None and not all(p.requires_grad for p in last.parameters())
    return None if is_frozen and isinstance(classifier, ModuleClassifier) else last


def _output_offsets(intercepts: tuple[float, ...], layout: OutputLayout) -> torch.Tensor:
    """Give each output the intercept of its class, shape (num_outputs,)."""
    by_class = torch.tensor(intercepts, dtype=torch.float64)
    return by_class.repeat_interleave(layout.num_subclasses).repeat(layout.num_heads)
