"""IID and non-IID partitioners that exactly reproduce those of flwr-datasets.

They are reimplemented because that library is slow to import and copies a table for each client.
"""

from __future__ import annotations

from collections.abc import Mapping
from copy import deepcopy
from typing import Any

import numpy as np

from fedkd._utils.arrays import Int64Array
from fedkd._utils.imports import import_optional
from fedkd._utils.seeds import derive_seed
from fedkd._utils.session import current_session
from fedkd.data.clients_config import ClientsConfig
from fedkd.data.samples import Samples, hash_order
from fedkd.errors import ArgumentError, DataError

MAX_ATTEMPTS = 300  # With two classes and ten clients, most draws at alpha = 0.1 leave one empty.
LARGE_FEDERATION = 100  # From this size, redrawing rarely gives every client a sample.
MAX_LARGE_ATTEMPTS = 11


def partition_indices(private: Samples, clients: ClientsConfig, seed: int) -> list[Int64Array]:
    """Return the sorted sample indices of each client, according to ``clients.partition.by``.

    - ``iid``: Random partitions of equal size.
    - ``dirichlet``: Each class is divided in proportions drawn from Dir(α) (Yurochkin et al., ICML
      2019; Hsu et al., 2019, instead draw each client's class distribution). With 100 or more
      clients, one that stays empty gets a single random sample, where flwr-datasets would fail.
    - ``shards``: Samples are sorted by label and cut into shards, which are assigned at random
      (McMahan et al., AISTATS 2017).
    - ``quantity``: Random partitions with sizes in the ratio 1 : 2 : 3 and so on.
    - ``custom``: The flwr-datasets partitioner that was passed to ``fedkd.run``.

    Raises:
        DataError: If a client would have no samples.
    """
    # The partitioners assign contiguous ranges, so shuffle first.
    order = hash_order(private, seed, "partition")
    by = clients.partition.by
    count = clients.count
    label = private.label[order]
    rng = np.random.default_rng(derive_seed(seed, "", 0, "partition"))
    match by:
        case "dirichlet":
            owner = _assign_dirichlet(label, count, clients.partition.alpha or 1.0, rng)
        case "shards":
            owner = _assign_shards(label, count, clients.partition.shards_per_client, rng)
        case "quantity":
            fractions = np.arange(1, count + 1) / (count * (count + 1) / 2)
            owner = _assign_ranges(len(label), (fractions * len(label)).astype(np.int64))
        case "custom":
            assign = current_session().partition
            if assign is None:
                message = "$key is $value, which requires passing a partitioner to `fedkd.run`."
                raise DataError(message, key="clients.partition.by", value=by)
            owner = assign(private.select(order), count)
        case _:
            size, remainder = divmod(len(label), count)
            owner = _assign_ranges(len(label), size + (np.arange(count) < remainder))
    sizes = np.bincount(owner + 1, minlength=count + 1)  # bin 0 counts unassigned samples
    if not sizes[1:].all():
        message = (
            f"With $key = $value and {len(private)} samples, some of {count} clients get none."
        )
        other = {"dirichlet": " or a larger `alpha`", "shards": " or lower `shards_per_client`"}
        hint = f"Use fewer clients{other.get(by, '')}."
        raise DataError(message, key="clients.partition.by", value=by, hint=hint)
    by_owner = np.lexsort((order, owner))
    return np.split(order[by_owner], np.cumsum(sizes)[:-1])[1:]


def apply_partitioner(
    partitioner: Any, columns: Mapping[str, str], samples: Samples, count: int
) -> Int64Array:
    """Assign samples to clients with a flwr-datasets ``Partitioner``.

    Args:
        partitioner: The partitioner, which is copied rather than modified.
        columns: The column names under which it sees the "text", "label" and "domain" of a sample.
        samples: The samples to assign.
        count: The expected number of partitions.

    Returns:
        Each sample's client index, or -1 if it has none, shape (num_samples,).

    Raises:
        ArgumentError: If the partitioner fails, or does not create ``count`` disjoint partitions.
    """
    from_dict = import_optional("datasets").Dataset.from_dict
    fields: dict[str, Any] = vars(samples) | {"text": list(samples.inputs.content_keys())}
    try:
        if type(partitioner).__name__ == "ContinuousPartitioner" and all(samples.domain):
            fields["domain"] = np.array(samples.domain, np.float64)  # domains are read as strings
        table = {name: fields[role] for role, name in columns.items() if role in fields}
        partitioner = deepcopy(partitioner)  # each instance accepts only one dataset
        partitioner.dataset = from_dict(table | {"__index__": np.arange(len(samples))})
        parts = [
            partitioner.load_partition(i)["__index__"][:] for i in range(partitioner.num_partitions)
        ]
    except (ValueError, KeyError, TypeError) as error:
        message = f"The partitioner in $key failed: {error!r}."
        raise ArgumentError(message, key="clients.partition") from error
    if len(parts) != count:
        message = f"$key is $value, but the partitioner creates {len(parts)} partitions."
        raise ArgumentError(message, key="clients.count", value=count)
    owner = np.full(len(samples), -1)
    for client, indices in enumerate(parts):
        owner[indices] = client
    if (owner >= 0).sum() != sum(map(len, parts)):
        raise ArgumentError("The partitions of $key must be disjoint.", key="clients.partition")
    return owner


def _assign_ranges(num_samples: int, sizes: Int64Array) -> Int64Array:
    """Return each sample's client index for contiguous ranges; the last range takes the rest."""
    return np.repeat(np.arange(len(sizes)), [*sizes[:-1], num_samples - sizes[:-1].sum()])


def _assign_dirichlet(
    label: Int64Array, count: int, alpha: float, rng: np.random.Generator
) -> Int64Array:
    """Return each sample's client index, resampling if a client gets nothing."""
    owner = np.empty(len(label), np.int64)
    for _ in range(MAX_ATTEMPTS if count < LARGE_FEDERATION else MAX_LARGE_ATTEMPTS):
        for value in np.unique(label):
            indices = np.flatnonzero(label == value)
            ends = np.zeros(count + 1, np.int64)
            ends[1:] = np.cumsum(rng.dirichlet(np.full(count, alpha))) * len(indices)
            owner[indices] = _assign_ranges(len(indices), ends[1:] - ends[:-1])
        if np.bincount(owner, minlength=count).all():
            return owner
    if LARGE_FEDERATION <= count <= len(label):
        empty = np.setdiff1d(np.arange(count), owner)
        spare = np.delete(np.arange(len(label)), np.unique(owner, return_index=True)[1])
        owner[rng.choice(spare, len(empty), replace=False)] = empty
    return owner


def _assign_shards(
    label: Int64Array, count: int, shards: int, rng: np.random.Generator
) -> Int64Array:
    """Return each sample's client index, or -1 for samples left over after equal-sized shards."""
    owner = np.full(len(label), -1)
    size = len(label) // (count * shards)
    if size:
        chosen = rng.permutation(len(label) // size)[: count * shards]
        indices = np.argsort(label, kind="stable")[: len(label) // size * size].reshape(-1, size)
        owner[indices[chosen]] = np.repeat(np.arange(count), shards)[:, None]
    return owner
