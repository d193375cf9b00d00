"""Groups of documents, k-means on their sums, and what a server can learn from those sums."""

from collections import Counter
from itertools import combinations, pairwise
from math import log

import numpy as np
import pandas as pd
import pytest

from fedkd.topics import clusters
from fedkd.topics.clusters import Groups, fit_centers, form_groups, rank_words, unit
from fedkd.topics.config import PreprocessingConfig
from fedkd.topics.data.vocabulary import Vocabulary
from fedkd.topics.data.words import Documents
from fedkd.topics.encoder import group_documents
from tests.topics.small_run import of_sites, trained
from tests.topics.synthetic import themed_texts


def random_vectors(count: int, dim: int = 8) -> np.ndarray:
    return unit(np.random.default_rng(count).standard_normal((count, dim)))


@pytest.mark.parametrize("count", [5, 9, 10, 11, 203])
@pytest.mark.parametrize("block_size", [64, 8192])
def test_every_document_is_in_a_group_of_at_least_five(count, block_size, monkeypatch):
    monkeypatch.setattr(clusters, "MAX_BLOCK_SIZE", block_size)
    sizes = np.bincount(form_groups(random_vectors(count)))  # This refuses a label of -1.
    assert sizes.min() >= 5 and len(sizes) >= count // 10


@pytest.mark.parametrize("block_size", [64, 8192])
def test_group_has_five_people_although_each_resembles_only_themselves(block_size, monkeypatch):
    monkeypatch.setattr(clusters, "MAX_BLOCK_SIZE", block_size)
    person = np.repeat(np.arange(12), [60, *[8] * 11])
    vectors = unit(np.eye(12)[person] + 0.1 * random_vectors(len(person), 12))

    def fewest_people(groups):
        return min(len(set(person[groups == group])) for group in set(groups) - {-1})

    assert fewest_people(form_groups(vectors, list(map(str, person)))) >= 5
    assert fewest_people(form_groups(vectors)) == 1


def test_fewer_than_five_documents_or_people_are_withheld():
    assert form_groups(random_vectors(4)).tolist() == [-1] * 4
    assert form_groups(random_vectors(40), list("abcd") * 10).tolist() == [-1] * 40
    assert form_groups(np.zeros((0, 3))).tolist() == []


def test_empty_documents_do_not_fill_a_group():
    assert form_groups(np.vstack([np.zeros((9, 8)), random_vectors(1)])).tolist() == [-1] * 10


def test_groups_do_not_depend_on_the_servers_vocabulary():
    texts = list(themed_texts({"ice": 23, "sun": 19})["text"])
    documents = Documents.read(texts, PreprocessingConfig())
    whole = Vocabulary.of(documents.frequencies(), len(texts))
    crafted = Vocabulary(("icea", "sunb", "absent"), np.array([1e6, 1e-6, 1], np.float32))
    first, second = (group_documents(documents, words, None) for words in (whole, crafted))
    assert first.labels.tolist() == second.labels.tolist()
    for group in set(first.labels):  # Similar documents are grouped.
        assert len(set(np.flatnonzero(first.labels == group) < 23)) == 1


def test_centers_get_whole_groups():
    vectors = random_vectors(60)
    labels = form_groups(vectors)
    sums = np.stack([vectors[labels == group].sum(axis=0) for group in range(labels.max() + 1)])
    groups = Groups(labels, sums)
    centers = vectors[:7]  # Each one is a document, which it would attract on its own.
    members = groups.members(centers).toarray()
    np.testing.assert_array_equal(members.argmax(axis=0), (sums @ centers.T).argmax(axis=1)[labels])
    np.testing.assert_allclose(groups.sum_vectors(centers), members @ vectors, atol=1e-12)


def test_k_means_on_sums_finds_clusters_of_very_different_sizes():
    truth = np.repeat(np.arange(4), [200, 40, 20, 10])
    vectors = unit(np.eye(8)[truth] + 0.1 * random_vectors(len(truth)))
    groups = Groups(np.arange(len(truth)), vectors)
    centers = fit_centers(lambda _, centers: groups.sum_vectors(centers), 4, 8, seed=0)
    found = (vectors @ centers.T).argmax(axis=1)
    assert len(set(found)) == len(set(zip(found, truth, strict=True))) == 4
    means = np.stack([vectors[found == index].mean(axis=0) for index in range(4)])
    np.testing.assert_allclose(centers, means / np.linalg.norm(means, axis=1)[:, None], atol=1e-9)


def test_words_are_ranked_by_their_pointwise_divergence():
    # A weight is p log(1 + p / q). The overall shares q are 0.6, 0.2, 0.2 and 0.
    weights = rank_words(np.array([[6.0, 4, 0, 0], [6, 0, 4, 0]]))
    shared, own = 0.6 * log(1 + 0.6 / 0.6), 0.4 * log(1 + 0.4 / 0.2)
    expected = np.array([[shared, own, 0, 0], [shared, 0, own, 0]]) / (shared + own)
    np.testing.assert_allclose(weights, expected)


WORDS = [f"word{letter}" for letter in "abcdefghijkl"]
VICTIM = {1, 4, 7, 10}


def subtract_rounds(folder, monkeypatch):
    """Attack a real client with crafted centers, and return the differences between its sums.

    In the first round, a center attracts the many documents with word 0. In the second, it also
    attracts those that only have the victim's words, and from then on ever less similar ones.
    """
    others = [words for words in combinations(range(12), 4) if set(words) != VICTIM][::4]
    texts = [" ".join(WORDS[index] for index in words) for words in (*others, VICTIM)]
    assert Counter(texts).most_common(1)[0][1] == 1
    is_victims = np.isin(np.arange(12), list(VICTIM))
    sums = []

    def attack(summed, num_topics, dim, seed):
        for index, penalty in enumerate([None, 100, 2, 1, 0.5, 0.3, 0.2, 0.1], 1):
            centers = np.zeros((clusters.num_centers(index, num_topics), dim))
            centers[1, :12] = -1 if penalty is None else np.where(is_victims, 1, -penalty)
            centers[1, 0] = 1e4
            sums.append(summed(index, centers)[1, :12])
        return centers

    monkeypatch.setattr("fedkd.algorithms.topic_clusters.fit_centers", attack)
    trained(of_sites(folder, sites={"clinic": pd.DataFrame({"text": texts})}))
    return [later - earlier for earlier, later in pairwise(sums)]


@pytest.mark.whole_run
def test_subtracting_rounds_isolates_no_document(tmp_path, monkeypatch):
    # A document adds a vector of length 1, so a length is a lower bound on their number.
    lengths = np.linalg.norm(subtract_rounds(tmp_path, monkeypatch), axis=1)
    assert all(length < 0.01 or length > 4.99 for length in lengths) and lengths.max() > 1


@pytest.mark.slow
@pytest.mark.whole_run
def test_subtracting_rounds_would_defeat_a_threshold_on_each_sum(tmp_path, monkeypatch):
    """The control: a client that sums single documents, and withholds sums of fewer than five."""

    def sum_large_clusters(self, centers):
        members = self.members(centers).toarray()
        return (members * (members.sum(axis=1, keepdims=True) >= 5)) @ self.vectors

    monkeypatch.setattr("fedkd.topics.encoder.form_groups", lambda v, _: np.arange(v.shape[0]))
    monkeypatch.setattr(Groups, "sum_vectors", sum_large_clusters)
    difference = subtract_rounds(tmp_path, monkeypatch)[0]
    assert set(np.flatnonzero(difference > 0.01)) == VICTIM
    assert np.linalg.norm(difference) == pytest.approx(1, abs=0.01)
