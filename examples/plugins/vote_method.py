"""A method in which each teacher votes. Select it with ``[[method]] name = "vote"``."""

from typing import Literal

import numpy as np

from fedkd.methods.base import Method, Targets, concat_chunks


class Vote(Method):
    """Use the weighted fraction of teacher votes for each class as soft labels."""

    name: Literal["vote"] = "vote"

    def build_targets(self, predictions, space):
        """Count the votes, a chunk of samples at a time, since all may not fit into memory.

        ``probs`` has the shape (num_samples, num_teachers, num_classes). ``weights`` has the shape
        (num_samples, num_teachers), and sums to 1 for each sample. In rounds, this turns combined
        soft labels into hard ones, which costs accuracy.
        """
        votes = (
            (weights[..., None] * np.eye(predictions.num_classes)[probs.argmax(axis=2)]).sum(axis=1)
            for probs, weights in self.iter_chunks(predictions)
        )
        return Targets(concat_chunks(votes))
