"""Zero-mean noise that hides small cells in statistics without DP."""

from __future__ import annotations

import hashlib
import secrets
from dataclasses import dataclass, field

import numpy as np
import scipy

from fedkd._utils.arrays import AnyArray, Float64Array

COUNT_NOISE = 1.5  # standard deviation, in people, of the noise in a released count
_KEY_BYTES = 32


@dataclass(frozen=True)
class Perturbation:
    """One client's source of noise for statistics without DP.

    The noise follows from a secret key and the exact values, as in the cell key method (Fraser and
    Wooton, 2005). Asking again thus gives the same answer, and averaging answers removes nothing.

    Attributes:
        key: Secret bytes, which a client keeps for as long as it keeps its data. By default, they
            are random. Anyone who knows them can test a guess of the exact values.
    """

    key: bytes = field(default_factory=lambda: secrets.token_bytes(_KEY_BYTES), repr=False)

    def normal(self, name: str, exact: AnyArray) -> Float64Array:
        """Return standard normal noise for an array.

        Args:
            name: What the values are. Equal values with different names get independent noise.
            exact: The values, of any shape. If one of them changes, all noise is new.

        Returns:
            Noise with the shape of ``exact``.

        Example:
            >>> source, counts = Perturbation(), np.array([3, 0])
            >>> bool((source.normal("sizes", counts) == source.normal("sizes", counts)).all())
            True
        """
        values = np.ascontiguousarray(exact, "<f8")
        parts = (self.key, name.encode(), values.tobytes())
        seed = b"".join(hashlib.sha256(part).digest() for part in parts)
        bits = np.frombuffer(hashlib.shake_256(seed).digest(4 * values.size), "<u4")
        return np.asarray(scipy.special.ndtri((bits + 0.5) / 2**32)).reshape(np.shape(exact))
