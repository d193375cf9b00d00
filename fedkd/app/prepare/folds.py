"""Split a federation into the folds of ``data.cv``, and tell when cross-validation would help."""

from dataclasses import replace
from itertools import compress

import numpy as np

from fedkd._utils.arrays import Int64Array
from fedkd.app.scenario.compatibility import features, keys_ruling_out
from fedkd.app.scenario.config import Scenario
from fedkd.data.samples import concat_datasets, format_truncated
from fedkd.data.split.exposure import describe_exposure, find_seen
from fedkd.data.split.federated_data import ClientDataset, FederatedData
from fedkd.data.split.independent import draw_positions
from fedkd.errors import DataError
from fedkd.metrics.site_scores import find_limitation
from fedkd.models.personalization.blend import assign_folds

SMALL_TEST_SET = 100  # With fewer samples, an accuracy's margin of error can exceed 0.1.


def assign_client_folds(data: FederatedData, num_folds: int, seed: int) -> list[Int64Array]:
    """Return the folds of each client's samples, shape (num_samples,).

    They are stratified by class, and a split key stays in one fold even if it is at several sites.
    Under DP, each person or record draws its fold on its own.

    Raises:
        DataError: If a fold would be empty, or have all samples of a client.
    """
    parts = [client.train for client in data.clients]
    if data.uses_dp:
        positions = np.concatenate([draw_positions(part, seed, "folds") for part in parts])
        folds = (num_folds * positions).astype(np.int64)
    else:
        strata = [index * len(data.class_names) + part.label for index, part in enumerate(parts)]
        keys = [key for client in data.clients for key in client.fold_keys]
        folds = assign_folds(np.concatenate(strata), keys, seed, num_folds=num_folds)
    if (num_filled := len(np.unique(folds))) < num_folds:
        message = f"$key is $value, but the samples or their groups fill only {num_filled} folds."
        raise DataError(message, key="data.cv", value=num_folds, hint="Use fewer folds.")
    assigned = np.split(folds, np.cumsum([len(part) for part in parts[:-1]], dtype=int))
    for client, own in zip(data.clients, assigned, strict=True):
        if len(np.unique(own)) == 1:
            message = f"With $key = $value, one fold would have all samples of {client.name}."
            hint = "Merge that client with another one, or leave it out."
            raise DataError(message, key="data.cv", value=num_folds, hint=hint)
    return assigned


def split_fold(data: FederatedData, fold: int, num_folds: int, seed: int) -> FederatedData:
    """Return the federation that tests on one fold and trains on all the others.

    Args:
        data: The run's datasets, without test sets.
        fold: The fold to test on, from 0 to ``num_folds - 1``.
        num_folds: The number of folds.
        seed: Seed of the run.
    """
    clients = []
    for client, folds in zip(data.clients, assign_client_folds(data, num_folds, seed), strict=True):
        train = client.train.select(np.flatnonzero(folds != fold))
        test = client.train.select(np.flatnonzero(folds == fold)).for_scoring()
        keys = tuple(compress(client.fold_keys, folds == fold))
        clients.append(ClientDataset(client.name, train, test, test_keys=keys))
    is_seen = np.zeros(sum(len(client.test) for client in clients), bool)
    if data.uses_dp:  # Otherwise, the folds have kept copies together.
        test = concat_datasets(client.test for client in clients)
        is_seen = find_seen(test, [client.train for client in clients])
    ends = np.cumsum([len(client.test) for client in clients])
    for index, own in enumerate(np.split(is_seen, ends[:-1])):
        test = clients[index].test
        exposure = describe_exposure(test, np.ones_like(own), own, data.ordered_domains)
        clients[index] = replace(clients[index], exposure=exposure)
    return replace(data, clients=tuple(clients))


def reason_to_cross_validate(scenario: Scenario, data: FederatedData) -> str:
    """Say why ``data.cv`` would help a run, or return "" if it would not or cannot be used.

    A test set that the user supplied may be from another time or place, so folds do not replace it.
    """
    is_split = scenario.data.has_test_set and not data.has_given_test_set
    if not (is_split and scenario.plan.has_student):
        return ""
    if keys_ruling_out(features.CROSS_VALIDATION, scenario):
        return ""
    compared = data.clients if scenario.plan.compares_sites else ()
    if names := [client.name for client in compared if _needs_folds(client)]:
        return f"With more test samples, {format_truncated(names)} could be judged."
    num_test = sum(len(client.test) for client in data.clients)
    return f"The test set has only {num_test} samples." if num_test < SMALL_TEST_SET else ""


def _needs_folds(client: ClientDataset) -> bool:
    """Whether a site's test set is too small for an interval, but all of its samples are not."""
    if not find_limitation(client.test.label, client.test.group):
        return False
    labels = np.concatenate([client.train.label, client.test.label])
    return not find_limitation(labels, client.train.group + client.test.group)
