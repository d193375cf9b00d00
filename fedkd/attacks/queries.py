"""Membership inference on a teacher's predictions. A higher score means "more likely a member".

A reference model was trained like the teacher, but without any candidate. Subtracting its
predictions corrects for how easy each candidate is (Watson et al., ICLR 2022).
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from sklearn.linear_model import LogisticRegression
from sklearn.model_selection import cross_val_predict
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd.attacks.membership import PROB_FLOOR, confidence_scores
from fedkd.generators.discriminant import normalize

NUM_SPLITS = 5


class TeacherOutputs(NamedTuple):
    """The server's observations of some queries.

    Attributes:
        probs: Class probabilities, shape (num_queries, num_classes).
        odds: Open-set odds, or ones if the client sends none, shape (num_queries,).
    """

    probs: Float64Array
    odds: Float64Array

    def select(self, rows: slice) -> TeacherOutputs:
        """Return the predictions for some of the queries."""
        return TeacherOutputs(self.probs[rows], self.odds[rows])

    @property
    def log_joint(self) -> Float64Array:
        """The log odds of each class against the background, shape (num_queries, num_classes)."""
        return np.asarray(np.log(self.probs + PROB_FLOOR) + np.log(self.odds)[:, None])


def chosen_query_scores(
    target: TeacherOutputs,
    reference: TeacherOutputs,
    label: Int64Array,
    num_members: int,
    follow_ups: Sequence[Float64Array] = (),
) -> dict[str, Float64Array]:
    """Score candidates that the server has put into the transfer set.

    The attack "combined" is a logistic regression on all that was released about a candidate. It
    is cross-validated, so the attacker knows the membership of other candidates only.

    Args:
        target: The client's predictions for the candidates.
        reference: The reference model's predictions.
        label: The candidates' classes, shape (num_candidates,).
        num_members: Number of members, which come first.
        follow_ups: Embeddings of shape (num_candidates, dim), or subclass probabilities of shape
            (num_candidates, num_classes, num_subclasses).

    Returns:
        Scores of shape (num_candidates,), by attack.
    """
    rows = np.arange(len(label))
    own, expected = (seen.log_joint[rows, label] for seen in (target, reference))
    scores = {"chosen-queries": own, "reference-model": own - expected}
    features = [confidence_scores(seen.probs, label) for seen in (target, reference)]
    features += [np.log(target.odds), np.log(reference.odds)]
    for values in follow_ups:
        features += _summarize_follow_up(values, label)
    if min(num_members, len(label) - num_members) >= NUM_SPLITS:
        model = make_pipeline(StandardScaler(), LogisticRegression())
        # Candidates are sorted by class, so interleaved splits keep every class in training.
        splits = [(rows[rows % NUM_SPLITS != k], rows[k::NUM_SPLITS]) for k in range(NUM_SPLITS)]
        table = np.column_stack(features)
        is_member = rows < num_members
        scores["combined"] = cross_val_predict(
            model, table, is_member, cv=splits, method="decision_function"
        )
    return scores


def word_probe_scores(
    target: TeacherOutputs,
    reference: TeacherOutputs,
    words: Sequence[Sequence[int]],
    label: Int64Array,
) -> Float64Array:
    """Score candidates by the predictions for their single words, without querying any whole text.

    Args:
        target: The client's predictions, with one query per distinct word.
        reference: The reference model's predictions.
        words: The indices of each candidate's words among these queries.
        label: The candidates' classes, shape (num_candidates,).

    Returns:
        The mean gain of a candidate's words for its class, shape (num_candidates,).
    """
    gains = target.log_joint - reference.log_joint
    gains -= np.median(gains, axis=0)  # the gain of a word that neither model knows
    pairs = zip(words, label, strict=True)
    return np.array([gains[list(row), c].sum() / max(len(row), 1) for row, c in pairs])


def _summarize_follow_up(values: Float64Array, label: Int64Array) -> list[Float64Array]:
    """Return features of shape (num_candidates,) that say how typical of its class each one is."""
    if values.ndim == 3:
        subclasses = values[np.arange(len(label)), label]
        return [subclasses.max(axis=1), np.square(subclasses).sum(axis=1)]
    sums = np.zeros((label.max() + 1, values.shape[1]))
    np.add.at(sums, label, values)
    cosine = (normalize(values) * normalize(sums[label] - values)).sum(axis=1)
    return [np.linalg.norm(values, axis=1), cosine]
