"""The terms of a text, and how a word that too few people use is reduced to a shared stem.

A client's word list, its statistics and its bag-of-words teacher all read private texts through
:func:`generalize`. Every term that it returns is used by enough people, and a rare word leaves at
most one of them. Keeping all of a word's common character n-grams would be more accurate, but a
server could chain their overlaps, and so spell a name that only one person uses.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Container, Hashable, Iterable, Mapping, Sequence
from itertools import chain, pairwise

import regex

from fedkd.text import MAX_WORD_BYTES, UNSPACED, UNSPACED_RUN, tokenize

# Only a word of letters has parts. Those of a number or an ID would say nothing about its meaning.
LETTERS = regex.compile(rf"[\p{{L}}--{UNSPACED}][^\p{{N}}_]*", regex.V1)
MAX_LETTERS = 32  # of a word that are split into parts, which bounds the work on a long one
STEM_LENGTHS = range(8, 1, -1)  # in characters, the most specific first
MIN_STOCK_PHRASE_COPIES = 10


def find_terms(text: str) -> list[str]:
    """Return a text's tokens, and the pairs of characters in scripts without spaces.

    A token that would not fit into a word list is cut off.

    >>> find_terms("Goal! 足球赛")
    ['goal', '!', '足', '球', '足球', '赛', '球赛']
    """
    tokens = tokenize(text)
    if text.isascii():
        return [token[:MAX_WORD_BYTES] for token in tokens]
    terms = []
    for before, token in pairwise([" ", *tokens]):
        terms.append(_truncate(token))
        if not before.isascii() and UNSPACED_RUN.fullmatch(before + token):
            terms.append(_truncate(before + token))
    return terms


def merge_copies(
    documents: Sequence[Iterable[str]], people: Sequence[Hashable] = ()
) -> list[Hashable]:
    """Return each text's person, where all copies of a text are the person of its first copy.

    Exports repeat rows, and people resubmit or forward texts. Counted as several people, the copies
    would carry a name past every threshold. Only a stock phrase such as "no complaints" has ten
    copies or more. Those keep their people, because its words may be all that a model can learn.

    Args:
        documents: The terms of each text, before any rare ones are removed.
        people: Each text's person. By default, each text is another person's.

    Example:
        >>> merge_copies([["call", "ada"], ["call", "bo"], ["call", "ada"]])
        [0, 1, 0]
    """
    keys = list(map(tuple, documents))
    copies = Counter(keys)
    first: dict[tuple[str, ...], Hashable] = {}
    return [
        first.setdefault(key, person) if copies[key] < MIN_STOCK_PHRASE_COPIES else person
        for key, person in zip(keys, people or range(len(keys)), strict=True)
    ]


def people_per_term(
    documents: Sequence[Iterable[str]], groups: Sequence[Hashable] = ()
) -> Counter[str]:
    """Count the people whose documents have each term. By default, each document is a person's.

    >>> people_per_term([["a", "a"], ["a"], ["a"]], groups=["ann", "ann", "bo"])
    Counter({'a': 2})
    """
    by_person: dict[Hashable, set[str]] = defaultdict(set)
    for person, terms in zip(groups or range(len(documents)), documents, strict=True):
        by_person[person].update(terms)
    return Counter(chain.from_iterable(by_person.values()))


def common_terms(
    documents: Sequence[Collection[str]], min_frequency: int, groups: Sequence[Hashable] = ()
) -> set[str]:
    """Return the terms in the documents of at least ``min_frequency`` people.

    >>> common_terms([["a", "b"], ["b", "c"], ["c"]], 2, groups=["ann", "ann", "bo"])
    {'c'}
    """
    counts = people_per_term(documents, groups)
    return {term for term, count in counts.items() if count >= min_frequency}


def generalize(
    documents: Sequence[Collection[str]], min_people: int, people: Sequence[Hashable] = ()
) -> dict[str, str]:
    """Map each term to itself if enough people use it, and a rarer word to a stem that they share.

    A stem is any part of a word, since languages inflect at either end. The longest ones are tried
    first. This is generalization and suppression, as for k-anonymity (Sweeney, 2002).

    Args:
        documents: The terms of each text.
        min_people: The number of people whose texts must have a term after the mapping.
        people: Each text's person, as in :func:`merge_copies`.

    Returns:
        What each term becomes. One that is too rare, and has no shared stem, is missing.

    Example:
        >>> generalize([["card", "declined"], ["card", "declining", "ada"]], min_people=2)
        {'card': 'card', 'declined': 'declin', 'declining': 'declin'}
    """
    users: dict[str, set[Hashable]] = defaultdict(set)
    for person, terms in zip(merge_copies(documents, people), documents, strict=True):
        for term in terms:
            users[term].add(person)
    common = {term: term for term, own in users.items() if len(own) >= min_people}
    stems: dict[str, str] = {}
    rare = {w: own for w, own in users.items() if w not in common and LETTERS.fullmatch(w)}
    for length in STEM_LENGTHS:
        stems |= _shared_stems(rare, length, min_people, common)
        rare = {word: own for word, own in rare.items() if word not in stems}
    return common | stems


def match_term(term: str, vocabulary: Container[str]) -> str:
    """Return a term if a vocabulary has it, or else its longest stem in the vocabulary, or "".

    >>> match_term("undeclined", {"declin", "line"})
    'declin'
    """
    if _truncate(term) in vocabulary:
        return _truncate(term)
    lengths = STEM_LENGTHS if LETTERS.fullmatch(term) else ()
    stems = (stem for length in lengths for stem in _parts(term, length))
    return next(filter(vocabulary.__contains__, stems), "")


def _shared_stems(
    rare: Mapping[str, set[Hashable]], length: int, min_people: int, common: Container[str]
) -> dict[str, str]:
    """Give as many rare words as possible a stem of this length that enough people end up with.

    Args:
        rare: The people who use each word.
        length: The number of characters in a stem.
        min_people: The number of people who must share it.
        common: The words that enough people use as they are, and that may be stems too.
    """
    candidates = {w: own for w in rare if len(w) >= length and (own := _parts(w, length))}
    votes = Counter(chain.from_iterable(own * len(rare[w]) for w, own in candidates.items()))
    chosen = {}
    users: dict[str, set[Hashable]] = defaultdict(set)
    for word, own in candidates.items():
        known = next(filter(common.__contains__, own), "")
        chosen[word] = known or max(own, key=votes.__getitem__)
        users[chosen[word]] |= rare[word]
    # Count only the people who chose a stem. If others merely have it inside their words, its
    # presence in a list would be due to one person.
    return {
        w: stem for w, stem in chosen.items() if stem in common or len(users[stem]) >= min_people
    }


def _parts(word: str, length: int) -> list[str]:
    """Return the parts of a word that could be words themselves, since they start with a letter."""
    starts = range(min(len(word), MAX_LETTERS) - length + 1)
    parts = [word[start : start + length] for start in starts]
    return parts if word.isalpha() else [part for part in parts if part[0].isalpha()]


def _truncate(term: str) -> str:
    if 4 * len(term) <= MAX_WORD_BYTES:  # No character takes more than four bytes.
        return term
    return term.encode(errors="ignore")[:MAX_WORD_BYTES].decode(errors="ignore")
