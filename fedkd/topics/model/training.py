"""Train topic networks by stochastic variational inference."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedkd._utils.arrays import Int64Array
from fedkd._utils.progress import Progress
from fedkd.errors import DataError, ModelError
from fedkd.models.determinism import fork_rng
from fedkd.models.training.checkpoints import Checkpoint
from fedkd.topics.model.inputs import DocumentInputs, SparseBowBatch
from fedkd.topics.model.network import (
    ForwardOutput,
    TopicNetwork,
    check_documents,
    reconstruction_loss,
    use_network,
)
from fedkd.topics.model.settings import TrainingSettings

LossTerms = dict[str, Tensor]
ADAM_BETAS = (0.99, 0.99)  # As in the original implementation.
Objective = Callable[
    [TopicNetwork, ForwardOutput, SparseBowBatch, Tensor], tuple[Tensor, LossTerms]
]
TrainingHistory = list[dict[str, float]]


def negative_elbo(
    network: TopicNetwork, output: ForwardOutput, bags: SparseBowBatch, indices: Tensor
) -> tuple[Tensor, LossTerms]:
    """Return the negative ELBO summed over the batch, and its reconstruction and KL terms.

    See Srivastava & Sutton (2017), equation 3.

    Args:
        network: The topic model being trained.
        output: Its forward pass on the batch.
        bags: Word counts of the batch, shape (batch_size, vocab_size).
        indices: Document indices of the batch, shape (batch_size,). Only other objectives use them.
    """
    reconstruction = reconstruction_loss(output.logits, bags)
    kl = network.kl(output.mean, output.log_variance)
    return reconstruction + kl, {"reconstruction": reconstruction, "kl": kl}


def train_network(
    network: TopicNetwork,
    documents: DocumentInputs,
    settings: TrainingSettings,
    *,
    seed: int,
    objective: Objective = negative_elbo,
    progress: str | None = None,
) -> TrainingHistory:
    """Train a network in place, switch it to eval mode and return each epoch's mean loss terms.

    The last incomplete batch of each shuffled epoch is dropped because its batch norm statistics
    would be noisy. Inside ``checkpointing``, training is resumable.

    Args:
        network: New or pretrained network.
        documents: Training documents.
        settings: Training hyperparameters.
        seed: Random seed for shuffling, dropout and posterior sampling.
        objective: Maps the network, its output, the word counts and the document indices of a batch
            to the summed loss and its terms.
        progress: Title of the progress bar.

    Raises:
        DataError: If there are fewer than two documents.
        ModelError: If the input dimensions do not match the network or the loss is not finite.
    """
    check_documents(network, documents)
    if len(documents) < 2:
        raise DataError("Training a topic model needs at least 2 documents.", key="documents")
    count = len(documents)
    batch = min(settings.batch_size, count)
    size = count - count % batch
    epochs = max(settings.epochs, math.ceil(settings.min_steps * batch / size))
    rng = np.random.default_rng(seed)
    with use_network(network) as device, fork_rng(seed, device), Progress(progress, epochs) as bar:
        rate = settings.learning_rate
        fused = device.type in ("cpu", "cuda", "mps")
        optimizer = torch.optim.Adam(network.parameters(), rate, ADAM_BETAS, fused=fused)
        name = progress, type(network), network.config, settings, seed, count
        checkpoint = Checkpoint(name, network, optimizer)
        initial: Any = [], rng.bit_generator.state
        history, rng.bit_generator.state = checkpoint.restore(initial)
        bar.advance(len(history))
        for _ in range(len(history), epochs):
            order = rng.permutation(count)[:size].reshape(-1, batch)
            history.append(_train_epoch(network, documents, order, objective, optimizer))
            bar.advance()
            checkpoint.save((history, rng.bit_generator.state))
    network.eval()
    return list(history)


def _train_epoch(
    network: TopicNetwork,
    documents: DocumentInputs,
    order: Int64Array,
    objective: Objective,
    optimizer: torch.optim.Optimizer,
) -> dict[str, float]:
    """Take a step for each row of document indices in ``order``; return the mean loss terms."""
    like = network.train().first_bias
    sums: dict[str, Tensor] = {}
    batches = documents.select(order.ravel()).batches(order.shape[1], like.dtype, like.device)
    for indices, (_, bags, vectors) in zip(torch.from_numpy(order), batches, strict=True):
        loss, terms = objective(network, network(bags, vectors), bags, indices)
        optimizer.zero_grad()
        torch.autograd.backward(loss)
        optimizer.step()
        for name, value in terms.items():
            sums[name] = sums.get(name, 0) + value.detach()
    means = {name: float(value) / order.size for name, value in sums.items()}
    if not np.isfinite(list(means.values())).all():
        message = f"Training diverged, with loss terms {means}."
        raise ModelError(message, code="diverged", hint="Lower `learning_rate`.")
    return means
