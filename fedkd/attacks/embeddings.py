"""Nearest-neighbor test for leakage of private samples through released embeddings."""

import math

import numpy as np
from sklearn.metrics import pairwise_distances_argmin_min

from fedkd._utils.arrays import Float64Array
from fedkd._utils.seeds import make_rng
from fedkd.attacks.scoring import clopper_pearson


def compare_embeddings(
    released: Float64Array, private: Float64Array, held_out: Float64Array, seed: int
) -> dict[str, float | str]:
    """Test whether released embeddings are closer to private samples than to held-out samples.

    Embeddings that share a nearest neighbor are correlated, so the Clopper–Pearson interval uses
    the effective sample size under random reassignment of samples to the two sets.

    Args:
        released: Embeddings of public texts, shape (num_released, dim).
        private: Embeddings of the teacher's training samples, shape (num_private, dim).
        held_out: Embeddings of samples it was not trained on, shape (num_held_out, dim).
        seed: Seed for subsampling the two sets to equal size.

    Returns:
        ``nearest_is_private``, the fraction of released embeddings whose nearest neighbor is
        private (0.5 without leakage), its 95% confidence interval ``low`` and ``high``, and the
        median Euclidean distance to each set.
    """
    count = min(len(private), len(held_out))
    if not count or not len(released):
        return {"n": 0, "reason": "no held-out samples to compare with"}
    rng = make_rng(seed, "", 0, "rows of the embedding attack")
    (private_id, to_private), (control_id, to_control) = (
        pairwise_distances_argmin_min(released, rows[np.sort(rng.permutation(len(rows))[:count])])
        for rows in (private, held_out)
    )
    wins = (to_private < to_control) + 0.5 * (to_private == to_control)
    _, group_sizes = np.unique(
        np.where(to_private <= to_control, private_id, count + control_id), return_counts=True
    )
    # Var = ¼ (Σ w_j² − 1/N) N/(N − 1), where w_j is the fraction nearest to sample j of N.
    pool = 2 * count
    excess = ((group_sizes / len(released)) ** 2).sum() - 1 / pool
    effective_n = math.floor(min(len(released), (1 - 1 / pool) / max(excess, 1e-12)) + 1e-9)
    low, high = clopper_pearson(round(float(wins.mean()) * effective_n), effective_n)
    return {
        "private_distance": float(np.median(to_private)),
        "control_distance": float(np.median(to_control)),
        "nearest_is_private": float(wins.mean()),
        "low": float(low[0]),
        "high": float(high[0]),
        "n": len(released),
        "compared_with": count,
    }
