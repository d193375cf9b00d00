"""Labelled rows of the server's own: no text of them is tested on, transferred or a party's."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from fedkd.data.corpus import Corpus, load_labelled
from fedkd.data.rows import Rows, list_some, normal_form
from fedkd.data.transfer import TransferChoice, first_of_each, normal_forms, without
from fedkd.errors import DataError, expected, one_of
from fedkd.files import read_rows, write_rows
from fedkd.scenario.server import ServerData
from fedkd.scenario.tables import Data, Labels


@dataclass(frozen=True)
class ServerRows:
    """What the server holds.

    Attributes:
        learnt: rows that the global model is trained on; none where it was trained before.
        judged: labelled rows that no model learns from, by which students are chosen.
    """

    learnt: Rows
    judged: Rows

    def write(self, folder: Path) -> None:
        """Write the rows into the server's folder of a run."""
        for name, rows in (("learnt", self.learnt), ("judged", self.judged)):
            columns = {"text": rows.text, "label": rows.label.tolist()}
            folder.mkdir(parents=True, exist_ok=True)
            write_rows(folder / f"{name}.jsonl", columns)

    @classmethod
    def read(cls, folder: Path) -> ServerRows:
        """Return what :meth:`write` wrote."""
        return cls(*(_read(folder / f"{name}.jsonl") for name in ("learnt", "judged")))


@dataclass(frozen=True)
class ServerChoice:
    """The server's rows, the private rows that are left to parties, and counted warnings."""

    rows: ServerRows
    private: Rows
    warnings: tuple[str, ...]


def choose_server_rows(
    corpus: Corpus,
    choice: TransferChoice,
    data: Data,
    labels: Labels,
    server: ServerData,
    *,
    seed: int,
) -> ServerChoice:
    """Draw the server's labelled rows, of each text one, by hash as the transfer set is drawn.

    Args:
        corpus: every split under one label list.
        choice: the transfer set, and the private rows, of which those with a text of the server's
            are dropped.
        data: how sources are read.
        labels: how the labels of another source are called here.
        server: where the rows come from and how many.
        seed: of the run.

    Raises:
        DataError: there is no such split or domain, or it has fewer rows than labels.
    """
    train = corpus.splits["train"]
    if server.source is not None:
        by_domain = server.domain is not None
        candidates, texts = load_labelled(
            server.source, data, labels, corpus.labels, domains=by_domain
        )
        origin, warnings = repr(server.source), list(texts)
    elif server.from_ == "test" or server.from_ not in corpus.splits:
        splits = [split for split in corpus.splits if split != "test"]
        relation = "be a split of data.source that is not tested on"
        raise DataError(expected("server.from", server.from_, relation, one_of("", splits)))
    else:
        candidates, origin, warnings = corpus.splits[server.from_], repr(server.from_), []
    if server.domain is not None:
        candidates = _of_domain(candidates, server.domain)
    keys = [normal_form(text) for text in candidates.text]
    excluded = {
        "the test set": normal_forms(corpus.splits["test"]),
        "the transfer set": normal_forms(choice.transfer),
    }
    for owner, forms in excluded.items():
        repeated = len(set(keys) & forms)
        if repeated and not (candidates is train and owner == "the transfer set"):
            warnings.append(f"{repeated} texts of {origin} are in {owner} (no rows of the server)")
    pool = first_of_each(candidates, keys, seed, set().union(*excluded.values()), "server")
    rows = candidates.take(pool[: server.rows])
    if len(rows) < len(corpus.labels):
        relation = f"be at least the number of labels, {len(corpus.labels)}"
        raise DataError(expected("server.rows", len(rows), relation, "more rows, or another split"))
    private = without(choice.private, normal_forms(rows))
    if server.source is not None or server.from_ != "train":
        repeated = len(choice.private) - len(private)
        if repeated:
            warnings.append(f"{repeated} private rows have the text of a server's row (dropped)")
    lacking = [name for label, name in enumerate(corpus.labels) if label not in rows.label]
    if lacking:
        warnings.append(f"no row of the server has the label {list_some(lacking)}")
    judged = max(1, round(server.held_out * len(rows))) if server.path is None else len(rows)
    split = ServerRows(rows.take(range(judged, len(rows))), rows.take(range(judged)))
    return ServerChoice(split, private, tuple(warnings))


def labels_of_nobody(rows: ServerRows, private: Sequence[Rows], names: Sequence[str]) -> list[str]:
    """Return a warning where the server has labels that no party's rows have."""
    own = {*rows.learnt.label.tolist(), *rows.judged.label.tolist()}
    strange = sorted(own.difference(*(party.label.tolist() for party in private)))
    named = list_some([names[label] for label in strange])
    return [f"rows of the server have labels that no party has: {named}"] if strange else []


def _of_domain(rows: Rows, domain: str) -> Rows:
    index = [row for row, name in enumerate(rows.domain) if name == domain]
    if not index:
        domains = sorted({name for name in rows.domain if name})
        relation = "be a domain of the server's rows"
        remedy = one_of(domain, domains) if domains else "data.domain = the column that names them"
        raise DataError(expected("server.domain", domain, relation, remedy))
    return rows.take(index)


def _read(file: Path) -> Rows:
    columns = read_rows(file)
    text = tuple(columns.get("text", ()))
    return Rows(text, np.array(columns.get("label", ()), np.int64), ("",) * len(text))
