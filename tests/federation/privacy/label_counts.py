"""A plugin that adds a statistic. ``examples/plugins/count_statistic.py`` is a shorter version."""

from typing import Literal

import numpy as np

from fedkd.federation.releases import Statistic


class LabelCounts(Statistic):
    name: Literal["label_counts"] = "label_counts"

    reveals = "number of private samples per class and per text length"
    protected_by = frozenset({None, "noisy-sums"})

    def shapes(self, query):
        return {"classes": (query.num_classes,), "lengths": (2, 200)}

    def sensitivity(self, query):
        return 2**0.5  # A record changes one count in each array.

    def compute(self, data, query):
        lengths = np.minimum([len(text) for text in data.inputs], 399)
        return {
            "classes": np.bincount(data.labels, minlength=query.num_classes),
            "lengths": np.bincount(lengths, minlength=400).reshape(2, 200),
        }
