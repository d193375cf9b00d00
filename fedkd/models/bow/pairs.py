"""How text pairs count toward the thresholds that protect rare words and small classes.

Pair corpora reuse their texts: a premise has three hypotheses, and a query has many passages. If
each pair were another person, a name in such a text would pass every threshold. Word lists,
statistics and teachers therefore all count the people behind pairs with this module. Unlike in a
single text, a rare word in a pair leaves no stem.
"""

from collections import Counter
from collections.abc import Hashable, Iterable, Sequence
from itertools import chain
from typing import Any

import numpy as np
import scipy

from fedkd.data.types.text import TextPairs
from fedkd.models.bow.ngrams import compare_pair
from fedkd.models.bow.terms import MIN_STOCK_PHRASE_COPIES
from fedkd.text import tokenize


def pair_terms(pairs: TextPairs) -> list[list[str]]:
    """Return each pair's terms. A word that only one of its texts has ends in that text's index.

    >>> [term for term in pair_terms(TextPairs([("a cat", "a dog")]))[0] if term[0] != "_"]
    ['cat_0', 'dog_1', 'a']
    """
    return [compare_pair(*map(tokenize, pair)).split() for pair in pairs]


def split_pair(terms: str) -> tuple[str, str]:
    """Return a pair with these words of :func:`pair_terms`. Its overlap follows from them.

    >>> split_pair("a cat_0 _0_4_1 dog_1")
    ('a cat', 'a dog')
    """
    words = [word for word in terms.split() if not word.startswith("_")]
    first = [word.removesuffix("_0") for word in words if not word.endswith("_1")]
    second = [word.removesuffix("_1") for word in words if not word.endswith("_0")]
    return " ".join(first), " ".join(second)


def common_pair_terms(
    pairs: TextPairs,
    documents: Sequence[Iterable[str]],
    min_people: int,
    people: Sequence[Hashable] = (),
) -> set[str]:
    """Return the terms that at least ``min_people`` unlinked sets of pairs have.

    Among the pairs with a term, those that share a text or a person are linked, also through a
    chain of others. This protects a name that three hypotheses repeat from their premise, or that
    runs through a dialogue. Linking through pairs without the term could span a whole site.

    A stock text, with ten copies or more, links its pairs only for its own words. Otherwise, a
    site that pairs every review with the same question would have no terms at all.

    Args:
        pairs: One client's pairs.
        documents: The terms of each pair, or its n-grams with spaces between their terms.
        min_people: The number of people who must use a term.
        people: Each pair's person. By default, each pair is another person's.

    Example:
        >>> pairs = TextPairs([("Ada sang", "she sang"), ("Ada sang", "hush"), ("Bo sang", "sang")])
        >>> common = common_pair_terms(pairs, pair_terms(pairs), min_people=2)
        >>> "sang" in common, "ada_0" in common
        (True, False)
    """
    texts, stock = _identify_texts(pairs)
    stock_terms = {text: _possible_terms(text) for text in stock}
    # One graph for all terms. A node is a term with one of its sources: a person or a text.
    nodes: dict[tuple[str, Hashable], int] = {}
    edges = []
    for own, terms, person in zip(texts, documents, people or range(len(pairs)), strict=True):
        for term in set(terms):
            author = nodes.setdefault((term, person), len(nodes))
            for text in own:
                if text not in stock or not stock_terms[text].isdisjoint(term.split()):
                    edges.append((author, nodes.setdefault((term, text), len(nodes))))
    ends = tuple(np.array(edges, np.int64).reshape(-1, 2).T)
    graph = scipy.sparse.coo_array((np.ones(len(edges)), ends), (len(nodes), len(nodes)))
    _, labels = scipy.sparse.csgraph.connected_components(graph, directed=False)
    term_of_component = dict(zip(labels.tolist(), (term for term, _ in nodes), strict=True))
    counts = Counter(term_of_component.values())
    return {term for term, count in counts.items() if count >= min_people}


def link_pairs(inputs: Any, groups: Sequence[str]) -> Sequence[str]:
    """Return each sample's person for statistics without DP, and for the held-out split.

    Without ``groups``, a pair belongs to the person of the first pair with which it shares a text,
    other than a stock text. DP must not use this, since one record could regroup the others.

    Args:
        inputs: One client's samples. For any but text pairs, the result is ``groups``.
        groups: The declared ID of each sample's person, which take precedence, or nothing.

    Example:
        >>> link_pairs(TextPairs([("a", "b"), ("c", "d"), ("e", "A")]), groups=())
        ['0', '1', '0']
    """
    if len(groups) or not isinstance(inputs, TextPairs):
        return groups
    texts, stock = _identify_texts(inputs)
    owners: dict[tuple[str, ...], int] = {}
    people = []
    for row, own in enumerate(texts):
        linking = [text for text in own if text not in stock]
        person = min(owners.get(text, row) for text in linking) if linking else row
        for text in linking:
            owners.setdefault(text, person)
        people.append(str(person))
    return people


def _identify_texts(pairs: TextPairs) -> tuple[list[set[tuple[str, ...]]], set[tuple[str, ...]]]:
    """Return the words of each pair's texts, on whichever side they are, and the stock texts."""

    def words(text: str) -> tuple[str, ...]:
        return tuple(token for token in tokenize(text) if any(map(str.isalnum, token)))

    texts = [set(map(words, pair)) for pair in pairs]
    copies = Counter(chain.from_iterable(texts))
    return texts, {text for text, count in copies.items() if count >= MIN_STOCK_PHRASE_COPIES}


def _possible_terms(tokens: Iterable[str]) -> set[str]:
    """Return the terms that a text's tokens can become in any pair."""
    return {token + side for token in tokens for side in ("", "_0", "_1")}
