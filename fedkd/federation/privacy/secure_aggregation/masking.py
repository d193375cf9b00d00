"""Pairwise masks that cancel in a sum (Bonawitz et al., CCS 2017), and their key agreement.

Each client u sends its integers x_u, modulo 2^32, as

    y_u = x_u + PRG(b_u) + Σ_{v>u} PRG(s_uv) − Σ_{v<u} PRG(s_uv)

where PRG is a ChaCha20 keystream, b_u is its self-mask seed, and s_uv is a seed agreed with its
peer v (ECDH on P-256). The peers reveal b_u if u stays, or its private key if it drops out, but
never both. Flower's SecAgg+ is not used: its masks have 32 bits of state, and its server chooses
who masks with whom.

>>> seed, values = generate_secret(), np.array([5], np.uint32)
>>> apply_masks(values, 0, [(seed, True)]) + apply_masks(values, 0, [(seed, False)])
array([10], dtype=uint32)
"""

import hashlib
import json
import re
import secrets
from collections.abc import Iterable, Mapping

import numpy as np
from cryptography.exceptions import InvalidSignature, InvalidTag
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.ciphers import Cipher
from cryptography.hazmat.primitives.ciphers.aead import AESSIV
from cryptography.hazmat.primitives.ciphers.algorithms import ChaCha20
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from fedkd._utils.arrays import UInt32Array
from fedkd.errors import ReleaseError

AGGREGATE_NAME = "sum"
SECRET_BYTES = 32
TAG_BYTES = 16
CURVE_ORDER = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551  # of P-256
Mask = tuple[bytes, bool]  # A seed, and whether its keystream is added or subtracted.


def generate_secret() -> bytes:
    """Return a private key from OS entropy. Masks must never be derivable from the run seed."""
    return (1 + secrets.randbelow(CURVE_ORDER - 1)).to_bytes(SECRET_BYTES)


def public_key(private: bytes) -> str:
    """Return the uncompressed P-256 public key for a private key, in hex."""
    key = _load_private_key(private).public_key()
    return key.public_bytes(Encoding.X962, PublicFormat.UncompressedPoint).hex()


def is_key_pair(private: bytes, public: str) -> bool:
    """Return whether untrusted bytes are the private key of a :func:`public_key`."""
    return 0 < int.from_bytes(private) < CURVE_ORDER and public_key(private) == public


def is_public_key(text: str) -> bool:
    """Return whether a text has the format of :func:`public_key` and is a point on the curve."""
    try:
        _load_public_key(text)
    except ValueError:
        return False
    return True


def _load_private_key(private: bytes) -> ec.EllipticCurvePrivateKey:
    return ec.derive_private_key(int.from_bytes(private), ec.SECP256R1())


def _load_public_key(text: str) -> ec.EllipticCurvePublicKey:
    if not re.fullmatch("04[0-9a-f]{128}", text):
        raise ValueError("not an uncompressed point")
    return ec.EllipticCurvePublicKey.from_encoded_point(ec.SECP256R1(), bytes.fromhex(text))


def derive_shared_keys(
    client: str, private: bytes, peers: Mapping[str, str], context: str
) -> dict[str, str]:
    """Derive a key with each peer from its public key (ECDH with HKDF-SHA256), all in hex.

    Args:
        client: Name of the client.
        private: Its private key.
        peers: Public keys by peer name.
        context: Digest of the terms, to which the keys are bound.

    Raises:
        ReleaseError: If a peer's public key is invalid.
    """
    own = _load_private_key(private)
    keys = {}
    for peer, public in peers.items():
        try:
            shared = own.exchange(ec.ECDH(), _load_public_key(public))
        except ValueError as error:
            message = "The public key of $value is invalid."
            raise ReleaseError(message, code="invalid_public_key", value=peer) from error
        # With the names, a copy of another peer's public key cannot cancel that peer's mask.
        info = json.dumps(["fedkd", context, *sorted((client, peer))]).encode()
        keys[peer] = HKDF(SHA256(), SECRET_BYTES, salt=None, info=info).derive(shared).hex()
    return keys


def self_mask(secret: bytes, *, add: bool) -> Mask:
    """Return the mask that a client derives from its self-mask secret."""
    return hashlib.sha256(b"fedkd mask seed" + secret).digest(), add


def verification_key(private: bytes) -> str:
    """Return the Ed25519 public key that verifies :func:`sign_list`, in hex."""
    return Ed25519PrivateKey.from_private_bytes(private).public_key().public_bytes_raw().hex()


def sign_list(private: bytes, digest: bytes) -> str:
    """Confirm a list of clients, given its ``Terms.list_digest``. Retries are identical."""
    return Ed25519PrivateKey.from_private_bytes(private).sign(digest).hex()


def confirms_list(key: str, digest: bytes, signature: str) -> bool:
    """Return whether the owner of a :func:`verification_key` signed a list's digest."""
    try:
        public = Ed25519PublicKey.from_public_bytes(bytes.fromhex(key))
        public.verify(bytes.fromhex(signature), digest)
    except InvalidSignature, ValueError:
        return False
    return True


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
    """Return a client's masks for the hex seeds that it shares with its peers."""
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
