"""Membership inference trials: a training set, candidates, and the data that the attacker has."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

import numpy as np

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd._utils.seeds import make_rng
from fedkd.app.audit.challenge import ChallengeSet, sample_challenge_set
from fedkd.data.samples import Samples

Scores = dict[str, tuple[Float64Array, Float64Array]]
"""The scores of the members and of the non-members, by attack."""

NUM_FOLDS = 4
MIN_CANDIDATES = 50  # per side. With fewer, the 95% interval of an AUC is wider than 0.2.
MAX_CANDIDATES = 1000  # per side and trial
ENOUGH_CANDIDATES = 350  # per side, for the TPR at 1% FPR
_NO_INDICES = np.empty(0, np.int64)


@dataclass(frozen=True)
class Trial:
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


def holdout_trials(private: Samples) -> list[Trial]:
    """Split a client's own data into trials, or return none if it has too few samples.

    Each trial trains on three quarters of the people. Its non-members are the other quarter, and
    its members are one of the three. Small clients get up to four trials, in which no sample is
    twice on the same side. The split is fixed, so submitting a job again cannot improve its luck.
    """
    if len(private) < MIN_CANDIDATES:
        return []
    folds = _assign_folds(private)
    trials: list[Trial] = []
    count = 0
    for held_out in range(NUM_FOLDS):
        is_candidate = folds == (held_out + 1) % NUM_FOLDS
        is_train = folds != held_out
        members, nonmembers, train, reference = (
            private.select(np.flatnonzero(mask))
            for mask in (is_candidate, ~is_train, is_train, is_train & ~is_candidate)
        )
        challenge = _match(members, nonmembers, MAX_CANDIDATES)
        if len(challenge.members) and len(reference):
            trials.append(Trial(train, challenge, reference))
        count += len(challenge.members)
        if count >= ENOUGH_CANDIDATES:
            break
    return trials if count >= MIN_CANDIDATES else []


def simulated_trials(private: Samples, held_out: Samples, max_samples: int) -> list[Trial]:
    """Return one trial on a client's whole training set, unless it has too few candidates.

    As in :func:`holdout_trials`, the attacker knows two thirds of the training set.

    Args:
        private: The client's training set.
        held_out: Its test set, which provides the non-members.
        max_samples: Maximum number of members.
    """
    if min(len(private), len(held_out), max_samples) < MIN_CANDIDATES:
        return []
    is_candidate = _assign_folds(private, NUM_FOLDS - 1) == 0
    members = private.select(np.flatnonzero(is_candidate))
    challenge = _match(members, held_out.without(private), min(max_samples, MAX_CANDIDATES))
    if len(challenge.members) < MIN_CANDIDATES or is_candidate.all():
        return []
    return [Trial(private, challenge, private.select(np.flatnonzero(~is_candidate)))]


def _match(members: Samples, nonmembers: Samples, max_samples: int) -> ChallengeSet:
    no_public = members.inputs[:0]
    return sample_challenge_set(
        members,
        nonmembers,
        no_public,
        unseen=_NO_INDICES,
        max_samples=max_samples,
        seed=0,
        client="",
    )


def _assign_folds(samples: Samples, num_folds: int = NUM_FOLDS) -> Int64Array:
    """Deal people to folds, stratified by their first label; return shape (num_samples,).

    Without a group column, copies of one record count as one person.
    """
    keys = np.array(samples.group or samples.inputs.duplicate_keys(), object)
    _, first, people = np.unique(keys, return_index=True, return_inverse=True)
    shuffled = make_rng(0, "", 0, "folds of the membership trials").permutation(len(first))
    order = np.lexsort((shuffled, samples.label[first]))
    return np.asarray(np.argsort(order) % num_folds, np.int64)[people]
