"""Shamir's (1979) threshold secret sharing of P-256 private keys.

The shares are values of a random polynomial f with f(0) = secret. A single share cannot be
verified. Instead, the server checks each reconstructed secret against its owner's public key.

>>> from fedkd.federation.privacy.secure_aggregation.masking import generate_secret
>>> secret = generate_secret()
>>> shares = split_secret(secret, threshold=2, num_shares=3)
>>> reconstruct_secret({0: shares[0], 2: shares[2]}) == secret
True
"""

import math
import secrets
from collections.abc import Mapping, Sequence
from functools import lru_cache

from fedkd.federation.privacy.secure_aggregation.masking import CURVE_ORDER, SECRET_BYTES


def split_secret(secret: bytes, threshold: int, num_shares: int) -> list[bytes]:
    """Split a private key into shares, of which fewer than ``threshold`` reveal nothing."""
    coefficients = [int.from_bytes(secret)]
    coefficients += [secrets.randbelow(CURVE_ORDER) for _ in range(threshold - 1)]
    return [_to_bytes(_evaluate(coefficients, index)) for index in range(num_shares)]


def reconstruct_secret(shares: Mapping[int, bytes]) -> bytes:
    """Interpolate a secret from at least ``threshold`` shares, by zero-based index."""
    terms = zip(_lagrange_weights(tuple(shares)), shares.values(), strict=True)
    return _to_bytes(sum(weight * int.from_bytes(share) for weight, share in terms) % CURVE_ORDER)


@lru_cache(maxsize=8)
def _lagrange_weights(indices: tuple[int, ...]) -> list[int]:
    weights = []
    for i in indices:
        numerator = math.prod(j + 1 for j in indices if j != i)
        denominator = math.prod(j - i for j in indices if j != i)
        weights.append(numerator * pow(denominator, -1, CURVE_ORDER) % CURVE_ORDER)
    return weights


def _evaluate(coefficients: Sequence[int], index: int) -> int:
    """Evaluate a polynomial at ``index + 1``, since its value at 0 is the secret."""
    value = 0
    for coefficient in reversed(coefficients):
        value = value * (index + 1) + coefficient
    return value % CURVE_ORDER


def _to_bytes(scalar: int) -> bytes:
    return scalar.to_bytes(SECRET_BYTES)
