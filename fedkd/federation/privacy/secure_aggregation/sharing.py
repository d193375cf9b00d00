"""Verifiable threshold secret sharing of P-256 private keys.

The shares are Shamir's (1979): values of a random polynomial f with f(0) = secret. The proof that
they are consistent is hash-based (Atapoor et al., ASIACRYPT 2023; Baghery, PKC 2025). The dealer
draws a second polynomial r, commits to every pair f(i), r(i), and publishes z = r + d f, where the
challenge d hashes the commitments. A pair that matches its commitment and z lies on f. At 0, the
same equation is a Schnorr proof that f(0) is the private key of a given public key.

Checking a share takes one hash. Feldman's scheme would take ``threshold`` curve operations.

>>> from fedkd.federation.privacy.secure_aggregation.masking import generate_secret
>>> secret = generate_secret()
>>> dealing, shares = deal(secret, threshold=2, num_shares=3)
>>> dealing.is_valid(threshold=2, num_shares=3), dealing.check_for(2).accepts(shares[2])
(True, True)
>>> reconstruct_secret({0: shares[0], 2: shares[2]}) == secret
True
"""

from __future__ import annotations

import hashlib
import json
import math
import secrets
from collections.abc import Mapping, Sequence
from functools import cached_property, lru_cache
from typing import Annotated, NamedTuple

from pydantic import BaseModel, ConfigDict, Field

from fedkd.federation.privacy.secure_aggregation.masking import (
    CURVE_ORDER,
    SECRET_BYTES,
    is_public_key,
    public_key,
)

Hex32 = Annotated[str, Field(pattern="^[0-9a-f]{64}$")]


class ShareCheck(NamedTuple):
    """The proof that verifies one holder's share: its commitment, d and z(i), all in hex."""

    commitment: str
    challenge: str
    response: str

    def accepts(self, share: bytes) -> bool:
        """Return whether a share is the one that the dealer committed to."""
        value = int.from_bytes(share)
        blinding = (int(self.response, 16) - int(self.challenge, 16) * value) % CURVE_ORDER
        is_canonical = len(share) == SECRET_BYTES and value < CURVE_ORDER
        return is_canonical and _commit(value, blinding) == self.commitment


class Dealing(BaseModel):
    """The public part of a sharing. It reveals nothing about the secret but its public key.

    Attributes:
        key: Public key of the secret f(0).
        nonce: Public key of r(0).
        commitments: Hash of each holder's f(i) and r(i).
        response: Coefficients of z, starting with the constant.
    """

    model_config = ConfigDict(frozen=True, extra="forbid")

    key: str
    nonce: str
    commitments: list[Hex32]
    response: list[Hex32]

    def is_valid(self, threshold: int, num_shares: int) -> bool:
        """Return whether any ``threshold`` accepted shares give the private key of ``key``."""
        from Crypto.PublicKey.ECC import EccPoint  # noqa: PLC0415  # only the server needs it

        if (len(self.response), len(self.commitments)) != (threshold, num_shares):
            return False
        constant = self._coefficients[0] % CURVE_ORDER
        if not (constant and is_public_key(self.key) and is_public_key(self.nonce)):
            return False
        key, nonce, expected = (
            EccPoint(int(text[2:66], 16), int(text[66:], 16), "p256")
            for text in (self.key, self.nonce, public_key(_to_bytes(constant)))
        )
        return bool(nonce + key * self._challenge == expected)

    def check_for(self, index: int) -> ShareCheck:
        """Return the check of the share with a zero-based index."""
        response = _evaluate(self._coefficients, index)
        return ShareCheck(self.commitments[index], f"{self._challenge:064x}", f"{response:064x}")

    @cached_property
    def _challenge(self) -> int:
        return _hash_to_scalar(self.key, self.nonce, self.commitments)

    @cached_property
    def _coefficients(self) -> list[int]:
        return [int(text, 16) for text in self.response]


def deal(secret: bytes, threshold: int, num_shares: int) -> tuple[Dealing, list[bytes]]:
    """Split a private key into shares, of which fewer than ``threshold`` reveal nothing."""
    sharing = [int.from_bytes(secret), *_random_scalars(threshold - 1)]
    blinding = _random_scalars(threshold)
    shares = [_evaluate(sharing, index) for index in range(num_shares)]
    commitments = [_commit(share, _evaluate(blinding, i)) for i, share in enumerate(shares)]
    key = public_key(secret)
    nonce = public_key(_to_bytes(blinding[0]))
    challenge = _hash_to_scalar(key, nonce, commitments)
    response = [
        f"{(r + challenge * f) % CURVE_ORDER:064x}" for f, r in zip(sharing, blinding, strict=True)
    ]
    dealing = Dealing(key=key, nonce=nonce, commitments=commitments, response=response)
    return dealing, [_to_bytes(share) for share in shares]


def reconstruct_secret(shares: Mapping[int, bytes]) -> bytes:
    """Interpolate a secret from at least ``threshold`` verified shares, by zero-based index."""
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


def _random_scalars(count: int) -> list[int]:
    return [secrets.randbelow(CURVE_ORDER) for _ in range(count)]


def _commit(share: int, blinding: int) -> str:
    return hashlib.sha256(b"fedkd share" + _to_bytes(share) + _to_bytes(blinding)).hexdigest()


def _hash_to_scalar(key: str, nonce: str, commitments: Sequence[str]) -> int:
    text = json.dumps(["fedkd dealing", key, nonce, *commitments])
    return int.from_bytes(hashlib.sha512(text.encode()).digest()) % CURVE_ORDER


def _to_bytes(scalar: int) -> bytes:
    return scalar.to_bytes(SECRET_BYTES)
