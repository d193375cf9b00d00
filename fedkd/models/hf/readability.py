"""How much of a text an encoder can read, as far as its tokenizer tells."""

from collections import Counter
from collections.abc import Sequence
from functools import lru_cache

import numpy as np
from tokenizers import Tokenizer

from fedkd._utils.arrays import Float32Array
from fedkd.models.hf.sentence_encoder import TokenizerInfo

# An English tokenizer splits English words, also medical ones, into at most 1.3 pieces of at least
# 3.6 letters. The words of 11 other languages get at least 1.5 pieces, of at most 3 letters.
MAX_PIECES_PER_WORD = 1.4
MIN_LETTERS_PER_PIECE = 3.3
# A smaller vocabulary spells out words by design. A multilingual one has few pieces for each
# language, so it splits those that the model knows as finely as those that it does not.
MIN_SUBWORD_VOCABULARY = 1000
MIN_MULTILINGUAL_VOCABULARY = 100_000


@lru_cache(maxsize=1)  # A multilingual definition takes a second to parse.
def plain_tokenizer(info: TokenizerInfo) -> Tokenizer:
    """Return an encoder's tokenizer without truncation and padding."""
    tokenizer = Tokenizer.from_str(info.definition)
    tokenizer.no_truncation()
    tokenizer.no_padding()
    return tokenizer


def readable_fractions(info: TokenizerInfo | None, texts: Sequence[str]) -> Float32Array:
    """Return the fraction of each text's tokens that are neither unknown nor fragments of a word.

    Args:
        info: The encoder's tokenizer. Without one, all texts count as readable.
        texts: The texts. One without any token has the fraction 0.

    Returns:
        Values from 0 to 1, shape (num_texts,).
    """
    fractions = np.ones(len(texts), np.float32)
    if info is None:
        return fractions
    tokenizer = plain_tokenizer(info)
    has_words = MIN_SUBWORD_VOCABULARY <= tokenizer.get_vocab_size() < MIN_MULTILINGUAL_VOCABULARY
    for row, text in enumerate(texts):
        encoding = tokenizer.encode(text, add_special_tokens=False)
        words = encoding.word_ids
        letters: Counter[int | None] = Counter()
        for word, (start, stop) in zip(words, encoding.offsets, strict=True):
            letters[word] += sum(map(str.isalpha, text[start:stop]))
        spelled_out = {
            word
            for word, pieces in Counter(words).items()
            if pieces > MAX_PIECES_PER_WORD and 0 < letters[word] < MIN_LETTERS_PER_PIECE * pieces
        }
        num_readable = sum(
            token != info.unk_token_id and not (has_words and word in spelled_out)
            for token, word in zip(encoding.ids, words, strict=True)
        )
        fractions[row] = num_readable / max(1, len(words))
    return fractions
