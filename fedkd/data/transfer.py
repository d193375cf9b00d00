"""Selection of the public transfer set, which is disjoint from the private and test data."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from fedkd._utils.seeds import make_rng
from fedkd._utils.text import join_words, split_words
from fedkd.data.corpus import Corpus, load_unlabeled
from fedkd.data.samples import Samples, hash_order, normalize_text
from fedkd.errors import DataError, Notice
from fedkd.scenario.data import DataConfig

MAX_HELD_OUT = 2000


@dataclass(frozen=True)
class TransferSplit:
    """The public transfer set and the remaining private training data.

    Attributes:
        transfer: The transfer set. Its true labels, if any, are only used for baselines and never
            reach a client or a distilled student.
        private: Training samples to partition across the clients.
        warnings: Warnings about excluded samples.
    """

    transfer: Samples
    private: Samples
    warnings: tuple[str, ...]


def split_transfer_set(corpus: Corpus, data: DataConfig, seed: int) -> TransferSplit:
    """Select up to ``data.transfer.max_samples`` distinct texts as the transfer set.

    Texts are taken in hash order, so the order of samples and sources does not matter, and are
    removed from the private data. Test texts are never selected, and neither are private texts if
    ``data.transfer.source`` is set.

    Raises:
        DataError: If the transfer set or the private data would be empty.
    """
    train, config = corpus.splits["train"], data.transfer
    if config.source is not None:
        candidates, load_warnings = load_unlabeled(config.source, data)
        origin, warnings = repr(config.source), list(load_warnings)
    elif config.from_ == "test":
        message = "$key cannot be 'test', because the student would be trained on the test set."
        raise DataError(message, key="data.transfer.from", value="test", hint="Use 'train'.")
    else:
        candidates, origin, warnings = corpus.splits[config.from_], repr(config.from_), []
    keys = [normalize_text(text) for text in candidates.text]
    excluded = {"the test set": normalized_texts(corpus.splits["test"])}
    if config.source is not None:
        excluded["the private data"] = normalized_texts(train)
    for other, other_texts in excluded.items():
        if count := len(set(keys) & other_texts):
            message = f"{count} texts of {origin} are in {other}, so the transfer set omits them."
            warnings.append(Notice(message, code="transfer_overlap", count=count))
    pool = unique_indices(candidates, keys, seed, set().union(*excluded.values()))
    if not pool:
        key, value = ("from", config.from_) if config.source is None else ("source", config.source)
        others = " or ".join(
            other for other, other_texts in excluded.items() if other_texts & set(keys)
        )
        message = (
            f"The transfer set is empty: all {len(set(keys))} texts of $value are in {others}."
        )
        hint = "Set `data.transfer.source` to a file with different texts."
        raise DataError(message, key=f"data.transfer.{key}", value=value, hint=hint)
    if config.max_samples is not None and config.max_samples > len(pool):
        message = f"Only {len(pool)} of the {config.max_samples} requested transfer samples exist."
        warnings.append(Notice(message, code="small_transfer_set", count=len(pool)))
    transfer = candidates.select(pool[: config.max_samples])
    private = exclude_texts(train, normalized_texts(transfer))
    if candidates is not train and (count := len(train) - len(private)):
        message = f"Dropped {count} private samples that also occur in the transfer set."
        warnings.append(Notice(message, code="private_transfer_overlap", count=count))
    if not len(private):
        message = f"The transfer set takes all {len(train)} training samples. Limit it with $key."
        hint = f"Try {len(pool) // 4}." if len(pool) >= 4 else "Add more training samples."
        raise DataError(
            message, key="data.transfer.max_samples", value=config.max_samples, hint=hint
        )
    return TransferSplit(transfer, private, tuple(warnings))


def held_out_start(num_transfer: int) -> int:
    """Return the index from which a run without a test set holds out transfer samples.

    The transfer set is shuffled, so its last fifth (at most ``MAX_HELD_OUT``) is a random sample.
    """
    if num_transfer < 5:
        message = "A run without a test set needs at least 5 distinct transfer texts, not $value."
        raise DataError(message, value=num_transfer, code="too_few_transfer_samples")
    return num_transfer - min(num_transfer // 5, MAX_HELD_OUT)


def normalized_texts(dataset: Samples) -> set[str]:
    """Return the set of normalized texts in a dataset."""
    return {normalize_text(text) for text in dataset.text}


def unique_indices(
    dataset: Samples,
    keys: Sequence[str],
    seed: int,
    excluded: set[str],
    purpose: str = "transfer",
) -> list[int]:
    """Return indices of deduplicated samples not in ``excluded``, in seeded pseudorandom order.

    ``keys`` are the normalized texts of ``dataset``.
    """
    first: dict[str, int] = {}
    for index in hash_order(dataset, seed, purpose).tolist():
        if keys[index] not in excluded:
            first.setdefault(keys[index], index)
    return list(first.values())


def exclude_texts(dataset: Samples, excluded: set[str]) -> Samples:
    """Drop the samples whose normalized text is in ``excluded``."""
    indices = [i for i, text in enumerate(dataset.text) if normalize_text(text) not in excluded]
    return dataset.select(indices)


def random_inputs(texts: Sequence[str], count: int, run_seed: int) -> list[str]:
    """Generate random texts for estimating a teacher's class bias.

    Words are drawn uniformly from the vocabulary of ``texts``, and lengths from their length
    distribution. All clients of a run get the same texts.
    """
    words = np.array(sorted({word for text in texts for word in split_words(text)}), dtype=object)
    lengths = np.array([max(1, len(split_words(text))) for text in texts])
    generator = make_rng(run_seed, "", 0, "random inputs")
    sizes = generator.choice(lengths, size=count)
    sample = words[generator.integers(0, len(words), size=int(sizes.sum()))]
    ends = np.cumsum(sizes)
    return [join_words(sample[end - size : end]) for end, size in zip(ends, sizes, strict=True)]
