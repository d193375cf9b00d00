"""A custom mechanism that post-processes predictions without a privacy guarantee."""

from typing import Literal

import numpy as np

from fedkd.federation.privacy.mechanisms.base import Mechanism


class HardLabels(Mechanism):
    name: Literal["hard-labels"] = "hard-labels"

    protection = "heuristic"
    description = "reduced to hard labels"

    def apply(self, probs, stream):
        return np.eye(probs.shape[1])[probs.argmax(axis=1)]
