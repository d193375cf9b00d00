"""Sign and verify messages with node keys (ECDSA over P-384 with SHA-384).

These are the keys that Flower uses for node authentication. Each node keeps its ``node.key``; its
``NAME.pub`` is stored on the server and in every client's ``peers`` directory.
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

from fedkd.errors import DeployError

PEERS_DIR = "peers"


def sign(key: Path, data: bytes) -> str:
    """Return the hex signature of ``data``; raise ``DeployError`` if the key file is invalid."""
    try:
        private = load_ssh_private_key(key.read_bytes(), password=None)
    except (OSError, ValueError, UnsupportedAlgorithm) as error:
        raise _invalid_key(key) from error
    if not isinstance(private, EllipticCurvePrivateKey):
        raise _invalid_key(key)
    return private.sign(data, ECDSA(SHA384())).hex()


def verify_signature(public_key: Path, data: bytes, signature: str) -> bool:
    """Return whether a signature is valid; raise ``DeployError`` if the key file is invalid."""
    try:
        key = load_ssh_public_key(public_key.read_bytes())
    except (OSError, ValueError, UnsupportedAlgorithm) as error:
        raise _invalid_key(public_key) from error
    if not isinstance(key, EllipticCurvePublicKey):
        raise _invalid_key(public_key)
    try:
        key.verify(bytes.fromhex(signature), data, ECDSA(SHA384()))
    except (InvalidSignature, ValueError):
        return False
    return True


def _invalid_key(path: Path) -> DeployError:
    hint = "Restore the file created by `fedkd deploy init`."
    return DeployError("Cannot read a node key from $value.", key="key", value=path.name, hint=hint)
