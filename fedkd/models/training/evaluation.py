"""Forward passes of a PyTorch module in evaluation mode, in batches that fit in memory."""

from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np
import torch

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd.models.base import Classifier
from fedkd.models.featurized import ModelInputs, eval_batches, even_batches, prefetch, token_batches
from fedkd.models.hardware import autocast, compute_device, computing
from fedkd.models.prefetch import collect_rows
from fedkd.models.wrappers import classifier_option

EVAL_BATCH_SIZE = 256


def module_logits(
    classifier: Classifier, inputs: ModelInputs, batch_size: int | None
) -> Float64Array:
    """Return the logits of a classifier's module, shape (num_samples, num_classes)."""
    logits = np.empty((len(inputs), classifier.num_classes))
    with (
        evaluating(classifier, inputs, np.arange(len(inputs)), batch_size) as batches,
        autocast(classifier),
    ):
        collect_rows(((b, classifier.logits(inputs, b)) for b in prefetch(inputs, batches)), logits)
    return logits


@contextmanager
def evaluating(
    classifier: Classifier, inputs: ModelInputs, indices: Int64Array, batch_size: int | None = None
) -> Iterator[list[Int64Array]]:
    """Switch to evaluation mode without gradients, and yield ``indices`` divided into batches.

    Args:
        classifier: The classifier to evaluate.
        inputs: The featurized dataset.
        indices: The samples to evaluate, shape (num_selected,).
        batch_size: Samples per batch. By default, a transformer's texts are batched by tokens, and
            other classifiers may have an ``eval_batch_size``. A user's module never gets more than
            its ``max_batch_size``.
    """
    size = batch_size or classifier_option(classifier, "eval_batch_size")
    budget = classifier_option(classifier, "token_budget")
    limit = classifier_option(classifier, "max_batch_size")
    if limit:
        key = "model.batch_size"
        size = min(size or EVAL_BATCH_SIZE, limit)
        batches = even_batches(indices, size)
    elif batch_size or budget is None or inputs.lengths is None:
        # A model with a token budget has no key `eval_batch_size`, and validates in microbatches.
        key = "model.batch_size" if budget else "model.eval_batch_size"
        batches = eval_batches(indices, inputs.lengths, size or EVAL_BATCH_SIZE)
    else:
        key = "model.eval_batch_tokens"
        tokens = budget(int(inputs.lengths.max(initial=1)), compute_device(classifier))
        batches = token_batches(indices, inputs.lengths, tokens)
    classifier.module.eval()
    with computing(classifier, key if size else "model"), torch.no_grad():
        yield list(batches)
