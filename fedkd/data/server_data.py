"""Labeled rows of the server's own: no text of them is tested on, transferred or a client's."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from fedkd._utils.files import read_rows, write_rows
from fedkd.data.corpus import Corpus, load_labeled
from fedkd.data.samples import TextDataset, format_truncated, normalize_text
from fedkd.data.transfer import TransferSplit, exclude_texts, normalized_texts, unique_indices
from fedkd.errors import DataError, expected, one_of
from fedkd.scenario.config import DataConfig, LabelsConfig
from fedkd.scenario.server import ServerConfig


@dataclass(frozen=True)
class ServerDataset:
    """What the server holds.

    Attributes:
        train: rows that the global model is trained on; none where it was trained before.
        validation: labeled rows that no model learns from, by which students are chosen.
    """

    train: TextDataset
    validation: TextDataset

    def write(self, folder: Path) -> None:
        """Write the rows into the server's folder of a run."""
        for name, rows in (("learned", self.train), ("judged", self.validation)):
            columns = {"text": rows.text, "label": rows.label.tolist()}
            folder.mkdir(parents=True, exist_ok=True)
            write_rows(folder / f"{name}.jsonl", columns)

    @classmethod
    def read(cls, folder: Path) -> ServerDataset:
        """Return what :meth:`write` wrote."""
        return cls(*(_read(folder / f"{name}.jsonl") for name in ("learned", "judged")))


@dataclass(frozen=True)
class ServerSplit:
    """The server's rows, the private rows that are left to clients, and counted warnings."""

    dataset: ServerDataset
    private: TextDataset
    warnings: tuple[str, ...]


def split_server_data(
    corpus: Corpus,
    choice: TransferSplit,
    data: DataConfig,
    labels_config: LabelsConfig,
    server: ServerConfig,
    *,
    seed: int,
) -> ServerSplit:
    """Draw the server's labeled rows, of each text one, by hash as the transfer set is drawn.

    Args:
        corpus: every split under one label list.
        choice: the transfer set, and the private rows, of which those with a text of the server's
            are dropped.
        data: how sources are read.
        labels_config: how the labels of another source are called here.
        server: where the rows come from and how many.
        seed: of the run.

    Raises:
        DataError: there is no such split or domain, or it has fewer rows than labels.
    """
    train = corpus.splits["train"]
    if server.source is not None:
        by_domain = server.domain is not None
        candidates, texts = load_labeled(
            server.source, data, labels_config, corpus.class_names, domains=by_domain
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
    keys = [normalize_text(text) for text in candidates.text]
    excluded = {
        "the test set": normalized_texts(corpus.splits["test"]),
        "the transfer set": normalized_texts(choice.transfer),
    }
    for owner, forms in excluded.items():
        repeated = len(set(keys) & forms)
        if repeated and not (candidates is train and owner == "the transfer set"):
            warnings.append(f"{repeated} texts of {origin} are in {owner} (no rows of the server)")
    pool = unique_indices(candidates, keys, seed, set().union(*excluded.values()), "server")
    rows = candidates.select(pool[: server.max_samples])
    if len(rows) < len(corpus.class_names):
        relation = f"be at least the number of labels, {len(corpus.class_names)}"
        raise DataError(
            expected("server.max_samples", len(rows), relation, "more rows, or another split")
        )
    private = exclude_texts(choice.private, normalized_texts(rows))
    if server.source is not None or server.from_ != "train":
        repeated = len(choice.private) - len(private)
        if repeated:
            warnings.append(f"{repeated} private rows have the text of a server's row (dropped)")
    lacking = [name for label, name in enumerate(corpus.class_names) if label not in rows.label]
    if lacking:
        warnings.append(f"no row of the server has the label {format_truncated(lacking)}")
    judged = (
        max(1, round(server.validation_fraction * len(rows)))
        if server.model_path is None
        else len(rows)
    )
    split = ServerDataset(rows.select(range(judged, len(rows))), rows.select(range(judged)))
    return ServerSplit(split, private, tuple(warnings))


def find_server_only_classes(
    dataset: ServerDataset, private: Sequence[TextDataset], names: Sequence[str]
) -> list[str]:
    """Return a warning where the server has labels that no client's rows have."""
    own = {*dataset.train.label.tolist(), *dataset.validation.label.tolist()}
    strange = sorted(own.difference(*(client.label.tolist() for client in private)))
    named = format_truncated([names[label] for label in strange])
    return [f"rows of the server have labels that no client has: {named}"] if strange else []


def _of_domain(dataset: TextDataset, domain: str) -> TextDataset:
    index = [row for row, name in enumerate(dataset.domain) if name == domain]
    if not index:
        domains = sorted({name for name in dataset.domain if name})
        relation = "be a domain of the server's rows"
        remedy = (
            one_of(domain, domains)
            if domains
            else "data.domain_column = the column that names them"
        )
        raise DataError(expected("server.domain", domain, relation, remedy))
    return dataset.select(index)


def _read(file: Path) -> TextDataset:
    columns = read_rows(file)
    text = tuple(columns.get("text", ()))
    return TextDataset(text, np.array(columns.get("label", ()), np.int64), ("",) * len(text))
