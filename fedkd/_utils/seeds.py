"""Every random draw of a run, named by who draws it and what for."""

from __future__ import annotations

import hashlib
import re

import numpy as np

# Names enter seeds in the spelling they had when the published benchmarks were measured, so that
# renaming one changes no random draw.
_SEED_SPELLINGS = (
    (re.compile(r"(?<![\w-])client-(?=\d)"), "party-"),
    (re.compile(r" in predict/"), " in answer/"),
    (re.compile(r"randomized-response"), "randomised-response"),
    (re.compile(r"'noise_scale':"), "'noise':"),
    (re.compile(r"'clip_norm':"), "'clip':"),
    (re.compile(r"'num_teachers':"), "'teachers':"),
    (re.compile(r"'epsilon_per_query':"), "'epsilon_each':"),
)


def seed_material(*names: str) -> bytes:
    """Encode the names that identify a random draw as bytes for hashing."""
    text = "\x1f".join(names)
    for pattern, spelling in _SEED_SPELLINGS:
        text = pattern.sub(spelling, text)
    return text.encode()


def derive_seed(run_seed: int, client: str, round_index: int, purpose: str) -> int:
    """Return the 63-bit seed of one draw.

    Hashing the four names instead of advancing a shared generator makes a draw independent of the
    order, the process and the machine in which clients happen to run.

    Args:
        run_seed: the run's seed.
        client: who draws, by name; "" for the run itself, "server" for the server.
        round_index: number of the round, or of the attempt; 0 where there is only one.
        purpose: what the draw is for.
    """
    material = seed_material(str(run_seed), client, str(round_index), purpose)
    return int.from_bytes(hashlib.sha256(material).digest()[:8], "big") >> 1


def make_rng(run_seed: int, client: str, round_index: int, purpose: str) -> np.random.Generator:
    """Return a numpy generator seeded by :func:`derive_seed`, of the same arguments."""
    return np.random.default_rng(derive_seed(run_seed, client, round_index, purpose))


def teacher_seed(run_seed: int, client: str) -> int:
    """Return the seed of a client's teacher: of its weights, or of the examples that it is shown."""
    return derive_seed(run_seed, client, 0, "teacher")
