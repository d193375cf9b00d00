"""Deterministic derivation of random seeds from the run seed, client, round and purpose."""

import hashlib

import numpy as np


def seed_material(*names: str) -> bytes:
    """Encode the names that identify a random draw as bytes for hashing."""
    return "\x1f".join(names).encode()


def derive_seed(run_seed: int, client: str, round_index: int, purpose: str) -> int:
    """Derive the 63-bit seed of one random stream.

    Hashing the arguments, instead of advancing a shared generator, makes the stream independent of
    the order, process and machine in which clients run.

    Args:
        run_seed: Seed of the run.
        client: Client name, "server" for the server, or "" for a stream shared by the whole run.
        round_index: Index of the round or attempt, or 0 if there is only one.
        purpose: Name of the stream, such as "partition".
    """
    material = seed_material(str(run_seed), client, str(round_index), purpose)
    return int.from_bytes(hashlib.sha256(material).digest()[:8], "big") >> 1


def make_rng(run_seed: int, client: str, round_index: int, purpose: str) -> np.random.Generator:
    """Return a NumPy generator seeded with :func:`derive_seed`.

    Args:
        run_seed: Seed of the run.
        client: Client name, "server" for the server, or "" for a stream shared by the whole run.
        round_index: Index of the round or attempt, or 0 if there is only one.
        purpose: Name of the stream, such as "partition".
    """
    return np.random.default_rng(derive_seed(run_seed, client, round_index, purpose))


def teacher_seed(run_seed: int, client: str) -> int:
    """Return the seed for a client's teacher."""
    return derive_seed(run_seed, client, 0, "teacher")
