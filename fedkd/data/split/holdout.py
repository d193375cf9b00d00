"""Hold out a test set from each source that has none, by hashes of its content."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import compress

import numpy as np

from fedkd._utils.arrays import BoolArray, Int64Array
from fedkd.columns.cells import factorize
from fedkd.data.samples import Samples, hash_texts, largest_remainder
from fedkd.data.split.independent import draw_positions, find_time_order
from fedkd.data.split.keys import SplitKeys, derive_keys, describe_keys, site_rows
from fedkd.errors import DataError, Notice

Splits = dict[str, Samples]  # of one source, by name
# What the earlier students of an update have done with a sample. One that they tested on is as good
# as new, and a split key counts as the highest value among its samples.
NEW, TESTED, SEEN = range(3)
# Returns those values for each dataset, shape (num_samples,), or None if they cannot be known.
History = Callable[[Sequence[Samples]], list[Int64Array] | None]
NO_UNSEEN_SAMPLES = "no_unseen_samples"


@dataclass(frozen=True)
class Holdout:
    """Sources that all have a "test" split.

    Attributes:
        sources: The splits of each source.
        notices: What was kept together.
        test_keys: The split key of each source's test samples in turn, if any keys were derived.
        ordered_domains: The domains whose time series were split sample by sample, as under DP.
    """

    sources: list[Splits]
    notices: Sequence[Notice] = ()
    test_keys: tuple[str, ...] = ()
    ordered_domains: frozenset[str] = frozenset()


def add_test_splits(
    sources: Sequence[Splits],
    test_size: float,
    seed: int,
    *,
    uses_dp: bool = False,
    history: History | None = None,
) -> Holdout:
    """Split the sources that lack a "test" split. A split key is on one side in all of them.

    Args:
        sources: The splits of each source.
        test_size: The fraction of the people or split keys to hold out, stratified by class.
        seed: Seed for the hashes.
        uses_dp: Whether to place each person or record on its own instead, without strata.
        history: For an update, which samples it must not be tested on.

    Raises:
        DataError: If earlier students have trained on all samples that could be tested on.
    """
    pasts = history([splits["train"] for splits in sources]) if history and test_size else None
    if pasts is None:
        return _hold_out(sources, [None] * len(sources), test_size, seed, uses_dp=uses_dp)
    holdout = _hold_out(sources, pasts, test_size, seed, uses_dp=uses_dp)
    if not any(len(splits["test"]) for splits in holdout.sources):
        raise DataError(
            "An earlier student has trained on all samples that could be held out, so any score on "
            "them would be too high.",
            key="data.test_size",
            value=test_size,
            code=NO_UNSEEN_SAMPLES,
            hint="Set `data.test_size = 0`.",
        )
    return holdout


def _hold_out(
    sources: Sequence[Splits],
    pasts: Sequence[Int64Array | None],
    test_size: float,
    seed: int,
    *,
    uses_dp: bool,
) -> Holdout:
    """Split the sources, given the history of each one's training split if there is any."""
    known = [
        np.full(len(splits["train"]), NEW) if past is None else past
        for splits, past in zip(sources, pasts, strict=True)
    ]
    whole_pasts = [p for splits, p in zip(sources, known, strict=True) if "test" not in splits]
    whole = [splits["train"] for splits in sources if "test" not in splits]
    given = [splits for splits in sources if "test" in splits]
    has_groups = any(part.group for part in whole)
    if not (whole and test_size):
        return Holdout(_divide(sources, [np.zeros(len(part), bool) for part in whole]))
    if not (uses_dp or has_groups):
        return _split_by_keys(sources, whole_pasts, test_size, seed)
    masks = []
    for part, past in zip(whole, whole_pasts, strict=True):
        if uses_dp:
            is_drawn = draw_positions(part, seed, "test") < test_size
            masks.append((is_drawn & (past == NEW)) | (past == TESTED))
        else:
            masks.append(_choose(part.group or part.record_keys, part.label, past, test_size, seed))
    is_tested = {person: False for splits in given for person in splits["train"].group}
    is_tested |= {person: True for splits in given for person in splits["test"].group}
    for part, mask in zip(whole, masks, strict=True):
        for row, person in enumerate(part.group):
            mask[row] = is_tested.setdefault(person, mask[row])
    return Holdout(_divide(sources, masks), ordered_domains=find_time_order(whole))


def _split_by_keys(
    sources: Sequence[Splits], pasts: Sequence[Int64Array], test_size: float, seed: int
) -> Holdout:
    """Test on the keys that a given test set has, or that every source with them holds out."""
    named = [(splits, name) for splits in sources for name in ("train", "test") if name in splits]
    parts = [splits[name] for splits, name in named]
    derived = derive_keys(parts)
    is_whole = ["test" not in splits for splits, _ in named]
    remaining = iter(pasts)
    masks = [
        _choose_derived(part, keys, next(remaining), test_size, seed)
        if divides
        else np.full(len(part), name == "test")
        for part, keys, divides, (_, name) in zip(parts, derived, is_whole, named, strict=True)
    ]
    notes = describe_keys(list(compress(derived, is_whole)))
    if not notes:
        return Holdout(_divide(sources, list(compress(masks, is_whole))))
    trained: set[str] = set()
    tested: set[str] = set()
    for keys, mask, divides in zip(derived, masks, is_whole, strict=True):
        trained.update(compress(keys.values, ~mask))
        tested.update(() if divides else compress(keys.values, mask))
    for keys, mask in compress(zip(derived, masks, strict=True), is_whole):
        mask[:] = [key in tested or key not in trained for key in keys.values]
    test_keys = (compress(keys.values, mask) for keys, mask in zip(derived, masks, strict=True))
    divided = _divide(sources, list(compress(masks, is_whole)))
    return Holdout(divided, notes, tuple(key for own in test_keys for key in own))


def _divide(sources: Sequence[Splits], masks: Sequence[BoolArray]) -> list[Splits]:
    """Move the marked samples of each source without a "test" split into one."""
    remaining = iter(masks)
    results = []
    for splits in sources:
        results.append(dict(splits))
        if "test" not in splits:
            is_test = next(remaining)
            results[-1]["test"] = splits["train"].select(np.flatnonzero(is_test))
            results[-1]["train"] = splits["train"].select(np.flatnonzero(~is_test))
    return results


def _choose_derived(
    samples: Samples, keys: SplitKeys, past: Int64Array, fraction: float, seed: int
) -> BoolArray:
    """Like :func:`_choose`, but take blocks from every site, and never a whole class."""
    if not keys.num_blocks:
        return _choose(keys.values, samples.label, past, fraction, seed)
    values = np.array(keys.values, object)
    is_test = np.zeros(len(samples), bool)
    for rows in site_rows(samples):
        own = values[rows].tolist()
        _, firsts, label, sizes = np.unique(samples.label[rows], True, True, True)
        # A block counts for its rarest class. Classes of equal size take turns between sites.
        turns = hash_texts([own[row] for row in firsts], seed, "class order")
        strata = np.lexsort((turns, sizes)).argsort()[label]
        is_test[rows] = _choose(own, strata, past[rows], fraction, seed)
    for lost in np.setdiff1d(samples.label, samples.label[~is_test]):
        is_test &= values != values[np.argmax(samples.label == lost)]
    return is_test


def _choose(
    keys: Sequence[str], label: Int64Array, past: Int64Array, fraction: float, seed: int
) -> BoolArray:
    """Mark the samples of a fraction of the keys, each stratified by its smallest label.

    An update keeps its parent's test samples, and holds out that fraction of the new keys. If this
    leaves the test set too small, it takes up to half of them, and learns from the other half.
    """
    distinct, group = factorize(keys)
    labels = np.full(len(distinct), label.max(initial=0))
    held_out = np.zeros(len(distinct), bool)
    np.minimum.at(labels, group, label)
    order = np.argsort(hash_texts(distinct, seed, "test"))
    state = np.full(len(distinct), NEW)
    np.maximum.at(state, group, past)
    wanted = round(fraction * len(distinct))
    held_out[order[state[order] == TESTED][:wanted]] = True
    order = order[(state[order] != SEEN) & ~held_out[order]]
    missing = wanted - int(held_out.sum())
    count = max(round(fraction * np.sum(state == NEW)), min(missing, len(order) // 2))
    strata = [order[labels[order] == value] for value in np.unique(labels)]
    quotas = largest_remainder(count, list(map(len, strata)))
    for members, quota in zip(strata, quotas, strict=True):
        held_out[members[:-1][:quota]] = True  # keep one group for training
    return held_out[group]
