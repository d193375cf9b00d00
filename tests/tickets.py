"""Tiny labeled texts, and a quick call of ``fit`` on them."""

import zlib

import numpy as np
import pandas as pd

import fedkd
from fedkd.results.stored_settings import read_scenario_values

QUICK = {"run.baselines": False, "data.transfer.max_samples": 300, "algorithm.rounds": 1}


def tickets(classes, size=90, seed=0):
    """Return texts of which two words in six belong to their class."""
    rng = np.random.default_rng(seed)
    labels = rng.choice(classes, size)
    stems = (f"w{zlib.crc32(str(label).encode()) % 999}x" for label in labels)
    rows = ([f"{word}{rng.integers(5)}" for word in (s, s, "any", "the", "a", "of")] for s in stems)
    return pd.DataFrame({"text": list(map(" ".join, rows)), "label": labels})


def fit_quickly(sites, overrides=(), **arguments):
    return fedkd.fit(
        sites, overrides=QUICK | dict(overrides), n_jobs=1, progress=False, **arguments
    )


def notices(result, code):
    return [w for w in (*result.warnings, *result.notes) if getattr(w, "code", "") == code]


def label_settings(result):
    return read_scenario_values(result.seeds[0].scenario)["labels"]
