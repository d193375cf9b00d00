"""Estimates of how much text a model loses to truncation and unknown tokens."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from statistics import fmean
from typing import Any

from fedkd._utils.text import tokenize
from fedkd.errors import Notice
from fedkd.models.base import ModelConfig
from fedkd.models.classifier import load_classifier
from fedkd.models.hf.loading import load_config, load_tokenizer, token_limit
from fedkd.models.hf.sentence_encoder import load_sentence_encoder
from fedkd.models.serialization import METADATA_FILE
from fedkd.models.teachers.onnx import OnnxClassifier

MAX_TEXTS = 500
MAX_LOSS, MAX_BOW_LOSS = 0.05, 0.5  # Some words are always new to a bag of words.
MULTILINGUAL = "sentence-transformers/paraphrase-multilingual-MiniLM-L12-v2"


def measure_text_loss(
    role: str, model: ModelConfig, train: Sequence[str], other: Sequence[str]
) -> Iterator[Notice]:
    """Measure how much text a model loses, on a sample of up to 500 texts.

    Args:
        role: The model's name in the notice, such as "teacher" or "student".
        model: The model's settings.
        train: Texts that it trains on, which define the vocabulary of a bag of words.
        other: Texts that it predicts on.

    Yields:
        At most one notice, with the code ``text_loss`` if it is a warning. Its details are the
        fractions of texts ``truncated``, tokens ``dropped`` and tokens per text ``unknown``.
    """
    texts = other if model.model == "bow" else [*train, *other]
    texts = list(texts[:: len(texts) // MAX_TEXTS + 1])
    if texts and model.model == "bow":
        known = set(tokenize(" ".join({word for text in train for word in text.split()})))
        rows, limit = [[token not in known for token in tokenize(text)] for text in texts], None
    elif texts and (loaded := _load_tokenizer(model, texts)):
        tokenizer, unk_id = loaded[0], loaded[0].unk_token_id
        ids = tokenizer(texts, add_special_tokens=False, verbose=False)["input_ids"]
        rows = [[token == unk_id for token in row] for row in ids]
        limit = loaded[1] - tokenizer.num_special_tokens_to_add()
    else:
        return
    cut = [len(row) - len(row[:limit]) for row in rows]
    truncated, dropped = fmean(map(bool, cut)), sum(cut) / max(1, sum(map(len, rows)))
    unknown, hint = fmean(fmean(row or [True]) for row in rows), ""
    if max(truncated, dropped) > MAX_LOSS:
        hint = f" Only {limit} text tokens fit. Raise any `max_length`, or use another model."
    if unknown > (MAX_BOW_LOSS if limit is None else MAX_LOSS):
        hint += f" Try an encoder that knows this language, such as {MULTILINGUAL!r}."
    text = (
        f"{role} ({getattr(model, 'name', None) or model.model}): {truncated:.0%} of texts "
        f"truncated, {dropped:.0%} of tokens dropped, {unknown:.0%} unknown.{hint}"
    )
    details = {"role": role, "truncated": truncated, "dropped": dropped, "unknown": unknown}
    yield Notice(text, "text_loss" if hint else "", **details)


def _load_tokenizer(model: Any, texts: Sequence[str]) -> tuple[Any, int] | None:
    """Return a built-in model's Transformers tokenizer and length limit, if it has them."""
    if model.model == "encoder":
        own = load_sentence_encoder(model.name, model.max_length)
        return own.tokenizer, own.max_tokens
    if model.model not in ("transformer", "frozen", "prompt", "nli"):
        return None
    if (path := next(iter(model.files()), None)) is None:  # trained from scratch
        built = model.build(2, seed=0, public_inputs=texts, fit_inputs=texts)
    elif (path / METADATA_FILE).is_file() and model.model == "frozen":
        built = load_classifier(path)
        built = getattr(inner := getattr(built, "inner", built), "encoder", inner)
    elif path.suffix in (".onnx", ".skops"):
        built = path.suffix == ".onnx" and OnnxClassifier(path, model.max_length, 1)
        return (built.tokenizer, built.limit) if hasattr(built, "limit") else None
    else:
        tokenizer, config = load_tokenizer(path, model.name), load_config(path, model.name)
        return tokenizer, token_limit(tokenizer, config.get_text_config(), model.max_length)
    return (built.tokenizer, built.max_tokens) if hasattr(built, "tokenizer") else None
