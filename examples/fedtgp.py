"""FedTGP (Zhang et al., 2024, Algorithm 1), with its own training loop. See docs/extending.md.

Clients share their mean embedding of each class, as in FedProto. Instead of averaging these, the
server trains global prototypes that keep a margin from the other classes, here in full batches.
"""

from typing import Literal

import numpy as np
import torch
from pydantic import Field
from torch import nn
from torch.nn import functional

from fedkd.algorithms import (
    Algorithm,
    Facts,
    Federation,
    Input,
    Site,
    Step,
    Sums,
    nearest_prototype,
)


class FedTGP(Algorithm):
    """Trainable global prototypes with an adaptive margin."""

    replaces_head = True

    name: Literal["fedtgp"] = "fedtgp"
    dim: int = Field(ge=1, le=4096, description="Input size of every client's output layer.")
    rounds: int = Field(10, ge=1, le=1000, description="Number of rounds.")
    epochs: int = Field(1, ge=1, le=100, description="Local epochs per round.")
    lr: float = Field(0.01, gt=0, description="Learning rate of SGD, on clients and server.")
    weight: float = Field(0.1, ge=0, description="Weight λ of the distance to the prototypes.")
    server_steps: int = Field(100, ge=1, description="Steps on the prototypes per round.")
    max_margin: float = Field(100.0, ge=0, description="Threshold τ of the margin.")

    def schedule(self, facts: Facts):
        """In each round, a client trains, releases its prototypes, and gets the global ones."""
        shapes = {"prototypes": (facts.num_classes, self.dim)}
        means = Sums({**shapes, "has_class": (facts.num_classes,)}, max_norm=1000, precision=2**-8)
        inputs = {}
        for index in range(1, self.rounds + 1):
            yield Step(
                "embed",
                index,
                self.train,
                means,
                reveals="which classes the client has, and its model's mean embedding of each",
                inputs=inputs,
                individual=True,
                keeps_state=True,
                trains=True,
            )
            inputs = {"shared": Input("shared", index, shapes)}
            yield Step("adopt", index, self.adopt, inputs=inputs, keeps_state=True)

    def train(self, site: Site, shared=None):
        """Client step: learn from the labels and from any global prototypes, with plain SGD."""
        model = site.model
        optimizer = torch.optim.SGD(model.module.parameters(), self.lr)
        for _ in range(self.epochs):
            for batch in model.batches():
                logits, features = model.forward(batch)
                loss = functional.cross_entropy(logits, batch.labels)
                if shared:
                    targets = features.new_tensor(shared["prototypes"])[batch.labels]
                    loss = loss + self.weight * functional.mse_loss(features, targets)
                optimizer.zero_grad()
                loss.backward()
                optimizer.step()
        one_hot = np.eye(site.facts.num_classes)[model.labels]
        counts = one_hot.sum(axis=0)
        means = one_hot.T @ model.embeddings() / counts.clip(min=1)[:, None]
        return {"prototypes": means, "has_class": counts > 0}

    def adopt(self, site: Site, shared):
        """Client step: predict the class of the nearest global prototype from now on."""
        site.model.predict_with(*nearest_prototype(shared["prototypes"]))

    def run(self, federation: Federation):
        """Server: train a network that maps each class to its global prototype."""
        classes = torch.arange(federation.facts.num_classes)
        torch.manual_seed(federation.seed)  # A resumed run must send the same prototypes.
        layers = nn.Linear(self.dim, self.dim), nn.ReLU(), nn.Linear(self.dim, self.dim)
        network = nn.Sequential(nn.Embedding(len(classes), self.dim), *layers)
        optimizer = torch.optim.SGD(network.parameters(), self.lr)
        for index in range(1, self.rounds + 1):
            replies = list(federation.gather("embed", index).values())
            has_class = torch.tensor(np.stack([own["has_class"] for own in replies])) > 0
            means = torch.tensor(np.stack([own["prototypes"] for own in replies]))[
                has_class
            ].float()
            labels = classes.expand_as(has_class)[has_class]
            margins = self.margin(means, labels) * functional.one_hot(labels, len(classes))
            for _ in range(self.server_steps):
                distances = torch.cdist(means, network(classes))
                optimizer.zero_grad()
                functional.cross_entropy(-distances - margins, labels).backward()
                optimizer.step()
            shared = {"prototypes": network(classes).detach().numpy()}
            federation.send("shared", index, shared)
            federation.sum("adopt", index)
        return shared

    def margin(self, means, labels):
        """Return the largest gap between a class's center and its nearest other one, up to τ."""
        centers = torch.stack([means[labels == label].mean(dim=0) for label in labels.unique()])
        gaps = torch.cdist(centers, centers).fill_diagonal_(torch.inf).amin(dim=1)
        return gaps.max().clamp(max=self.max_margin)
