"""The one place that decides which test samples a simulation is scored on.

A sample is *fair* if the student, its ancestors and the teachers are known not to have seen it. The
others leave the test set before anything is trained, so no later score can include them. If too few
would remain, all stay, and the warning ``UPPER_BOUND`` makes every output label its figures.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

import numpy as np

from fedkd._utils.arrays import BoolArray
from fedkd.app.prepare.parent import SavedParent
from fedkd.app.prepare.parent_overlap import Lineage
from fedkd.app.scenario.config import Scenario
from fedkd.data.clients_config import NATURAL_PARTITIONS
from fedkd.data.samples import concat_datasets, format_truncated
from fedkd.data.split.exposure import COPY, HELD_OUT, NEIGHBOR, describe_exposure, find_seen
from fedkd.data.split.federated_data import ClientDataset, FederatedData
from fedkd.data.split.holdout import SEEN, TESTED
from fedkd.errors import Notice
from fedkd.metrics.site_scores import MIN_TEST_SAMPLES
from fedkd.models import is_pretrained
from fedkd.results.seed_warnings import UNFAIR_SAMPLES, UPPER_BOUND, warning_code


@dataclass(frozen=True)
class Doubt:
    """Test samples that a model has seen, or may have.

    Attributes:
        rows: Marks them among those of all clients, shape (num_samples,).
        cause: A clause that follows their number.
        remedy: A sentence on how to get fair samples instead.
    """

    rows: BoolArray
    cause: str
    remedy: str


def has_enough(is_fair: BoolArray) -> bool:
    """Return whether the marked samples can stand for a test set, which may itself be small."""
    return bool(is_fair.sum() >= min(MIN_TEST_SAMPLES, len(is_fair) / 2))


def keep_fair_tests(
    scenario: Scenario, data: FederatedData, parent: SavedParent | None, *, is_fold: bool = False
) -> FederatedData:
    """Remove the test samples that are not fair, and add a note or a warning if there are any.

    Args:
        scenario: The run's settings. With ``data.cv``, the samples of all folds are judged.
        data: Its datasets, or those of one fold.
        parent: The earlier student that it updates, if any.
        is_fold: Whether ``data`` is a fold, which follows what was decided for its run.
    """
    if not scenario.data.has_test_scores:
        return replace(data, warnings=(*data.warnings, *_explain_no_tests(data, parent)))
    if UPPER_BOUND in map(warning_code, data.warnings):
        return data
    awaits_folds = bool(scenario.data.cv) and not is_fold
    clients = [_as_tested(client, data) if awaits_folds else client for client in data.clients]
    doubts = [d for d in _find_doubts(scenario, clients, parent) if d.rows.any()]
    if not doubts:
        return data
    is_fair = ~np.any([doubt.rows for doubt in doubts], axis=0)
    is_enough = bool(is_fair.any()) if is_fold else has_enough(is_fair)
    data = replace(data, warnings=(*data.warnings, _describe(doubts, is_fair, is_enough=is_enough)))
    if awaits_folds or not is_enough:
        return data
    masks = np.split(is_fair, np.cumsum([len(client.test) for client in clients])[:-1])
    kept = (c.select_tests(np.flatnonzero(mask)) for c, mask in zip(clients, masks, strict=True))
    return replace(data, clients=tuple(kept))


def _as_tested(client: ClientDataset, data: FederatedData) -> ClientDataset:
    """Return a client whose samples are all held out, as they are in one fold or another."""
    test = client.train
    is_seen = np.zeros(len(test), bool)
    exposure = describe_exposure(test, ~is_seen, is_seen, data.ordered_domains)
    return ClientDataset(client.name, test.select([]), test, exposure=exposure)


def _find_doubts(
    scenario: Scenario, clients: Sequence[ClientDataset], parent: SavedParent | None
) -> Iterator[Doubt]:
    exposure = np.array([kind for client in clients for kind in client.exposure], np.int64)
    yield Doubt(
        exposure == COPY,
        "are copies or near copies of training samples",
        "Test on other samples, or name each sample's origin in `data.group_column`.",
    )
    yield Doubt(
        exposure == NEIGHBOR,
        "lie between training samples in time, since DP splits samples one by one",
        "Name the person or recording in `data.group_column`, or test on later samples.",
    )
    teacher = scenario.plan.teacher
    is_trained = [is_pretrained(teacher.for_client(i, c.name).model) for i, c in enumerate(clients)]
    names = [client.name for client, known in zip(clients, is_trained, strict=True) if known]
    if scenario.clients.partition.by not in NATURAL_PARTITIONS:  # All share the same files.
        is_trained = [any(is_trained)] * len(clients)
    is_held_out = np.isin(exposure, (HELD_OUT, NEIGHBOR))
    subject = "teachers" if len(names) > 1 else "teacher"
    yield Doubt(
        np.repeat(is_trained, [len(client.test) for client in clients]) & is_held_out,
        f"come from files that the {subject} of {format_truncated(names)} may have been trained on",
        "Give each site a separate test split, which its teacher has not seen.",
    )
    if parent is not None:
        yield from _doubt_ancestors(Lineage(parent), clients)


def _doubt_ancestors(lineage: Lineage, clients: Sequence[ClientDataset]) -> Iterator[Doubt]:
    train = [client.train for client in clients]
    tests = [client.test for client in clients]
    later = "score the student on later samples"
    pasts = lineage([*train, *tests])
    if pasts is None:
        yield Doubt(
            np.ones(sum(map(len, tests)), bool),
            "may be known to the parent, whose training samples are unknown",
            f"Pass the parent's result or run, or {later}.",
        )
        return
    past = np.concatenate(pasts[len(clients) :])
    is_seen = past == SEEN
    if gone := lineage.texts_beyond(train):  # The split has taken care of the others' near copies.
        is_seen |= find_seen(concat_datasets(tests), gone)
    remedy = f"Add new samples, or {later}."
    yield Doubt(is_seen, "have been used by an earlier student", remedy)
    if lineage.parent.has_upper_bounds:
        yield Doubt(past == TESTED, "were no fair test of the parent either", remedy)


def _describe(doubts: Sequence[Doubt], is_fair: BoolArray, *, is_enough: bool) -> Notice:
    """Say which samples the scores omit, or why there are no fair scores."""
    counts = ("all" if doubt.rows.all() else f"{doubt.rows.sum():,}" for doubt in doubts)
    causes = "; ".join(f"{n} {doubt.cause}" for n, doubt in zip(counts, doubts, strict=True))
    opening = f"Of the {len(is_fair):,} test samples, {causes}."
    remedies = " ".join(dict.fromkeys(doubt.remedy for doubt in doubts))
    count = int(np.sum(~is_fair))
    if not is_enough:
        text = f"{opening} All figures are therefore upper bounds on the quality. {remedies}"
        return Notice(text, code=UPPER_BOUND, shareable=True, count=count)
    text = f"{opening} The scores come from the other {is_fair.sum():,}."
    return Notice(text, code=UNFAIR_SAMPLES, shareable=True, count=count)


def _explain_no_tests(data: FederatedData, parent: SavedParent | None) -> Iterator[Notice]:
    """Say why an update has no test set, if that is for want of samples that would be fair."""
    num_samples = sum(len(client.train) for client in data.clients)
    num_unseen = Lineage(parent).count_unseen(data.clients) if parent else None
    if num_unseen is not None and num_unseen < min(MIN_TEST_SAMPLES, num_samples):
        text = (
            f"An earlier student has trained on {num_samples - num_unseen:,} of the "
            f"{num_samples:,} samples, so there is no test score. Add new samples, or score the "
            "student on later ones."
        )
        yield Notice(text, code="few_unseen_samples", shareable=True, count=num_unseen)
