"""Find texts that are near copies of each other, in time that is linear in their length.

Words are weighted by their inverse document frequency, so a signature or a template that many
texts share counts for little. Two texts are near copies if they share most of the weight of their
words or bigrams, or if they are equal but for a tag at either end, such as a ticket number. What
they share must be too rare for a coincidence.
"""

from collections.abc import Iterator, Sequence
from itertools import count
from typing import Any

import numpy as np
import scipy

from fedkd._utils.arrays import BoolArray, Float64Array, Int64Array
from fedkd.data.types.tokens import Tokens
from fedkd.text import UNSPACED_RUN, WORD, find_words

# Weighted Jaccard similarities. Texts that share 70% of their words have 0.54. The higher values
# break up chains of texts that each resemble the next.
SIMILARITIES = (0.5, 0.7, 0.9)
MIN_BIGRAM_SIMILARITY = 0.6
NUM_BIGRAMS = 1_048_573  # a prime
BIGRAM_FACTOR = 648_047
# MinHash with 14 bands of 2 hashes proposes 98% of the pairs with the lowest similarity.
NUM_BANDS = 14
MIN_EQUAL_HASHES = 7  # of 28. Other candidates are not worth a comparison.
COMMON_FRACTION = 0.05  # of the texts. A word in more of them can be part of a tag.
MAX_TAG_WORDS = 100  # enough for a signature
MAX_TAG_IDS = 3  # numbers, and words that no other text has
# A larger set is a template, which new data will follow too. Splits divide it like any texts.
MAX_COPIES = 100
MAX_SITE_FRACTION = 0.1
SMALL_SET = 10


def group_near_copies(texts: Sequence[str], label: Int64Array, site: Int64Array) -> Int64Array:
    """Number the sets of equal or nearly equal texts, whatever their order.

    Args:
        texts: The texts.
        label: Their class indices, shape (num_texts,). No set takes up most of a class.
        site: The index of each text's site, of that shape. No set takes up much of a site.

    Returns:
        The index of each text's set, shape (num_texts,).
    """
    distinct = sorted(set(texts))
    index = dict(zip(distinct, count()))
    codes = np.fromiter(map(index.__getitem__, texts), np.int64, len(texts))
    strata = np.full((2, len(distinct)), np.iinfo(np.int64).max)
    np.minimum.at(strata[0], codes, label)
    np.minimum.at(strata[1], codes, site)
    words, is_number = _encode(distinct)
    groups = np.arange(len(distinct))
    pending = np.arange(len(distinct))
    for similarity in SIMILARITIES:
        if len(pending) < 2:
            break
        # The weights come from these texts alone, so a template's own words drop out.
        found = _link(words[pending], is_number, similarity)
        is_template = _is_too_large(found, pending, strata[0], strata[1])
        representatives = pending[np.unique(found, return_index=True)[1]]
        groups[pending[~is_template]] = representatives[found[~is_template]]
        pending = pending[is_template]
    return groups[codes]


def connect(first: Int64Array, second: Int64Array, num_nodes: int) -> Int64Array:
    """Return each node's connected component, given both ends of the edges, shape (num_edges,)."""
    graph = scipy.sparse.coo_array((np.ones(len(first), bool), (first, second)), (num_nodes,) * 2)
    return np.asarray(scipy.sparse.csgraph.connected_components(graph, directed=False)[1], np.int64)


def _encode(texts: Sequence[str]) -> tuple[Any, BoolArray]:
    """Return a sparse row of each text's words in their order, and which words have digits."""
    words = Tokens.of(texts)
    if UNSPACED_RUN.search("".join(words.vocabulary)):  # Its tokens are characters, and not words.
        words = Tokens.from_lists(map(find_words, texts))
    else:
        is_word = [(t.isascii() and t.isalnum()) or bool(WORD.match(t)) for t in words.vocabulary]
        words = words.keep(np.array(is_word, bool))
    parts = np.ones(len(words.ids), bool), words.ids, words.offsets
    is_number = [not word.isalpha() and any(map(str.isdigit, word)) for word in words.vocabulary]
    shape = len(texts), len(words.vocabulary)
    return scipy.sparse.csr_array(parts, shape), np.array(is_number, bool)


def _link(words: Any, is_number: BoolArray, similarity: float) -> Int64Array:
    """Return the connected components of near copies, shape (num_texts,)."""
    sets, frequency, weights = _weigh(words)
    edges = [_tagged_pairs(words, weights, is_number | (frequency == 1))]
    edges += _similar_pairs(sets, weights, similarity)
    # In a small vocabulary, only the order of the words tells copies from other texts.
    sets, _, weights = _weigh(_bigrams(words))
    edges += _similar_pairs(sets, weights, max(similarity, MIN_BIGRAM_SIMILARITY))
    first, second = np.concatenate(edges, axis=1)
    return connect(first, second, words.shape[0])


def _weigh(terms: Any) -> tuple[Any, Int64Array, Float64Array]:
    """Return each text's distinct terms, and each term's document frequency and its weight."""
    sets = terms.copy()
    sets.sum_duplicates()
    frequency = np.bincount(sets.indices, minlength=sets.shape[1])
    return sets, frequency, np.log(sets.shape[0] / frequency.clip(1))


def _bigrams(words: Any) -> Any:
    """Hash each word together with the next one of its text."""
    following = np.roll(words.indices, -1).astype(np.int64)
    following[words.indptr[1:][np.diff(words.indptr) > 0] - 1] = words.shape[1]
    codes = (words.indices.astype(np.int64) * BIGRAM_FACTOR + following) % NUM_BIGRAMS
    is_used = np.zeros(NUM_BIGRAMS, bool)
    is_used[codes] = True
    used = np.flatnonzero(is_used)
    columns = np.empty(NUM_BIGRAMS, np.int32)
    columns[used] = np.arange(len(used))
    parts = words.data, columns.take(codes), words.indptr
    return scipy.sparse.csr_array(parts, (words.shape[0], len(used)))


def _similar_pairs(sets: Any, weights: Float64Array, similarity: float) -> Iterator[Int64Array]:
    """Yield the texts that resemble the first of their bucket, in any band of hashes.

    The word with the least exponential variate divided by its weight is the same in two texts with
    a probability of their weighted Jaccard similarity (Chum et al., BMVC 2008).

    Yields:
        Indices of texts, shape (2, num_pairs).
    """
    totals = sets @ weights
    # A term's weight is the surprisal of finding it in a text, and there are about n² pairs.
    min_surprisal = 2 * np.log(len(totals))
    # Many texts have too many terms that no other has, and need no hashes.
    shareable = sets @ (weights * (np.bincount(sets.indices, minlength=len(weights)) > 1))
    rows = np.flatnonzero((shareable >= min_surprisal) & (shareable >= similarity * totals))
    if len(rows) < 2:
        return
    sets = sets[rows]
    rng = np.random.default_rng(0)
    hashes = np.empty((2 * NUM_BANDS, len(rows)), np.uint32)
    divisors, terms = weights.clip(1e-9), sets.indices.astype(np.intp)
    for values in hashes:
        variates = rng.standard_exponential(len(weights)) / divisors
        bits = variates.astype(np.float32).view(np.uint32)  # Positive floats keep their order.
        values[:] = np.minimum.reduceat(bits.take(terms), sets.indptr[:-1])
    candidates = []
    for upper, lower in hashes.reshape(NUM_BANDS, 2, len(rows)):
        pairs = _bucket_pairs(upper.astype(np.uint64) << np.uint64(32) | lower)
        num_equal = (hashes[:, pairs[0]] == hashes[:, pairs[1]]).sum(axis=0)
        candidates.append((len(rows) * pairs[0] + pairs[1])[num_equal >= MIN_EQUAL_HASHES])
    codes = np.unique(np.concatenate(candidates))  # Most copies meet in many bands.
    for start in range(0, len(codes), len(totals)):
        pairs = np.stack(np.divmod(codes[start : start + len(totals)], len(rows)))
        common = sets[pairs[0]] * sets[pairs[1]]
        shared = common @ weights
        union = totals[rows[pairs]].sum(axis=0) - shared
        # Any other choice of as many terms would have counted too.
        sizes = np.diff(sets.indptr)[pairs].min(axis=0)
        counts = np.diff(common.indptr)
        log_choices = -np.log1p(sizes) - scipy.special.betaln(counts + 1, sizes - counts + 1)
        is_close = (shared >= similarity * union) & (shared - log_choices >= min_surprisal)
        yield rows[pairs[:, is_close]]


def _tagged_pairs(words: Any, weights: Float64Array, is_id: BoolArray) -> Int64Array:
    """Pair the texts that have the same words between their tags, shape (2, num_pairs).

    A tag consists of common words and a few IDs. A short text has too few other words to outweigh
    it, so the similarity would miss such copies.
    """
    starts = words.indptr[:-1].astype(np.int64)
    stops = words.indptr[1:].astype(np.int64)
    is_common = weights <= -np.log(COMMON_FRACTION)
    for edge, step, offset in ((starts, 1, 0), (stops, -1, -1)):
        rows = np.arange(len(edge))
        num_ids = np.zeros(len(edge), np.int64)
        for _ in range(MAX_TAG_WORDS):
            rows = rows[starts[rows] < stops[rows]]
            if not len(rows):
                break
            word = words.indices[edge[rows] + offset]
            num_ids[rows] += is_id[word] & ~is_common[word]
            rows = rows[is_common[word] | is_id[word] & (num_ids[rows] <= MAX_TAG_IDS)]
            edge[rows] += step
    codes = np.random.default_rng(0).integers(2**63, size=len(weights), dtype=np.uint64)
    sums = np.append(np.uint64(0), codes[words.indices].cumsum())  # They wrap around.
    evidence = np.append(0, weights[words.indices].cumsum())
    rows = np.flatnonzero(evidence[stops] - evidence[starts] > np.log(len(starts)))
    return rows[_bucket_pairs(sums[stops[rows]] - sums[starts[rows]])]


def _bucket_pairs(keys: Any) -> Int64Array:
    """Pair each index with the first that has the same key, shape (2, num_pairs)."""
    _, firsts, buckets = np.unique(keys, return_index=True, return_inverse=True)
    pairs = np.stack([firsts[buckets], np.arange(len(keys))])
    return pairs[:, pairs[0] != pairs[1]]


def _is_too_large(
    groups: Int64Array, rows: Int64Array, label: Int64Array, site: Int64Array
) -> BoolArray:
    """Mark the members of sets that no split could spare, shape (len(rows),).

    Args:
        groups: The set of each of the ``rows``.
        rows: Indices of distinct texts.
        label: The class of each distinct text, shape (num_texts,).
        site: Its site, of the same shape.
    """
    is_large = np.bincount(groups) > MAX_COPIES
    for strata, fraction in ((label - label.min(), 0.5), (site, MAX_SITE_FRACTION)):
        sizes = np.bincount(strata)
        limits = np.minimum(np.maximum(fraction * sizes, SMALL_SET), sizes / 2).clip(1)
        cells, counts = np.unique(groups * len(sizes) + strata[rows], return_counts=True)
        is_large[cells[counts > limits[cells % len(sizes)]] // len(sizes)] = True
    return is_large[groups]
