"""Client identification: whose release is this, if the names are taken off?"""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np
from scipy.optimize import linear_sum_assignment

from fedkd._utils.arrays import Float64Array
from fedkd._utils.seeds import make_rng
from fedkd.audit.attacks.label_distribution import kl_divergence, mean_prediction, normalize_counts

NUM_DRAWS = 20
NUM_PERMUTATIONS = 20
PROB_FLOOR = 1e-6


def reidentify_clients(
    predictions: Mapping[str, Float64Array], counts: Mapping[str, Float64Array], seed: int
) -> dict[str, float | str]:
    """Return how often nameless releases are given the right name.

    Args:
        predictions: released probabilities (rows, labels) by client, for the same rows.
        counts: true label counts (labels,) by client; empty where they are not known.
        seed: draws the halves.

    Returns:
        ``linked``: the names of one half of the rows are known and those of the other half are
        guessed, mean over twenty random halves. ``by_label_counts``: nothing is known but each
        client's label counts. ``chance``: what shuffled names reach, 1 / clients.
    """
    clients = list(predictions)
    if len(clients) < 2:
        return {"clients": len(clients), "reason": "one client alone has nobody to be taken for"}
    probs = np.stack([predictions[client] for client in clients])
    rows = probs.shape[1]
    draw = make_rng(seed, "", 0, "halves of the identification")
    shuffle = make_rng(seed, "", 0, "orders of the identification")
    rates = []
    for _ in range(NUM_DRAWS if rows >= 2 else 0):
        order = draw.permutation(rows)
        first, second = (
            prediction_signatures(probs[:, half])
            for half in (order[: rows // 2], order[rows // 2 :])
        )
        cost = ((first[:, None] - second[None]) ** 2).sum(axis=2)
        rates.append(_share_matched(cost, shuffle))
    figures: dict[str, float | str] = {
        "clients": len(clients),
        "num_samples": rows,
        "chance": 1 / len(clients),
    }
    if rates:
        figures["linked"] = float(np.mean(rates))
    if counts:
        guesses = [mean_prediction(predictions[client]) for client in clients]
        truth = [normalize_counts(counts[client]) for client in clients]
        cost = np.array(
            [[kl_divergence(distribution, guess) for guess in guesses] for distribution in truth]
        )
        figures["by_label_counts"] = _share_matched(cost, shuffle)
    return figures


def prediction_signatures(probs: Float64Array) -> Float64Array:
    """Return what tells each teacher's answers (clients, rows, labels) from the others'.

    Per label the mean and spread of ln p_k(x) less the clients' mean of it, (clients, 2 labels).
    """
    logs = np.log(np.asarray(probs, np.float64) + PROB_FLOOR)
    rest = logs - logs.mean(axis=0)
    return np.concatenate([rest.mean(axis=1), rest.std(axis=1)], axis=1)


def _share_matched(cost: Float64Array, draw: np.random.Generator) -> float:
    """Return the share on the diagonal of the cheapest assignment of rows to columns.

    Among equally cheap assignments the solver prefers the order that it is given, which is the
    right one. The mean over shuffled orders gives ties the rate of a guess.
    """
    rates = []
    for _ in range(NUM_PERMUTATIONS):
        order, names = draw.permutation(len(cost)), draw.permutation(len(cost))
        rows, columns = linear_sum_assignment(cost[np.ix_(order, names)])
        rates.append((order[rows] == names[columns]).mean())
    return float(np.mean(rates))
