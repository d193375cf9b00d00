"""Deterministic post-processing of predictions, without a privacy guarantee.

In our measurements, hard labels do not hinder inference of a client's class distribution.
"""

from __future__ import annotations

from typing import Literal

import numpy as np

from fedkd._utils.arrays import Float64Array
from fedkd.federation.privacy.keystream import NoiseStream
from fedkd.federation.privacy.mechanisms.base import Mechanism


class Unprotected(Mechanism):
    """Release predictions unmodified, without a privacy guarantee."""

    name: Literal["none"] = "none"

    description = "unmodified"


class Argmax(Mechanism):
    """Release only the predicted class of each sample (hard labels)."""

    name: Literal["argmax"] = "argmax"

    protection = "heuristic"
    description = "reduced to hard labels"

    def apply(self, probs: Float64Array, stream: NoiseStream) -> Float64Array:
        """Return one-hot predictions, shape (num_samples, num_classes)."""
        return np.asarray(np.eye(probs.shape[1])[probs.argmax(axis=1)])
