"""Estimates of how much text a model loses to truncation and unknown tokens."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from statistics import fmean
from typing import Any

from tokenizers import Tokenizer

from fedkd.data.readers.cleaning import SEPARATOR
from fedkd.errors import Notice
from fedkd.models.base import Classifier, ModelConfig
from fedkd.models.hf.loading import load_config, load_tokenizer, token_limit
from fedkd.models.hf.sentence_encoder import open_sentence_encoder
from fedkd.models.saved_classifier import find_tokenizer, load_classifier
from fedkd.models.serialization import METADATA_FILE
from fedkd.text import tokenize

MAX_TEXTS = 500
MAX_LOSS = 0.05
MAX_BOW_LOSS = 0.5  # Some words are always new to a bag of words.
MULTILINGUAL = "sentence-transformers/paraphrase-multilingual-MiniLM-L12-v2"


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
        fractions of texts ``truncated``, tokens ``dropped`` and tokens per text ``unknown``.
    """
    kind = model.model if isinstance(model, ModelConfig) else "trained"
    is_bow = kind == "bow"
    texts = other if is_bow else [*train, *other]
    texts = list(texts[:: len(texts) // MAX_TEXTS + 1])
    if not texts:
        return
    # Each row tells for each token of a text whether it is unknown.
    if is_bow:
        known = set(tokenize(" ".join({word for text in train for word in text.split()})))
        rows = [[token not in known for token in tokenize(text)] for text in texts]
        limit = None
    elif found := _find_unknown_tokens(model, texts):
        rows, limit = found
    else:
        return
    cut = [len(row) - len(row[:limit]) for row in rows]
    truncated = fmean(count > 0 for count in cut)
    dropped = sum(cut) / max(1, sum(map(len, rows)))
    unknown = fmean(fmean(row) if row else 1.0 for row in rows)
    hint = ""
    if max(truncated, dropped) > MAX_LOSS:
        hint = f" Only {limit} text tokens fit. {_truncation_remedy(role, model, texts)}"
    if unknown > (MAX_BOW_LOSS if is_bow else MAX_LOSS):
        hint += f" Try an encoder that knows this language, such as {MULTILINGUAL!r}."
    loss = (
        f"{truncated:.0%} of texts truncated, {dropped:.0%} of tokens dropped, "
        f"{unknown:.0%} unknown.{hint}"
    )
    text = f"{role} ({getattr(model, 'name', None) or kind}): {loss}"
    details = {"role": role, "truncated": truncated, "dropped": dropped, "unknown": unknown}
    yield Notice(text, "text_loss" if hint else "", shareable=f"{role}: {loss}", **details)


def _truncation_remedy(role: str, model: ModelConfig | Classifier, texts: list[str]) -> str:
    if role == "encoder":  # Topic models have no setting for the length.
        return "Split the documents into shorter ones, or use an encoder that reads more."
    if not isinstance(model, ModelConfig):
        return "Shorten the texts, or train a student with a higher `max_length`."
    # `data.context_turns` puts the utterance first, and its context after it.
    loaded = any(SEPARATOR in text for text in texts) and _load_tokenizer(model, texts)
    if loaded and loaded[0].truncation_side == "left":
        return (
            "This tokenizer cuts off the beginning, which is the utterance to classify. Save it "
            "with `truncation_side='right'`, or lower `data.context_turns`."
        )
    return "Raise any `max_length`, or use another model."


def _find_unknown_tokens(model: Any, texts: list[str]) -> tuple[list[list[bool]], int] | None:
    """Tell for each token of each text whether it is unknown, and how many tokens of a text fit."""
    is_config = isinstance(model, ModelConfig)
    if is_config and model.model == "encoder":
        encoder = open_sentence_encoder(model.name, model.max_length)
        if info := encoder.info.tokenizer:  # which avoids loading the encoder
            backend = Tokenizer.from_str(info.definition)
            backend.no_truncation()
            backend.no_padding()
            encodings = backend.encode_batch(texts, add_special_tokens=False)
            rows = [[token == info.unk_token_id for token in row.ids] for row in encodings]
            return rows, encoder.max_tokens - info.num_special_tokens
    loaded = _load_tokenizer(model, texts) if is_config else find_tokenizer(model)
    if loaded is None:
        return None
    tokenizer, max_tokens = loaded
    unk_id = tokenizer.unk_token_id
    ids = tokenizer(texts, add_special_tokens=False, verbose=False)["input_ids"]
    rows = [[token == unk_id for token in row] for row in ids]
    return rows, max_tokens - tokenizer.num_special_tokens_to_add()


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
    if (path / METADATA_FILE).is_file() and model.model == "frozen":
        return find_tokenizer(load_classifier(path))
    tokenizer = load_tokenizer(path, model.name)
    config = load_config(path, model.name)
    return tokenizer, token_limit(tokenizer, config.get_text_config(), model.max_length)
