"""The federation: each party's private rows and the public transfer set."""

from __future__ import annotations

import os
from collections import Counter
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path

import numpy as np

from fedkd.data.catalogue import DATA_VARIABLE
from fedkd.data.corpus import load_corpus
from fedkd.data.oddities import find_look_alikes
from fedkd.data.partition import PartyShare, partition
from fedkd.data.rows import Rows, list_some, normal_form
from fedkd.data.server_rows import ServerRows, choose_server_rows, labels_of_nobody
from fedkd.data.sources import locate
from fedkd.data.transfer import choose_transfer
from fedkd.errors import DataError, expected, key_called
from fedkd.scenario.server import ServerData
from fedkd.scenario.tables import Data, Labels, Parties


@dataclass(frozen=True)
class PublicSets:
    """What server and parties on real machines both know of one seed, each from the sources.

    Attributes:
        labels: names of the labels.
        values: position of each label on a line, where the source declares it.
        coordinates: a point for each label name, where the source declares it.
        transfer: rows that the teachers are asked about.
        test: rows that measure the student.
        warnings: what was dropped or looks odd.
    """

    labels: tuple[str, ...]
    values: tuple[float, ...] | None
    coordinates: dict[str, tuple[float, ...]] | None
    transfer: Rows
    test: Rows
    warnings: tuple[str, ...]


@dataclass(frozen=True)
class PartyRows:
    """One party's private rows, and the test rows that resemble them."""

    name: str
    train: Rows
    test: Rows


@dataclass(frozen=True)
class Federation:
    """Who holds which rows.

    Attributes:
        labels: the label names in order.
        values: position of each label on a line, where the source declares them.
        coordinates: point of each label by name, where the source declares them.
        parties: the parties' rows; a party's number is its position.
        transfer: the public transfer set; its true labels serve references alone.
        warnings: sentences that count what was dropped or looks odd.
        server: labelled rows of the server's own; None without ``[server]``.
    """

    labels: tuple[str, ...]
    values: tuple[float, ...] | None
    coordinates: dict[str, tuple[float, ...]] | None
    parties: tuple[PartyRows, ...]
    transfer: Rows
    warnings: tuple[str, ...]
    server: ServerRows | None = None


def split_federation(
    data: Data, labels: Labels, parties: Parties, seed: int, server: ServerData | None = None
) -> Federation:
    """Read the data of a scenario, set the transfer rows aside and deal the rest to the parties.

    The same arguments and files give the same rows. The last few federations are kept in memory
    until a file changes; treat their arrays as read-only.

    Args:
        data: sources, columns and transfer set.
        labels: names kept or renamed; the geometry plays no part here.
        parties: how many there are and how rows are dealt to them.
        seed: of the run.
        server: which labelled rows the server keeps for itself.

    Raises:
        DataError: a source, column, label or party is not as the tables say.
    """
    sources = locate(data.source)
    others = {
        "data.transfer.source": data.transfer.source,
        "server.source": None if server is None else server.source,
    }
    for key, other in others.items():
        with key_called("data.source", key):
            sources += () if other is None else locate(other)
    files = tuple(source.stamp() for source in sources)
    surroundings = (str(Path.cwd()), os.environ.get(DATA_VARIABLE), files)
    tables = (data, labels, parties, server)
    texts = tuple(None if t is None else t.model_dump_json(by_alias=True) for t in tables)
    return _split(texts, seed, surroundings)


@lru_cache(maxsize=4)
def _split(tables: tuple[str | None, ...], seed: int, surroundings: object) -> Federation:
    """Split anew; ``surroundings`` only tells one cached federation from another.

    ``tables`` are the JSON of ``[data]``, ``[labels]``, ``[parties]`` and, if given, ``[server]``.
    """
    data = Data.model_validate_json(str(tables[0]))
    labels = Labels.model_validate_json(str(tables[1]))
    parties = Parties.model_validate_json(str(tables[2]))
    server = None if tables[3] is None else ServerData.model_validate_json(tables[3])
    corpus = load_corpus(data, labels, seed, "train" if server is None else server.from_)
    choice = choose_transfer(corpus, data, seed)
    own, private, notes = None, choice.private, list(choice.warnings)
    if server is not None:
        taken = choose_server_rows(corpus, choice, data, labels, server, seed=seed)
        own, private = taken.rows, taken.private
        if not len(private):  # on real machines nobody needs them
            relation = "leave private rows, which the server would take all"
            remedy = f"rows = {max(1, len(choice.private) // 4)} under [server]"
            raise DataError(expected("server.rows", server.rows, relation, remedy))
        notes += taken.warnings
    test = corpus.splits["test"]
    shares = partition(private, test, parties, seed)
    rows = tuple(
        PartyRows(share.name, private.take(share.train), test.take(share.test)) for share in shares
    )
    if not any(len(party.test) for party in rows):
        domains = list_some(sorted(set(test.domain)))
        relation = f"give some party a test row: all {len(test)} are of {domains or 'nobody'}"
        remedy = "the same domains in the training and the test rows"
        raise DataError(expected("data.domain", data.domain, relation, remedy))
    if parties.partition.by == "domain":
        remedy = "one spelling in the source makes them one party"
        notes += find_look_alikes("domains", sorted(set(private.domain)), remedy)
        lost = sorted({*corpus.splits["train"].domain, *test.domain} - {*private.domain, ""})
        if lost:
            notes.append(f"no private row is left of {list_some(lost)}, so there is no such party")
    notes += _count_unowned(shares, private, test)
    notes += _count_repeated(private, test)
    notes += _name_poor_parties(rows, len(corpus.labels))
    if own is not None:
        notes += labels_of_nobody(own, [party.train for party in rows], corpus.labels)
    return Federation(
        labels=corpus.labels,
        values=corpus.values,
        coordinates=corpus.coordinates,
        parties=rows,
        transfer=choice.transfer,
        warnings=(*corpus.warnings, *notes),
        server=own,
    )


def _count_unowned(shares: tuple[PartyShare, ...], private: Rows, test: Rows) -> list[str]:
    """Count private and test rows that no party holds, by domain."""
    notes = []
    for kind, rows, owned in (
        ("private", private, [share.train for share in shares]),
        ("test", test, [share.test for share in shares]),
    ):
        unowned = np.setdiff1d(np.arange(len(rows)), np.concatenate(owned))
        if len(unowned):
            counts = Counter(rows.domain[row] for row in unowned)
            by_domain = list_some([f"{n} in {d!r}" for d, n in sorted(counts.items()) if d])
            notes.append(
                f"{len(unowned)} {kind} rows belong to no party"
                f"{f' ({by_domain})' if by_domain else ''}"
            )
    return notes


def _count_repeated(private: Rows, test: Rows) -> list[str]:
    forms = {normal_form(text) for text in private.text}
    repeated = sum(normal_form(text) in forms for text in test.text)
    return [f"{repeated} test rows have the text of a private training row"] if repeated else []


def _name_poor_parties(parties: tuple[PartyRows, ...], labels: int) -> list[str]:
    """Name the parties whose rows can hardly train a teacher or measure a student."""
    facts = {
        "hold rows of one label only": [p for p in parties if len(np.unique(p.train.label)) == 1],
        f"hold fewer than {labels} rows, the number of labels": [
            p for p in parties if len(p.train) < labels
        ],
        "have no test rows": [p for p in parties if not len(p.test)],
    }
    return [
        f"{len(poor)} of {len(parties)} parties {fact}: {list_some([p.name for p in poor])}"
        for fact, poor in facts.items()
        if poor
    ]
