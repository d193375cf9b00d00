"""Find the passages that many texts share, such as footers, disclaimers and the text of a form.

Passages are compared as sequences of words, which are known as shingles (Broder, 1997). The words
that too few texts have are skipped, so a name or a ticket number inside does not hide a passage.

One text can change how all others are read, so this must not precede a release under DP.
"""

import re
from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import accumulate, chain, compress, pairwise, starmap
from typing import Any, NamedTuple, Self
from zlib import crc32

from fedkd._utils.arrays import check_shape
from fedkd.data.samples import Samples
from fedkd.data.types.spec import InputSpec
from fedkd.data.types.text import Texts
from fedkd.errors import Notice
from fedkd.text import HTML_TAG, approximate_words, sanitize

# Whether a passage is removed can show in a site's word counts. It must therefore not be one
# person's, and fewer texts than this could not put its words into a topic anyway.
MIN_PEOPLE = 5
MIN_OWN_WORDS = 3  # With fewer besides its passages, a text is a near-duplicate.
MIN_EDGE_WORDS = 4  # Many questions start with the same three, such as "what is the".
RUN_WORDS = 8
MAX_SEARCHED_TEXTS = 2000
MAX_QUOTED_CHARACTERS = 100


class SeparatedText(NamedTuple):
    """A text in two parts. Without any boilerplate, ``content`` is the unchanged text."""

    content: str
    boilerplate: str


@dataclass(frozen=True, eq=False)
class Boilerplate:
    """The footers, disclaimers and forms of one site, to remove from texts before a prediction.

    A topic model is trained without each site's boilerplate, but does not store it, and reads a new
    text as it is given. So :meth:`find` the passages once in the texts that the site has, and
    :meth:`remove` them from new ones. Nothing is sent or saved. The object quotes the site's texts,
    so keep it as private as those. It can be pickled for a service at the site.

    ``Boilerplate.find(texts, groups=None)`` applies the same rule as training. ``groups`` has the
    ID of each text's person, since a passage must come from five people.

    Example:
        >>> fruit = ["figs", "dates", "limes", "pears", "plums"]
        >>> texts = [f"{name} and more {name}\\nSent from my phone" for name in fruit]
        >>> Boilerplate.find(texts).remove(["Are the kiwis ripe?\\nSent from my phone"])
        ['Are the kiwis ripe?']
    """

    _passages: Sequence[_Passages] = field(repr=False)

    @classmethod
    def find(cls, texts: Iterable[Any], groups: Iterable[Any] | None = None) -> Self:
        """Find the passages that many of a site's texts share, by the same rule as in training.

        The shorter a passage, the more of the distinct texts must have it: 2% for 16 words, 10% for
        eight, and a quarter for a shorter line, or for a first or last clause of four words. They
        must also come from five people. Duplicates and near-duplicates are content, and are kept.

        Args:
            texts: The site's texts, such as its training set, shape (num_texts,).
            groups: The ID of each text's person, shape (num_texts,). By default, each distinct text
                is another person's.

        Raises:
            TypeError: If ``texts`` is one string, or has other objects than strings.
            ValueError: If ``groups`` has another length.
        """
        known = InputSpec().read(texts, "texts")
        people = list(map(str, known if groups is None else groups))
        check_shape("groups", (len(people),), (len(known),))
        return cls(_search(known, people))

    def remove(self, texts: Iterable[Any]) -> list[str]:
        """Return each text without the passages. No text affects the result for another.

        A text that has nothing else is returned unchanged, such as a message that many replies
        quote.

        Args:
            texts: Any number of strings, shape (num_texts,).

        Raises:
            TypeError: If ``texts`` is one string, or has other objects than strings.
        """
        # Training must not keep such a text: mails with only a footer would release its words.
        given = InputSpec().read(texts, "texts")
        return [_separate(text, self._passages).content or text for text in given]


def separate_boilerplate(texts: Sequence[str], people: Sequence[str] = ()) -> list[SeparatedText]:
    """Separate each text's own content from the passages that :meth:`Boilerplate.find` finds.

    Args:
        texts: The texts of one site.
        people: The ID of each text's person. By default, each distinct text is another person's.

    Example:
        >>> fruit = ["figs", "dates", "limes", "pears", "plums"]
        >>> texts = [f"{name} and more {name}\\nSent from my phone" for name in fruit]
        >>> separate_boilerplate(texts)[0]
        SeparatedText(content='figs and more figs', boilerplate='Sent from my phone')
    """
    found = _search(texts, people or texts)
    if not found:
        return [SeparatedText(text, "") for text in texts]
    return [_separate(text, found) for text in texts]


def _search(texts: Sequence[str], people: Sequence[str]) -> list[_Passages]:
    """Return the passages that enough of the texts and of their people share."""
    person_of = dict(zip(texts, people, strict=True))
    # An order by hash gives a sample that does not depend on the order of the rows.
    ordered = sorted(person_of, key=lambda text: crc32(text.encode(errors="replace")))
    sample = [(_SplitText.of(text), person_of[text]) for text in ordered[:MAX_SEARCHED_TEXTS]]
    size = len(sample)
    found = _find_passages(sample, size)
    if found:
        # Alerts that differ only in a name or a number share a passage too, but it is their theme.
        sample = [
            (text, person)
            for text, person in sample
            if len(text.words) - len(_covered(text, found)) >= MIN_OWN_WORDS
        ]
        found = _find_passages(sample, size)
    return found


def report_boilerplate(source: str, passages: Sequence[str], advice: str) -> Iterator[Notice]:
    """Warn if a source has boilerplate. Only the local text of the warning quotes it.

    Args:
        source: The name of a site or file.
        passages: The boilerplate of each of its texts, or "".
        advice: What happens to the passages, and what the user can do.
    """
    if counts := Counter(filter(None, passages)):
        example = sanitize(max(counts, key=counts.__getitem__)[:MAX_QUOTED_CHARACTERS])
        yield Notice(
            f"{counts.total():,} of the {len(passages):,} texts of {source} have passages that "
            f'many of them share, such as "{example}". {advice}',
            code="boilerplate",
            shareable=f"Many texts share some passages. {advice}",
            source=source,
            count=counts.total(),
        )


def check_dp_boilerplate(source: str, samples: Samples) -> Iterator[Notice]:
    """Warn about the boilerplate in texts under DP, which only their owner can safely delete."""
    if not isinstance(samples.inputs, Texts):
        return
    passages = [text.boilerplate for text in separate_boilerplate(samples.inputs, samples.group)]
    advice = (
        "Under differential privacy, they weaken the signal of the other words. If they are "
        "footers or forms, delete them by a fixed rule, also from the texts to predict. If they "
        "are content, ignore this."
    )
    yield from report_boilerplate(source, passages, advice)


@dataclass(frozen=True)
class _SplitText:
    """A text's words as they are written, and the index at which each line's words begin or end."""

    words: list[str]
    line_breaks: list[int]

    @classmethod
    def of(cls, text: str) -> Self:
        tokens = map(approximate_words, _blank_tags(text).splitlines())
        lines = [[t for t in line if t.isalpha() or any(map(str.isalpha, t))] for line in tokens]
        return cls(list(chain(*lines)), [0, *accumulate(map(len, filter(None, lines)))])

    def starts_clause(self, index: int) -> bool:
        """Return whether a word follows punctuation, or does not start in lowercase."""
        return not (self.words[index - 1][-1].isalnum() and self.words[index][0].islower())

    def clauses(self) -> Iterator[range]:
        """Yield the indices of each clause's words. A clause also ends with its line."""
        starts = filter(self.starts_clause, range(1, len(self.words)))
        return starmap(range, pairwise(sorted({*self.line_breaks, *starts})))


# Lists a text's possible passages, given which of its words are common enough to be in one. The
# last argument has an item for each word, and the passages consist of these items.
_Shingler = Callable[[_SplitText, set[str], Sequence[Any]], Iterable[tuple[Any, ...]]]


def _runs(
    length: int, text: _SplitText, common: set[str], items: Sequence[Any]
) -> Iterable[tuple[Any, ...]]:
    """List each run of ``length`` common words."""
    kept = list(compress(items, map(common.__contains__, text.words)))
    return zip(*(kept[start:] for start in range(length)), strict=False)


def _lines_and_edges(
    text: _SplitText, common: set[str], items: Sequence[Any]
) -> Iterator[tuple[Any, ...]]:
    """List a short first and last clause, and each line that has mostly common words."""
    for length in range(MIN_EDGE_WORDS, min(RUN_WORDS, len(items))):
        if text.starts_clause(length):
            yield tuple(items[:length])
        if text.starts_clause(-length):
            yield tuple(items[-length:])
    has_several_lines = len(text.line_breaks) > 2
    for start, stop in pairwise(text.line_breaks if has_several_lines else ()):
        kept = tuple(compress(items[start:stop], map(common.__contains__, text.words[start:stop])))
        if 2 * len(kept) >= stop - start:
            yield kept


# The share of the texts that must have a passage of each kind.
_MIN_SHARES: dict[_Shingler, float] = {
    _lines_and_edges: 0.25,
    partial(_runs, RUN_WORDS): 0.1,
    partial(_runs, 2 * RUN_WORDS): 0.02,
}


class _Passages(NamedTuple):
    """The shared passages of one kind."""

    shingler: _Shingler
    common: set[str]
    shingles: set[tuple[str, ...]]


def _find_passages(sample: Sequence[tuple[_SplitText, str]], num_texts: int) -> list[_Passages]:
    """Return the passages that enough of ``num_texts`` texts have, given some and their people."""
    word_counts = _count(text.words for text, _ in sample)
    found = []
    for shingler, share in _MIN_SHARES.items():
        minimum = max(MIN_PEOPLE, share * num_texts)
        common = {word for word, count in word_counts.items() if count >= minimum}
        # Most texts have no passage, and counting hashes finds that out faster.
        counts = _count(map(hash, shingler(text, common, text.words)) for text, _ in sample)
        frequent = {key for key, count in counts.items() if count >= minimum}
        if not frequent:
            continue
        uses = {
            (shingle, person)
            for text, person in sample
            for shingle in shingler(text, common, text.words)
            # Skipping can leave little but "the of the of", which any long text has.
            if hash(shingle) in frequent and 2 * len(set(shingle)) > len(shingle)
        }
        num_people = Counter(shingle for shingle, _ in uses)
        if shingles := {shingle for shingle, count in num_people.items() if count >= MIN_PEOPLE}:
            found.append(_Passages(shingler, common, shingles))
    return found


def _count(texts: Iterable[Iterable[Hashable]]) -> Counter[Any]:
    """Count the texts that have each item."""
    return Counter(chain.from_iterable(map(set, texts)))


def _covered(text: _SplitText, found: Sequence[_Passages]) -> set[int]:
    """Return the indices of the words that belong to any of the passages."""
    covered: set[int] = set()
    for shingler, common, shingles in found:
        is_shared = map(shingles.__contains__, shingler(text, common, text.words))
        covered.update(*compress(shingler(text, common, range(len(text.words))), is_shared))
    # A run also picks up the common words that happen to stand near a footer, such as "my card".
    for clause in text.clauses() if covered else ():
        count = len(covered.intersection(clause))
        if count < RUN_WORDS and 2 * count <= len(clause):
            covered.difference_update(clause)
    return covered


def _separate(text: str, found: Sequence[_Passages]) -> SeparatedText:
    """Cut the passages out of a text. Numbers, symbols and tags go with the word before them."""
    parsed = _SplitText.of(text)
    covered = _covered(parsed, found)
    if not covered:
        return SeparatedText(text, "")
    visible = _blank_tags(text)
    starts = []
    end = 0
    for word in parsed.words:
        starts.append(visible.index(word, end))
        end = starts[-1] + len(word)
    pieces = [text[start:stop] for start, stop in pairwise([0, *starts[1:], len(text)])]
    content = "".join(" " if index in covered else piece for index, piece in enumerate(pieces))
    boilerplate = "".join(pieces[index] for index in sorted(covered))
    return SeparatedText(re.sub(" +", " ", content).strip(), " ".join(boilerplate.split()))


def _blank_tags(text: str) -> str:
    """Overwrite HTML tags with spaces. If a passage ended inside one, its rest would be words."""
    return HTML_TAG.sub(lambda tag: " " * len(tag[0]), text)
