"""Training of a topic network by stochastic variational inference."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, field

import numpy as np
import torch
from torch import Tensor

from fedkd._utils.progress import Progress
from fedkd.errors import DataError, ModelError, expected
from fedkd.models.determinism import fork_rng
from fedkd.topics.model.inputs import DocumentInputs, SparseBowBatch
from fedkd.topics.model.network import (
    ForwardOutput,
    TopicNetwork,
    check_documents,
    reconstruction_loss,
)
from fedkd.topics.model.settings import TrainingSettings
from fedkd.training.trainer import train_val_split

LossTerms = dict[str, Tensor]
VALIDATION_FRACTION, EVAL_BATCH_SIZE = 0.1, 1024
Objective = Callable[
    [TopicNetwork, ForwardOutput, SparseBowBatch, Tensor], tuple[Tensor, LossTerms]
]
EpochCallback = Callable[[int, TopicNetwork], None]


@dataclass(frozen=True)
class TrainingHistory:
    """The terms of the loss, per document, of each epoch."""

    epochs: list[dict[str, float]] = field(default_factory=list)


def negative_elbo(
    network: TopicNetwork, output: ForwardOutput, bags: SparseBowBatch, indices: Tensor
) -> tuple[Tensor, LossTerms]:
    """Return reconstruction loss + KL(posterior ‖ prior), summed over the batch, and both terms.

    The objective of a topic model without a teacher (Srivastava & Sutton 2017, equation 3).

    Args:
        network: gives the prior.
        output: of its forward pass over the batch.
        bags: the documents to reconstruct.
        indices: their numbers in the training set, which a teacher's targets are found by; unused.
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
    on_epoch_start: EpochCallback | None = None,
    progress: str | None = None,
) -> TrainingHistory:
    """Train a network in place and leave it in eval mode.

    The documents that do not fill a batch sit out an epoch, another draw each time: batch norm over
    few documents is noise. With ``patience``, a tenth of the documents is held out, and the weights
    of the lowest negative ELBO on them are kept.

    Args:
        network: as built, or trained before.
        documents: what it reads and reconstructs.
        settings: epochs, batch size and step size.
        seed: of the order of documents, the dropout and the draws of z.
        objective: returns the loss of a batch, summed over its documents, and its terms; it gets
            the network, its output, the bags, and the rows of the batch in ``documents``.
        on_epoch_start: called with the epoch's number and the network before every epoch.
        progress: title of a progress bar.

    Raises:
        DataError: fewer than two documents.
        ModelError: the network was made for other documents, or the loss is not finite.
    """
    check_documents(network, documents)
    trained, stopping = np.arange(len(documents)), None
    if len(documents) < 2:
        raise DataError(expected("documents", len(documents), "be at least 2", "more documents"))
    if settings.patience is not None:
        trained, held_out = train_val_split(len(documents), VALIDATION_FRACTION, seed)
        stopping = _EarlyStopping(documents.select(held_out), settings.patience, seed)
    count, batch = len(trained), min(settings.batch_size, len(trained))
    size = count - count % batch
    epochs = max(settings.epochs, math.ceil(settings.min_steps * batch / size))
    generator = np.random.default_rng(seed)
    parameters = list(network.parameters())
    betas = settings.momentum, settings.momentum
    optimizer = torch.optim.Adam(parameters, lr=settings.learning_rate, betas=betas, fused=True)
    history = TrainingHistory()
    network.train()
    with fork_rng(seed), Progress(progress, epochs) as bar:
        for epoch in range(epochs):
            if on_epoch_start is not None:
                on_epoch_start(epoch, network)
                network.train()
            order = trained[generator.permutation(count)[:size]]
            rows = torch.from_numpy(order)
            sums: dict[str, Tensor] = {}
            for place, bags, vectors in documents.select(order).batches(batch, parameters[0].dtype):
                loss, terms = objective(network, network(bags, vectors), bags, rows[place])
                optimizer.zero_grad()
                torch.autograd.backward(loss)
                optimizer.step()
                for name, value in terms.items():
                    sums[name] = sums.get(name, 0) + value.detach()
            history.epochs.append({name: float(value) / size for name, value in sums.items()})
            if not np.isfinite(list(history.epochs[-1].values())).all():
                raise ModelError(
                    expected(
                        f"loss of epoch {epoch}",
                        history.epochs[-1],
                        "be finite",
                        "a smaller learning_rate",
                    )
                )
            bar.advance()
            if stopping is not None and stopping.ends_after(epoch, network):
                break
    if stopping is not None:
        network.load_state_dict(stopping.weights)
    network.eval()
    return history


@torch.no_grad()
def validation_loss(network: TopicNetwork, documents: DocumentInputs, seed: int) -> float:
    """Return the negative ELBO per document in eval mode; ``seed`` draws the latents."""
    network.eval()
    total = 0.0
    with fork_rng(seed):
        for rows, bags, vectors in documents.batches(EVAL_BATCH_SIZE, network.beta.dtype):
            numbers = torch.arange(rows.start, rows.stop)
            total += float(negative_elbo(network, network(bags, vectors), bags, numbers)[0])
    return total / len(documents)


@dataclass
class _EarlyStopping:
    """Keeps the weights of the lowest validation loss, for which latents are always drawn alike."""

    documents: DocumentInputs
    patience: int
    seed: int
    loss: float = math.inf
    epoch: int = 0
    weights: dict[str, Tensor] = field(default_factory=dict)

    def ends_after(self, epoch: int, network: TopicNetwork) -> bool:
        """Return whether the loss was no lower for ``patience`` epochs."""
        loss = validation_loss(network, self.documents, self.seed)
        network.train()
        if loss < self.loss or not self.weights:
            self.loss, self.epoch = loss, epoch
            self.weights = {name: value.clone() for name, value in network.state_dict().items()}
        return epoch - self.epoch >= self.patience
