"""Sign and verify messages with node keys (ECDSA over P-384 with SHA-384).

These are the keys that Flower uses for node authentication. Each node keeps its ``node.key``; its
``NAME.pub`` is in every client's ``peers`` directory, which mirrors the roster.
"""

from functools import lru_cache
from pathlib import Path

from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.ec import (
    ECDSA,
    EllipticCurvePrivateKey,
    EllipticCurvePublicKey,
)
from cryptography.hazmat.primitives.hashes import SHA384
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    PublicFormat,
    load_ssh_private_key,
    load_ssh_public_key,
)

from fedkd.errors import DeployError

PEERS_DIR = "peers"
NODE_KEY_FILE = "node.key"
# Parsing a key takes longer than signing with it. The file is still read for every signature.
_parse_private_key = lru_cache(maxsize=8)(load_ssh_private_key)


def read_private_key(key: Path) -> EllipticCurvePrivateKey:
    """Read a node's private key; raise ``DeployError`` if the file is invalid."""
    try:
        private = _parse_private_key(key.read_bytes(), password=None)
    except (OSError, ValueError, UnsupportedAlgorithm) as error:
        raise _invalid_key(key) from error
    if not isinstance(private, EllipticCurvePrivateKey):
        raise _invalid_key(key)
    return private


def public_key(key: Path) -> str:
    """Return the public key of a private key file, in OpenSSH format."""
    public = read_private_key(key).public_key()
    return public.public_bytes(Encoding.OpenSSH, PublicFormat.OpenSSH).decode()


def sign(key: Path, data: bytes) -> str:
    """Return the hex signature of ``data``; raise ``DeployError`` if the key file is invalid."""
    return read_private_key(key).sign(data, ECDSA(SHA384())).hex()


def verify_signature(public: Path | str, data: bytes, signature: str) -> bool:
    """Verify a signature with a key file or OpenSSH key; raise ``DeployError`` for a bad key."""
    try:
        text = public.encode() if isinstance(public, str) else public.read_bytes()
        key = load_ssh_public_key(text)
    except (OSError, ValueError, UnsupportedAlgorithm) as error:
        raise _invalid_key(Path(public)) from error
    if not isinstance(key, EllipticCurvePublicKey):
        raise _invalid_key(Path(public))
    try:
        key.verify(bytes.fromhex(signature), data, ECDSA(SHA384()))
    except InvalidSignature, ValueError:
        return False
    return True


def _invalid_key(path: Path) -> DeployError:
    hint = "Restore the file, or replace the key with `fedkd deploy renew`."
    return DeployError("Cannot read a node key from $value.", key="key", value=path.name, hint=hint)
