"""The plugin of compare-algorithms.toml: co-training on votes, after Abourayya et al. (2025)."""

from typing import Literal

import numpy as np
from pydantic import Field

from fedkd.algorithms import Facts, Federation, Input, MultiRound, Predictions, Site, Step


class CoTraining(MultiRound):
    """Clients vote on the class of each public sample, and learn from the shares of the votes."""

    needs_queries = True

    name: Literal["co-training"] = "co-training"
    epochs: int = Field(5, ge=1, le=100, description="Local epochs per round.")

    def schedule(self, facts: Facts):
        """In each round, a client gets any earlier votes, trains, and votes again."""
        shapes = {"shares": (facts.num_queries, facts.num_classes)}
        for index in range(1, self.rounds + 1):
            yield Step(
                "vote",
                index,
                self.vote,
                Predictions(range(facts.num_queries)),
                reveals="the class that the client's model predicts for each query",
                inputs={"last": Input("tally", index, shapes)} if index > 1 else {},
                keeps_state=True,
                trains=True,
            )

    def vote(self, site: Site, last=None):
        """Client step: learn from the last votes and from the labels, and classify the queries."""
        if last:
            site.model.distill(site.queries, last["shares"], self.epochs)
        site.model.train(self.epochs)
        classes = site.model.logits(site.queries).argmax(axis=1)
        return {"probs": np.eye(site.facts.num_classes)[classes]}

    def run(self, federation: Federation):
        """Server: count the votes, and send their shares back."""
        for index in range(1, self.rounds + 1):
            total = federation.sum("vote", index, self.sample_clients(federation, index))
            tally = {"shares": total["probs"] / len(total.clients)}
            if index < self.rounds:
                federation.send("tally", index + 1, tally)
        return tally
