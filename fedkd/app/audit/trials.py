"""Membership inference trials: a training set, candidates, and the data that the attacker has."""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

import numpy as np

from fedkd._utils.arrays import Float64Array
from fedkd.app.audit.challenge import ChallengeSet, sample_challenge_set
from fedkd.data.samples import Samples
from fedkd.models.personalization.blend import assign_folds

Scores = dict[str, tuple[Float64Array, Float64Array]]
"""The scores of the members and of the non-members, by attack."""

NUM_FOLDS = 3  # One has the candidates, and the attacker knows the others.
MIN_CANDIDATES = 50  # per side. With fewer, the 95% interval of an AUC is wider than 0.2.
MAX_CANDIDATES = 1000  # per side
_NO_INDICES = np.empty(0, np.int64)


@dataclass(frozen=True)
class MembershipTrial:
    """One round of the membership inference game.

    Attributes:
        train: The samples from which the client computes its releases.
        challenge: The candidates: members of ``train``, followed by non-members.
        reference: The part of ``train`` that the attacker knows. It shares no person with the
            candidates.
    """

    train: Samples
    challenge: ChallengeSet
    reference: Samples

    def split(self, scores: Mapping[str, Float64Array]) -> Scores:
        """Divide each attack's scores, shape (num_candidates,), into members and non-members."""
        count = len(self.challenge.members)
        return {attack: (values[:count], values[count:]) for attack, values in scores.items()}


def pool_scores(parts: Iterable[Scores]) -> Scores:
    """Concatenate the scores of several trials."""
    pools = defaultdict(list)
    for scores in parts:
        for attack, sides in scores.items():
            pools[attack].append(sides)
    return {
        attack: (np.concatenate([m for m, _ in pool]), np.concatenate([n for _, n in pool]))
        for attack, pool in pools.items()
    }


def simulated_trial(
    private: Samples, held_out: Samples, max_samples: int
) -> MembershipTrial | None:
    """Return a trial on a client's whole training set, unless it has too few candidates.

    The attacker knows two thirds of the training set.

    Args:
        private: The client's training set.
        held_out: Its test set, which provides the non-members.
        max_samples: Maximum number of members.
    """
    if min(len(private), len(held_out), max_samples) < MIN_CANDIDATES:
        return None
    # Without a group column, copies of one record count as one person.
    people = private.group or private.inputs.duplicate_keys()
    is_candidate = assign_folds(private.label, people, num_folds=NUM_FOLDS) == 0
    members = private.select(np.flatnonzero(is_candidate))
    challenge = sample_challenge_set(
        members,
        held_out.without(private),
        members.inputs[:0],
        unseen=_NO_INDICES,
        max_samples=min(max_samples, MAX_CANDIDATES),
        seed=0,
        client="",
    )
    if len(challenge.members) < MIN_CANDIDATES or is_candidate.all():
        return None
    return MembershipTrial(private, challenge, private.select(np.flatnonzero(~is_candidate)))
