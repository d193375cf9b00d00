"""Selection of the public transfer set, which is disjoint from the private and test data."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np

from fedkd.data.config import DataConfig
from fedkd.data.samples import Samples, hash_order, hash_texts
from fedkd.data.split.corpus import Corpus, load_unlabeled
from fedkd.data.types.spec import InputSpec
from fedkd.data.types.table import TableRows
from fedkd.errors import DataError, Notice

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
    """Select up to ``data.transfer.max_samples`` distinct samples as the transfer set.

    They are taken in hash order, so the order of samples and sources does not matter, and are
    removed from the private data. Test samples are never selected, and neither are private ones if
    ``data.transfer.source`` is set. With groups, the transfer set takes whole ones. If it is to be
    sampled from a generator, it takes none.

    Raises:
        DataError: If the transfer set or the private data would be empty.
    """
    train = corpus.splits["train"]
    config = data.transfer
    # Only an explicit request makes private samples public, even in settings without a plan.
    if config.is_sampled or (config.from_ is None and config.source is None):
        return TransferSplit(train.select([]), train, ())
    excluded = {"the test set": corpus.reserved, "the private data": train}
    if config.source is not None:
        candidates, load_warnings = load_unlabeled(config.source, data, InputSpec.of(train.inputs))
        origin = "`data.transfer.source`"
        warnings = list(load_warnings)
    elif config.from_ == "test":
        message = "$key cannot be 'test', because the student would be trained on the test set."
        raise DataError(message, key="data.transfer.from", value="test", hint="Use 'train'.")
    else:
        candidates = corpus.splits[config.split]
        origin = repr(config.split)
        warnings = []
        del excluded["the private data"]  # It loses the selected samples instead.
    pool, overlaps = unique_indices(candidates, seed, excluded)
    for other, count in overlaps.items():
        message = f"The transfer set omits the samples of {origin} that are in {other} ({count})."
        warnings.append(Notice(message, code="transfer_overlap", shareable=True, count=count))
    if not pool:
        key, value = ("from", config.from_) if config.source is None else ("source", config.source)
        message = f"The transfer set is empty: all of $value is in {' or '.join(overlaps)}."
        hint = "Set `data.transfer.source` to a file with different samples."
        raise DataError(message, key=f"data.transfer.{key}", value=value, hint=hint)
    if config.max_samples is not None and config.max_samples > len(pool):
        message = f"Only {len(pool)} of the {config.max_samples} requested transfer samples exist."
        warnings.append(Notice(message, code="small_transfer_set", shareable=True, count=len(pool)))
    transfer = candidates.select(pool[: whole_groups(candidates, pool, config.max_samples)])
    private = train.without(transfer)
    count = len(train) - len(private)
    if transfer.group and candidates is train and count > len(transfer):
        extra = count - len(transfer)
        message = f"Dropped {extra} private samples whose person or input is in the transfer set."
        warnings.append(
            Notice(message, code="private_transfer_overlap", shareable=True, count=extra)
        )
    if count and candidates is not train:
        message = f"Dropped {count} private samples that also occur in the transfer set."
        warnings.append(
            Notice(message, code="private_transfer_overlap", shareable=True, count=count)
        )
    # Without a limit, at most copies of test samples would stay private.
    if not len(private) or (candidates is train and config.max_samples is None):
        message = f"The transfer set takes all {len(train)} training samples. Limit it with $key."
        hint = f"Try {len(pool) // 4}, with `data.transfer.from = 'train'`."
        hint = hint if len(pool) >= 4 else "Add more training samples."
        hint += " To keep them all private, provide public samples in `data.transfer.source`."
        raise DataError(
            message, key="data.transfer.max_samples", value=config.max_samples, hint=hint
        )
    return TransferSplit(transfer, private, tuple(warnings))


def held_out_start(num_transfer: int) -> int:
    """Return the index from which a run without a test set holds out transfer samples.

    The transfer set is shuffled, so its last fifth (at most ``MAX_HELD_OUT``) is a random sample.

    Raises:
        DataError: If there are fewer than five transfer samples.
    """
    if num_transfer < 5:
        message = "A run without a test set needs at least 5 distinct transfer samples, not $value."
        raise DataError(message, value=num_transfer, code="too_few_transfer_samples")
    return num_transfer - min(num_transfer // 5, MAX_HELD_OUT)


def whole_groups(dataset: Samples, indices: Sequence[int], limit: int | None) -> int:
    """Return the number of leading ``indices`` that fit within ``limit`` without dividing a group.

    The groups must be contiguous, as from :func:`unique_indices`. If even the first is too large,
    it is cut at the limit.
    """
    if limit is None or limit >= len(indices):
        return len(indices)
    divided = dataset.group[indices[limit]] if dataset.group else ""
    if not divided:
        return limit
    return [dataset.group[index] for index in indices[: limit + 1]].index(divided) or limit


def unique_indices(
    dataset: Samples, seed: int, excluded: Mapping[str, Samples], purpose: str = "transfer"
) -> tuple[list[int], dict[str, int]]:
    """Shuffle the indices of distinct samples, omitting and counting those in each other set.

    The samples of a group are adjacent.

    Args:
        dataset: The candidate samples.
        seed: Seed for the order.
        excluded: Sets whose samples must be omitted, by name.
        purpose: Name of the random stream, so that different selections are independent.

    Returns:
        The shuffled indices into ``dataset``, and the size of each non-empty overlap by name.
    """
    order = hash_order(dataset, seed, purpose)
    keys: Sequence[object] = dataset.record_keys
    if dataset.group:
        order = order[np.argsort(hash_texts(dataset.group, seed, purpose)[order], kind="stable")]
        if isinstance(dataset.inputs, TableRows):
            keys = list(zip(dataset.group, keys, strict=True))
    first: dict[object, int] = {}
    for index in order.tolist():
        first.setdefault(keys[index], index)
    distinct = np.fromiter(first.values(), np.int64, len(first))
    overlaps = {name: dataset.overlaps(other)[distinct] for name, other in excluded.items()}
    is_excluded = np.zeros(len(distinct), bool)
    for shared in overlaps.values():
        is_excluded |= shared
    counts = {name: int(shared.sum()) for name, shared in overlaps.items() if shared.any()}
    return distinct[~is_excluded].tolist(), counts
