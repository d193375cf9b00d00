"""A plugin whose statistic has a parameter, and a shape that wrongly depends on the data."""

from typing import Literal

import numpy as np

from fedkd.federation.releases import Statistic


class Mentions(Statistic):
    name: Literal["mentions"] = "mentions"

    reveals = "number of private samples that mention a word"
    protected_by = frozenset({None, "noisy-sums"})
    parameter_names = ("word",)

    def shapes(self, query):
        return {"counts": (2,)}

    def sensitivity(self, query):
        return 1

    def compute(self, data, query):
        word = query.parameters.get("word", "great")
        # The bug: there is no `minlength`, so the array is too short unless the word occurs.
        return {"counts": np.bincount([word in text.split() for text in data.inputs])}
