"""The federation: each client's private rows and the public transfer set."""

from __future__ import annotations

import os
from collections import Counter
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path

import numpy as np

from fedkd.data.catalog import DATA_ENV_VAR
from fedkd.data.corpus import load_corpus
from fedkd.data.partition import ClientPartition, partition
from fedkd.data.quality_checks import find_similar_names
from fedkd.data.readers.sources import resolve_sources
from fedkd.data.samples import TextDataset, format_truncated, normalize_text
from fedkd.data.server_data import ServerDataset, find_server_only_classes, split_server_data
from fedkd.data.transfer import split_transfer_set
from fedkd.errors import DataError, expected, key_called
from fedkd.scenario.config import ClientsConfig, DataConfig, LabelsConfig
from fedkd.scenario.server import ServerConfig


@dataclass(frozen=True)
class PublicSets:
    """What server and clients on real machines both know of one seed, each from the sources.

    Attributes:
        class_names: names of the labels.
        values: position of each label on a line, where the source declares it.
        coordinates: a point for each label name, where the source declares it.
        transfer: rows that the teachers are asked about.
        test: rows that measure the student.
        warnings: what was dropped or looks odd.
    """

    class_names: tuple[str, ...]
    values: tuple[float, ...] | None
    coordinates: dict[str, tuple[float, ...]] | None
    transfer: TextDataset
    test: TextDataset
    warnings: tuple[str, ...]


@dataclass(frozen=True)
class ClientDataset:
    """One client's private rows, and the test rows that resemble them."""

    name: str
    train: TextDataset
    test: TextDataset


@dataclass(frozen=True)
class Federation:
    """Who holds which rows.

    Attributes:
        class_names: the label names in order.
        values: position of each label on a line, where the source declares them.
        coordinates: point of each label by name, where the source declares them.
        clients: the clients' rows; a client's number is its position.
        transfer: the public transfer set; its true labels serve references alone.
        warnings: sentences that count what was dropped or looks odd.
        server: labeled rows of the server's own; None without ``[server]``.
    """

    class_names: tuple[str, ...]
    values: tuple[float, ...] | None
    coordinates: dict[str, tuple[float, ...]] | None
    clients: tuple[ClientDataset, ...]
    transfer: TextDataset
    warnings: tuple[str, ...]
    server: ServerDataset | None = None


def split_federation(
    data: DataConfig,
    labels_config: LabelsConfig,
    clients: ClientsConfig,
    seed: int,
    server: ServerConfig | None = None,
) -> Federation:
    """Read the data of a scenario, set the transfer rows aside and deal the rest to the clients.

    The same arguments and files give the same rows. The last few federations are kept in memory
    until a file changes; treat their arrays as read-only.

    Args:
        data: sources, columns and transfer set.
        labels_config: names kept or renamed; the geometry plays no part here.
        clients: how many there are and how rows are dealt to them.
        seed: of the run.
        server: which labeled rows the server keeps for itself.

    Raises:
        DataError: a source, column, label or client is not as the tables say.
    """
    sources = resolve_sources(data.source)
    others = {
        "data.transfer.source": data.transfer.source,
        "server.source": None if server is None else server.source,
    }
    for key, other in others.items():
        with key_called("data.source", key):
            sources += () if other is None else resolve_sources(other)
    files = tuple(source.file_stats() for source in sources)
    surroundings = (str(Path.cwd()), os.environ.get(DATA_ENV_VAR), files)
    tables = (data, labels_config, clients, server)
    texts = tuple(None if t is None else t.model_dump_json(by_alias=True) for t in tables)
    return _split(texts, seed, surroundings)


@lru_cache(maxsize=4)
def _split(tables: tuple[str | None, ...], seed: int, surroundings: object) -> Federation:
    """Split anew; ``surroundings`` only tells one cached federation from another.

    ``tables`` are the JSON of ``[data]``, ``[labels]``, ``[clients]`` and, if given, ``[server]``.
    """
    data = DataConfig.model_validate_json(str(tables[0]))
    labels = LabelsConfig.model_validate_json(str(tables[1]))
    clients = ClientsConfig.model_validate_json(str(tables[2]))
    server = None if tables[3] is None else ServerConfig.model_validate_json(tables[3])
    corpus = load_corpus(data, labels, seed, "train" if server is None else server.from_)
    choice = split_transfer_set(corpus, data, seed)
    own, private, notes = None, choice.private, list(choice.warnings)
    if server is not None:
        taken = split_server_data(corpus, choice, data, labels, server, seed=seed)
        own, private = taken.dataset, taken.private
        if not len(private):  # on real machines nobody needs them
            relation = "leave private rows, which the server would take all"
            remedy = f"max_samples = {max(1, len(choice.private) // 4)} under [server]"
            raise DataError(expected("server.max_samples", server.max_samples, relation, remedy))
        notes += taken.warnings
    test = corpus.splits["test"]
    shares = partition(private, test, clients, seed)
    rows = tuple(
        ClientDataset(share.name, private.select(share.train), test.select(share.test))
        for share in shares
    )
    if not any(len(client.test) for client in rows):
        domains = format_truncated(sorted(set(test.domain)))
        relation = f"give some client a test row: all {len(test)} are of {domains or 'nobody'}"
        remedy = "the same domains in the training and the test rows"
        raise DataError(expected("data.domain_column", data.domain_column, relation, remedy))
    if clients.partition.by == "domain":
        remedy = "one spelling in the source makes them one client"
        notes += find_similar_names("domains", sorted(set(private.domain)), remedy)
        lost = sorted({*corpus.splits["train"].domain, *test.domain} - {*private.domain, ""})
        if lost:
            notes.append(
                f"no private row is left of {format_truncated(lost)}, so there is no such client"
            )
    notes += _count_unowned(shares, private, test)
    notes += _count_repeated(private, test)
    notes += _name_poor_clients(rows, len(corpus.class_names))
    if own is not None:
        notes += find_server_only_classes(
            own, [client.train for client in rows], corpus.class_names
        )
    return Federation(
        class_names=corpus.class_names,
        values=corpus.values,
        coordinates=corpus.coordinates,
        clients=rows,
        transfer=choice.transfer,
        warnings=(*corpus.warnings, *notes),
        server=own,
    )


def _count_unowned(
    shares: tuple[ClientPartition, ...], private: TextDataset, test: TextDataset
) -> list[str]:
    """Count private and test rows that no client holds, by domain."""
    notes = []
    for kind, rows, owned in (
        ("private", private, [share.train for share in shares]),
        ("test", test, [share.test for share in shares]),
    ):
        unowned = np.setdiff1d(np.arange(len(rows)), np.concatenate(owned))
        if len(unowned):
            counts = Counter(rows.domain[row] for row in unowned)
            by_domain = format_truncated([f"{n} in {d!r}" for d, n in sorted(counts.items()) if d])
            notes.append(
                f"{len(unowned)} {kind} rows belong to no client"
                f"{f' ({by_domain})' if by_domain else ''}"
            )
    return notes


def _count_repeated(private: TextDataset, test: TextDataset) -> list[str]:
    forms = {normalize_text(text) for text in private.text}
    repeated = sum(normalize_text(text) in forms for text in test.text)
    return [f"{repeated} test rows have the text of a private training row"] if repeated else []


def _name_poor_clients(clients: tuple[ClientDataset, ...], num_classes: int) -> list[str]:
    """Name the clients whose rows can hardly train a teacher or measure a student."""
    facts = {
        "hold rows of one label only": [p for p in clients if len(np.unique(p.train.label)) == 1],
        f"hold fewer than {num_classes} rows, the number of labels": [
            p for p in clients if len(p.train) < num_classes
        ],
        "have no test rows": [p for p in clients if not len(p.test)],
    }
    return [
        f"{len(poor)} of {len(clients)} clients {fact}: {format_truncated([p.name for p in poor])}"
        for fact, poor in facts.items()
        if poor
    ]
