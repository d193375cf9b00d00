"""Which sentence encoder to recommend for some texts, without loading or downloading any."""

from collections.abc import Sequence
from statistics import median

import regex

from fedkd.text import approximate_words

MAX_TEXTS = 500
MULTILINGUAL = "sentence-transformers/paraphrase-multilingual-MiniLM-L12-v2"
MAX_ENCODER_WORDS = 100  # It reads 128 tokens.
# Its tokenizer knows further scripts, but its model card lists no language in them.
_ENCODER_SCRIPTS = regex.compile(
    r"[\p{Latin}\p{Cyrillic}\p{Greek}\p{Armenian}\p{Georgian}\p{Arabic}\p{Hebrew}\p{Devanagari}"
    r"\p{Gujarati}\p{Thai}\p{Myanmar}\p{Han}\p{Hiragana}\p{Katakana}\p{Hangul}]"
)


def sample_texts(texts: Sequence[str]) -> list[str]:
    """Return up to ``MAX_TEXTS`` evenly spaced texts."""
    return list(texts[:: len(texts) // MAX_TEXTS + 1])


def suggest_encoder(texts: Sequence[str]) -> str:
    """Name an encoder that was trained on the texts' script and reads a typical one whole, or "".

    A script does not tell English from other languages, so the encoder is always multilingual.

    >>> suggest_encoder(["足球比赛", "Fußball"]) == MULTILINGUAL, suggest_encoder(["word " * 300])
    (True, '')
    """
    texts = sample_texts(texts)
    if not texts or median(len(approximate_words(text)) for text in texts) > MAX_ENCODER_WORDS:
        return ""
    letters = "".join(filter(str.isalpha, "".join(texts)))
    return MULTILINGUAL if 2 * len(_ENCODER_SCRIPTS.findall(letters)) > len(letters) else ""
