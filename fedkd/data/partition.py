"""How private and test rows are dealt to clients: by domain, or at random in several ways."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from hashlib import sha256

import numpy as np

from fedkd._utils.arrays import Int64Array
from fedkd._utils.files import truncate_name
from fedkd.data.samples import TextDataset, hash_order, largest_remainder
from fedkd.errors import DataError, expected, one_of
from fedkd.scenario.config import ClientsConfig

_UNSAFE = re.compile(r'[\\/:*?"<>|\x00-\x1f]')


@dataclass(frozen=True)
class ClientPartition:
    """The rows of one client.

    Attributes:
        name: the client's name.
        train: ascending indices into the private rows, (n,).
        test: ascending indices into the test rows, (m,).
    """

    name: str
    train: Int64Array
    test: Int64Array


def partition(
    private: TextDataset, test: TextDataset, clients: ClientsConfig, seed: int
) -> tuple[ClientPartition, ...]:
    """Deal private and test rows to the clients; no row has two owners.

    A client's rows depend on content and seed alone, never on the order of rows, sources or
    ``clients.names``.

    Args:
        private: training rows without those of the transfer set.
        test: rows to measure on; a client's mix of labels follows its private rows.
        clients: how many, and by which rule.
        seed: of the run.

    Raises:
        DataError: a client would have no private row, or a domain is missing.
    """
    if clients.count > len(private):
        raise DataError(
            expected(
                "clients.count",
                clients.count,
                f"be at most the number of private rows, {len(private)}",
                "fewer clients, or fewer data.transfer.max_samples",
            )
        )
    if clients.partition.by == "domain":
        return _by_domain(private, test, clients, seed)
    from fedkd.data.partitioners import partition_indices  # noqa: PLC0415  # imports datasets

    trains = partition_indices(private, clients, seed)
    width = len(str(clients.count - 1))
    names = [f"client-{number:0{width}d}" for number in range(clients.count)]
    everything = np.arange(len(test), dtype=np.int64)
    tests = partition_test_set(private, trains, test, everything, seed)
    return tuple(ClientPartition(*share) for share in zip(names, trains, tests, strict=True))


def partition_test_set(
    private: TextDataset,
    train_indices: list[Int64Array],
    test: TextDataset,
    pool: Int64Array,
    seed: int,
) -> list[Int64Array]:
    """Deal test rows so that a client's mix of labels follows that of its private rows.

    The rows of each label are split in proportion to the clients' private rows of that label, or to
    all their private rows where no client has the label.

    Args:
        private: all private rows.
        train_indices: indices of each client's own.
        test: all test rows.
        pool: indices of the test rows that are dealt.
        seed: of the run.
    """
    dealt: list[list[int]] = [[] for _ in train_indices]
    order = pool[hash_order(test.select(pool), seed, "partition-test")]
    classes = 1 + max(private.label.max(initial=0), test.label.max(initial=0))
    owned = np.array(
        [np.bincount(private.label[train], minlength=classes) for train in train_indices]
    )
    for label in np.unique(test.label[pool]):
        rows = order[test.label[order] == label]
        counts = owned[:, label].tolist()
        quota = largest_remainder(
            len(rows), counts if sum(counts) else [len(t) for t in train_indices]
        )
        start = 0
        for client, size in enumerate(quota):
            dealt[client].extend(rows[start : start + size].tolist())
            start += size
    return [np.array(sorted(rows), dtype=np.int64) for rows in dealt]


def _by_domain(
    private: TextDataset, test: TextDataset, clients: ClientsConfig, seed: int
) -> tuple[ClientPartition, ...]:
    """Give every domain a client; with fewer clients domains are merged, with more they are cut."""
    sizes = Counter(private.domain)
    if "" in sizes:
        relation = f"be given for every row, which {sizes['']} private rows lack"
        raise DataError(
            expected("data.domain_column", "", relation, "a name such as 'other' for them")
        )
    if clients.names is not None:
        _check_names(clients.names, sizes)
        groups: list[tuple[tuple[str, ...], int]] = [((name,), 1) for name in clients.names]
    elif clients.count <= len(sizes):
        groups = [(group, 1) for group in _merge_domains(sizes, clients.count)]
    else:
        groups = [((name,), pieces) for name, pieces in _cut_domains(sizes, clients.count).items()]
    names = _client_names([members for members, _ in groups])
    shares = [
        share
        for name, (members, pieces) in zip(names, groups, strict=True)
        for share in _group_shares(private, test, name, members, chunks=pieces, seed=seed)
    ]
    lower = Counter(share.name.lower() for share in shares)
    repeated = [share.name for share in shares if lower[share.name.lower()] > 1]
    if repeated:
        raise DataError(
            expected("client names", repeated, "differ", "renaming these domains in the source")
        )
    return tuple(shares)


def _client_names(groups: Sequence[tuple[str, ...]]) -> list[str]:
    """Return a name for the client of each group of domains.

    Clients name folders, so what a file system forbids is replaced, long names are cut, and those
    that would be one folder get a digest of their domains.
    """
    keys = ["+".join(members) for members in groups]
    names = [truncate_name(_UNSAFE.sub("-", key).strip(" .") or "domain", key) for key in keys]
    lower = Counter(name.lower() for name in names)
    return [
        name if lower[name.lower()] == 1 else f"{name}-{sha256(key.encode()).hexdigest()[:8]}"
        for name, key in zip(names, keys, strict=True)
    ]


def _group_shares(
    private: TextDataset,
    test: TextDataset,
    name: str,
    members: tuple[str, ...],
    *,
    chunks: int,
    seed: int,
) -> list[ClientPartition]:
    """Return the clients, one for each of ``chunks``, that share the rows of some domains.

    Args:
        private: all private rows.
        test: all test rows.
        name: of the client, or what its pieces' names begin with.
        members: the domains.
        chunks: number of clients.
        seed: of the run.
    """
    train = np.flatnonzero([domain in members for domain in private.domain])
    pool = np.flatnonzero([domain in members for domain in test.domain])
    if chunks == 1:
        return [ClientPartition(name, train, pool)]
    mixed = train[hash_order(private.select(train), seed, "partition")]
    trains = [np.sort(part) for part in np.array_split(mixed, chunks)]
    tests = partition_test_set(private, trains, test, pool, seed)
    width = len(str(chunks - 1))
    return [
        ClientPartition(f"{name}-{number:0{width}d}", *rows)
        for number, rows in enumerate(zip(trains, tests, strict=True))
    ]


def _check_names(names: tuple[str, ...], sizes: Counter[str]) -> None:
    for name in names:
        if name not in sizes:
            relation = "be a domain with private rows"
            raise DataError(expected("clients.names", name, relation, one_of(name, sorted(sizes))))


def _merge_domains(sizes: Counter[str], count: int) -> list[tuple[str, ...]]:
    """Put domains, largest first, into the smallest of ``count`` groups."""
    groups: list[list[str]] = [[] for _ in range(count)]
    for name in sorted(sizes, key=lambda n: (-sizes[n], n)):
        # An empty group comes first even where a domain is tiny.
        smallest = min(groups, key=lambda group: (sum(sizes[n] for n in group), len(group)))
        smallest.append(name)
    return sorted(tuple(sorted(group)) for group in groups)


def _cut_domains(sizes: Counter[str], count: int) -> dict[str, int]:
    """Return how many clients each domain is cut into: the largest piece is cut until enough."""
    pieces = dict.fromkeys(sorted(sizes), 1)
    for _ in range(count - len(pieces)):
        largest = max(pieces, key=lambda name: sizes[name] / pieces[name])
        pieces[largest] += 1
    return pieces
