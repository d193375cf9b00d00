"""Partitioning of the training and test sets across clients, by domain or at random.

The IID and non-IID partitioners exactly reproduce those of flwr-datasets, which is slow to import
and copies a table for each client.
"""

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass
from hashlib import sha256
from typing import Any

import numpy as np

from fedkd._utils.arrays import Int64Array
from fedkd._utils.files import truncate_name
from fedkd._utils.imports import import_optional
from fedkd._utils.seeds import derive_seed
from fedkd._utils.session import current_session
from fedkd.columns.cells import Coded
from fedkd.data.catalog.recipes import unknown_name_error
from fedkd.data.clients_config import ClientsConfig
from fedkd.data.samples import Samples, encode_groups, hash_order, largest_remainder
from fedkd.errors import UNPRINTABLE, ArgumentError, DataError

_UNSAFE_CHARS = re.compile(rf'[\\/:*?"<>|]|{UNPRINTABLE.pattern}')
MAX_ATTEMPTS = 300  # With two classes and ten clients, most draws at alpha = 0.1 leave one empty.
LARGE_FEDERATION = 100  # From this size, redrawing rarely gives every client a sample.
MAX_LARGE_ATTEMPTS = 11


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
    parts = _partition_samples(people, test_people, clients, seed, "groups")
    # A person in both splits is tested where they train, or they would spend two clients' budgets.
    homes = {people.record[i]: index for index, part in enumerate(parts) for i in part.train}
    owner = np.full(len(test_people), -1)
    for index, part in enumerate(parts):
        owner[part.test] = index
    owner = np.array(list(map(homes.get, test_people.record, owner, strict=True)), np.int64)
    return tuple(
        ClientPartition(
            part.name,
            np.flatnonzero(np.isin(person, part.train)),
            np.flatnonzero(owner[test_person] == index),
        )
        for index, part in enumerate(parts)
    )


def _one_per_group(samples: Samples, seed: int, *, by_domain: bool) -> tuple[Samples, Int64Array]:
    """Return a random sample of each group, and each sample's index into these."""
    keys = samples.group
    if by_domain:
        keys = tuple(map(repr, zip(samples.group, samples.domain, strict=True)))
    codes = encode_groups(keys)
    order = hash_order(samples, seed, "representative")
    chosen = order[np.unique(codes[order], return_index=True)[1]]
    return samples.with_columns(record=keys).select(chosen), codes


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
        partitions += map(
            ClientPartition, numbered_clients(count, name), trains, tests, strict=True
        )
    lower = Counter(part.name.lower() for part in partitions)
    repeated = [part.name for part in partitions if lower[part.name.lower()] > 1]
    if repeated:
        message = "The client names $value collide. Rename these domains in the data."
        raise DataError(message, value=repeated, code="duplicate_client_names")
    return tuple(partitions)


def client_name(site: str) -> str:
    """Return the name of a site's client, which names directories too.

    Example:
        >>> client_name("St Mary"), client_name("Ward 3/4")
        ('St Mary', 'Ward 3-4')
    """
    return truncate_name(_UNSAFE_CHARS.sub("-", site).strip(" .") or "domain", site)


def _client_names(groups: Sequence[tuple[str, ...]]) -> list[str]:
    """Name each group of domains so that the names are valid and distinct as directory names."""
    keys = ["+".join(domains) for domains in groups]
    names = list(map(client_name, keys))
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
    fields: dict[str, Any] = {**samples.columns, "label": samples.label, "domain": samples.domain}
    fields["text"] = list(samples.inputs.content_keys())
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
