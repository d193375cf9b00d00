"""The words of a table's free-text columns, as part of an ONNX graph that takes raw cells.

ONNX has no Unicode normalization. The graph therefore replaces each character by its lowercase
decomposition, and compares the words in that form. Unlike the student, it does not tell a Greek
word from its misspelling with the other sigma.
"""

import sys
import unicodedata
from collections.abc import Iterable, Mapping, Sequence
from functools import cache
from itertools import groupby, islice, permutations, product
from typing import Any

from fedkd.errors import ModelError
from fedkd.text import UNSPACED_RUN, WORD, normalize, to_re2

MAX_SPELLINGS = 1000  # per word; fully vocalized Arabic or Hebrew has a few dozen
WORD_OPSETS = ', "com.microsoft" : 1, "ai.onnx.ml" : 2'
# The appended space keeps the scan from being empty. Unknown words and padding get the index 0.
# StringConcat must not write the scan's state: ONNX Runtime would append to the reused buffer.
WORD_GRAPH = """
    texts = Gather<axis = 1>(categories, text_columns)
    space = Constant<value_string = " ">()  padded_texts = StringConcat(texts, space)
    chars = com.microsoft.Tokenizer<
        mark = 0, mincharnum = 1, pad_value = "", separators = [""]>(padded_texts)
    replacements = ai.onnx.ml.LabelEncoder<default_string = "unchanged">(chars)
    unchanged = Constant<value_string = "unchanged">()
    is_unchanged = Equal(replacements, unchanged)
    folded_chars = Where(is_unchanged, chars, replacements)
    text_shape = Shape(texts)  spaces = Expand(space, text_shape)
    folded_texts = Scan<num_scan_inputs = 1, scan_input_axes = [2], body =
        join (string[?, ?] prefix, string[?, ?] char) => (string[?, ?] joined) {
            nothing = Constant<value_string = "">()  is_padding = Equal(char, nothing)
            longer = StringConcat(prefix, char)  joined = Where(is_padding, prefix, longer)
        }>(spaces, folded_chars)
    words = com.microsoft.Tokenizer<mark = 0, mincharnum = 1, pad_value = "">(folded_texts)
    word_indices = ai.onnx.ml.LabelEncoder<default_int64 = 0>(words)
    is_known = Cast<to = 9>(word_indices)  word_flags = Cast<to = 1>(is_known)
    bag_shape = Concat<axis = 0>(text_shape, bag_size)  empty_bags = ConstantOfShape(bag_shape)
    bags = ScatterElements<axis = 2, reduction = "max">(empty_bags, word_indices, word_flags)
    flat_bags = Flatten(bags)  words_features = Gather<axis = 1>(flat_bags, word_columns)"""


def word_parameters(
    words: Mapping[str, Sequence[str]], columns: Sequence[str]
) -> tuple[dict[str, Any], dict[str, dict[str, Any]]]:
    """Return the constants of ``WORD_GRAPH``, and its nodes' large attributes by their output.

    Args:
        words: The vocabulary of each free-text column.
        columns: The columns of the graph's input ``categories``.

    Raises:
        ModelError: If a word is in a script without spaces, which takes a dictionary to split.
    """
    names = [name for name in columns if words.get(name)]
    for name in names:
        if any(map(UNSPACED_RUN.search, words[name])):
            raise ModelError(
                "ONNX cannot split the column $value into words, since its script has no spaces.",
                key="student",
                value=name,
                code="unspaced_script",
                hint="Serve the student with `fedkd.load_student`, or train without this column.",
            )
    vocabulary = sorted({_fold(word) for name in names for word in words[name]})
    indices = {word: index for index, word in enumerate(vocabulary, 1)}
    bag_size = 1 + len(vocabulary)
    constants = {
        "text_columns": list(map(columns.index, names)),
        "bag_size": [bag_size],
        "word_columns": [
            position * bag_size + indices[_fold(word)]
            for position, name in enumerate(names)
            for word in words[name]
        ],
    }
    known = {spelling: indices[word] for word in vocabulary for spelling in _spellings(word)}
    changes = _folded_characters()
    return constants, {
        "replacements": {"keys_strings": list(changes), "values_strings": list(changes.values())},
        "words": {"tokenexp": to_re2(WORD.pattern)},
        "word_indices": {"keys_strings": list(known), "values_int64s": list(known.values())},
    }


def _fold(text: str) -> str:
    """Normalize a text to a form that can be computed one character at a time."""
    return unicodedata.normalize("NFD", normalize(text)).replace("ς", "σ")


def _spellings(word: str) -> list[str]:
    """List the forms of a folded word that replacing single characters does not unify."""
    choices: list[Iterable[str]] = []
    for is_mark, run in groupby(word, lambda char: unicodedata.combining(char) > 0):
        if is_mark:  # The marks on one letter may be typed in any order.
            choices.append(map("".join, islice(permutations(run), MAX_SPELLINGS)))
        else:  # A decomposed Turkish İ leaves its dot.
            choices += (["i", "i\u0307"] if char == "i" else [char] for char in run)
    spellings = map("".join, islice(product(*choices), MAX_SPELLINGS))
    return [text for text in spellings if _fold(text) == word]


@cache
def _folded_characters() -> dict[str, str]:
    """Return the replacement of every character that has one."""
    chars = map(chr, range(sys.maxunicode + 1))
    assigned = (char for char in chars if unicodedata.category(char) not in ("Cn", "Co", "Cs"))
    return {char: _fold(char) for char in assigned if _fold(char) != char}
