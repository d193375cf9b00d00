"""Federated distillation (FD; Jeong et al., 2018, Algorithm 1), without its data augmentation.

Each client keeps its own model, and shares only its mean prediction for each class. The mean of the
other clients' predictions is its teacher in the next round. See docs/extending.md.
"""

from collections.abc import Iterator, Mapping
from typing import Any, Literal

import numpy as np
import torch
from pydantic import Field
from scipy.special import softmax
from torch.nn import functional

from fedkd.algorithms import Batch, Facts, Federation, Input, MultiRound, Site, Step, Sums


class FD(MultiRound):
    """Share per-class mean predictions, which the paper calls logit vectors."""

    # The coordinator chooses these values, so bound those that cost a client time.
    name: Literal["fd"] = "fd"
    rounds: int = Field(10, ge=1, le=5000, description="Number of rounds.")
    epochs: int = Field(5, ge=1, le=100, description="Local epochs per round.")
    weight: float = Field(1.0, ge=0, le=100, description="Weight γ of the distillation loss.")

    def schedule(self, facts: Facts) -> Iterator[Step]:
        """In each round, a client gets the last total, trains, and releases its class means."""
        shapes = {"means": (facts.num_classes, facts.num_classes)}
        total_shapes = {**shapes, "is_included": (1,)}
        for index in range(1, self.rounds + 1):
            total = Input("total", index, total_shapes, per_client=not facts.secure_aggregation)
            yield Step(
                "class_means",
                index,
                self.train,
                Sums(shapes, max_norm=1),  # A sample adds at most one row of probabilities.
                reveals="which classes the client has, and its model's mean prediction for each. "
                "The mean of a small class can reveal a person",
                inputs={"total": total},
                keeps_state=True,
                trains=True,
                epochs=self.epochs,
            )

    def train(self, site: Site, total: Mapping[str, Any]) -> dict[str, Any]:
        """Client step: learn from the labels and from the other clients' means."""
        own_file = site.state_dir / "means.npy"
        # The total lacks this client's means if it missed the last round, or its reply was lost.
        own = np.load(own_file) if total["is_included"][0] else 0
        others = (total["means"] - own).clip(min=0)
        # A row sums to the number of other clients with that class. Without any, it stays zero.
        teacher = torch.tensor(others / others.sum(axis=1, keepdims=True).clip(min=1))

        def distillation_loss(batch: Batch) -> torch.Tensor:
            targets = teacher.to(batch.logits)[batch.labels]
            return self.weight * functional.cross_entropy(batch.logits, targets)

        site.model.train(self.epochs, distillation_loss)
        probs = softmax(site.model.logits(), axis=1)
        means = np.zeros_like(others)
        for label in np.unique(site.model.labels):
            means[label] = probs[site.model.labels == label].mean(axis=0)
        np.save(own_file, means)
        return {"means": means}

    def run(self, federation: Federation) -> dict[str, Any]:
        """Server: add the clients' means, and send the total back."""
        num_classes = federation.facts.num_classes
        total = np.zeros((num_classes, num_classes))
        included: set[str] = set()
        for index in range(1, self.rounds + 1):
            clients = self.sample_clients(federation, index)
            if federation.facts.secure_aggregation:  # A client that misses a sum cannot return.
                federation.send("total", index, {"means": total, "is_included": [index > 1]})
            else:
                for client in clients:
                    value = {"means": total, "is_included": [client in included]}
                    federation.send("total", index, value, to=client)
            summed = federation.sum("class_means", index, clients)
            total = summed["means"]
            included = set(summed.clients)
        return {"class_means": total / total.sum(axis=1, keepdims=True).clip(min=1)}
