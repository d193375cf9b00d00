"""Secure aggregation with pairwise masks that cancel in the sum (Bonawitz et al., CCS 2017).

Each client u quantizes its weighted predictions to integers x_u modulo 2^32 and sends

    y_u = x_u + PRG(b_u) + Σ_{v>u} PRG(s_uv) − Σ_{v<u} PRG(s_uv)

where PRG is a ChaCha20 keystream, b_u is its self-mask seed, and s_uv is a pairwise seed agreed
with client v (X25519). Each client secret-shares b_u and its private key. The other clients reveal
their shares of b_u if it stays, or of the private key if it drops out, but never both.

>>> keys, seeds = ({name: generate_secret() for name in "uvw"} for _ in range(2))
>>> total = np.zeros((1, 1), np.uint32)
>>> for name in "uvw":
...     peers = {v: public_key(keys[v]) for v in "uvw" if v != name}
...     shared = {v: derive_shared_key(keys[name], key, "example") for v, key in peers.items()}
...     total += mask(np.array([[5]], np.uint32), 0, name, seeds[name], shared)
>>> int(unmask(total, 0, seeds.values(), dropped=[])[0, 0])
15

Individual predictions stay hidden if at most a third of the clients collude with the server, even
if it sends inconsistent messages. Reconstruction needs more than two thirds of the clients, so the
server cannot obtain a client's seed from one group and its private key from another. Deployed
clients sign their public keys; simulations assume that the server relays them honestly. Anyone who
knows all contributions but one can compute the remaining one from the sum.

Only the secret sharing of Flower's SecAgg+ is reused, because its mask generator has 32 bits of
state and its rounding uses NumPy's global generator.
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
from fedkd.aggregation.ensemble import PROB_FLOOR, correct_bias, smooth_probs
from fedkd.aggregation.weights import WeightingScheme, scheme_weights
from fedkd.errors import ReleaseError

MODULUS = 2**32
AGGREGATE_NAME = "sum"
MIN_CLIENTS = 3
_NONCE_BYTES = 12
# Upper bounds for the weighting schemes that can exceed 1, given ln(PROB_FLOOR) <= ln p <= 0.
_MAX_WEIGHT: dict[WeightingScheme, float] = {
    "bias": math.sqrt(2),
    "variance": math.log(PROB_FLOOR) ** 2 / 4 + 1,
}


def reconstruction_threshold(num_clients: int) -> int:
    """Return the number of clients needed to unmask a sum: more than two thirds."""
    return max(2 * num_clients // 3 + 1, MIN_CLIENTS)


def is_collusion_resistant(roster_size: int, num_clients: int) -> bool:
    """Return whether aggregating ``roster_size`` clients is safe if a third of all clients collude.

    Any two groups that reach the reconstruction threshold must have an honest client in common,
    and the sum must include two honest clients. Otherwise the server could isolate a client.
    """
    num_colluding, threshold = num_clients // 3, reconstruction_threshold(roster_size)
    return 2 * threshold - roster_size > num_colluding and threshold - num_colluding > 1


@dataclass(frozen=True)
class SecureAggregationSettings:
    """Settings that must be identical for all participants in a secure aggregation.

    Attributes:
        participants: Names of the participating clients.
        weights: Scheme that each client uses to weight its predictions.
        total_samples: Total number of private samples across participants.
        prior_strength: Strength of the class prior correction, from 0 (none) to 1 (full).
    """

    participants: tuple[str, ...]
    weights: WeightingScheme
    total_samples: int
    prior_strength: float

    def to_dict(self) -> dict[str, Any]:
        """Return the settings as a JSON-serializable dictionary."""
        return asdict(self) | {"participants": list(self.participants)}

    def key_context(self, session: str) -> str:
        """Return a KDF context so that secure aggregation masks cancel only if settings match.

        Otherwise the server could expose one client by assigning zero weight to all others.
        """
        text = json.dumps(self.to_dict(), sort_keys=True)
        return f"{session} {hashlib.sha256(text.encode()).hexdigest()}"


def quantization_scale(num_clients: int, weighting: WeightingScheme) -> float:
    """Return the largest fixed-point scale at which the sum cannot overflow the modulus."""
    # Size weights already sum to 1 across clients.
    max_sum = 1.0 if weighting == "size" else num_clients * _MAX_WEIGHT.get(weighting, 1.0)
    return math.floor((MODULUS - 1 - num_clients) / max_sum)


def weighted_contribution(
    probs: Float64Array,
    weighting: WeightingScheme,
    *,
    size_fraction: float,
    bias: Float64Array | None,
    prior_factors: Float64Array | None = None,
) -> Float64Array:
    """Compute client u's secure aggregation input: weighted probabilities w_u p_u and weights w_u.

    The weights are unnormalized :func:`~fedkd.aggregation.weights.scheme_weights`.

    Args:
        probs: Class probabilities before smoothing, shape (num_samples, num_classes). All-zero rows
            mark missing predictions and get zero weight.
        weighting: Teacher weighting scheme.
        size_fraction: The client's fraction of all private samples, for the "size" scheme.
        bias: The client's bias vector, shape (num_classes,), for the "bias" scheme.
        prior_factors: Class prior correction factors, shape (num_classes,).

    Returns:
        Array of shape (num_samples, num_classes + 1) with the weight in the last column.
    """
    smoothed = smooth_probs(probs, prior_factors)
    if weighting == "size":
        weights = np.full(len(smoothed), size_fraction)
    else:
        vector = correct_bias(bias, prior_factors)
        vectors = None if vector is None else vector[None]
        weights = scheme_weights(weighting, smoothed[None], np.ones(1), vectors, normalize=False)[0]
    weights = np.where(np.any(probs, axis=1), weights, 0.0)
    return np.concatenate([weights[:, None] * smoothed, weights[:, None]], axis=1)


def quantize(values: Float64Array, scale: float) -> UInt32Array:
    """Round non-negative values to fixed-point integers in units of ``1 / scale``."""
    return np.rint(values * scale).astype(np.uint64).astype(np.uint32)


def weighted_mean(total: UInt32Array) -> Float64Array:
    """Return weighted mean probabilities from the aggregate, (num_samples, num_classes + 1).

    Samples with zero total weight get the uniform distribution.
    """
    sums = total[:, :-1].astype(np.float64)
    sums[sums.sum(axis=1) == 0] = 1.0
    return np.asarray(sums / sums.sum(axis=1, keepdims=True), np.float64)


def max_quantization_error(num_clients: int, total: UInt32Array) -> float:
    """Return an upper bound on the quantization error of any aggregated probability.

    Each client rounds each value by at most ½, so the normalizing sum has an error of at most
    num_classes · num_clients / 2.
    """
    sums = total[:, :-1].astype(np.float64).sum(axis=1)
    sums = sums[sums > 0]
    return float(num_clients * total.shape[1] / (2 * sums.min())) if len(sums) else 0.0


def generate_secret() -> bytes:
    """Return 32 bytes of OS entropy. Masks must never be derivable from the run seed."""
    return os.urandom(32)


def public_key(private: bytes) -> bytes:
    """Return the 32-byte X25519 public key for a private key."""
    return X25519PrivateKey.from_private_bytes(private).public_key().public_bytes_raw()


def derive_shared_key(private: bytes, public: bytes, purpose: str) -> bytes:
    """Derive a 32-byte pairwise key for the given purpose (X25519 with HKDF-SHA256)."""
    try:
        other = X25519PublicKey.from_public_bytes(public)
        shared = X25519PrivateKey.from_private_bytes(private).exchange(other)
    except ValueError as error:
        raise ReleaseError("A peer's X25519 key is invalid.", code="invalid_public_key") from error
    return HKDF(SHA256(), 32, salt=None, info=f"fedkd {purpose}".encode()).derive(shared)


def commitment(secret: bytes) -> str:
    """Return a hash commitment for verifying a secret after it is reconstructed from shares."""
    return hashlib.sha256(b"fedkd mask seed" + secret).hexdigest()


def encrypt_share(key: bytes, plaintext: bytes, associated_data: str) -> bytes:
    """Encrypt and authenticate a secret share with ChaCha20-Poly1305."""
    nonce = os.urandom(_NONCE_BYTES)
    return nonce + ChaCha20Poly1305(key).encrypt(nonce, plaintext, associated_data.encode())


def decrypt_share(key: bytes, ciphertext: bytes, associated_data: str) -> bytes:
    """Decrypt a secret share, raising :class:`ReleaseError` if authentication fails."""
    nonce, body = ciphertext[:_NONCE_BYTES], ciphertext[_NONCE_BYTES:]
    try:
        return ChaCha20Poly1305(key).decrypt(nonce, body, associated_data.encode())
    except (InvalidTag, ValueError) as error:
        raise ReleaseError(
            "Secret share $value failed authentication.", code="forged_share", value=associated_data
        ) from error


def expand_mask(seed: bytes, start: int, shape: tuple[int, ...]) -> UInt32Array:
    """Expand a seed into the pseudorandom mask for the chunk that begins at sample ``start``."""
    nonce = bytes(4) + start.to_bytes(_NONCE_BYTES, "little")
    encryptor = Cipher(ChaCha20(seed, nonce), mode=None).encryptor()
    data = encryptor.update(bytes(4 * math.prod(shape)))
    return np.frombuffer(data, "<u4").reshape(shape).astype(np.uint32)


def mask(
    values: UInt32Array, start: int, client: str, seed: bytes, shared_seeds: Mapping[str, bytes]
) -> UInt32Array:
    """Add a client's self-mask and pairwise masks to a chunk of values, modulo 2^32.

    Args:
        values: Quantized contribution, shape (num_samples, num_classes + 1).
        start: Index of the chunk's first sample, used as the keystream nonce.
        client: Name of this client.
        seed: Self-mask seed b_u, 32 bytes.
        shared_seeds: Pairwise seeds s_uv, by peer name.
    """
    masked = values + expand_mask(seed, start, values.shape)
    for other, shared in shared_seeds.items():
        _add_mask(masked, start, shared, plus=client < other)
    return masked


def unmask(
    total: UInt32Array,
    start: int,
    seeds: Iterable[bytes],
    dropped: Iterable[tuple[str, str, bytes]],
) -> UInt32Array:
    """Remove the remaining masks from a sum of masked contributions.

    Args:
        total: Sum over the surviving clients, shape (num_samples, num_classes + 1).
        start: Index of the chunk's first sample.
        seeds: Self-mask seed b_u of each surviving client.
        dropped: (u, v, s_uv) for each survivor u and each v that dropped out after key agreement.
    """
    values = total.copy()
    for seed in seeds:
        _add_mask(values, start, seed, plus=False)
    for client, other, shared in dropped:
        _add_mask(values, start, shared, plus=client > other)
    return values


def _add_mask(values: UInt32Array, start: int, seed: bytes, *, plus: bool) -> None:
    (np.add if plus else np.subtract)(values, expand_mask(seed, start, values.shape), out=values)
