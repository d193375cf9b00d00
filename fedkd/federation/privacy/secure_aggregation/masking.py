"""Pairwise masks that cancel in a sum (Bonawitz et al., CCS 2017), and their key agreement.

Each client u sends its integers x_u, modulo 2^32, as

    y_u = x_u + PRG(b_u) + Σ_{v>u} PRG(s_uv) − Σ_{v<u} PRG(s_uv)

where PRG is a ChaCha20 keystream, b_u is its self-mask seed, and s_uv is a seed agreed with its
neighbor v (X25519). The committee reveals b_u if u stays, or its private key if it drops out, but
never both. Flower's SecAgg+ is not used: its masks have 32 bits of state, and its server chooses
the neighbors.

>>> seed, values = generate_secret(), np.array([5], np.uint32)
>>> apply_masks(values, 0, [(seed, True)]) + apply_masks(values, 0, [(seed, False)])
array([10], dtype=uint32)
"""

from __future__ import annotations

import hashlib
import json
import os
from collections.abc import Iterable, Mapping

import numpy as np
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers import Cipher
from cryptography.hazmat.primitives.ciphers.aead import AESSIV
from cryptography.hazmat.primitives.ciphers.algorithms import ChaCha20
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from fedkd._utils.arrays import UInt32Array
from fedkd.errors import ReleaseError

AGGREGATE_NAME = "sum"
SECRET_BYTES = 32
SHARE_BYTES = 64
TAG_BYTES = 16
Mask = tuple[bytes, bool]  # A seed, and whether its keystream is added or subtracted.


def generate_secret() -> bytes:
    """Return 32 bytes of OS entropy. Masks must never be derivable from the run seed."""
    return os.urandom(SECRET_BYTES)


def public_key(private: bytes) -> str:
    """Return the X25519 public key for a private key, in hex."""
    return X25519PrivateKey.from_private_bytes(private).public_key().public_bytes_raw().hex()


def derive_shared_keys(
    client: str, private: bytes, peers: Mapping[str, str], context: str
) -> dict[str, str]:
    """Derive a key with each peer from its public key (X25519 with HKDF-SHA256), all in hex.

    Args:
        client: Name of the client.
        private: Its private key.
        peers: Public keys by peer name.
        context: Digest of the terms, to which the keys are bound.
    """
    own = X25519PrivateKey.from_private_bytes(private)
    keys = {}
    for peer, public in peers.items():
        try:
            shared = own.exchange(X25519PublicKey.from_public_bytes(bytes.fromhex(public)))
        except ValueError as error:
            message = "The X25519 key of $value is invalid."
            raise ReleaseError(message, code="invalid_public_key", value=peer) from error
        # With the names, a copy of another peer's public key cannot cancel that peer's mask.
        info = json.dumps(["fedkd", context, *sorted((client, peer))]).encode()
        keys[peer] = HKDF(SHA256(), SECRET_BYTES, salt=None, info=info).derive(shared).hex()
    return keys


def commitment(secret: bytes) -> str:
    """Return a hash commitment for verifying a secret after it is reconstructed from shares."""
    return hashlib.sha256(b"fedkd mask seed" + secret).hexdigest()


def encrypt(key: str, plaintext: bytes, sender: str, step: str) -> str:
    """Encrypt and authenticate a message to a peer. With AES-SIV, retries are identical.

    Args:
        key: The key shared with the peer, in hex.
        plaintext: The message.
        sender: Name of the sending client.
        step: Protocol step, to which the message is bound.
    """
    return AESSIV(bytes.fromhex(key)).encrypt(plaintext, [sender.encode(), step.encode()]).hex()


def decrypt(key: str, ciphertext: str, sender: str, step: str) -> bytes:
    """Decrypt a peer's message, raising :class:`ReleaseError` if authentication fails.

    Args:
        key: The key shared with the peer, in hex.
        ciphertext: The result of :func:`encrypt`.
        sender: Name of the sending client.
        step: Protocol step, to which the message is bound.
    """
    try:
        cipher = AESSIV(bytes.fromhex(key))
        return cipher.decrypt(bytes.fromhex(ciphertext), [sender.encode(), step.encode()])
    except (InvalidTag, ValueError) as error:
        message = "The $key message of $value is missing or forged."
        raise ReleaseError(message, key=step, value=sender, code="forged_message") from error


def pairwise_masks(client: str, seeds: Mapping[str, str]) -> list[Mask]:
    """Return a client's masks for the hex seeds that it shares with its neighbors."""
    return [(bytes.fromhex(seed), client < peer) for peer, seed in seeds.items() if peer != client]


def apply_masks(values: UInt32Array, start: int, masks: Iterable[Mask]) -> UInt32Array:
    """Add or subtract keystreams modulo 2^32.

    Args:
        values: One chunk of integers, shape (chunk_size, ...). It is not modified.
        start: Index of the chunk's first row, which is the nonce of the keystreams.
        masks: The seed of each keystream, and whether to add rather than subtract it.
    """
    result = values.copy()
    zeros = bytes(values.nbytes)
    nonce = bytes(4) + start.to_bytes(12, "little")
    for seed, plus in masks:
        data = Cipher(ChaCha20(seed, nonce), mode=None).encryptor().update(zeros)
        mask = np.frombuffer(data, "<u4").reshape(values.shape)
        (np.add if plus else np.subtract)(result, mask, out=result)
    return result
