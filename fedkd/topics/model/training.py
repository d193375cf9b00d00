"""Train topic networks by stochastic variational inference."""

import math
from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedkd._utils.arrays import Float64Array
from fedkd._utils.progress import Progress
from fedkd.errors import ModelError
from fedkd.models.determinism import fork_rng
from fedkd.models.training.checkpoints import Checkpoint
from fedkd.topics.model.inputs import DocumentInputs, SparseBowBatch
from fedkd.topics.model.network import (
    ForwardOutput,
    TopicNetwork,
    build_network,
    reconstruction_loss,
    use_network,
)
from fedkd.topics.model.settings import NetworkSettings

ADAM_BETAS = (0.99, 0.99)  # As in the original implementation.
Objective = Callable[[TopicNetwork, ForwardOutput, SparseBowBatch, Tensor], Tensor]


def negative_elbo(
    network: TopicNetwork, output: ForwardOutput, bags: SparseBowBatch, indices: Tensor
) -> Tensor:
    """Return the negative ELBO, summed over the batch (Srivastava & Sutton, 2017, equation 3).

    Args:
        network: The topic model being trained.
        output: Its forward pass on the batch.
        bags: Word counts of the batch, shape (batch_size, vocab_size).
        indices: Document indices of the batch, shape (batch_size,). Only other objectives use them.
    """
    return reconstruction_loss(output.logits, bags) + network.kl(output.mean, output.log_variance)


def train_alone(
    settings: NetworkSettings, documents: DocumentInputs, seed: int, title: str
) -> TopicNetwork | None:
    """Train a network on documents alone. It only predicts the words that they contain.

    Args:
        settings: Architecture and training settings.
        documents: Training documents. Those without a word of the vocabulary are skipped.
        seed: Random seed for initialization and training.
        title: Title of the progress bar.

    Returns:
        The network in eval mode, or None if there are fewer documents or words than topics.
    """
    documents = documents.select(np.flatnonzero(documents.bags.sum(axis=1)))
    support = torch.from_numpy(documents.bags.sum(axis=0) > 0)
    if min(len(documents), int(support.sum())) < settings.num_topics:
        return None
    return train_network(settings, documents, seed, title, support=support)


def train_network(
    settings: NetworkSettings,
    documents: DocumentInputs,
    seed: int,
    title: str,
    *,
    objective: Objective = negative_elbo,
    support: Tensor | None = None,
    start: Float64Array | None = None,
) -> TopicNetwork:
    """Build and train a network, and return it in eval mode.

    The last incomplete batch of each shuffled epoch is dropped because its batch norm statistics
    would be noisy. Inside ``checkpointing``, training is resumable.

    Args:
        settings: Architecture and training settings.
        documents: At least two training documents.
        seed: Random seed for initialization, shuffling, dropout and posterior sampling.
        title: Title of the progress bar.
        objective: Maps the network, its output, the word counts and the document indices of a batch
            to the summed loss.
        support: Mask of the words that the model may predict, shape (vocab_size,). Defaults to all.
        start: Initial topics for :meth:`TopicNetwork.start_from`. They then need fewer steps.

    Raises:
        ModelError: If the loss is not finite.
    """
    count, vocab_size = documents.bags.shape
    dim = 0 if documents.embeddings is None else documents.embeddings.shape[1]
    network = build_network(settings.architecture(int(vocab_size), dim), seed)
    if start is not None:
        network.start_from(start)
        settings = settings.for_warm_start()
    if support is not None:
        network.restrict_vocabulary(support)
    batch_size = min(settings.batch_size, count)
    num_batches = count // batch_size
    epochs = max(settings.epochs, math.ceil(settings.min_steps / num_batches))
    rng = np.random.default_rng(seed)
    with use_network(network) as device, fork_rng(seed, device), Progress(title, epochs) as bar:
        fused = device.type in ("cpu", "cuda", "mps")
        optimizer = torch.optim.Adam(
            network.parameters(), settings.learning_rate, ADAM_BETAS, fused=fused
        )
        checkpoint = Checkpoint((title, network.config, settings, seed, count), network, optimizer)
        initial: Any = 0, rng.bit_generator.state
        finished, rng.bit_generator.state = checkpoint.restore(initial)
        bar.advance(finished)
        for epoch in range(finished, epochs):
            order = rng.permutation(count)[: num_batches * batch_size].reshape(-1, batch_size)
            _train_epoch(network, documents, torch.from_numpy(order), objective, optimizer)
            bar.advance()
            checkpoint.save((epoch + 1, rng.bit_generator.state))
    return network.eval()


def _train_epoch(
    network: TopicNetwork,
    documents: DocumentInputs,
    order: Tensor,
    objective: Objective,
    optimizer: torch.optim.Optimizer,
) -> None:
    """Take a step for each row of document indices in ``order``."""
    like = network.train().first_bias
    shuffled = documents.select(order.numpy().ravel())
    batches = shuffled.batches(order.shape[1], like.dtype, like.device)
    for indices, (bags, vectors) in zip(order, batches, strict=True):
        loss = objective(network, network(bags, vectors), bags, indices)
        optimizer.zero_grad()
        torch.autograd.backward(loss)
        optimizer.step()
    if not all(weights.isfinite().all() for weights in network.parameters()):
        message = "The training of a topic model diverged."
        raise ModelError(message, code="diverged", hint="Lower its `learning_rate`.")
