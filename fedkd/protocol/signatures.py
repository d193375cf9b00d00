"""Signatures with a node's own key (ECDSA over P-384 with SHA-384), which all others can check.

Every node of a deployment has such a key, by which Flower knows it too: ``node.key`` with itself,
``NAME.pub`` with the server and, in the folder ``peers``, with every client.
"""

from __future__ import annotations

from pathlib import Path

from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.ec import (
    ECDSA,
    EllipticCurvePrivateKey,
    EllipticCurvePublicKey,
)
from cryptography.hazmat.primitives.hashes import SHA384
from cryptography.hazmat.primitives.serialization import load_ssh_private_key, load_ssh_public_key

from fedkd.errors import DeployError, expected

PEERS_DIR = "peers"


def sign(key: Path, data: bytes) -> str:
    """Return the signature of ``data`` with a node's private key, in hexadecimal.

    Raises :class:`DeployError` where the file holds no such key.
    """
    try:
        private = load_ssh_private_key(key.read_bytes(), password=None)
    except (OSError, ValueError, UnsupportedAlgorithm) as error:
        raise _no_key(key) from error
    if not isinstance(private, EllipticCurvePrivateKey):
        raise _no_key(key)
    return private.sign(data, ECDSA(SHA384())).hex()


def verify_signature(public_key: Path, data: bytes, signature: str) -> bool:
    """Whether ``signature`` is that of ``data`` by the owner of a public key.

    Raises :class:`DeployError` where the file holds no such key.
    """
    try:
        key = load_ssh_public_key(public_key.read_bytes())
    except (OSError, ValueError, UnsupportedAlgorithm) as error:
        raise _no_key(public_key) from error
    if not isinstance(key, EllipticCurvePublicKey):
        raise _no_key(public_key)
    try:
        key.verify(bytes.fromhex(signature), data, ECDSA(SHA384()))
    except (InvalidSignature, ValueError):
        return False
    return True


def _no_key(path: Path) -> DeployError:
    return DeployError(
        expected("key", path.name, "be a node's key", "the file that `fedkd deploy init` has made")
    )
