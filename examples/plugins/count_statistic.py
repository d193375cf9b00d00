"""A statistic. Select it with ``privacy.statistics = [{ name = "class_counts" }]``.

The run saves its total as ``statistics/class_counts.npz``.
"""

from typing import Literal

import numpy as np

from fedkd.federation.releases import Statistic


class ClassCounts(Statistic):
    """The number of training samples in each class."""

    name: Literal["class_counts"] = "class_counts"
    reveals = "number of private samples per class"
    protected_by = frozenset({None, "noisy-sums"})  # Without None, it is never sent exactly.

    def shapes(self, query):
        """Declare the arrays, from public facts alone."""
        return {"counts": (query.num_classes,)}

    def sensitivity(self, query):
        """Return the L2 sensitivity, on which the privacy guarantee rests."""
        return 1  # Adding or removing a record changes one count by 1.

    def compute(self, data, query):
        """Count at a client. Without ``minlength``, the shape would reveal a missing class."""
        return {"counts": np.bincount(data.labels, minlength=query.num_classes)}
