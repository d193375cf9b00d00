"""Merge the topics of fitted topic models from any library."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import ArrayLike
from scipy.optimize import linear_sum_assignment
from scipy.sparse import issparse, sparray, spmatrix

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd.errors import ArgumentError
from fedkd.topics.alignment import hellinger


@dataclass(frozen=True)
class MergedTopics:
    """Topics of several models after merging similar ones.

    Attributes:
        vocabulary: Sorted union of the models' vocabularies.
        word_probs: Word distributions, float64 of shape (num_topics, vocab_size).
        sizes: Total size of the input topics in each merged topic, shape (num_topics,).
        mapping: For each model, the index of the merged topic that each of its topics joined.
    """

    vocabulary: tuple[str, ...]
    word_probs: Float64Array
    sizes: Float64Array
    mapping: tuple[Int64Array, ...]

    def top_words(self, top_k: int = 10) -> list[list[str]]:
        """Return the ``top_k`` words of each topic in descending order of probability."""
        order = np.argsort(-self.word_probs, axis=1, kind="stable")[:, :top_k]
        return [[self.vocabulary[word] for word in topic] for topic in order]


def merge_topics(
    word_probs: Sequence[ArrayLike | spmatrix | sparray],
    vocabularies: Sequence[Iterable[str]],
    *,
    sizes: Sequence[ArrayLike] | None = None,
    distance_threshold: float = 0.7,
) -> MergedTopics:
    """Merge the topics of several fitted models using only their word distributions.

    Models are added in descending order of total size. Each model's topics are matched one-to-one
    to the merged topics by the Hungarian algorithm on squared Hellinger distances. Pairs within
    ``distance_threshold`` are replaced by their size-weighted mean, and other topics are appended.
    Two topics of the same model are never merged.

    Args:
        word_probs: One dense or sparse matrix per model, shape (num_topics, vocab_size), with
            non-negative probabilities, counts or c-TF-IDF scores. Rows are normalized to sum to 1.
        vocabularies: Each model's words in column order. Vocabularies may differ.
        sizes: Positive topic weights such as document counts, one array of shape (num_topics,) per
            model. Defaults to uniform.
        distance_threshold: Maximum Hellinger distance for merging, from 0 (identical only) to 1.

    Returns:
        The merged topics and the mapping from input topics to merged topics.

    Raises:
        ValueError: If there are no models, shapes do not match, a vocabulary is a dict or has
            duplicates, a value is negative or not finite, or a topic is all zero or has size 0.

    Example:
        >>> merged = merge_topics(
        ...     [[[3, 1]], [[1, 2, 0], [0, 0, 5]]], [["goal", "team"], ["team", "goal", "vote"]]
        ... )
        >>> merged.top_words(1), [indices.tolist() for indices in merged.mapping]
        ([['goal'], ['vote']], [[0], [0, 1]])
    """
    word_lists = [_as_word_list(vocabulary) for vocabulary in vocabularies]
    inputs = list(word_probs)
    if not inputs:
        raise ArgumentError("$key must contain at least one model.", key="word_probs")
    if len(word_lists) != len(inputs):
        raise ArgumentError(
            f"Got $value $key for {len(inputs)} models.", key="vocabularies", value=len(word_lists)
        )
    if not 0 <= distance_threshold <= 1:
        raise ArgumentError(
            "$key must be in [0, 1], got $value.",
            key="distance_threshold",
            value=distance_threshold,
        )
    matrices = [
        _normalize_rows(matrix, words) for matrix, words in zip(inputs, word_lists, strict=True)
    ]
    weights = [np.ones(len(matrix)) for matrix in matrices]
    if sizes is not None:
        weights = [np.asarray(size, np.float64) for size in sizes]
    shapes = [weight.shape for weight in weights]
    required = [(len(matrix),) for matrix in matrices]
    if shapes != required:
        raise ArgumentError(f"$key needs shapes {required}, got $value.", key="sizes", value=shapes)
    if not all((np.isfinite(weight) & (weight > 0)).all() for weight in weights):
        raise ArgumentError(
            "$key must be finite and positive.", key="sizes", hint="Remove empty topics."
        )

    vocabulary = tuple(sorted(set().union(*word_lists)))
    columns = {word: column for column, word in enumerate(vocabulary)}
    merged = np.zeros((0, len(vocabulary)))
    total = np.zeros(0)
    mapping = [np.zeros(0, np.int64)] * len(matrices)
    for model in sorted(range(len(matrices)), key=lambda model: -weights[model].sum()):
        expanded = np.zeros((len(matrices[model]), len(vocabulary)))
        expanded[:, [columns[word] for word in word_lists[model]]] = matrices[model]
        indices = _match(expanded, merged, distance_threshold)
        added = int(indices.max(initial=-1)) + 1 - len(merged)
        merged = np.pad(merged, ((0, max(0, added)), (0, 0)))
        total = np.pad(total, (0, max(0, added)))
        merged[indices] += weights[model][:, None] * expanded
        total[indices] += weights[model]
        mapping[model] = indices
    return MergedTopics(
        vocabulary, merged / merged.sum(axis=1, keepdims=True), total, tuple(mapping)
    )


def _as_word_list(vocabulary: Iterable[str]) -> tuple[str, ...]:
    if isinstance(vocabulary, Mapping):  # Its keys may be integers or not in column order.
        raise ArgumentError(
            "Each entry of $key must be a list of words in column order, not a mapping.",
            key="vocabularies",
            hint="With scikit-learn, pass `vectorizer.get_feature_names_out()`.",
        )
    return tuple(map(str, vocabulary))


def _match(topics: Float64Array, merged: Float64Array, limit: float) -> Int64Array:
    """Match each topic to a merged topic within Hellinger distance ``limit``, or to a new index."""
    indices = np.full(len(topics), -1)
    if len(merged):
        distances = hellinger(topics, merged)
        # Clip the costs so that pairs beyond the limit cannot displace a valid match.
        rows, columns = linear_sum_assignment(np.minimum(distances, limit + 2e-7) ** 2)
        near = distances[rows, columns] <= limit + 1e-7  # Rounding tolerance for identical topics.
        indices[rows[near]] = columns[near]
    unmatched = indices < 0
    indices[unmatched] = len(merged) + np.arange(unmatched.sum())
    return indices


def _normalize_rows(
    matrix: ArrayLike | spmatrix | sparray, vocabulary: Sequence[str]
) -> Float64Array:
    dense = matrix.toarray() if issparse(matrix) else matrix
    values = np.asarray(dense, np.float64)
    if values.ndim != 2 or values.shape[1] != len(vocabulary):
        raise ArgumentError(
            f"A matrix in $key has shape $value instead of (num_topics, {len(vocabulary)}).",
            key="word_probs",
            value=values.shape,
        )
    if len(set(vocabulary)) != len(vocabulary):
        raise ArgumentError("An entry of $key contains duplicate words.", key="vocabularies")
    total = values.sum(axis=1, keepdims=True)
    if not (np.isfinite(values).all() and (values >= 0).all() and (total > 0).all()):
        raise ArgumentError(
            "$key must be finite and non-negative, with no all-zero rows.", key="word_probs"
        )
    return np.asarray(values / total)
