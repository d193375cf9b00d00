"""FedProto (Tan et al., 2022, Algorithm 1).

Each client keeps its own model, and shares only its mean embedding of each class. In the next
round, its embeddings are pulled toward the mean of these prototypes. As in the authors' code, that
mean is unweighted and the distance is each sample's mean squared error. Unlike there, the saved
models predict with their output layer, not with the nearest prototype. See docs/algorithms.md.
"""

from typing import Literal

import numpy as np
import torch
from pydantic import Field

from fedkd.algorithms import Algorithm, Batch, Facts, Federation, Input, Site, Step, Sums

MAX_NORM = 1000  # of a prototype, which bounds the integers that a client sends
PRECISION = 2**-8


class FedProto(Algorithm):
    """Share per-class mean embeddings, which the paper calls prototypes."""

    name: Literal["fedproto"] = "fedproto"
    dim: int = Field(ge=1, le=4096, description="Input size of every client's output layer.")
    rounds: int = Field(10, ge=1, le=1000, description="Number of rounds.")
    epochs: int = Field(5, ge=1, le=100, description="Local epochs per round.")
    weight: float = Field(1.0, ge=0, description="Weight λ of the distance to the prototypes.")

    def shapes(self, facts: Facts):
        """The sum of the clients' prototypes of each class, and the number of those clients."""
        return {"prototypes": (facts.num_classes, self.dim), "clients": (facts.num_classes,)}

    def schedule(self, facts: Facts):
        """In each round, a client gets the last total, trains, and releases its prototypes."""
        for index in range(1, self.rounds + 1):
            yield Step(
                "mean_embeddings",
                index,
                self.train,
                Sums(self.shapes(facts), max_norm=MAX_NORM + 1, precision=PRECISION),
                reveals="which classes the client has, and its model's mean embedding of each. "
                "The mean of a small class can reveal a person",
                inputs={"total": Input("total", index, self.shapes(facts))},
                keeps_state=True,
                trains=True,
            )

    def train(self, site: Site, total):
        """Client step: learn from the labels and from the global prototypes."""
        targets = torch.tensor(global_prototypes(total))
        is_known = torch.tensor(total["clients"] > 0)

        def prototype_loss(batch: Batch):
            if (dim := batch.features.shape[1]) != self.dim:
                raise ValueError(f"`algorithm.dim` is {self.dim}, but the embeddings have {dim}.")
            errors = (batch.features - targets.to(batch.features)[batch.labels]).square()
            return self.weight * (errors * is_known.to(errors)[batch.labels, None]).mean()

        site.model.train(self.epochs, prototype_loss)
        embeddings = site.model.embeddings()
        own = {name: np.zeros_like(array) for name, array in total.items()}
        for label in np.unique(site.model.labels):
            mean = embeddings[site.model.labels == label].mean(axis=0)
            own["prototypes"][label] = mean / max(1, np.linalg.norm(mean) / MAX_NORM)
            own["clients"][label] = 1
        return own

    def run(self, federation: Federation):
        """Server: add the clients' prototypes, and send the total back."""
        total = {name: np.zeros(shape) for name, shape in self.shapes(federation.facts).items()}
        for index in range(1, self.rounds + 1):
            federation.send("total", index, total)
            summed = federation.sum("mean_embeddings", index)
            total = {name: summed[name] for name in total}
        return {"prototypes": global_prototypes(total)}


def global_prototypes(total):
    """Average each class's prototypes over the clients that have it, shape (num_classes, dim)."""
    return total["prototypes"] / total["clients"].clip(min=1)[:, None]
