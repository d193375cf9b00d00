"""Threshold secret sharing (Shamir, 1979) over GF(65537), vectorized over 16-bit words.

Flower's implementation takes most of a second per secret for 100 holders.

>>> shares = split_secret(b"secret", threshold=2, num_shares=3)
>>> reconstruct_secret({0: shares[0], 2: shares[2]})
b'secret'
"""

from __future__ import annotations

import math
import os
from collections.abc import Mapping

import numpy as np

_PRIME = 2**16 + 1


def split_secret(secret: bytes, threshold: int, num_shares: int) -> list[bytes]:
    """Split a secret of even length into shares. Fewer than ``threshold`` reveal nothing."""
    assert num_shares < _PRIME, "the share at a multiple of the prime would be the secret"
    words = np.frombuffer(secret, "<u2")
    random = np.frombuffer(os.urandom(8 * (threshold - 1) * len(words)), "<u8") % _PRIME
    points = np.arange(1, num_shares + 1, dtype=np.uint64)[:, None]
    shares = np.zeros((num_shares, len(words)), np.uint64)
    for coefficient in (*random.reshape(-1, len(words)), words):
        shares = (shares * points + coefficient) % _PRIME
    return [share.tobytes() for share in shares.astype("<u4")]


def reconstruct_secret(shares: Mapping[int, bytes]) -> bytes:
    """Interpolate a secret from shares by index. Concatenated shares give concatenated secrets.

    Verify the result against a commitment: too few or forged shares go undetected.
    """
    weights = [
        math.prod((j + 1) * pow(j - i, -1, _PRIME) for j in shares if j != i) % _PRIME
        for i in shares
    ]
    values = np.array([np.frombuffer(share, "<u4") for share in shares.values()], np.int64)
    return bytes((np.array(weights) @ (values % _PRIME) % _PRIME).astype("<u2").tobytes())
