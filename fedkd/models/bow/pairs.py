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

from fedkd._utils.arrays import Int64Array
from fedkd.data.types.text import TextPairs
from fedkd.data.types.tokens import Tokens
from fedkd.models.bow.ngrams import as_documents
from fedkd.models.bow.terms import MIN_STOCK_PHRASE_COPIES, distinct_pairs, number_groups


def pair_terms(pairs: TextPairs) -> Tokens:
    """Return each pair's terms. A word that only one of its texts has ends in that text's index.

    >>> [t for t in pair_terms(TextPairs([("a cat", "a dog")])).vocabulary if t[0] != "_"]
    ['cat_0', 'dog_1', 'a']
    """
    return Tokens.from_lists(map(str.split, as_documents(pairs)))


def split_pair(terms: str) -> tuple[str, str]:
    """Return a pair with these words of :func:`pair_terms`. Its overlap follows from them.

    >>> split_pair("a cat_0 _0_4_1 dog_1")
    ('a cat', 'a dog')
    """
    words = [word for word in terms.split() if not word.startswith("_")]
    first = [word.removesuffix("_0") for word in words if not word.endswith("_1")]
    second = [word.removesuffix("_1") for word in words if not word.endswith("_0")]
    return " ".join(first), " ".join(second)


def people_per_pair_term(
    pairs: TextPairs, documents: Tokens, people: Sequence[Hashable] = ()
) -> Int64Array:
    """Count the unlinked sets of pairs that have each term, shape (vocabulary_size,).

    Among the pairs with a term, those that share a text or a person are linked, also through a
    chain of others. This protects a name that three hypotheses repeat from their premise, or that
    runs through a dialogue. Linking through pairs without the term could span a whole site.

    A stock text, with ten copies or more, links its pairs only for its own words. Otherwise, a
    site that pairs every review with the same question would have no terms at all.

    Args:
        pairs: One client's pairs.
        documents: The terms of each pair, or its n-grams with spaces between their terms.
        people: Each pair's person. By default, each pair is another person's.

    Example:
        >>> pairs = TextPairs([("Ada sang", "she sang"), ("Ada sang", "hush"), ("Bo sang", "sang")])
        >>> terms = pair_terms(pairs)
        >>> counts = dict(zip(terms.vocabulary, people_per_pair_term(pairs, terms).tolist()))
        >>> counts["sang"], counts["ada_0"]
        (2, 1)
    """
    texts, stock = _identify_texts(pairs)
    terms, rows = distinct_pairs(documents.ids, documents.spread(np.arange(len(pairs))))
    # One graph for all terms. A node is a term with one of its sources: a person or a text.
    authors = texts.size + number_groups(people, len(pairs))
    sources = np.column_stack([authors, texts])[rows]
    for side in sources.T[1:]:
        is_stock = np.isin(side, list(stock))
        uses = zip(terms[is_stock].tolist(), side[is_stock].tolist(), strict=True)
        words = documents.vocabulary
        is_foreign = [stock[text].isdisjoint(words[term].split()) for term, text in uses]
        side[is_stock] = np.where(is_foreign, sources[is_stock, 0], side[is_stock])
    num_sources = 3 * len(pairs) or 1
    nodes, ends = np.unique(terms[:, None] * num_sources + sources, return_inverse=True)
    edges = ends[:, 0].repeat(2), ends[:, 1:].ravel()
    graph = scipy.sparse.coo_array((np.ones(len(edges[0])), edges), (len(nodes), len(nodes)))
    _, labels = scipy.sparse.csgraph.connected_components(graph, directed=False)
    term_of_component, _ = distinct_pairs(nodes // num_sources, labels)
    return np.bincount(term_of_component, minlength=len(documents.vocabulary))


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
    owners: dict[int, int] = {}
    people = []
    for row, own in enumerate(texts.tolist()):
        linking = [text for text in own if text not in stock]
        person = min(owners.get(text, row) for text in linking) if linking else row
        for text in linking:
            owners.setdefault(text, person)
        people.append(str(person))
    return people


def _identify_texts(pairs: TextPairs) -> tuple[Int64Array, dict[int, set[str]]]:
    """Number the pairs' texts by their words, on whichever side they are.

    Returns:
        The index of each text, shape (num_pairs, 2), and the possible terms of each stock text.
    """
    tokens = Tokens.of(chain.from_iterable(pairs))
    is_word = np.array([any(map(str.isalnum, token)) for token in tokens.vocabulary], bool)
    words = list(map(tuple, tokens.keep(is_word).to_lists()))
    texts = number_groups(words, len(words)).reshape(-1, 2)
    copies = Counter(chain.from_iterable(map(set, texts.tolist())))
    stock = [text for text, count in copies.items() if count >= MIN_STOCK_PHRASE_COPIES]
    return texts, {text: _possible_terms(words[text]) for text in stock}


def _possible_terms(tokens: Iterable[str]) -> set[str]:
    """Return the terms that a text's tokens can become in any pair."""
    return {token + side for token in tokens for side in ("", "_0", "_1")}
