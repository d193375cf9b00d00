"""Estimate each class's share of all clients' people, with DP if the scenario sets a budget.

The step sees one record at a time and declares a bound, so the runtime can clip and add noise.
"""

from typing import Literal

import numpy as np

from fedkd.algorithms import Algorithm, ClippedSums, Facts, Federation, Record, Step


def count(record: Record):
    """Client step: return one record's term of the sum."""
    return {"counts": np.arange(record.facts.num_classes) == record.label}


class ClassShares(Algorithm):
    """A federated histogram of the labels."""

    name: Literal["class-shares"] = "class-shares"

    def schedule(self, facts: Facts):
        """Ask each client once."""
        counts = ClippedSums({"counts": (facts.num_classes,)}, max_norm=1)
        yield Step("count", 1, count, counts, reveals="the size of each class")

    def run(self, federation: Federation):
        """Server: normalize the total, in which noise can make a count negative."""
        total = federation.sum("count", 1)
        counts = total["counts"].clip(min=0)
        size = max(counts.sum(), 1)
        return {"shares": counts / size, "stddev": total.stddev / size}
