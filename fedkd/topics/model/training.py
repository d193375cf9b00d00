"""Train topic networks by stochastic variational inference."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, field

import numpy as np
import torch
from torch import Tensor

from fedkd._utils.progress import Progress
from fedkd.errors import DataError, ModelError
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
ADAM_BETAS = (0.99, 0.99)  # As in the original implementation.
Objective = Callable[
    [TopicNetwork, ForwardOutput, SparseBowBatch, Tensor], tuple[Tensor, LossTerms]
]
EpochCallback = Callable[[int, TopicNetwork], None]
TrainingHistory = list[dict[str, float]]


def negative_elbo(
    network: TopicNetwork, output: ForwardOutput, bags: SparseBowBatch, indices: Tensor
) -> tuple[Tensor, LossTerms]:
    """Return the negative ELBO summed over the batch, and its reconstruction and KL terms.

    See Srivastava & Sutton (2017), equation 3. ``indices`` is only used by other objectives.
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
    """Train a network in place, switch it to eval mode and return each epoch's mean loss terms.

    The last incomplete batch of each shuffled epoch is dropped because its batch norm statistics
    would be noisy. With early stopping, 10% of the documents form a validation set, and the weights
    with the lowest validation loss are restored.

    Args:
        network: New or pretrained network.
        documents: Training documents.
        settings: Training hyperparameters.
        seed: Random seed for shuffling, dropout and posterior sampling.
        objective: Maps the network, its output, the word counts and the document indices of a batch
            to the summed loss and its terms.
        on_epoch_start: Called with the epoch index and the network before each epoch.
        progress: Title of the progress bar.

    Raises:
        DataError: If there are fewer than two documents.
        ModelError: If the input dimensions do not match the network or the loss is not finite.
    """
    check_documents(network, documents)
    train_indices, stopping = np.arange(len(documents)), None
    if len(documents) < 2:
        raise DataError("Training a topic model needs at least 2 documents.", key="documents")
    if settings.patience is not None:
        train_indices, val_indices = train_val_split(len(documents), VALIDATION_FRACTION, seed)
        stopping = _EarlyStopping(documents.select(val_indices), settings.patience, seed)
    count, batch = len(train_indices), min(settings.batch_size, len(train_indices))
    size = count - count % batch
    epochs = max(settings.epochs, math.ceil(settings.min_steps * batch / size))
    generator = np.random.default_rng(seed)
    parameters = list(network.parameters())
    optimizer = torch.optim.Adam(parameters, settings.learning_rate, ADAM_BETAS, fused=True)
    history: TrainingHistory = []
    network.train()
    with fork_rng(seed), Progress(progress, epochs) as bar:
        for epoch in range(epochs):
            if on_epoch_start is not None:
                on_epoch_start(epoch, network)
                network.train()
            order = train_indices[generator.permutation(count)[:size]]
            indices = torch.from_numpy(order)
            sums: dict[str, Tensor] = {}
            for span, bags, vectors in documents.select(order).batches(batch, parameters[0].dtype):
                loss, terms = objective(network, network(bags, vectors), bags, indices[span])
                optimizer.zero_grad()
                torch.autograd.backward(loss)
                optimizer.step()
                for name, value in terms.items():
                    sums[name] = sums.get(name, 0) + value.detach()
            history.append({name: float(value) / size for name, value in sums.items()})
            if not np.isfinite(list(history[-1].values())).all():
                raise ModelError(
                    f"Training diverged in epoch {epoch}, with loss terms {history[-1]}.",
                    code="diverged",
                    hint="Lower `learning_rate`.",
                )
            bar.advance()
            if stopping is not None and stopping.should_stop(epoch, network):
                break
    if stopping is not None:
        network.load_state_dict(stopping.weights)
    network.eval()
    return history


@torch.no_grad()
def validation_loss(network: TopicNetwork, documents: DocumentInputs, seed: int) -> float:
    """Return the mean negative ELBO per document in eval mode, sampling latents with ``seed``."""
    network.eval()
    total = 0.0
    with fork_rng(seed):
        for span, bags, vectors in documents.batches(EVAL_BATCH_SIZE, network.beta.dtype):
            indices = torch.arange(span.start, span.stop)
            total += float(negative_elbo(network, network(bags, vectors), bags, indices)[0])
    return total / len(documents)


@dataclass
class _EarlyStopping:
    """Track the topic model weights with the lowest validation loss, at a fixed sampling seed."""

    documents: DocumentInputs
    patience: int
    seed: int
    loss: float = math.inf
    epoch: int = 0
    weights: dict[str, Tensor] = field(default_factory=dict)

    def should_stop(self, epoch: int, network: TopicNetwork) -> bool:
        """Return whether the validation loss has not improved for ``patience`` epochs."""
        loss = validation_loss(network, self.documents, self.seed)
        network.train()
        if loss < self.loss or not self.weights:
            self.loss, self.epoch = loss, epoch
            self.weights = {name: value.clone() for name, value in network.state_dict().items()}
        return epoch - self.epoch >= self.patience
