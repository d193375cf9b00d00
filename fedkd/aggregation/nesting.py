"""Find the classes of one teacher that include classes of others.

A *nesting* has a row per teacher, which gives each class the index of the teacher's output that
includes it, or -1. A coarse class such as ``cards`` is *resolved*: its samples all belong to finer
classes, which replace it. A class such as ``other`` includes whatever its teacher lacks, and stays
for the samples that remain.
"""

import numpy as np

from fedkd._utils.arrays import BoolArray, Int64Array
from fedkd.aggregation.class_claims import MAJORITY, TINY, Claims, find_anchors

# A class that merely attracts foreign samples has its own too, which finer classes do not explain.
MIN_RANK = 0.93  # of how well they explain its anchors, among the samples that it rejects
MIN_EXPLAINED = 0.75  # the same, not as a rank, if no teacher has two of the finer classes
MIN_MARGIN = 0.1  # from its median claim to the highest reverse claim
# For its teacher's only coarse class: that rank, and its claim on the finer classes together.
CLEAR_RANK, CLEAR_CLAIM = 0.97, 0.7
# Instead, if no teacher has two of them, since a class that attracts all foreign samples passes.
CLEAR_EXPLAINED, CLEAR_MARGIN = 0.82, 0.33
MIN_MEMBER_CLAIM = 0.75  # of a coarse class's second highest, on a class that it includes
# For `other`: its mean claim on the classes that its teachers lack, and the fraction of its answers
# that all of them give. They agree about a real class, also if it attracts foreign samples.
MIN_REST_CLAIM, MAX_AGREEMENT = 0.7, 0.6
MAX_CHANCE = 0.01  # that all lacking classes go to one class, if some sites lack classes without it


def find_nesting(
    claims: Claims, declared: Int64Array, is_kept: BoolArray
) -> tuple[Int64Array, BoolArray, dict[int, list[int]]]:
    """Complete a declared nesting.

    Args:
        claims: The teachers' answers.
        declared: The nesting that the sites declare, shape (num_teachers, num_classes).
        is_kept: Marks the classes that include no other, shape (num_classes,).

    Returns:
        The nesting, the classes that it resolves (num_classes,), and the likely members of each
        class that looks coarse, but not clearly enough to give it up.
    """
    is_resolved, is_doubtful = _find_coarse(claims, is_kept)
    is_lacking = ~claims.has_class & (declared < 0) & claims.has_class.any(axis=0) & ~is_resolved
    is_rest, may_be_rest = (
        found & ~is_resolved & ~is_kept for found in _find_rests(claims, is_lacking)
    )
    nesting = declared.copy()
    for row, own, lacking in zip(nesting, claims.has_class, is_lacking, strict=True):
        heads = np.flatnonzero(own & (is_resolved | is_rest))
        if not len(heads):
            continue
        scores = claims.claims[heads] * lacking * ~claims.is_wider[heads]
        scores *= scores > MIN_MEMBER_CLAIM * np.sort(scores, axis=1)[:, [-2]]
        scores = np.where(is_rest[heads, None], TINY, scores) * lacking
        members = np.flatnonzero(scores.any(axis=0))
        row[members] = heads[scores[:, members].argmax(axis=0)]
        row[row[members]] = row[members]
    likely = claims.is_claimed & (is_doubtful & ~is_rest)[:, None]
    likely[may_be_rest] = claims.has_class[:, may_be_rest].T @ is_lacking
    heads = np.flatnonzero(likely.any(axis=1))
    return nesting, is_resolved, {i: np.flatnonzero(likely[i]).tolist() for i in heads.tolist()}


def _find_coarse(claims: Claims, is_kept: BoolArray) -> tuple[BoolArray, BoolArray]:
    """Mark the classes whose samples all belong to several of other teachers: surely, or maybe."""
    has_class, rivals = claims.has_class, claims.are_rivals
    is_coarse, is_clear = np.zeros((2, len(is_kept)), bool)
    is_answered = claims.shares.max(axis=0) > MAJORITY
    is_candidate = (claims.is_claimed.sum(axis=1) > 1) & is_answered & ~is_kept
    for index in np.flatnonzero(is_candidate).tolist():
        inside = claims.is_claimed[index]
        margin = (
            np.median(claims.claims[index, inside]) - claims.reverse_claims[index, inside].max()
        )
        explained = claims.explained(inside)
        order = np.argsort(explained)
        rejected = (claims.means[index] - claims.shares[order, index]).clip(0)
        anchors = find_anchors(claims.shares[order, index, None], power=8)[:, 0]
        rank = anchors @ rejected.cumsum() / (rejected.sum() + TINY)
        is_split = (has_class[:, inside].sum(axis=1) > 1) & has_class[:, ~inside].any(axis=1)
        level = anchors @ explained[order]
        is_covered = level > MIN_EXPLAINED
        is_covered &= (rivals[index] @ rivals)[inside].all()
        is_coarse[index] = (
            margin > MIN_MARGIN and rank > MIN_RANK and (is_split.any() or is_covered)
        )
        is_clear[index] = (
            rank > CLEAR_RANK and claims.joint_claim(index, inside) > CLEAR_CLAIM
            if is_split.any()
            else margin > CLEAR_MARGIN and level > CLEAR_EXPLAINED
        )
    # One match may be chance, since foreign samples must go somewhere.
    is_connected = (has_class & (has_class.sum(axis=0) > 1)).any(axis=1)
    has_several = (has_class & is_coarse).sum(axis=1) > 1
    has_control = has_class[is_connected].any(axis=0)
    is_sure = has_class[has_several].any(axis=0) | is_clear & has_control
    return np.asarray(is_coarse & is_sure), np.asarray(is_coarse & ~is_sure & has_control)


def _find_rests(claims: Claims, is_lacking: BoolArray) -> tuple[BoolArray, BoolArray]:
    """Mark the classes that their teachers answer for the classes they lack: surely, or maybe."""
    has_class = claims.has_class
    # A single class that a teacher lacks has to go somewhere, so that shows nothing.
    lacks_several = is_lacking.sum(axis=1) > 1
    can_vote = lacks_several & (has_class.sum(axis=1) > 1)
    claimed, answered, log_chance = np.zeros((3, has_class.shape[1]))
    agreed = np.ones_like(claims.shares)
    for index in np.flatnonzero(can_vote).tolist():
        own, lacking = has_class[index], is_lacking[index]
        probs = claims.read(index)[:, own]
        responses = probs.T @ claims.anchors
        on_rivals = responses[:, own][~np.eye(own.sum(), dtype=bool)].reshape(own.sum(), -1)
        base = np.median(on_rivals, axis=1)
        span = (find_anchors(probs) * probs).sum(axis=0) - base + TINY
        claimed[own] += ((responses[:, lacking].T - base) / span).clip(0, 1).mean(axis=0)
        answers = ((probs - base) / span).clip(0, 1)
        answered[own] += answers.mean(axis=0)
        agreed[:, own] = np.minimum(agreed[:, own], answers)
        log_chance[own] -= lacking.sum() * np.log(own.sum())
    voters = has_class[can_vote].sum(axis=0)
    is_rest = (voters > 1) & (claimed >= MIN_REST_CLAIM * voters)
    is_rest &= agreed.mean(axis=0) * voters < MAX_AGREEMENT * answered
    is_everywhere = has_class[lacks_several].all(axis=0)
    is_sure = is_everywhere | (log_chance < np.log(MAX_CHANCE))
    return np.asarray(is_rest & is_sure), np.asarray(is_rest & ~is_sure)
