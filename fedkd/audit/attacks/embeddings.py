"""Embedding inversion: do released embeddings lie nearer to private rows than they should?"""

from __future__ import annotations

import math

import numpy as np

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd._utils.seeds import make_rng
from fedkd.audit.attacks.scoring import clopper_pearson

CHUNK_SIZE = 256


def compare_embeddings(
    released: Float64Array, private: Float64Array, held_out: Float64Array, seed: int
) -> dict[str, float | str]:
    """Return how near released embeddings are to private rows, and to as many held-out ones.

    Args:
        released: embeddings of public texts, (n, width).
        private: rows that the teacher was trained on, in the same space, (·, width).
        held_out: rows that it was not, (·, width).
        seed: draws the rows where one side has more.

    Returns:
        ``nearest_is_private``, the share of released embeddings whose nearest row is private, with
        its 95 % interval ``low`` and ``high``: one half where they know nothing of the private
        rows. The distances are medians of the Euclidean distance.

    Embeddings with the same nearest row are private or not together. If the rows change sides at
    random, the share deviates as that of fewer, independent embeddings does, and the
    Clopper–Pearson interval is that of so many.
    """
    count = min(len(private), len(held_out))
    if not count or not len(released):
        return {"n": 0, "reason": "no held-out rows to compare with"}
    draw = make_rng(seed, "", 0, "rows of the embedding attack")
    (near, private_row), (far, control_row) = (
        nearest_neighbors(released, rows[np.sort(draw.permutation(len(rows))[:count])])
        for rows in (private, held_out)
    )
    wins = (near < far) + 0.5 * (near == far)
    _, sharing = np.unique(
        np.where(near <= far, private_row, count + control_row), return_counts=True
    )
    # Var = ¼ (Σ w_j² − 1/N) N/(N − 1), w_j being the share that is nearest to row j of all N.
    pool = 2 * count
    excess = ((sharing / len(released)) ** 2).sum() - 1 / pool
    independent = math.floor(min(len(released), (1 - 1 / pool) / max(excess, 1e-12)) + 1e-9)
    low, high = clopper_pearson(round(float(wins.mean()) * independent), independent)
    return {
        "private_distance": float(np.median(near)),
        "control_distance": float(np.median(far)),
        "nearest_is_private": float(wins.mean()),
        "low": float(low[0]),
        "high": float(high[0]),
        "n": len(released),
        "compared_with": count,
    }


def nearest_neighbors(
    points: Float64Array, others: Float64Array
) -> tuple[Float64Array, Int64Array]:
    """Return each point's Euclidean distance to the nearest of the others, and which that is."""
    squared = (others * others).sum(axis=1)
    distances, places = [], []
    for start in range(0, len(points), CHUNK_SIZE):
        block = points[start : start + CHUNK_SIZE]
        to_others = squared - 2 * block @ others.T
        distances.append(to_others.min(axis=1) + (block * block).sum(axis=1))
        places.append(to_others.argmin(axis=1))
    return np.sqrt(np.maximum(np.concatenate(distances), 0)), np.concatenate(places)
