"""Partitioning of the training and test sets across clients, by domain or at random."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from hashlib import sha256

import numpy as np

from fedkd._utils.arrays import Int64Array
from fedkd._utils.columns import Coded
from fedkd._utils.files import truncate_name
from fedkd.data.clients_config import ClientsConfig
from fedkd.data.partitioners import partition_indices
from fedkd.data.records import encode_groups
from fedkd.data.samples import Samples, hash_order, largest_remainder, unknown_name_error
from fedkd.errors import DataError

_UNSAFE_CHARS = re.compile(r'[\\/:*?"<>|\x00-\x1f]')


@dataclass(frozen=True)
class ClientPartition:
    """A client's name and its sorted indices into the private training set and the test set."""

    name: str
    train: Int64Array
    test: Int64Array


def partition(
    private: Samples, test: Samples, clients: ClientsConfig, seed: int
) -> tuple[ClientPartition, ...]:
    """Split the private training set and the test set into disjoint client partitions.

    The result depends on sample content and the seed, but not on the order of samples, sources or
    ``clients.names``. Each client's test set follows the distribution of its training set.
    A group goes to one client, unless its rows have different domains in a partition by domain.

    Args:
        private: The training samples that belong to clients.
        test: The test set.
        clients: The number of clients and their partitioning scheme.
        seed: Seed for the partition.

    Returns:
        Each client's name and its indices into ``private`` and ``test``.

    Raises:
        DataError: If a client would have no training samples, or a domain is missing.
    """
    if not private.group:
        return _partition_samples(private, test, clients, seed, "samples")
    by_domain = clients.partition.by in ("domain", "source")
    people, person = _one_per_group(private, seed, by_domain=by_domain)
    test_people, test_person = _one_per_group(test, seed, by_domain=by_domain)
    return tuple(
        ClientPartition(
            part.name,
            np.flatnonzero(np.isin(person, part.train)),
            np.flatnonzero(np.isin(test_person, part.test)),
        )
        for part in _partition_samples(people, test_people, clients, seed, "groups")
    )


def _one_per_group(samples: Samples, seed: int, *, by_domain: bool) -> tuple[Samples, Int64Array]:
    """Return a random sample of each group, and each sample's index into these."""
    keys = samples.group
    if by_domain:
        keys = tuple(map(repr, zip(samples.group, samples.domain, strict=True)))
    codes = encode_groups(keys)
    order = hash_order(samples, seed, "representative")
    chosen = order[np.unique(codes[order], return_index=True)[1]]
    return replace(samples, record=keys).select(chosen), codes


def _partition_samples(
    private: Samples, test: Samples, clients: ClientsConfig, seed: int, unit: str
) -> tuple[ClientPartition, ...]:
    if clients.count > len(private):
        message = f"$key is $value, but there are only {len(private)} private {unit}."
        hint = "Use fewer clients, or lower `data.transfer.max_samples`."
        raise DataError(message, key="clients.count", value=clients.count, hint=hint)
    if clients.partition.by in ("domain", "source"):
        return _by_domain(private, test, clients, seed)
    trains = partition_indices(private, clients, seed)
    names = numbered_clients(clients.count)
    tests = partition_test_set(private, trains, test, np.arange(len(test), dtype=np.int64), seed)
    return tuple(ClientPartition(*part) for part in zip(names, trains, tests, strict=True))


def numbered_clients(count: int, prefix: str = "client") -> list[str]:
    """Return default client names, zero-padded so that they sort by index."""
    return [f"{prefix}-{index:0{len(str(count - 1))}d}" for index in range(count)]


def partition_test_set(
    private: Samples,
    train_indices: list[Int64Array],
    test: Samples,
    pool: Int64Array,
    seed: int,
) -> list[Int64Array]:
    """Partition the test indices in ``pool`` to match each client's class distribution.

    Each class is split in proportion to the clients' training samples of that class, or to their
    training set sizes if no client has the class.

    Args:
        private: The training samples of all clients.
        train_indices: For each client, its indices into ``private``, shape (num_train,).
        test: The test set.
        pool: The indices into ``test`` to distribute, shape (pool_size,).
        seed: Seed for the order in which test samples are assigned.

    Returns:
        For each client, its sorted indices into ``test``, shape (num_test,).
    """
    assigned: list[list[int]] = [[] for _ in train_indices]
    order = pool[hash_order(test.select(pool), seed, "partition-test")]
    num_classes = 1 + max(private.label.max(initial=0), test.label.max(initial=0))
    class_counts = np.array(
        [np.bincount(private.label[train], minlength=num_classes) for train in train_indices]
    )
    for label in np.unique(test.label[pool]):
        indices = order[test.label[order] == label]
        counts = class_counts[:, label].tolist()
        quota = largest_remainder(
            len(indices), counts if sum(counts) else [len(t) for t in train_indices]
        )
        for client, part in enumerate(np.split(indices, np.cumsum(quota)[:-1])):
            assigned[client].extend(part.tolist())
    return [np.array(sorted(indices), dtype=np.int64) for indices in assigned]


def _by_domain(
    private: Samples, test: Samples, clients: ClientsConfig, seed: int
) -> tuple[ClientPartition, ...]:
    """Create one client per domain, merging or splitting domains to reach ``clients.count``."""
    sizes = Counter(private.domain)
    if "" in sizes:
        message = f"The domain ($key) is empty for {sizes['']} private samples."
        raise DataError(message, key="data.domain_column", hint="Fill in a name such as 'other'.")
    if clients.names is not None:
        for name in clients.names:
            if name not in sizes:
                raise unknown_name_error("training domain", "clients.names", name, sorted(sizes))
        groups: list[tuple[str, ...]] = [(name,) for name in clients.names]
    else:
        groups = _merge_domains(sizes, min(clients.count, len(sizes)))
    partitions = []
    train_domains = Coded.of_strings(private.domain)
    test_domains = Coded.of_strings(test.domain)
    num_clients = _split_domains(sizes, clients.count)
    for name, domains in zip(_client_names(groups), groups, strict=True):
        train = np.flatnonzero(train_domains.apply(domains.__contains__, bool))
        pool = np.flatnonzero(test_domains.apply(domains.__contains__, bool))
        count = num_clients[domains[0]]
        if count == 1:
            partitions.append(ClientPartition(name, train, pool))
            continue
        shuffled = train[hash_order(private.select(train), seed, "partition")]
        trains = [np.sort(part) for part in np.array_split(shuffled, count)]
        tests = partition_test_set(private, trains, test, pool, seed)
        partitions += map(ClientPartition, numbered_clients(count, name), trains, tests)
    lower = Counter(part.name.lower() for part in partitions)
    repeated = [part.name for part in partitions if lower[part.name.lower()] > 1]
    if repeated:
        message = "The client names $value collide. Rename these domains in the data."
        raise DataError(message, value=repeated, code="duplicate_client_names")
    return tuple(partitions)


def _client_names(groups: Sequence[tuple[str, ...]]) -> list[str]:
    """Name each group of domains so that the names are valid and distinct as directory names."""
    keys = ["+".join(domains) for domains in groups]
    names = [
        truncate_name(_UNSAFE_CHARS.sub("-", key).strip(" .") or "domain", key) for key in keys
    ]
    lower = Counter(name.lower() for name in names)
    return [
        name if lower[name.lower()] == 1 else f"{name}-{sha256(key.encode()).hexdigest()[:8]}"
        for name, key in zip(names, keys, strict=True)
    ]


def _merge_domains(sizes: Counter[str], count: int) -> list[tuple[str, ...]]:
    """Merge domains into ``count`` groups, greedily adding the largest to the smallest group."""
    groups: list[list[str]] = [[] for _ in range(count)]
    for name in sorted(sizes, key=lambda n: (-sizes[n], n)):
        smallest = min(groups, key=lambda group: (sum(sizes[n] for n in group), len(group)))
        smallest.append(name)
    return sorted(tuple(sorted(group)) for group in groups)


def _split_domains(sizes: Counter[str], count: int) -> dict[str, int]:
    """Allocate ``count`` clients to domains so that the largest client is as small as possible."""
    num_clients = dict.fromkeys(sorted(sizes), 1)
    for _ in range(count - len(num_clients)):
        largest = max(num_clients, key=lambda name: sizes[name] / num_clients[name])
        num_clients[largest] += 1
    return num_clients
