"""Sampling of class-matched members and non-members for membership inference."""

from dataclasses import dataclass

import numpy as np

from fedkd._utils.arrays import Int64Array
from fedkd._utils.seeds import make_rng
from fedkd.data.samples import Samples
from fedkd.data.types import concat_inputs
from fedkd.data.types.base import Inputs


@dataclass(frozen=True)
class ChallengeSet:
    """Members and non-members of a client's training set, with equal class distributions.

    Attributes:
        members: Indices into the private samples.
        nonmembers: Indices into the test samples.
        label: Labels of the members, followed by those of the non-members.
        inputs: Samples in the same order as ``label``.
    """

    members: Int64Array
    nonmembers: Int64Array
    label: Int64Array
    inputs: Inputs


def sample_challenge_set(
    private: Samples,
    held_out: Samples,
    public: Inputs,
    *,
    unseen: Int64Array,
    max_samples: int,
    seed: int,
    client: str,
) -> ChallengeSet:
    """Sample equally many members and non-members of each class. The result may be empty.

    Samples that occur in more than one of ``private``, ``held_out`` and ``public`` are excluded.

    Args:
        private: The client's private samples.
        held_out: Samples that no teacher was trained on.
        public: The transfer set.
        unseen: Indices of the teacher's validation samples in ``private``, shape (num_unseen,).
            These are also excluded.
        max_samples: Maximum number of members.
        seed: Seed of the run.
        client: Client name, which selects the random stream.
    """
    sides = (private, held_out)
    keys = [side.inputs.duplicate_keys() for side in sides]
    labels = [side.label for side in sides]
    ambiguous = (set(keys[0]) & set(keys[1])) | set(public.duplicate_keys())
    rng = make_rng(seed, client, 0, "suspects")
    orders = [
        np.array([i for i in rng.permutation(len(side)) if side[i] not in ambiguous], np.int64)
        for side in keys
    ]
    orders[0] = orders[0][~np.isin(orders[0], unseen)]
    # A member's later visit is no evidence of what a non-member looks like.
    if private.group and held_out.group:
        orders[1] = orders[1][~np.isin(held_out.group, private.group)[orders[1]]]
    samples: tuple[list[Int64Array], list[Int64Array]] = ([], [])
    for label in np.intersect1d(labels[0][orders[0]], labels[1][orders[1]]):
        indices = [order[side[order] == label] for side, order in zip(labels, orders, strict=True)]
        count = min(map(len, indices))
        for side, order in zip(samples, indices, strict=True):
            side.append(order[:count])
    members, nonmembers = (np.concatenate([np.empty(0, np.int64), *side]) for side in samples)
    if len(members) > max_samples:
        # Keep the same positions in both sets so that the labels stay matched.
        positions = np.sort(rng.permutation(len(members))[:max_samples])
        members, nonmembers = members[positions], nonmembers[positions]
    return ChallengeSet(
        members,
        nonmembers,
        np.concatenate([labels[0][members], labels[1][nonmembers]]),
        concat_inputs([private.inputs[members], held_out.inputs[nonmembers]]),
    )
