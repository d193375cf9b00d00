"""Extraction of a classifier's penultimate-layer embeddings and output weights."""

from collections.abc import Sequence
from typing import Any

from torch import nn

from fedkd._utils.arrays import Float32Array, Float64Array
from fedkd.errors import ModelError
from fedkd.models.base import Classifier
from fedkd.models.featurized import ModelInputs
from fedkd.models.head import output_layer
from fedkd.models.subclass_head import MarginalizedClassifier
from fedkd.models.training.trainer import as_inputs, layer_inputs


def last_layer(classifier: Classifier) -> nn.Linear:
    """Return the linear output layer of a classifier.

    Raises:
        ModelError: If the model has no embeddings, such as a linear bag-of-words model.
    """
    if isinstance(classifier, MarginalizedClassifier):
        return last_layer(classifier.inner)
    layer = output_layer(classifier.module)
    if layer is None or layer.out_features != classifier.num_classes:
        message = "Embeddings require a hidden layer. Set $key to a positive value such as 64."
        raise ModelError(message, key="model.hidden_size", value=0)
    return layer


def embed(classifier: Classifier, inputs: ModelInputs | Sequence[Any]) -> Float32Array:
    """Return penultimate-layer embeddings in float32, shape (num_samples, dim)."""
    return layer_inputs(classifier, as_inputs(classifier, inputs), last_layer(classifier))


def head_weights(classifier: Classifier) -> Float64Array:
    """Return the output layer's weights, shape (num_classes, dim). They never leave the client."""
    return last_layer(classifier).weight.detach().cpu().double().numpy()
