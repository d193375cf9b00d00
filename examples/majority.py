"""The shortest useful algorithm: the student learns from the clients' votes."""

import numpy as np

from fedkd.algorithms import Algorithm, Predictions, Step


class Majority(Algorithm):
    """Each client votes for one class per query."""

    name: str = "majority"
    student_source = "soft_labels"

    def schedule(self, facts):
        """Declare all that clients may release."""
        votes = Predictions(range(facts.num_queries))
        yield Step("vote", 1, self.vote, votes, reveals="its votes", keeps_state=True, trains=True)

    def vote(self, site):
        """Client step: train, and predict the queries."""
        site.model.train(epochs=20)
        logits = site.model.logits(site.queries)
        return {"probs": np.eye(logits.shape[1])[logits.argmax(axis=1)]}

    def run(self, federation):
        """Server: train the student on the summed votes."""
        federation.students.distill(federation.sum("vote", 1)["probs"])
