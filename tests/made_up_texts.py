"""Texts of invented words, none of which resembles another."""

from itertools import product

import numpy as np

WORDS = np.array(["".join(letters) for letters in product("bdfgklmnps", "aeiou", "rtvxz", "aeiou")])


def made_up(count, length, seed=0):
    rng = np.random.default_rng(seed)
    return [" ".join(rng.choice(WORDS[60:], length, replace=False)) for _ in range(count)]
