"""The challenge set of a membership attack: private rows, and held-out ones of like labels."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from fedkd._utils.arrays import Int64Array
from fedkd._utils.seeds import make_rng
from fedkd.data.samples import normalize_text

NUM_CONTROLS = 10  # of each member, where a language model reads few private rows with each text


@dataclass(frozen=True)
class ChallengeSet:
    """Members and non-members of a client, in the same shares of labels, members first.

    Attributes:
        members: row numbers among the private rows, (m,).
        nonmembers: row numbers among the held-out rows, (n,); among the private rows too where a
            teacher reads few of these with each text.
        label: labels of both, (m + n,).
        texts: texts of both.
    """

    members: Int64Array
    nonmembers: Int64Array
    label: Int64Array
    texts: tuple[str, ...]


def sample_challenge_set(
    private: Mapping[str, Sequence[Any]],
    held_out: Mapping[str, Sequence[Any]],
    public: Sequence[str],
    *,
    unseen: Int64Array,
    max_samples: int,
    seed: int,
    client: str,
) -> ChallengeSet:
    """Draw members and non-members of one client, as many of each label on both sides.

    A text that is both private and held out, or public as well, counts as neither.

    Args:
        private: columns ``text`` and ``label`` of the client's private rows.
        held_out: the same of rows that no teacher was trained on.
        public: texts of the transfer set.
        unseen: private rows on which the teacher took no step, by number; they count as neither.
        max_samples: most members; fewer where a label has fewer rows on one side. It may be none.
        seed: the run's seed.
        client: the client's name, so that each draws for itself.
    """
    sides = (private, held_out)
    texts = [[normalize_text(str(text)) for text in side.get("text", ())] for side in sides]
    labels = [np.asarray(side.get("label", ()), np.int64) for side in sides]
    ambiguous = (set(texts[0]) & set(texts[1])) | {normalize_text(text) for text in public}
    draw = make_rng(seed, client, 0, "suspects")
    orders = [
        np.array([i for i in draw.permutation(len(side)) if side[i] not in ambiguous], np.int64)
        for side in texts
    ]
    orders[0] = orders[0][~np.isin(orders[0], unseen)]
    samples: tuple[list[Int64Array], list[Int64Array]] = ([], [])
    for label in np.intersect1d(labels[0][orders[0]], labels[1][orders[1]]):
        rows = [order[side[order] == label] for side, order in zip(labels, orders, strict=True)]
        count = min(map(len, rows))
        for side, order in zip(samples, rows, strict=True):
            side.append(order[:count])
    members, nonmembers = (np.concatenate([np.empty(0, np.int64), *side]) for side in samples)
    if len(members) > max_samples:
        # The same places of both sides, so that labels stay matched.
        places = np.sort(draw.permutation(len(members))[:max_samples])
        members, nonmembers = members[places], nonmembers[places]
    return ChallengeSet(
        members,
        nonmembers,
        np.concatenate([labels[0][members], labels[1][nonmembers]]),
        tuple(str(private["text"][row]) for row in members)
        + tuple(str(held_out["text"][row]) for row in nonmembers),
    )


def sample_few_shot_challenge(
    private: Mapping[str, Sequence[Any]],
    public: Sequence[str],
    *,
    examples: Int64Array,
    max_samples: int,
    seed: int,
    client: str,
) -> ChallengeSet:
    """Return the examples that a teacher reads with each text, beside other private rows.

    There are so few members that each has up to ten controls of its label. A label without enough
    other rows is left out, and so are texts of the transfer set.

    Args:
        private: columns ``text`` and ``label`` of the client's private rows.
        public: texts of the transfer set.
        examples: numbers of the private rows that are members.
        max_samples: most controls.
        seed: the run's seed.
        client: the client's name.
    """
    texts = [normalize_text(str(text)) for text in private["text"]]
    label = np.asarray(private["label"], np.int64)
    known = {normalize_text(text) for text in public}
    members = np.array([row for row in examples if texts[row] not in known], np.int64)
    known |= {texts[row] for row in members}
    draw = make_rng(seed, client, 0, "controls")
    others = np.array([r for r in draw.permutation(len(texts)) if texts[r] not in known], np.int64)
    by_label = {
        number: (members[label[members] == number], others[label[others] == number])
        for number in np.unique(label[members])
    }
    sides = [side for side in by_label.values() if len(side[1]) >= len(side[0])]
    count = sum(len(side[0]) for side in sides)
    times = min([NUM_CONTROLS, *(len(other) // len(own) for own, other in sides)])
    times = max(1, min(times, max_samples // max(count, 1)))
    empty = np.empty(0, np.int64)
    members = np.concatenate([empty, *(own for own, _ in sides)])
    nonmembers = np.concatenate([empty, *(other[: times * len(own)] for own, other in sides)])
    rows = np.concatenate([members, nonmembers])
    return ChallengeSet(
        members, nonmembers, label[rows], tuple(str(private["text"][row]) for row in rows)
    )
