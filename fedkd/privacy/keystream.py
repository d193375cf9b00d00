"""Noise for differential privacy: a keyed cipher's stream, not a statistical generator."""

from __future__ import annotations

import hashlib
import hmac
import secrets
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
from cryptography.hazmat.primitives.ciphers import Cipher
from cryptography.hazmat.primitives.ciphers.algorithms import ChaCha20
from scipy import special

from fedkd._utils.arrays import Float64Array, UInt64Array
from fedkd._utils.files import write_secret
from fedkd._utils.seeds import seed_material
from fedkd.errors import PolicyError, expected

KEY_FILE = "noise.key"
_KEY_BYTES = 32


@dataclass(frozen=True)
class NoiseKey:
    """What a client's noise is drawn from.

    Attributes:
        seed: the run's seed.
        client: the client's name.
        secret: 32 bytes of the operating system's entropy that a deployed client keeps in
            ``noise.key``. Empty in a simulation, so that a run can be repeated bit by bit; whoever
            knows the seed can then subtract the noise, and the guarantee is that of the method, not
            of that run.
    """

    seed: int
    client: str
    secret: bytes = b""

    def bind(self, *values: bytes) -> NoiseKey:
        """Return the key for noise on these clean values alone.

        Two releases with one noise differ by what it should hide, so no other values ever meet it.
        A simulation's key stays as it is: a client there has one teacher and one policy for ever.
        """
        if not self.secret:
            return self
        digest = hashlib.sha256(b"".join(hashlib.sha256(value).digest() for value in values))
        return replace(self, secret=hmac.digest(self.secret, digest.digest(), "sha256"))

    def stream(self, request: str, purpose: str) -> NoiseStream:
        """Return the noise for one purpose of a request; the same names give the same again."""
        material = seed_material(str(self.seed), self.client, request, purpose)
        return NoiseStream(hashlib.sha256(self.secret + b"\x1f" + material).digest())


@dataclass(frozen=True)
class NoiseStream:
    """A ChaCha20 key stream read as numbers; every call reads it from its beginning.

    The draws are floating-point approximations of the real-valued noise that the proofs speak of
    (Mironov 2012 shows what the difference can give away where a release keeps all its digits).
    """

    key: bytes

    @property
    def name(self) -> str:
        """Tells this stream from others, and nothing of its numbers."""
        return hashlib.sha256(b"name\x1f" + self.key).hexdigest()[:32]

    def uniform(self, shape: tuple[int, ...]) -> Float64Array:
        """Return float64 numbers strictly between 0 and 1, multiples of 2^-53 plus 2^-54."""
        count = int(np.prod(shape))
        encryptor = Cipher(ChaCha20(self.key, bytes(16)), mode=None).encryptor()
        bits = np.frombuffer(encryptor.update(bytes(8 * count)), dtype="<u8")
        return bits_to_uniform(bits).reshape(shape)

    def normal(self, shape: tuple[int, ...]) -> Float64Array:
        """Return standard normal float64 numbers, by inversion."""
        values: Float64Array = special.ndtri(self.uniform(shape))
        return values

    def laplace(self, shape: tuple[int, ...]) -> Float64Array:
        """Return Laplace float64 numbers of scale 1, by inversion."""
        centred = self.uniform(shape) - 0.5
        values: Float64Array = -np.sign(centred) * np.log1p(-2 * np.abs(centred))
        return values


def bits_to_uniform(bits: UInt64Array) -> Float64Array:
    """Return the upper 53 of each 64 bits as a number strictly between 0 and 1."""
    values = ((bits >> np.uint64(11)).astype(np.float64) + 0.5) * 2.0**-53
    # All 53 bits set would round up to 1, whose noise is infinite.
    return np.minimum(values, 1 - 2.0**-53)


def load_noise_secret(folder: Path) -> bytes:
    """Return the secret at a deployed client's root, drawn on first use.

    Raises :class:`PolicyError` for a damaged one: whoever guesses it can subtract the noise.
    """
    file = folder / KEY_FILE
    if not file.is_file():
        write_secret(file, secrets.token_bytes(_KEY_BYTES))
    secret = file.read_bytes()
    if len(secret) != _KEY_BYTES:
        relation = f"hold {_KEY_BYTES} random bytes"
        raise PolicyError(expected(KEY_FILE, "damaged", relation, "removing it: the next is new"))
    return secret
