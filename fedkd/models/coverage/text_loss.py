"""Estimates of how much text a model loses to truncation, unknown tokens and split words."""

import unicodedata
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from statistics import fmean
from typing import Any

import regex

from fedkd.errors import SEE_CHECK, Notice
from fedkd.models.base import Classifier, ModelConfig
from fedkd.models.coverage.suggestion import MULTILINGUAL, sample_texts
from fedkd.models.hf.loading import load_config, load_tokenizer, token_limit
from fedkd.models.hf.readability import (
    MAX_PIECES_PER_WORD,
    MIN_LETTERS_PER_PIECE,
    MIN_MULTILINGUAL_VOCABULARY,
    MIN_SUBWORD_VOCABULARY,
    plain_tokenizer,
)
from fedkd.models.hf.sentence_encoder import open_sentence_encoder
from fedkd.models.saved_classifier import find_tokenizer, load_classifier
from fedkd.models.serialization import METADATA_FILE
from fedkd.text import has_unspaced_script, tokenize

MAX_LOSS = 0.05
MAX_BOW_LOSS = 0.5  # Some words are always new to a bag of words.
MIN_WORDS = 200  # Fewer could be a handful of names.
_WORD = regex.compile(r"\p{P}*(?<![@#])([\p{L}\p{M}]+)\p{P}*")  # not a handle or a hashtag


@dataclass(frozen=True)
class _Tokenizer:
    """A model's tokenizer, without truncation, padding or special tokens.

    Attributes:
        encode: Returns the token IDs of each text.
        unk_token_id: ID of the unknown token, if there is one.
        limit: The number of a text's tokens that the model reads.
        vocab_size: The number of distinct tokens.
    """

    encode: Callable[[list[str]], list[list[int]]]
    unk_token_id: int | None
    limit: int
    vocab_size: int


def measure_text_loss(
    role: str, model: ModelConfig | Classifier, train: Sequence[str], other: Sequence[str]
) -> Iterator[Notice]:
    """Measure how much text a model loses, on a sample of up to 500 texts.

    Args:
        role: The model's name in the notice, such as "teacher", or a topic model's "encoder".
        model: The model's settings, or a trained classifier, which needs a tokenizer.
        train: Texts that it trains on, which define the vocabulary of a bag of words.
        other: Texts that it predicts on.

    Yields:
        At most one notice, with the code ``text_loss`` if it is a warning. Its details are the
        fractions of texts ``truncated``, tokens ``dropped`` and tokens per text ``unknown``, and
        ``pieces_per_word`` if those suggest another language. Its shareable form has none of them.
    """
    kind = model.model if isinstance(model, ModelConfig) else "trained"
    is_bow = kind == "bow"
    texts = sample_texts(other if is_bow else [*train, *other])
    if not texts:
        return
    limit: int | None = None
    pieces: float | None = None
    is_multilingual = False
    # Each row tells for each token of a text whether it is unknown.
    if is_bow:
        known = set(tokenize(" ".join({word for text in train for word in text.split()})))
        rows = [[token not in known for token in tokenize(text)] for text in texts]
    elif tokenizer := _open_tokenizer(model, texts):
        rows = [[token == tokenizer.unk_token_id for token in x] for x in tokenizer.encode(texts)]
        limit = tokenizer.limit
        is_multilingual = tokenizer.vocab_size >= MIN_MULTILINGUAL_VOCABULARY
        if tokenizer.vocab_size >= MIN_SUBWORD_VOCABULARY and not is_multilingual:
            pieces = _excess_pieces_per_word(tokenizer, texts)
    else:
        return
    cut = [len(row) - len(row[:limit]) for row in rows]
    truncated = fmean(count > 0 for count in cut)
    dropped = sum(cut) / max(1, sum(map(len, rows)))
    unknown = fmean(fmean(row) if row else 1.0 for row in rows)
    details: dict[str, Any] = {
        "role": role,
        "truncated": truncated,
        "dropped": dropped,
        "unknown": unknown,
    }
    hint = ""
    if max(truncated, dropped) > MAX_LOSS:
        hint = f" Only {limit} text tokens fit. {_truncation_remedy(role, model)}"
    if pieces:
        details["pieces_per_word"] = pieces
        hint += f" It splits a word into {pieces:.1f} pieces, as if it were of another language."
    if pieces or unknown > (MAX_BOW_LOSS if is_bow else MAX_LOSS):
        example = "" if is_multilingual else f", such as {MULTILINGUAL!r}"
        hint += f" Try an encoder that knows this language{example}."
    text = (
        f"{role} ({getattr(model, 'name', None) or kind}): {truncated:.0%} of texts truncated, "
        f"{dropped:.0%} of tokens dropped, {unknown:.0%} unknown.{hint}"
    )
    shareable = f"{role}: Some of the text is truncated, or foreign to the model. {SEE_CHECK}"
    yield Notice(text, "text_loss" if hint else "", shareable=shareable, **details)


def _excess_pieces_per_word(tokenizer: _Tokenizer, texts: list[str]) -> float | None:
    """Return the mean number of tokens per word if they are both many and short, or else None.

    Many tokens alone could be due to long words. Numbers, links and scripts without spaces do not
    count, and a Korean syllable counts as its letters.
    """
    matches = (_WORD.fullmatch(word) for text in texts for word in text.split()[:MIN_WORDS])
    words = [match[1] for match in matches if match and not has_unspaced_script(match[1])]
    if len(words) < MIN_WORDS:
        return None
    num_pieces = len(tokenizer.encode([" ".join(words)])[0])
    num_letters = len(unicodedata.normalize("NFD", "".join(words)))
    are_many = num_pieces > MAX_PIECES_PER_WORD * len(words)
    are_short = num_letters < MIN_LETTERS_PER_PIECE * num_pieces
    return num_pieces / len(words) if are_many and are_short else None


def _truncation_remedy(role: str, model: ModelConfig | Classifier) -> str:
    if role == "encoder":  # Topic models have no setting for the length.
        return "Split the documents into shorter ones, or use an encoder that reads more."
    if not isinstance(model, ModelConfig):
        remedy = "train a student" if role == "student" else "use a model"
        return f"Shorten the texts, or {remedy} with a higher `max_length`."
    return "Raise any `max_length`, or use another model."


def _open_tokenizer(model: Any, texts: list[str]) -> _Tokenizer | None:
    """Return the tokenizer of a model or its settings, if it has one."""
    is_config = isinstance(model, ModelConfig)
    if is_config and model.model == "encoder":
        encoder = open_sentence_encoder(model.name, model.max_length)
        if info := encoder.info.tokenizer:  # which avoids loading the encoder
            backend = plain_tokenizer(info)
            encode = partial(backend.encode_batch, add_special_tokens=False)
            return _Tokenizer(
                lambda batch: [encoding.ids for encoding in encode(batch)],
                info.unk_token_id,
                encoder.max_tokens - info.num_special_tokens,
                backend.get_vocab_size(),
            )
    loaded = _load_tokenizer(model, texts) if is_config else find_tokenizer(model)
    if loaded is None:
        return None
    tokenizer, max_tokens = loaded
    return _Tokenizer(
        lambda batch: tokenizer(batch, add_special_tokens=False, verbose=False)["input_ids"],
        tokenizer.unk_token_id,
        max_tokens - tokenizer.num_special_tokens_to_add(),
        len(tokenizer),
    )


def _load_tokenizer(model: Any, texts: Sequence[str]) -> tuple[Any, int] | None:
    """Return a built-in model's Transformers tokenizer and length limit, if it has them."""
    if model.model == "encoder":
        own = open_sentence_encoder(model.name, model.max_length)
        return own.tokenizer, own.max_tokens
    if model.model not in ("transformer", "frozen"):
        return None
    path = next(iter(model.files()), None)
    if path is None:  # trained from scratch
        built = model.build(2, seed=0, public_inputs=texts, fit_inputs=texts)
        return (built.tokenizer, built.max_tokens) if hasattr(built, "tokenizer") else None
    if path.is_file():  # a saved pipeline
        return None
    if (path / METADATA_FILE).is_file() and model.model == "frozen":
        return find_tokenizer(load_classifier(path))
    tokenizer = load_tokenizer(path, model.name)
    config = load_config(path, model.name)
    return tokenizer, token_limit(tokenizer, config.get_text_config(), model.max_length)
