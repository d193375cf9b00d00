"""Texts and text pairs."""

import json
from collections.abc import Mapping, Sequence
from itertools import chain, cycle
from pathlib import Path
from typing import Any, BinaryIO, ClassVar, Self

import numpy as np

from fedkd._utils.arrays import Int64Array
from fedkd.data.types.base import Inputs
from fedkd.errors import ArgumentTypeError, DataError
from fedkd.text import detokenize, html_to_text, normalize_text, split_words, to_text

MAX_CONTEXT_WORDS = 8  # around a phrase, which more would drown
KEPT_WORD_FRACTION = 0.8  # of a phrase, so that a student also learns each word by itself


class _TextInputs(tuple[Any, ...], Inputs):
    """A tuple of samples that each have one string per column."""

    default_model = "bow"
    columns: ClassVar[tuple[str, ...]]

    def __getitem__(self, index: Any) -> Any:
        return Inputs.__getitem__(self, index)

    @classmethod
    def default_columns(cls, available: Sequence[str]) -> Sequence[str]:
        return cls.columns

    @classmethod
    def from_columns(cls, columns: Mapping[str, Any], origin: str, root: Path | None) -> Self:
        if len(columns) != len(cls.columns):
            message = f"{cls.name!r} inputs need {len(cls.columns)} column(s), but $key is $value."
            raise DataError(message, key="data.input_columns", value=list(columns))
        first, *others = (map(to_text, cells) for cells in columns.values())
        return cls(zip(first, *others, strict=True) if others else first)

    def sample(self, index: int) -> Any:
        return tuple.__getitem__(self, index)

    def select(self, indices: Int64Array) -> Self:
        return type(self)(map(super().__getitem__, indices.tolist()))

    def concat(self, others: Sequence[Self]) -> Self:
        return type(self)(chain(self, *others))

    def duplicate_keys(self) -> Sequence[str]:
        return list(map(normalize_text, self.as_text()))

    def write(self, file: BinaryIO) -> None:
        file.write(json.dumps(self, ensure_ascii=False).encode())

    @classmethod
    def from_buffer(cls, buffer: memoryview) -> Self:
        return cls.from_python(json.loads(bytes(buffer)), "inputs")


class Texts(_TextInputs):
    """A tuple of strings.

    Example:
        >>> Texts(["a", "B ", "c"])[[1, 0]].duplicate_keys()
        ['b', 'a']
    """

    name = "text"
    columns = ("text",)

    @classmethod
    def from_python(cls, data: Any, origin: str) -> Self:
        """Wrap strings, or raise ``TypeError`` for any other sample."""
        for index, text in enumerate(data):
            if not isinstance(text, str):
                message = "$key must be a string, not $value."
                raise ArgumentTypeError(
                    message,
                    key=f"{origin}[{index}]",
                    value=type(text).__name__,
                    hint="Convert it with `str`, and replace a missing text with an empty one.",
                )
        return cls(map(str, data))

    def without_html(self) -> Self:
        """Replace each text in HTML with the text that it shows."""
        return type(self)(map(html_to_text, self)) if any("<" in text for text in self) else self

    def as_text(self) -> Sequence[str]:
        """Return the texts, which are also their own content keys."""
        return self

    content_keys = as_text

    def invalid_samples(self) -> Mapping[int, str]:
        """Report empty texts."""
        return {index: "no text" for index, text in enumerate(self) if not text}

    def augment(self, count: int, rng: np.random.Generator) -> Self:
        """Join random word spans, up to half a text, of two texts (cf. Tang et al., 2019)."""
        spans = self._draw_spans(2 * count, rng)
        return type(self)(detokenize(spans[i] + spans[count + i]) for i in range(count))

    def mention(self, phrases: Sequence[str], count: int, rng: np.random.Generator) -> Self:
        """Put most words of each phrase in turn into a few consecutive words of a random text."""
        texts = []
        for span, phrase in zip(self._draw_spans(count, rng), cycle(map(split_words, phrases))):
            context = span[:MAX_CONTEXT_WORDS]
            words = [word for word in phrase if rng.random() < KEPT_WORD_FRACTION] or phrase
            cut = rng.integers(len(context), endpoint=True)
            texts.append(detokenize([*context[:cut], *words, *context[cut:]]))
        return type(self)(texts)

    def _draw_spans(self, count: int, rng: np.random.Generator) -> list[list[str]]:
        sources = [split_words(t) or [""] for t in self[rng.integers(len(self), size=count)]]
        lengths = np.array([len(words) for words in sources], np.int64)
        sizes = rng.integers(1, np.maximum(lengths // 2, 1), endpoint=True)
        starts = rng.integers(lengths - sizes, endpoint=True)
        return [words[i : i + size] for words, i, size in zip(sources, starts, sizes, strict=True)]

    def content_free(self, count: int, rng: np.random.Generator) -> Self:
        """Draw words uniformly from the vocabulary, and lengths from those of the texts."""
        texts = list(map(split_words, self))
        words = np.array(sorted(set(chain(*texts))), dtype=object)
        sizes = rng.choice([max(1, len(text)) for text in texts], size=count)
        sample = words[rng.integers(0, len(words), size=int(sizes.sum()))]
        return type(self)(map(detokenize, np.split(sample, np.cumsum(sizes))[:-1]))


class TextPairs(_TextInputs):
    """A tuple of ordered pairs of strings, such as premises and hypotheses."""

    name = "pair"
    columns = ("text", "text_pair")

    @classmethod
    def from_python(cls, data: Any, origin: str) -> Self:
        """Wrap pairs of strings, or raise ``TypeError`` for any other sample."""
        for index, pair in enumerate(data):
            if not is_pair(pair):
                message = "$key must be a pair of strings, not $value."
                is_row = isinstance(pair, tuple | list)
                kinds = [type(cell).__name__ for cell in pair] if is_row else type(pair).__name__
                raise ArgumentTypeError(message, key=f"{origin}[{index}]", value=kinds)
        return cls((str(first), str(second)) for first, second in data)

    def without_html(self) -> Self:
        """Replace each text in HTML with the text that it shows."""
        return type(self)((html_to_text(first), html_to_text(second)) for first, second in self)

    def as_text(self) -> Sequence[str]:
        """Join each pair with BERT's separator."""
        return list(map(" [SEP] ".join, self))

    def content_keys(self) -> Sequence[str]:
        """Return each pair as JSON, which is unambiguous even if a text contains a separator."""
        return list(map(json.JSONEncoder(ensure_ascii=False).encode, self))

    def invalid_samples(self) -> Mapping[int, str]:
        """Report pairs with an empty text."""
        return {index: "no text" for index, pair in enumerate(self) if not all(pair)}

    def content_free(self, count: int, rng: np.random.Generator) -> Self:
        """Pair random texts."""
        sides = (Texts(side).content_free(count, rng) for side in zip(*self, strict=True))
        return type(self)(zip(*sides, strict=True))


def is_pair(sample: object) -> bool:
    """Return whether a sample is a tuple, list or array of two strings."""
    items = sample if isinstance(sample, tuple | list | np.ndarray) else ()
    return len(items) == 2 and all(isinstance(item, str) for item in items)
