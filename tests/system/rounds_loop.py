"""FedMD as a plain loop over networks in one process: what rounds are compared with."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional as F

from fedkd._utils.seeds import derive_seed, make_rng

FLOOR = 1e-6


@dataclass
class Member:
    """A client of the loop: its network on vectors, and its rows."""

    name: str
    network: nn.Module
    vectors: Tensor
    label: Tensor


def fedmd(
    members: Sequence[Member], public: Tensor, *, seed: int, rounds: int, epochs: int, rate: float
) -> None:
    """Let every member learn the mean answer to public rows, then its own rows again, each round.

    Of every training the weights with the lowest loss on held-out rows are kept.
    """
    for number in range(1, rounds):
        with torch.no_grad():
            answers = [torch.softmax(m.network(public).double(), 1).float() for m in members]
        floored = [(probs + FLOOR) / (probs + FLOOR).sum(1, keepdim=True) for probs in answers]
        consensus = (sum(floored) / len(members)).half().float()
        consensus /= consensus.sum(1, keepdim=True)
        for member in members:
            draw = derive_seed(seed, member.name, number, "digest")
            first = derive_seed(seed, member.name, 0, "teacher")
            fit(member.network, public, consensus, seeds=(draw, draw), epochs=epochs, rate=rate)
            own = member.vectors, member.label
            fit(member.network, *own, seeds=(first, draw), epochs=epochs, rate=rate)


def fit(
    network: nn.Module,
    vectors: Tensor,
    truth: Tensor,
    *,
    seeds: tuple[int, int],
    epochs: int,
    rate: float,
) -> None:
    """Train with AdamW on batches of 64; ``seeds`` draw the held-out rows and the batches."""
    count = len(vectors)
    order = make_rng(seeds[0], "", 0, "held-out rows").permutation(count)
    size = max(round(0.12 * count), 8)
    held_out, rows = np.sort(order[:size]), np.sort(order[size:])
    batches = make_rng(seeds[1], "", 0, "batches")
    optimizer = torch.optim.AdamW(network.parameters(), lr=rate, weight_decay=0.01)
    judge: Callable[[], float] = lambda: float(  # noqa: E731
        F.cross_entropy(network(vectors[held_out]), truth[held_out]).detach()
    )
    best, kept = judge(), copy(network)
    for _ in range(epochs):
        shuffled = batches.permutation(rows)
        for start in range(0, len(rows), 64):
            batch = shuffled[start : start + 64]
            optimizer.zero_grad()
            F.cross_entropy(network(vectors[batch]), truth[batch]).backward()
            optimizer.step()
        if judge() < best:
            best, kept = judge(), copy(network)
    network.load_state_dict(kept)


def copy(network: nn.Module) -> dict[str, Tensor]:
    return {name: tensor.clone() for name, tensor in network.state_dict().items()}
