"""Client re-identification from anonymized predictions."""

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
    """Measure how often anonymized predictions can be matched to the client that sent them.

    Args:
        predictions: Each client's predictions on the same texts, shape (num_samples, num_classes).
        counts: Each client's true class counts, shape (num_classes,). Empty if unknown.
        seed: Seed for the random splits and for breaking ties.

    Returns:
        Re-identification rates: ``linked`` if the attacker knows the senders for half of the
        samples (mean of 20 random splits), ``by_label_counts`` if it only knows the class counts,
        and ``chance``, which is 1 / num_clients.
    """
    clients = list(predictions)
    if len(clients) < 2:
        return {"clients": len(clients), "reason": "requires at least two clients"}
    probs = np.stack([predictions[client] for client in clients])
    num_samples = probs.shape[1]
    rng = make_rng(seed, "", 0, "halves of the identification")
    shuffle = make_rng(seed, "", 0, "orders of the identification")
    rates = []
    for _ in range(NUM_DRAWS if num_samples >= 2 else 0):
        order = rng.permutation(num_samples)
        first, second = (
            prediction_signatures(probs[:, half])
            for half in (order[: num_samples // 2], order[num_samples // 2 :])
        )
        cost = ((first[:, None] - second[None]) ** 2).sum(axis=2)
        rates.append(_match_rate(cost, shuffle))
    metrics: dict[str, float | str] = {
        "clients": len(clients),
        "num_samples": num_samples,
        "chance": 1 / len(clients),
    }
    if rates:
        metrics["linked"] = float(np.mean(rates))
    if counts:
        guesses = [mean_prediction(predictions[client]) for client in clients]
        truth = [normalize_counts(counts[client]) for client in clients]
        cost = np.array(
            [[kl_divergence(distribution, guess) for guess in guesses] for distribution in truth]
        )
        metrics["by_label_counts"] = _match_rate(cost, shuffle)
    return metrics


def prediction_signatures(probs: Float64Array) -> Float64Array:
    """Return the per-class mean and standard deviation of each client's log-probabilities.

    The mean over clients is subtracted first. Maps shape (num_clients, num_samples, num_classes)
    to (num_clients, 2 * num_classes).
    """
    logs = np.log(np.asarray(probs, np.float64) + PROB_FLOOR)
    residuals = logs - logs.mean(axis=0)
    return np.concatenate([residuals.mean(axis=1), residuals.std(axis=1)], axis=1)


def _match_rate(cost: Float64Array, rng: np.random.Generator) -> float:
    """Return the fraction of clients correctly re-identified by minimum-cost matching.

    The solver breaks ties in input order, which is the correct matching. Averaging over random
    permutations makes ties score at chance level.
    """
    rates = []
    for _ in range(NUM_PERMUTATIONS):
        order, names = rng.permutation(len(cost)), rng.permutation(len(cost))
        rows, columns = linear_sum_assignment(cost[np.ix_(order, names)])
        rates.append((order[rows] == names[columns]).mean())
    return float(np.mean(rates))
