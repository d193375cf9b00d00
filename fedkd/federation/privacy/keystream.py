"""Cryptographically secure noise for differential privacy, based on a ChaCha20 keystream."""

import hashlib
import hmac
import math
import secrets
from dataclasses import dataclass, field, replace
from pathlib import Path

import numpy as np
import scipy
from cryptography.hazmat.primitives.ciphers import Cipher
from cryptography.hazmat.primitives.ciphers.algorithms import ChaCha20

from fedkd._utils.arrays import Float64Array, Int64Array, UInt64Array
from fedkd._utils.file_access import is_file
from fedkd._utils.files import write_secret
from fedkd._utils.seeds import seed_material
from fedkd.errors import PolicyError

KEY_FILE = "noise.key"
# Not derived from `KEY_FILE`: recreating that file would hide its loss from a new budget.
PERTURBATION_KEY_FILE = "perturbation.key"
TAIL_STDDEVS = 9  # A Gaussian exceeds this with probability below 2^-61.
_KEY_BYTES = 32
_PROPOSALS_PER_BATCH = 8192


@dataclass(frozen=True)
class NoiseKey:
    """The key from which a client's differential privacy noise is derived.

    Attributes:
        seed: Run seed.
        client: Client name.
        secret: 32 bytes that a deployed client draws anew for each use, and a simulated one
            derives with :meth:`with_secret`. If it is empty, as with ``run.seeded_noise``, anyone
            who knows the seed can subtract the noise.
    """

    seed: int
    client: str
    secret: bytes = field(default=b"", repr=False)

    def with_secret(self, secret: bytes, *context: str) -> NoiseKey:
        """Return this key with a simulation's stored secret, which repeats the noise on a resume.

        Args:
            secret: The result of :func:`read_noise_secret`.
            *context: Hashes of the data and the privacy settings. Under the same noise, two
                releases of different values would reveal their exact difference.
        """
        return replace(self, secret=hmac.digest(secret, seed_material(*context), "sha256"))

    def stream(self, request: str, purpose: str) -> NoiseStream:
        """Return the deterministic DP noise generator for a request and a ``purpose`` label."""
        material = seed_material(str(self.seed), self.client, request, purpose)
        return NoiseStream(hashlib.sha256(self.secret + b"\x1f" + material).digest())


@dataclass(frozen=True)
class NoiseStream:
    """A sampler backed by a ChaCha20 keystream. Every call restarts the stream.

    Samples are floating-point approximations of the real-valued noise assumed by the proofs. This
    can leak information if values are released at full precision (Mironov, 2012).
    """

    key: bytes

    @property
    def name(self) -> str:
        """Public identifier of this noise generator, from which the noise cannot be recovered."""
        return hashlib.sha256(b"name\x1f" + self.key).hexdigest()[:32]

    def uniform(self, shape: tuple[int, ...]) -> Float64Array:
        """Sample uniformly from the open interval (0, 1), on a grid with spacing 2^-53."""
        encryptor = Cipher(ChaCha20(self.key, bytes(16)), mode=None).encryptor()
        bits = np.frombuffer(encryptor.update(bytes(8 * math.prod(shape))), dtype="<u8")
        return bits_to_uniform(bits).reshape(shape)

    def normal(self, shape: tuple[int, ...]) -> Float64Array:
        """Sample standard normal noise by inverse transform sampling."""
        return np.asarray(scipy.special.ndtri(self.uniform(shape)))

    def discrete_gaussian(self, shape: tuple[int, ...], stddev: float) -> Int64Array:
        """Sample integers x with probability proportional to exp(−x² / 2 stddev²), by rejection.

        Proposals are exactly uniform, so there are no floating-point gaps. Only the acceptance
        probability is rounded, which costs less than 2^-47 per value in total variation.
        """
        check_stddev(stddev)
        encryptor = Cipher(ChaCha20(self.key, bytes(16)), mode=None).encryptor()
        shift = 63 - math.ceil(TAIL_STDDEVS * stddev).bit_length()
        values = np.empty(math.prod(shape), np.int64)
        filled = 0
        while filled < len(values):
            data = encryptor.update(bytes(16 * _PROPOSALS_PER_BATCH))
            bits, coins = np.frombuffer(data, "<u8").reshape(2, -1)
            proposals = bits.astype(np.int64) >> shift
            accept = bits_to_uniform(coins) < np.exp(-0.5 * (proposals / stddev) ** 2)
            accepted = proposals[accept][: len(values) - filled]
            values[filled : filled + len(accepted)] = accepted
            filled += len(accepted)
        return values.reshape(shape)


def check_stddev(stddev: float) -> None:
    """Raise ``PolicyError`` for integer noise so large that it would overflow and vanish."""
    if not 0 < TAIL_STDDEVS * stddev < 2**53:
        message = "Noise of scale $value cannot be sampled. Lower `mechanism.noise_multiplier`."
        raise PolicyError(message, value=stddev, code="overflow")


def bits_to_uniform(bits: UInt64Array) -> Float64Array:
    """Map the upper 53 bits of each integer to the open interval (0, 1).

    Args:
        bits: Uniformly random integers of any shape. The result has the same shape.
    """
    values = ((bits >> np.uint64(11)).astype(np.float64) + 0.5) * 2.0**-53
    # The largest value would round up to 1 and produce infinite noise.
    return np.minimum(values, 1 - 2.0**-53)


def load_noise_secret(folder: Path, name: str = KEY_FILE) -> bytes:
    """Load one of a client's lasting keys, creating it on first use.

    Args:
        folder: The client's state directory. The caller holds its lock.
        name: ``KEY_FILE``, which hashes a deployed client's samples and gives a simulated one its
            DP noise, or ``PERTURBATION_KEY_FILE`` for noise without DP.

    Raises:
        PolicyError: If the key file is corrupt.
    """
    file = folder / name
    if not is_file(file):
        write_secret(file, secrets.token_bytes(_KEY_BYTES))
    secret = file.read_bytes()
    if len(secret) != _KEY_BYTES:  # A short key could be guessed.
        raise PolicyError("$key is corrupt.", key=name, hint="Delete it to generate a new key.")
    return secret


def read_noise_secret(folder: Path) -> bytes:
    """Return the secret that a simulated client got when its run was created.

    Raises:
        PolicyError: If it is lost. A new one would put other noise on values that were released.
    """
    file = folder / KEY_FILE
    secret = file.read_bytes() if is_file(file) else b""
    if len(secret) != _KEY_BYTES:
        message = "The secret of this run's noise, $key in a client's directory, is lost."
        raise PolicyError(message, key=KEY_FILE, hint="Start a new run with `--fresh`.")
    return secret
