"""A single-process reference implementation of FedMD, the oracle for multi-round runs."""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional as F

from fedkd._utils.seeds import derive_seed, make_rng

FLOOR = 1e-6


@dataclass
class ReferenceClient:
    """A client's network and private dataset."""

    name: str
    network: nn.Module
    vectors: Tensor
    label: Tensor


def fedmd(
    clients: Sequence[ReferenceClient],
    public: Tensor,
    sent: Sequence[Tensor],
    *,
    seed: int,
    epochs: int,
    lr: float,
) -> None:
    """In each round, train every client on the consensus and then on its private data.

    Each training phase restores the weights with the lowest validation loss. ``sent`` holds the
    consensus that the run sent before each round. It must match ours up to float16 rounding, and is
    then used instead, because the direction of that rounding can depend on the CPU.
    """
    for round_index, consensus in enumerate(sent, start=1):
        with torch.no_grad():
            predictions = [torch.softmax(c.network(public).double(), 1).float() for c in clients]
        floored = [(probs + FLOOR) / (probs + FLOOR).sum(1, keepdim=True) for probs in predictions]
        torch.testing.assert_close(consensus, sum(floored) / len(clients), rtol=1e-3, atol=1e-7)
        for client in clients:
            round_seed = derive_seed(seed, client.name, round_index, "digest")
            teacher_seed = derive_seed(seed, client.name, 0, "teacher")
            fit(
                client.network,
                public,
                consensus,
                seeds=(round_seed, round_seed),
                epochs=epochs,
                lr=lr,
            )
            private = client.vectors, client.label
            fit(client.network, *private, seeds=(teacher_seed, round_seed), epochs=epochs, lr=lr)


def fit(
    network: nn.Module,
    vectors: Tensor,
    targets: Tensor,
    *,
    seeds: tuple[int, int],
    epochs: int,
    lr: float,
) -> None:
    """Train with AdamW and cosine decay. ``seeds`` set the validation split and the batch order."""
    count = len(vectors)
    order = make_rng(seeds[0], "", 0, "held-out rows").permutation(count)
    size = max(round(0.12 * count), 8)
    validation, train = np.sort(order[:size]), np.sort(order[size:])
    batches = make_rng(seeds[1], "", 0, "batches")
    optimizer = torch.optim.AdamW(network.parameters(), lr=lr, weight_decay=0.01)
    steps = epochs * math.ceil(len(train) / 64)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, steps)
    validation_loss: Callable[[], float] = lambda: float(  # noqa: E731
        F.cross_entropy(network(vectors[validation]), targets[validation]).detach()
    )
    best, best_state = validation_loss(), clone_state(network)
    for _ in range(epochs):
        shuffled = batches.permutation(train)
        for start in range(0, len(train), 64):
            batch = shuffled[start : start + 64]
            optimizer.zero_grad()
            F.cross_entropy(network(vectors[batch]), targets[batch]).backward()
            optimizer.step()
            schedule.step()
        if validation_loss() < best:
            best, best_state = validation_loss(), clone_state(network)
    network.load_state_dict(best_state)


def clone_state(network: nn.Module) -> dict[str, Tensor]:
    return {name: tensor.clone() for name, tensor in network.state_dict().items()}
