"""A classifier's embeddings, which are what its last layer reads, and that layer's weights."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import numpy as np
import torch
from torch import Tensor, nn

from fedkd._utils.arrays import Float32Array, Float64Array, Int64Array
from fedkd.errors import ModelError, expected
from fedkd.models.base import Classifier
from fedkd.models.inputs import Inputs, as_indices, eval_batches
from fedkd.models.subclass_head import MarginalizedClassifier
from fedkd.training.trainer import EVAL_BATCH_SIZE, as_inputs


def last_layer(classifier: Classifier) -> nn.Linear:
    """Return the linear layer that makes the logits, in any kind of model.

    Raises :class:`ModelError` for a model without a layer before it, such as a linear bag of
    words, whose embedding would be the text itself.
    """
    if isinstance(classifier, MarginalizedClassifier):
        return last_layer(classifier.inner)
    # In transformers the head may stand before the body, whose layers have a name in common.
    body = f"{getattr(classifier.module, 'base_model_prefix', '')}."
    named = classifier.module.named_modules()
    layers = [m for name, m in named if isinstance(m, nn.Linear) and not name.startswith(body)]
    if not layers or layers[-1].out_features != classifier.num_classes:
        raise ModelError(
            expected("model.hidden_size", 0, "be > 0 for embeddings to be used", "hidden_size = 64")
        )
    return layers[-1]


@contextmanager
def capture_inputs(layer: nn.Module) -> Iterator[list[Tensor]]:
    """Collect what is fed to ``layer`` inside the block, one tensor (batch, D) a forward pass."""
    captured: list[Tensor] = []
    handle = layer.register_forward_pre_hook(lambda _, inputs: captured.append(inputs[0]))
    try:
        yield captured
    finally:
        handle.remove()


def pool_features(features: Tensor, inputs: Inputs, indices: Tensor | Int64Array) -> Tensor:
    """Return what the last layer makes the logits of, (batch, D).

    The head of a causal model reads every token, (batch, tokens, D); the last one's logits count.

    Args:
        features: captured before the last layer.
        inputs: the whole set, featurized.
        indices: numbers of the batch's rows, (batch,).
    """
    if features.ndim == 2 or inputs.lengths is None:
        return features
    last = torch.from_numpy(np.maximum(inputs.lengths[as_indices(indices)], 1) - 1)
    return features[torch.arange(len(features)), last.to(features.device)]


def embed(classifier: Classifier, texts: Inputs | Sequence[str]) -> Float32Array:
    """Return embeddings (texts, D) float32 in the order given.

    A bag of words' hidden layer, an encoder head's hidden layer or its standardized sentence
    vector, a transformer's pooled last layer.
    """
    inputs = as_inputs(classifier, texts)
    layer = last_layer(classifier)
    vectors = np.empty((len(inputs), layer.in_features), np.float32)
    classifier.module.eval()
    with torch.inference_mode(), capture_inputs(layer) as features:
        for rows in eval_batches(np.arange(len(inputs)), inputs.lengths, EVAL_BATCH_SIZE):
            classifier.logits(inputs, rows)
            vectors[rows] = pool_features(features.pop(), inputs, rows).float().cpu().numpy()
    return vectors


def head_weights(classifier: Classifier) -> Float64Array:
    """Return the last layer's weights (labels, D) float64; they never leave the client."""
    return last_layer(classifier).weight.detach().cpu().double().numpy()
