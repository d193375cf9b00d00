"""Private rows dealt at random, as the partitioners of flwr-datasets deal them, row for row.

Those take seconds to import, and copy a table for each client.
"""

from __future__ import annotations

import numpy as np

from fedkd._utils.arrays import Int64Array
from fedkd._utils.seeds import derive_seed
from fedkd.data.samples import TextDataset, hash_order
from fedkd.errors import DataError, expected
from fedkd.scenario.config import ClientsConfig

MAX_ATTEMPTS = 11


def partition_indices(private: TextDataset, clients: ClientsConfig, seed: int) -> list[Int64Array]:
    """Return the indices of each client's rows, ascending.

    - ``iid``: parts of one size, at random
    - ``dirichlet``: the clients' shares of each label are drawn from Dir(α) (Yurochkin et al., ICML
      2019; Hsu et al., 2019, draw each client's shares of the labels instead)
    - ``shards``: the rows, sorted by label, are cut into pieces, of which each client gets some at
      random (McMahan et al., AISTATS 2017)
    - ``quantity``: sizes in proportion 1 : 2 : 3 …, labels at random

    Raises:
        DataError: a client would have no row.
    """
    # Runs of neighboring rows are cut, so the rows are mixed first.
    order = hash_order(private, seed, "partition")
    by, count, label = clients.partition.by, clients.count, private.label[order]
    draw = np.random.default_rng(derive_seed(seed, "", 0, "partition"))
    match by:
        case "dirichlet":
            owner = _draw_shares(label, count, clients.partition.alpha or 1.0, draw)
        case "shards":
            owner = _draw_shards(label, count, clients.partition.shards_per_client, draw)
        case "quantity":
            shares = np.arange(1, count + 1) / (count * (count + 1) / 2)
            owner = _cut(len(label), (shares * len(label)).astype(np.int64))
        case _:
            size, larger = divmod(len(label), count)
            owner = _cut(len(label), size + (np.arange(count) < larger))
    sizes = np.bincount(owner + 1, minlength=count + 1)  # the first is of rows without an owner
    if not sizes[1:].all():
        remedy = {"dirichlet": "a larger alpha or ", "shards": "fewer shards or "}.get(by, "")
        raise DataError(
            expected(
                "clients.partition.by",
                by,
                f"give each of {count} clients a row out of {len(private)}",
                f"{remedy}fewer clients",
            )
        )
    by_owner = np.lexsort((order, owner))
    return np.split(order[by_owner], np.cumsum(sizes)[:-1])[1:]


def _cut(num_samples: int, sizes: Int64Array) -> Int64Array:
    """Return whose each row is, (rows,): clients get so many in turn, the last one the rest."""
    return np.repeat(np.arange(len(sizes)), [*sizes[:-1], num_samples - sizes[:-1].sum()])


def _draw_shares(
    label: Int64Array, count: int, alpha: float, draw: np.random.Generator
) -> Int64Array:
    """Return whose each row is, (rows,), drawn anew while a client has none, ten times at most."""
    owner = np.empty(len(label), np.int64)
    for _ in range(MAX_ATTEMPTS):
        for value in np.unique(label):
            rows = np.flatnonzero(label == value)
            ends = np.zeros(count + 1, np.int64)
            ends[1:] = np.cumsum(draw.dirichlet(np.full(count, alpha))) * len(rows)
            owner[rows] = _cut(len(rows), ends[1:] - ends[:-1])
        if np.bincount(owner, minlength=count).all():
            break
    return owner


def _draw_shards(
    label: Int64Array, count: int, shards: int, draw: np.random.Generator
) -> Int64Array:
    """Return whose each row is, (rows,); -1 for what is left when all pieces have one size."""
    owner = np.full(len(label), -1)
    size = len(label) // (count * shards)
    if size:
        chosen = draw.permutation(len(label) // size)[: count * shards]
        rows = np.argsort(label, kind="stable")[: len(label) // size * size].reshape(-1, size)
        owner[rows[chosen]] = np.repeat(np.arange(count), shards)[:, None]
    return owner
