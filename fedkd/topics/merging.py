"""Topics of several fitted models brought together, whatever library they come from."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import ArrayLike
from scipy.optimize import linear_sum_assignment
from scipy.sparse import issparse, sparray, spmatrix

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd.errors import expected
from fedkd.topics.alignment import hellinger


@dataclass(frozen=True)
class MergedTopics:
    """The topics of several models, alike ones as one.

    Attributes:
        vocabulary: the words of all models, in alphabetical order.
        word_probs: word distributions, (topics, vocabulary) float64; rows sum to one.
        sizes: how much stands behind each topic, in the unit of the sizes given, (topics,) float64.
        mapping: which merged topic each topic of a model has become, (its topics,) int64 a model.
    """

    vocabulary: tuple[str, ...]
    word_probs: Float64Array
    sizes: Float64Array
    mapping: tuple[Int64Array, ...]

    def top_words(self, top_k: int = 10) -> list[list[str]]:
        """Return the most probable words of each topic, the first one first."""
        order = np.argsort(-self.word_probs, axis=1, kind="stable")[:, :top_k]
        return [[self.vocabulary[word] for word in topic] for topic in order]


def merge_topics(
    word_probs: Sequence[ArrayLike | spmatrix | sparray],
    vocabularies: Sequence[Iterable[str]],
    *,
    sizes: Sequence[ArrayLike] | None = None,
    distance_threshold: float = 0.7,
) -> MergedTopics:
    """Merge the topics of several fitted models by their words; no documents are needed.

    Models are added one by one, the largest first. Each one's topics are matched one to one with
    those that are there, by the Hungarian method on squared Hellinger distances of words. A pair
    within ``distance_threshold`` becomes one topic, the mean by sizes; what is left stands alone. So what one
    model tells apart stays apart.

    Args:
        word_probs: a matrix for each model, (its topics, its vocabulary), dense or sparse: word
            probabilities, counts or c-TF-IDF, not negative. Rows are scaled to sum to one.
        vocabularies: the words of each model's columns; models may have different ones.
        sizes: how much each topic counts, such as its documents, (its topics,) a model, above 0;
            all alike when None.
        distance_threshold: Hellinger distance up to which two topics are one, from 0 (only equal ones) to 1.

    Returns:
        The merged topics, and which of them each topic has become.

    Raises:
        ValueError: no model, shapes that do not fit, a word twice, a dict as vocabulary, values
            that are negative or not finite, or a topic without words or of size 0.
    """
    listed, given = [_listed(vocabulary) for vocabulary in vocabularies], list(word_probs)
    if not given:
        raise ValueError(expected("models", 0, "be at least 1", "word distributions of two"))
    if len(listed) != len(given):
        relation = f"be {len(given)}, as there are models"
        raise ValueError(expected("vocabularies", len(listed), relation, "one a model"))
    if not 0 <= distance_threshold <= 1:
        raise ValueError(
            expected("distance", distance_threshold, "lie between 0 and 1", "distance = 0.7")
        )
    matrices = [_distributions(matrix, own) for matrix, own in zip(given, listed, strict=True)]
    weights = [np.ones(len(matrix)) for matrix in matrices]
    if sizes is not None:
        weights = [np.asarray(size, np.float64) for size in sizes]
    shapes = [weight.shape for weight in weights], [(len(matrix),) for matrix in matrices]
    if shapes[0] != shapes[1]:
        raise ValueError(expected("sizes: shapes", shapes[0], f"be {shapes[1]}", "one a topic"))
    least = min((size for weight in weights for size in weight.tolist()), default=1)
    if not all((np.isfinite(weight) & (weight > 0)).all() for weight in weights):
        remedy = "leaving out topics without documents"
        raise ValueError(expected("sizes: smallest", least, "be finite and above 0", remedy))

    vocabulary = tuple(sorted(set().union(*listed)))
    columns = {word: column for column, word in enumerate(vocabulary)}
    merged, total = np.zeros((0, len(vocabulary))), np.zeros(0)
    places = [np.zeros(0, np.int64)] * len(matrices)
    for model in sorted(range(len(matrices)), key=lambda model: -weights[model].sum()):
        spread = np.zeros((len(matrices[model]), len(vocabulary)))
        spread[:, [columns[word] for word in listed[model]]] = matrices[model]
        place = _match(spread, merged, distance_threshold)
        added = int(place.max(initial=-1)) + 1 - len(merged)
        merged = np.pad(merged, ((0, max(0, added)), (0, 0)))
        total = np.pad(total, (0, max(0, added)))
        merged[place] += weights[model][:, None] * spread
        total[place] += weights[model]
        places[model] = place
    return MergedTopics(
        vocabulary, merged / merged.sum(axis=1, keepdims=True), total, tuple(places)
    )


def _listed(vocabulary: Iterable[str]) -> tuple[str, ...]:
    """Return the words in the order of the columns."""
    if isinstance(vocabulary, Mapping):  # it may stand in any order, or have numbers as keys
        relation = "be a list of words in the order of the columns"
        remedy = "`get_feature_names_out()` of the CountVectorizer"
        raise ValueError(expected("vocabulary", type(vocabulary).__name__, relation, remedy))
    return tuple(map(str, vocabulary))


def _match(topics: Float64Array, merged: Float64Array, limit: float) -> Int64Array:
    """Return the merged topic of each topic, (topics,): one within the limit, or a new number."""
    place = np.full(len(topics), -1)
    if len(merged):
        distances = hellinger(topics, merged)
        # Pairs that are too far apart cost alike: none of them is worth a good one.
        one, other = linear_sum_assignment(np.minimum(distances, limit + 2e-7) ** 2)
        near = distances[one, other] <= limit + 1e-7  # what rounding makes of equal topics
        place[one[near]] = other[near]
    alone = place < 0
    place[alone] = len(merged) + np.arange(alone.sum())
    return place


def _distributions(
    matrix: ArrayLike | spmatrix | sparray, vocabulary: Sequence[str]
) -> Float64Array:
    """Return rows that sum to one, (topics, vocabulary), checked."""
    dense = matrix.toarray() if issparse(matrix) else matrix
    values = np.asarray(dense, np.float64)
    if values.ndim != 2 or values.shape[1] != len(vocabulary):
        relation = f"be (topics, {len(vocabulary)}), a column a word"
        raise ValueError(expected("words: shape", values.shape, relation, "the model's own words"))
    if len(set(vocabulary)) != len(vocabulary):
        raise ValueError(expected("vocabulary", len(vocabulary), "name no word twice", "its words"))
    total = values.sum(axis=1, keepdims=True)
    if not (np.isfinite(values).all() and (values >= 0).all() and (total > 0).all()):
        relation = "be finite, not negative, and above 0 somewhere in each row"
        remedy = "leaving out topics without words"
        raise ValueError(expected("words: smallest value", values.min(initial=0), relation, remedy))
    return np.asarray(values / total)
