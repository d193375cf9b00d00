"""Extraction of a classifier's penultimate-layer embeddings and output weights."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import numpy as np
import torch
from torch import Tensor, nn

from fedkd._utils.arrays import Float32Array, Float64Array, Int64Array
from fedkd.errors import ModelError
from fedkd.models.base import Classifier
from fedkd.models.inputs import Inputs, as_indices, eval_batches
from fedkd.models.subclass_head import MarginalizedClassifier
from fedkd.training.trainer import as_inputs, autocast, evaluating


def last_layer(classifier: Classifier) -> nn.Linear:
    """Return the linear output layer of a classifier.

    Raises:
        ModelError: If the model has no embeddings, such as a linear bag-of-words model.
    """
    if isinstance(classifier, MarginalizedClassifier):
        return last_layer(classifier.inner)
    # Transformers may register the head before the backbone, so exclude the backbone by name.
    prefix = f"{getattr(classifier.module, 'base_model_prefix', '')}."
    named = classifier.module.named_modules()
    layers = [m for name, m in named if isinstance(m, nn.Linear) and not name.startswith(prefix)]
    if not layers or layers[-1].out_features != classifier.num_classes:
        message = "Embeddings require a hidden layer. Set $key to a positive value such as 64."
        raise ModelError(message, key="model.hidden_size", value=0)
    return layers[-1]


@contextmanager
def capture_inputs(layer: nn.Module) -> Iterator[list[Tensor]]:
    """Record the input of ``layer`` on each forward pass while the context is active."""
    captured: list[Tensor] = []
    handle = layer.register_forward_pre_hook(lambda _, inputs: captured.append(inputs[0]))
    try:
        yield captured
    finally:
        handle.remove()


def pool_features(features: Tensor, inputs: Inputs, indices: Tensor | Int64Array) -> Tensor:
    """Reduce the captured inputs of an output layer to shape (batch_size, dim).

    Causal models apply their head to every token, so the last non-padding token is selected.
    """
    if features.ndim == 2 or inputs.lengths is None:
        return features
    last = torch.from_numpy(np.maximum(inputs.lengths[as_indices(indices)], 1) - 1)
    return features[torch.arange(len(features)), last.to(features.device)]


def embed(classifier: Classifier, texts: Inputs | Sequence[str]) -> Float32Array:
    """Return penultimate-layer embeddings in float32, shape (num_texts, dim)."""
    inputs = as_inputs(classifier, texts)
    layer = last_layer(classifier)
    vectors = np.empty((len(inputs), layer.in_features), np.float32)
    with evaluating(classifier) as size, autocast(classifier), capture_inputs(layer) as features:
        for batch in eval_batches(np.arange(len(inputs)), inputs.lengths, size):
            classifier.logits(inputs, batch)
            vectors[batch] = pool_features(features.pop(), inputs, batch).float().cpu().numpy()
    return vectors


def head_weights(classifier: Classifier) -> Float64Array:
    """Return the output layer's weights, shape (num_classes, dim). They never leave the client."""
    return last_layer(classifier).weight.detach().cpu().double().numpy()
