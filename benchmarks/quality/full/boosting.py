"""Flower's federated XGBoost with bagging, for binary tables. Needs the extra ``benchmarks``.

As in Flower's ``FedXgbBagging`` strategy, each client adds one tree to the global model per round,
and the server appends them all with Flower's ``aggregate_bagging``.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice, product

import numpy as np
import xgboost
from flwr.serverapp.strategy.strategy_utils import aggregate_bagging
from sklearn.metrics import brier_score_loss
from sklearn.preprocessing import OneHotEncoder

from benchmarks.evidence import Record
from benchmarks.suite.scores import PooledData, owners
from fedkd._utils.arrays import Float64Array, Int64Array

MAX_DEPTHS = (2, 4, 6)
STEP_SIZES = (0.3, 1.0)  # of a whole round, in which the clients' trees add up
MAX_ROUNDS = 50
PATIENCE = 5
VALIDATION_FRACTION = 0.2


def bagging_rounds(
    features: Float64Array, labels: Int64Array, owner: Int64Array, max_depth: int, step_size: float
) -> Iterator[tuple[xgboost.Booster, int, int]]:
    """Yield the global model after each round, with that round's bytes sent and received.

    Args:
        features: All clients' rows, shape (num_samples, num_features). NaN means missing.
        labels: Their binary labels, shape (num_samples,).
        owner: Index of each row's client, shape (num_samples,).
        max_depth: Maximum depth of a tree.
        step_size: Sum of the clients' learning rates. Each is proportional to the client's size, so
            that a small site with one class does not dominate.
    """
    shards = [owner == index for index in np.unique(owner)]
    clients = [xgboost.DMatrix(features[rows], labels[rows], nthread=1) for rows in shards]
    parameters = {
        "objective": "binary:logistic",
        "max_depth": max_depth,
        # Otherwise the first client's prevalence would become everyone's intercept.
        "base_score": float(labels.mean()),
        "nthread": 1,
    }
    serialized = b""
    model = None
    while True:
        down = len(serialized) * len(clients)
        up = 0
        for client in clients:
            if model is not None:  # Equivalent to continuing a copy of it, and much faster.
                client.set_base_margin(np.empty(0))
                client.set_base_margin(model.predict(client, output_margin=True))
            rate = {"eta": step_size * client.num_row() / len(labels)}
            local = xgboost.train(parameters | rate, client, num_boost_round=1)
            tree = bytes(local.save_raw("json"))
            serialized = aggregate_bagging(serialized, tree)
            up += len(tree)
        model = xgboost.Booster({"nthread": 1}, model_file=bytearray(serialized))
        yield model, up, down


def tune(
    features: Float64Array, labels: Int64Array, owner: Int64Array, seed: int
) -> tuple[Record, dict[str, float]]:
    """Select the depth, step size and number of rounds by the Brier score on held-out rows.

    Args:
        features: All clients' rows, shape (num_samples, num_features).
        labels: Their binary labels, shape (num_samples,).
        owner: Index of each row's client, shape (num_samples,).
        seed: Seed of the validation split.

    Returns:
        The hyperparameters, and the best score of each "depth/step size".
    """
    is_held_out = np.random.default_rng(seed).random(len(labels)) < VALIDATION_FRACTION
    train = [array[~is_held_out] for array in (features, labels, owner)]
    validation = xgboost.DMatrix(features[is_held_out], nthread=1)
    best = {}
    for depth, step in product(MAX_DEPTHS, STEP_SIZES):
        scores = []
        for model, _, _ in islice(bagging_rounds(*train, depth, step), MAX_ROUNDS):
            scores.append(brier_score_loss(labels[is_held_out], model.predict(validation)))
            if len(scores) - np.argmin(scores) > PATIENCE:
                break
        best[depth, step, int(np.argmin(scores)) + 1] = float(min(scores))
    names = ("max_depth", "step_size", "num_rounds")
    trials = {f"{depth}/{step:g}": round(brier, 5) for (depth, step, _), brier in best.items()}
    return dict(zip(names, min(best, key=best.get), strict=True)), trials


def train_xgboost(data: PooledData, hyperparameters: Record) -> Record:
    """Tune the hyperparameters unless they are given, then train on all private rows."""
    encoder = OneHotEncoder(handle_unknown="ignore", sparse_output=False)
    encoder.fit(data.train.inputs.categories)
    x_train, x_test = (
        np.hstack([rows.numbers, encoder.transform(rows.categories)])
        for rows in (data.train.inputs, data.test.inputs)
    )
    train = (x_train, data.train.label, owners(data.train))
    trials = {}
    if not hyperparameters:
        hyperparameters, trials = tune(*train, data.seed)
    rounds = bagging_rounds(*train, hyperparameters["max_depth"], hyperparameters["step_size"])
    models, up, down = zip(*islice(rounds, hyperparameters["num_rounds"]), strict=True)
    risks = models[-1].predict(xgboost.DMatrix(x_test, nthread=1))
    return {
        "student": data.score(np.column_stack([1 - risks, risks])),
        "up": sum(up),
        "down": sum(down),
        "hyperparameters": hyperparameters,
        "trials": trials,
    }
