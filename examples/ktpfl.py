"""KT-pFL (Zhang et al., 2021, Algorithm 1), with clients of equal weight. See docs/extending.md.

Each client learns from its own mixture of all clients' predictions, and the server learns the
coefficients. Unlike in the paper, each client's coefficients are normalized to sum to 1.
"""

from typing import Literal

import numpy as np
import torch
from pydantic import Field
from scipy.special import softmax

from fedkd.algorithms import Algorithm, Facts, Federation, Input, Predictions, Site, Step


class KTpFL(Algorithm):
    """Personalized knowledge transfer with a trained matrix of coefficients."""

    needs_queries = True

    name: Literal["ktpfl"] = "ktpfl"
    rounds: int = Field(10, ge=1, le=1000, description="Number of rounds.")
    epochs: int = Field(5, ge=1, le=100, description="Local epochs per round.")
    server_lr: float = Field(0.1, ge=0, description="Learning rate of the coefficients.")
    rho: float = Field(0.6, ge=0, description="Strength of the pull toward equal coefficients.")

    def schedule(self, facts: Facts):
        """In each round, a client predicts the queries, and learns from its own soft labels."""
        probs = Predictions(range(facts.num_queries))
        shapes = {"probs": (facts.num_queries, facts.num_classes)}
        options = {"keeps_state": True, "trains": True}
        reveals = "the predictions of the client's model for the queries"
        for index in range(1, self.rounds + 1):
            yield Step(
                "label", index, self.label, probs, reveals=reveals, individual=True, **options
            )
            inputs = {"mixture": Input("mixture", index, shapes, per_client=True)}
            yield Step("learn", index, self.learn, inputs=inputs, **options)

    def label(self, site: Site):
        """Client step: learn from the labels, and predict the queries."""
        site.model.train(self.epochs)
        return {"probs": softmax(site.model.logits(site.queries), axis=1)}

    def learn(self, site: Site, mixture):
        """Client step: learn from the personalized soft labels."""
        site.model.distill(site.queries, mixture["probs"], epochs=1)

    def run(self, federation: Federation):
        """Server: send each client its mixture, and move that toward the client's predictions."""
        size = len(federation.clients)
        coefficients = torch.full((size, size), 1 / size, dtype=torch.float64, requires_grad=True)
        optimizer = torch.optim.SGD([coefficients], self.server_lr)
        for index in range(1, self.rounds + 1):
            replies = federation.gather("label", index)
            present = [federation.clients.index(client) for client in replies]
            probs = torch.tensor(np.stack([own["probs"] for own in replies.values()])).clamp(1e-6)
            weights = coefficients[present][:, present]
            mixtures = torch.einsum("nm,mqc->nqc", weights / weights.sum(1, keepdim=True), probs)
            for client, mixture in zip(replies, mixtures.detach().numpy(), strict=True):
                federation.send("mixture", index, {"probs": mixture}, to=client)
            federation.sum("learn", index, among=list(replies))

            divergence = (mixtures * (mixtures / probs).log()).sum(dim=2).mean()
            optimizer.zero_grad()
            (divergence + self.rho * (coefficients - 1 / size).square().sum()).backward()
            optimizer.step()
            coefficients.detach().clamp_(min=1e-4)
        return {"coefficients": coefficients.detach().numpy()}
