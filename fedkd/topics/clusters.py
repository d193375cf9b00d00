"""Topics as clusters of documents: spherical k-means, and the words that set each cluster apart.

A step of k-means (Dhillon and Modha, 2001) only needs the sum of the vectors that are nearest to
each center, so sites can compute it on their own and add up the results. Whoever chooses the
centers could abuse that, by moving one until exactly one more document is nearest to it, and
subtracting the two sums. A site therefore first joins its documents into fixed *groups* of at least
five similar ones, which is known as microaggregation (Domingo-Ferrer and Mateo-Sanz, 2002). It
then only ever adds whole groups, so no combination of its sums can split one. Withholding small
clusters instead would not help, since the difference of two large ones can be one document.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from scipy.sparse import csr_array

from fedkd._utils.arrays import Float64Array, Int64Array

Vectors = Any  # a dense or sparse array with one row per document or group
MIN_GROUP_SIZE = 5  # people
# A group forms among this many nearest documents. With more, the last groups would be collections
# of unrelated leftovers. With fewer, groups would be larger than necessary.
NUM_NEIGHBORS = 10
MAX_BLOCK_SIZE = 8192  # Larger sites are grouped in parts, since the search is quadratic.
ROUNDS = 8
FINE_ROUNDS = 4  # the first ones, with more centers than topics
FINE_CLUSTERS_PER_TOPIC = 5
_SPLIT_DISTANCE = 0.1


@dataclass(frozen=True)
class Groups:
    """One site's documents in groups, each of which goes to a center as a whole.

    Attributes:
        labels: Each document's group, or -1 if it has none, shape (num_docs,).
        vectors: The sum of each group's vectors, shape (num_groups, dim).

    Example:
        >>> groups = Groups(np.array([0, 0, 1, -1]), np.array([[2.0, 0.0], [0.0, 1.0]]))
        >>> groups.members(np.eye(2)).sum(axis=1)
        array([2., 1.])
    """

    labels: Int64Array
    vectors: Float64Array

    def sum_vectors(self, centers: Float64Array) -> Float64Array:
        """Sum the groups nearest to each of the ``centers``, shape (num_centers, dim)."""
        return np.asarray(self._assign(centers) @ self.vectors)

    def members(self, centers: Float64Array) -> csr_array:
        """Mark the documents that belong to each center, shape (num_centers, num_docs)."""
        return csr_array(self._assign(centers) @ membership(self.labels, len(self.vectors)))

    def _assign(self, centers: Float64Array) -> csr_array:
        return membership(nearest_center(self.vectors, centers), len(centers))


def unit(vectors: Vectors) -> Float64Array:
    """Scale each row to length 1, and return a dense array. A row of zeros stays zero."""
    dense = _dense(vectors)
    norms = np.linalg.norm(dense, axis=1, keepdims=True)
    return np.asarray(dense / np.where(norms > 0, norms, 1))


def membership(labels: Int64Array, num_labels: int) -> csr_array:
    """Return the matrix that sums rows by label, shape (num_labels, num_rows). It skips label -1.

    Example:
        >>> membership(np.array([1, -1, 1]), 2) @ np.array([1.0, 10.0, 100.0])
        array([  0., 101.])
    """
    rows = np.flatnonzero(labels >= 0)
    return csr_array((np.ones(len(rows)), (labels[rows], rows)), (num_labels, len(labels)))


def nearest_center(vectors: Vectors, centers: Float64Array) -> Int64Array:
    """Return the index of the center with the largest inner product, shape (num_vectors,).

    The centers may have been padded to more dimensions than the vectors have.
    """
    return np.asarray((vectors @ centers[:, : vectors.shape[1]].T).argmax(axis=1), np.int64)


def form_groups(vectors: Vectors, people: Sequence[str] = ()) -> Int64Array:
    """Join similar documents into groups that each have at least five people.

    The result depends on nothing but the arguments, so a site forms the same groups in every run.

    Args:
        vectors: Each document's vector of length 1, shape (num_docs, dim). One of length 0 stands
            for a document without content.
        people: The ID of each document's person. By default, each document is another person's.

    Returns:
        Each document's group, numbered from 0, shape (num_docs,). Documents without content have
        -1, and so have all others if there are too few people for one group.

    Example:
        >>> form_groups(np.eye(2)[[0, 1] * 5]).tolist()
        [0, 1, 0, 1, 0, 1, 0, 1, 0, 1]
    """
    groups = np.full(vectors.shape[0], -1)
    person = np.unique(people, return_inverse=True)[1] if people else np.arange(len(groups))
    # An empty document would fill a group without hiding the others.
    documents = np.flatnonzero(abs(vectors).sum(axis=1))
    num_blocks = -(-len(documents) // MAX_BLOCK_SIZE)
    for block in (documents[start::num_blocks] for start in range(num_blocks)):
        own = _group_block(vectors[block], person[block])
        groups[block] = np.where(own < 0, -1, own + groups.max() + 1)
    return groups


def _group_block(vectors: Vectors, person: Int64Array) -> Int64Array:
    """Form groups around the documents in the densest regions first, and then add the others."""
    similarity = _dense(vectors @ vectors.T)
    # So many documents are sure to come from enough people, if the block has them.
    num_candidates = min(len(person), NUM_NEIGHBORS * int(np.bincount(person).max()))
    neighbors = [_nearest_people(row, person, num_candidates) for row in similarity]
    density = [similarity[i, near[:MIN_GROUP_SIZE]].sum() for i, near in enumerate(neighbors)]
    groups = np.full(len(person), -1)
    num_groups = 0
    for document in np.argsort(np.negative(density), kind="stable"):
        free = neighbors[document][groups[neighbors[document]] < 0][:MIN_GROUP_SIZE]
        if groups[document] < 0 and len(free) == MIN_GROUP_SIZE:
            groups[free] = num_groups
            num_groups += 1
    is_left = groups < 0
    if num_groups:
        means = unit(membership(groups, num_groups) @ vectors)
        groups[is_left] = nearest_center(vectors[is_left], means)
    return groups


def _nearest_people(similarity: Float64Array, person: Int64Array, count: int) -> Int64Array:
    """Return the most similar document of each of the nearest people, in descending order."""
    # Selecting by a threshold resolves ties by position, which a partial sort would not.
    candidates = np.flatnonzero(similarity >= np.partition(similarity, -count)[-count])
    ranked = candidates[np.argsort(-similarity[candidates], kind="stable")]
    _, first = np.unique(person[ranked], return_index=True)
    return ranked[np.sort(first)[:NUM_NEIGHBORS]]


def num_centers(index: int, num_topics: int) -> int:
    """Return the number of centers in a round of :func:`fit_centers`, counted from 1."""
    return num_topics * (FINE_CLUSTERS_PER_TOPIC if index <= FINE_ROUNDS else 1)


def fit_centers(
    summed: Callable[[int, Float64Array], Float64Array],
    num_topics: int,
    dim: int,
    seed: int,
) -> Float64Array:
    """Run spherical k-means on documents that can only be seen through sums.

    Random centers would end in a poor local optimum. The first rounds therefore refine five times
    as many small clusters, which then stand in for the documents in an ordinary k-means with
    restarts. The remaining rounds refine its result.

    Args:
        summed: Takes a round's number, from 1, and centers of shape (num_centers, dim). Returns the
            sum of the vectors that are nearest to each center, with the same shape.
        num_topics: The number of clusters.
        dim: The size of a vector.
        seed: Seed of the initial centers.

    Returns:
        The centers, with length 1 and shape (num_topics, dim).
    """
    generator = np.random.default_rng(seed)
    centers = unit(generator.standard_normal((num_centers(1, num_topics), dim)))
    for index in range(1, ROUNDS + 1):
        sums = summed(index, centers)
        if index == FINE_ROUNDS:
            sums = merge_clusters(sums, num_topics, seed)
        centers = _split_largest(sums, generator)
    return centers


def merge_clusters(sums: Float64Array, num_clusters: int, seed: int) -> Float64Array:
    """Merge small clusters by k-means, in which each counts with the length of its sum.

    Args:
        sums: The sum of each small cluster's vectors, shape (num_small, dim).
        num_clusters: The number of clusters to form.
        seed: Seed of k-means.

    Returns:
        The sums of the merged clusters, shape (num_clusters, dim). Some are zero if there are too
        few distinct small ones.
    """
    from sklearn.cluster import KMeans  # noqa: PLC0415  # slow import

    directions = unit(sums)
    mass = np.linalg.norm(sums, axis=1)
    num_distinct = len(np.unique(directions[mass > 0], axis=0))
    labels = np.full(len(sums), -1)
    if num_distinct:
        model = KMeans(min(num_clusters, num_distinct), n_init=10, random_state=seed % 2**32)
        labels[mass > 0] = model.fit_predict(directions[mass > 0], sample_weight=mass[mass > 0])
    return np.asarray(membership(labels, num_clusters) @ sums)


def _split_largest(sums: Float64Array, generator: np.random.Generator) -> Float64Array:
    """Return the clusters' new centers. Each empty cluster takes half of one of the largest."""
    centers = unit(sums)
    mass = np.linalg.norm(sums, axis=1)
    largest = np.argsort(-mass, kind="stable")[: np.count_nonzero(mass)]
    for empty, full in zip(np.flatnonzero(mass == 0), largest, strict=False):
        offset = _SPLIT_DISTANCE * unit(generator.standard_normal((1, sums.shape[1])))[0]
        # An offset along the center would make one half the nearer one for all documents.
        offset -= (offset @ centers[full]) * centers[full]
        centers[[empty, full]] = unit(centers[full] + np.stack([offset, -offset]))
    return centers


def rank_words(counts: Float64Array) -> Float64Array:
    """Weight each cluster's words by how frequent they are in it, and how much more than overall.

    With p a word's share of the cluster's counts and q its share of all counts, its weight is
    p log(1 + p / q). That is a smoothed pointwise KL divergence (Tomokiyo and Hurst, 2003). Unlike
    class-based TF-IDF, it does not favor a word that is frequent in several clusters.

    Args:
        counts: The number of documents in each cluster that contain each word, shape
            (num_topics, vocab_size). Every cluster must have a word.

    Returns:
        Weights of the same shape. Those of a cluster sum to 1.

    Example:
        >>> rank_words(np.array([[2.0, 2.0], [0.0, 4.0]])).round(2)
        array([[0.68, 0.32],
               [0.  , 1.  ]])
    """
    own = counts / counts.sum(axis=1, keepdims=True)
    overall = counts.sum(axis=0) / counts.sum()
    weights = own * np.log1p(own / np.where(overall > 0, overall, 1))
    return np.asarray(weights / weights.sum(axis=1, keepdims=True))


def _dense(array: Vectors) -> Float64Array:
    return np.asarray(array if isinstance(array, np.ndarray) else array.toarray())
