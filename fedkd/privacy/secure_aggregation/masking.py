"""Secure aggregation: masks that vanish in the sum over clients (Bonawitz et al., CCS 2017).

Each client u turns its weighted answers into whole numbers x_u modulo 2^32 and sends

    y_u = x_u + PRG(b_u) + Σ_{v>u} PRG(s_uv) − Σ_{v<u} PRG(s_uv)

where PRG is a ChaCha20 key stream, b_u a seed of its own and s_uv one that it shares with client v
alone (X25519). In the sum over clients the shared streams cancel. Every seed b_u, and for a client
that dropped out its private key, is held in shares by the others, who give out for one client either
this or that and never both.

>>> keys, seeds = ({name: generate_secret() for name in "uvw"} for _ in range(2))
>>> total = np.zeros((1, 1), np.uint32)
>>> for name in "uvw":
...     others = {v: public_key(keys[v]) for v in "uvw" if v != name}
...     shared = {v: derive_shared_key(keys[name], public, "example") for v, public in others.items()}
...     total += mask(np.array([[5]], np.uint32), 0, name, seeds[name], shared)
>>> int(unmask(total, 0, seeds.values(), dropped=[])[0, 0])
15

No answer can be opened as long as at most a third of the clients work together with the server,
whatever it tells to whom: more than two in three must open a mask, so that no two groups can give
out both a client's seed and its private key. On real machines the nodes of the clients sign their
public keys; in a simulation the server is taken to relay them honestly. Whoever knows all answers
of a sum but one knows that one too.

Flower's own SecAgg+ draws its masks from a generator with 32 bits of state and rounds with numpy's
global one, so only its secret sharing is used here.
"""

from __future__ import annotations

import hashlib
import json
import math
import os
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass
from typing import Any

import numpy as np
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers import Cipher
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.ciphers.algorithms import ChaCha20
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from fedkd._utils.arrays import Float64Array, UInt32Array
from fedkd.aggregation.weights import WeightingScheme, teacher_weights
from fedkd.errors import rejected
from fedkd.protocol.predictions import PROB_FLOOR, correct_bias, smooth_probs

MODULUS = 2**32
AGGREGATE_NAME = "sum"
MIN_CLIENTS = 3
_NONCE = 12
# The largest weight that a scheme can give where that is above 1; ln p lies in ln 1e-6..0.
_LARGEST: dict[WeightingScheme, float] = {
    "bias": math.sqrt(2),
    "variance": math.log(PROB_FLOOR) ** 2 / 4 + 1,
}


def reconstruction_threshold(num_clients: int) -> int:
    """Return how many of the clients must be in a sum and open it: more than two in three."""
    return max(2 * num_clients // 3 + 1, MIN_CLIENTS)


def is_collusion_resistant(roster_size: int, num_clients: int) -> bool:
    """Whether a sum among ``roster_size`` of all clients hides each while a third of all work together.

    Else a server could put one client into a sum with them alone. No two groups that can open a mask
    may have only those in common, and two others must be in the sum.
    """
    together, least = num_clients // 3, reconstruction_threshold(roster_size)
    return 2 * least - roster_size > together and least - together > 1


@dataclass(frozen=True)
class SecureAggregationSettings:
    """What all clients in a sum must have been told alike.

    Attributes:
        participants: who is in it.
        weights: how each client weighs its answers.
        total_samples: private rows of all of them.
        prior_strength: how much of its teacher's prior each client takes out, from 0 to 1.
    """

    participants: tuple[str, ...]
    weights: WeightingScheme
    total_samples: int
    prior_strength: float

    def to_dict(self) -> dict[str, Any]:
        """Return the settings as plain values."""
        return asdict(self) | {"participants": list(self.participants)}

    def key_context(self, session: str) -> str:
        """Return what masks are agreed on for: clients that were told otherwise share none.

        Else a server could have all others weigh nothing, and open the answers of one.
        """
        text = json.dumps(self.to_dict(), sort_keys=True)
        return f"{session} {hashlib.sha256(text.encode()).hexdigest()}"


def quantization_scale(num_clients: int, weighting: WeightingScheme) -> float:
    """Return how many whole numbers lie between 0 and 1, so that no sum leaves the modulus."""
    # Shares of all private rows sum to one by themselves.
    largest = 1.0 if weighting == "size" else num_clients * _LARGEST.get(weighting, 1.0)
    return math.floor((MODULUS - 1 - num_clients) / largest)


def weighted_contribution(
    probs: Float64Array,
    weighting: WeightingScheme,
    *,
    size_fraction: float,
    bias: Float64Array | None,
    prior_factors: Float64Array | None = None,
) -> Float64Array:
    """Return what one client adds to the sum: w_u(x) p_u(x), and w_u(x) beside it.

    The weights are those of :func:`fedkd.aggregation.weights.teacher_weights` before they are made
    to sum to one, which division by Σ_u w_u does afterwards.

    Args:
        probs: the client's label probabilities, (rows, labels); they get the intake's floor first.
            A row of zeros has no answer, and no weight.
        weighting: how teachers are weighted.
        size_fraction: the client's private rows over those of all clients (scheme "size").
        bias: the client's bias vector, (labels,) (scheme "bias").
        prior_factors: factors of the probabilities that take the teacher's prior out, (labels,).

    Returns:
        (rows, labels + 1) float64, the weight in the last column.
    """
    floored = smooth_probs(probs, prior_factors)
    if weighting == "size":
        weights = np.full(len(floored), size_fraction)
    else:
        vector = correct_bias(bias, prior_factors)
        vectors = None if vector is None else vector[None]
        weights = teacher_weights(weighting, floored[None], np.ones(1), vectors, normalize=False)[0]
    weights = np.where(np.any(probs, axis=1), weights, 0.0)
    return np.concatenate([weights[:, None] * floored, weights[:, None]], axis=1)


def quantize(values: Float64Array, scale: float) -> UInt32Array:
    """Return values ≥ 0 as whole numbers of 1/``scale``, off by at most half of one."""
    return np.rint(values * scale).astype(np.uint64).astype(np.uint32)


def weighted_mean(total: UInt32Array) -> Float64Array:
    """Return Σ w p / Σ w (rows, labels) from the unmasked sum (rows, labels + 1).

    A row on which nobody has any weight gets the uniform distribution: every teacher gave just
    that there.
    """
    sums = total[:, :-1].astype(np.float64)
    sums[sums.sum(axis=1) == 0] = 1.0
    return np.asarray(sums / sums.sum(axis=1, keepdims=True), np.float64)


def max_quantization_error(num_clients: int, total: UInt32Array) -> float:
    """Return the most by which rounding has moved a probability of these rows.

    Each client rounds each number by at most ½, and the sum by which they are divided is off by at
    most labels·clients/2.
    """
    sums = total[:, :-1].astype(np.float64).sum(axis=1)
    sums = sums[sums > 0]
    return float(num_clients * total.shape[1] / (2 * sums.min())) if len(sums) else 0.0


def generate_secret() -> bytes:
    """Return 32 bytes from the operating system: no seed of a run may lead to a mask."""
    return os.urandom(32)


def public_key(private: bytes) -> bytes:
    """Return the public half of an X25519 key, 32 bytes."""
    return X25519PrivateKey.from_private_bytes(private).public_key().public_bytes_raw()


def derive_shared_key(private: bytes, public: bytes, purpose: str) -> bytes:
    """Return the 32 bytes that two clients share for one purpose (X25519, HKDF-SHA256).

    Raises :class:`~fedkd.errors.ReleaseError` for bytes that are no public key.
    """
    try:
        other = X25519PublicKey.from_public_bytes(public)
        shared = X25519PrivateKey.from_private_bytes(private).exchange(other)
    except ValueError as error:
        raise rejected("public key", len(public), "be 32 bytes of X25519") from error
    return HKDF(SHA256(), 32, salt=None, info=f"fedkd {purpose}".encode()).derive(shared)


def commitment(secret: bytes) -> str:
    """Return a digest that shows later whether shares gave back the right secret."""
    return hashlib.sha256(b"fedkd mask seed" + secret).hexdigest()


def encrypt_share(key: bytes, plaintext: bytes, associated_data: str) -> bytes:
    """Encrypt a share for its holder (ChaCha20-Poly1305); ``associated_data`` must be the same to open it."""
    nonce = os.urandom(_NONCE)
    return nonce + ChaCha20Poly1305(key).encrypt(nonce, plaintext, associated_data.encode())


def decrypt_share(key: bytes, ciphertext: bytes, associated_data: str) -> bytes:
    """Return what :func:`encrypt_share` hid; raises a ReleaseError where it was changed."""
    try:
        return ChaCha20Poly1305(key).decrypt(
            ciphertext[:_NONCE], ciphertext[_NONCE:], associated_data.encode()
        )
    except (InvalidTag, ValueError) as error:
        raise rejected("mask share", associated_data, "be what its owner sealed") from error


def expand_mask(seed: bytes, start: int, shape: tuple[int, int]) -> UInt32Array:
    """Return the key stream of the block of rows that begins at ``start``, uint32 of ``shape``."""
    nonce = bytes(4) + start.to_bytes(_NONCE, "little")
    encryptor = Cipher(ChaCha20(seed, nonce), mode=None).encryptor()
    data = encryptor.update(bytes(4 * shape[0] * shape[1]))
    return np.frombuffer(data, "<u4").reshape(shape).astype(np.uint32)


def mask(
    values: UInt32Array, start: int, client: str, seed: bytes, shared_seeds: Mapping[str, bytes]
) -> UInt32Array:
    """Return a block of values under a client's own mask and all shared ones, modulo 2^32.

    Args:
        values: quantized, (rows, labels + 1).
        start: number of the block's first row, from which the key streams go on.
        client: this client's name.
        seed: its own seed b_u, 32 bytes.
        shared_seeds: s_uv by the name of the other client.
    """
    masked = values + expand_mask(seed, start, _shape(values))
    for other, shared in shared_seeds.items():
        _add_mask(masked, start, shared, plus=client < other)
    return masked


def unmask(
    total: UInt32Array,
    start: int,
    seeds: Iterable[bytes],
    dropped: Iterable[tuple[str, str, bytes]],
) -> UInt32Array:
    """Return the sum of the values from the sum of masked ones.

    Args:
        total: the sum over the clients that answered, (rows, labels + 1).
        start: number of the block's first row.
        seeds: b_u of every client in the sum.
        dropped: for every client in the sum and every one that dropped out after the shared masks
            were agreed on, both names in this order and s_uv.
    """
    values = total.copy()
    for seed in seeds:
        _add_mask(values, start, seed, plus=False)
    for client, other, shared in dropped:
        _add_mask(values, start, shared, plus=client > other)
    return values


def _add_mask(values: UInt32Array, start: int, seed: bytes, *, plus: bool) -> None:
    mask_ = expand_mask(seed, start, _shape(values))
    (np.add if plus else np.subtract)(values, mask_, out=values)


def _shape(values: UInt32Array) -> tuple[int, int]:
    rows, columns = values.shape
    return rows, columns
