"""Decide whether a simulation cross-validates the federation, and split the data into folds.

Fold 0 is the run's own test set, so only the other folds need a new run.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from fedkd._utils.arrays import Int64Array
from fedkd.app.scenario.config import Scenario
from fedkd.data.federation import ClientDataset, Federation
from fedkd.data.samples import concat_datasets
from fedkd.metrics import sites
from fedkd.models.personalization.blend import assign_folds


def count_folds(scenario: Scenario, data: Federation) -> int:
    """Return the number of folds, or 1 unless they would give another site an interval.

    Folds are about as large as the test set, so that their models learn from as much data as the
    run's own. A test set that the user supplied may be from another time or place, and stays apart.
    """
    if not scenario.plan.may_cross_validate or data.has_given_test_set:
        return 1
    if not any(map(_needs_folds, data.clients)):
        return 1
    num_train = sum(len(client.train) for client in data.clients)
    num_test = sum(len(client.test) for client in data.clients)
    return min(sites.MAX_FOLDS, 1 + round(num_train / num_test))


def _needs_folds(client: ClientDataset) -> bool:
    """Whether a site's test set is too small for an interval, but all of its samples are not."""
    if not sites.find_limitation(client.test.label, client.test.group):
        return False
    labels = np.concatenate([client.train.label, client.test.label])
    return not sites.find_limitation(labels, client.train.group + client.test.group)


def split_fold(data: Federation, fold: int, num_folds: int, seed: int) -> Federation:
    """Return the federation that tests on one fold and trains on all the others.

    Args:
        data: The run's datasets, whose test sets are fold 0.
        fold: The fold to test on, from 1 to ``num_folds - 1``.
        num_folds: The number of folds, including fold 0.
        seed: Seed of the run.
    """
    assigned = _assign(data.clients, len(data.class_names), num_folds, seed)
    tests = [
        client.train.select(np.flatnonzero(folds == fold))
        for client, folds in zip(data.clients, assigned, strict=True)
    ]
    tested = concat_datasets(tests)
    clients = []
    for client, folds, test in zip(data.clients, assigned, tests, strict=True):
        others = client.train.select(np.flatnonzero(folds != fold))
        train = concat_datasets([others, client.test.without(tested)])
        clients.append(ClientDataset(client.name, train, test))
    return replace(data, clients=tuple(clients))


def _assign(
    clients: Sequence[ClientDataset], num_classes: int, num_folds: int, seed: int
) -> list[Int64Array]:
    """Return the folds of each client's training samples, stratified by client and class.

    A person, or else the copies of a record, stay in one fold even if they are at several sites.
    """
    strata = [index * num_classes + client.train.label for index, client in enumerate(clients)]
    units = [unit for client in clients for unit in client.train.group or client.train.record_keys]
    folds = 1 + assign_folds(np.concatenate(strata), units, seed, num_folds=num_folds - 1)
    return np.split(folds, np.cumsum([len(part) for part in strata[:-1]]))


def fold_scenario(scenario: Scenario) -> Scenario:
    """Drop the baselines, and the methods after the first."""
    run = scenario.run.model_copy(update={"baselines": False})
    return scenario.model_copy(update={"run": run, "baseline": (), "method": scenario.method[:1]})
