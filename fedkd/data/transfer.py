"""The transfer set: public text that no client keeps and no test row repeats."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from fedkd._utils.seeds import make_rng
from fedkd.data.corpus import Corpus, load_unlabeled
from fedkd.data.samples import TextDataset, hash_texts, normalize_text
from fedkd.errors import DataError, expected
from fedkd.scenario.config import DataConfig


@dataclass(frozen=True)
class TransferSplit:
    """The public rows and the private ones.

    Attributes:
        transfer: the transfer set; its true labels, where the source has them, serve references
            alone and reach neither client nor student.
        private: training rows that clients may own.
        warnings: sentences that count what was left out.
    """

    transfer: TextDataset
    private: TextDataset
    warnings: tuple[str, ...]


def split_transfer_set(corpus: Corpus, data: DataConfig, seed: int) -> TransferSplit:
    """Choose the transfer set of a corpus.

    Of the texts that differ in their normal form, ``data.transfer.max_samples`` are taken in the order of
    their hashes, so that the order of rows and sources plays no part. Private rows with one of
    these texts are dropped. Texts of test rows are never taken, nor those of private rows where the
    set comes from another source.

    Args:
        corpus: every split under one label list.
        data: where the set comes from and how large it is.
        seed: of the run.

    Raises:
        DataError: nothing is left to transfer or to train on.
    """
    train, table = corpus.splits["train"], data.transfer
    if table.source is not None:
        candidates, texts = load_unlabeled(table.source, data)
        origin, warnings = repr(table.source), list(texts)
    elif table.from_ == "test":
        raise DataError(
            expected("data.transfer.from", "test", "be a split not tested on", "from = 'train'")
        )
    else:
        candidates, origin, warnings = corpus.splits[table.from_], repr(table.from_), []
    keys = [normalize_text(text) for text in candidates.text]
    excluded = {"the test set": normalized_texts(corpus.splits["test"])}
    if table.source is not None:
        excluded["the private rows"] = normalized_texts(train)
    for owner, forms in excluded.items():
        repeated = len(set(keys) & forms)
        if repeated:
            warnings.append(f"{repeated} texts of {origin} are in {owner} (not transferred)")
    pool = unique_indices(candidates, keys, seed, set().union(*excluded.values()))
    if not pool:
        key, value = ("from", table.from_) if table.source is None else ("source", table.source)
        owners = " or ".join(owner for owner, forms in excluded.items() if forms & set(keys))
        relation = f"hold texts of its own: all {len(set(keys))} are in {owners} too"
        remedy = "other texts: data.transfer.source names a file of them"
        raise DataError(expected(f"data.transfer.{key}", value, relation, remedy))
    if table.max_samples is not None and table.max_samples > len(pool):
        warnings.append(
            f"{table.max_samples} transfer rows were asked for and {len(pool)} different texts are there"
        )
    transfer = candidates.select(pool[: table.max_samples])
    private = exclude_texts(train, normalized_texts(transfer))
    if candidates is not train and len(private) < len(train):
        warnings.append(
            f"{len(train) - len(private)} private rows have the text of a transfer row (dropped)"
        )
    if not len(private):
        fewer = f"max_samples = {len(pool) // 4} under [data.transfer]"
        raise DataError(
            expected(
                "data.transfer.max_samples",
                table.max_samples,
                f"leave private rows (all {len(train)} training rows would be transferred)",
                fewer if len(pool) >= 4 else "more training rows",
            )
        )
    return TransferSplit(transfer, private, tuple(warnings))


def normalized_texts(dataset: TextDataset) -> set[str]:
    """Return the normal form of every text."""
    return {normalize_text(text) for text in dataset.text}


def unique_indices(
    dataset: TextDataset,
    keys: Sequence[str],
    seed: int,
    excluded: set[str],
    purpose: str = "transfer",
) -> list[int]:
    """Return one row of each normal form that is not excluded, in the order of their hashes.

    Args:
        dataset: to choose from.
        keys: their normal forms.
        seed: of the run.
        excluded: normal forms that are not taken.
        purpose: sets one choice apart from another with the same seed.
    """
    digest = hash_texts(dataset.text, seed, purpose)
    first: dict[str, int] = {}
    for row in sorted(
        range(len(dataset)), key=lambda r: (digest[r], dataset.label[r], dataset.domain[r], r)
    ):
        if keys[row] not in excluded:
            first.setdefault(keys[row], row)
    return list(first.values())


def exclude_texts(dataset: TextDataset, forms: set[str]) -> TextDataset:
    """Return the rows whose text has none of these normal forms."""
    rest = [row for row, text in enumerate(dataset.text) if normalize_text(text) not in forms]
    return dataset.select(np.array(rest, dtype=np.int64))


def random_inputs(texts: Sequence[str], count: int, run_seed: int) -> list[str]:
    """Return ``count`` strings of words drawn uniformly from the public vocabulary.

    Each is as long, in words, as a transfer text drawn at random. Every client gets the same
    strings: the draw belongs to the run, not to the client.
    """
    words = np.array(sorted({word for text in texts for word in text.split()}), dtype=object)
    lengths = np.array([max(1, len(text.split())) for text in texts])
    generator = make_rng(run_seed, "", 0, "random inputs")
    sizes = generator.choice(lengths, size=count)
    sample = words[generator.integers(0, len(words), size=int(sizes.sum()))]
    ends = np.cumsum(sizes)
    return [" ".join(sample[end - size : end]) for end, size in zip(ends, sizes, strict=True)]
