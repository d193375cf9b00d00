"""Text embeddings for topic models, from a sentence encoder or latent semantic analysis (LSA).

An encoder name is either ``lsa:<dim>``, fitted on the public documents, or the Hub name or local
path of a sentence encoder, which reads documents up to its own length limit.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np

from fedkd._utils.arrays import Float16Array, FloatArray
from fedkd._utils.cache.texts import cached_embeddings
from fedkd.errors import ModelError, Notice, rescope_error_key
from fedkd.models.coverage.text import measure_text_loss
from fedkd.models.hf.encoder import EncoderModel
from fedkd.models.hf.sentence_encoder import load_sentence_encoder, open_sentence_encoder
from fedkd.topics.model.lsa import LSA, check_num_components, fit_lsa, load_lsa

FINGERPRINT_KEY = "encoder_fingerprint"
_LSA = re.compile(r"lsa:(\d+)")


@dataclass(frozen=True)
class TextEncoder:
    """The text encoder of a saved topic model.

    Attributes:
        name: ``lsa:<dim>``, or the name or path of a sentence encoder.
        lsa: Fitted LSA model, or None for a sentence encoder.
        fingerprint: Hash of the sentence encoder's weights, if they were available when saving.
    """

    name: str
    lsa: LSA | None = None
    fingerprint: str | None = None

    def embed(self, texts: Sequence[str]) -> Float16Array:
        """Return L2-normalized embeddings, float16 of shape (num_texts, embedding_dim)."""
        if self.lsa is not None:
            return _l2_normalize(self.lsa.transform(texts))
        encoder = load_sentence_encoder(self.name)
        if self.fingerprint not in (None, encoder.fingerprint):
            raise ModelError(
                "The encoder $value differs from the one that the topic model was trained with.",
                key="encoder",
                value=self.name,
                hint="Copy the original encoder to `encoder/` in the model directory.",
            )
        return _l2_normalize(encoder.encode(texts))

    def save(self, folder: Path) -> dict[str, str]:
        """Save any fitted state and return the metadata to add to ``fedkd.json``."""
        if self.lsa is not None:
            self.lsa.save(folder)
        return {} if self.fingerprint is None else {FINGERPRINT_KEY: self.fingerprint}


def fit_text_encoder(name: str, public: Sequence[str]) -> TextEncoder:
    """Fit an LSA encoder on the public texts, or record the hash of a sentence encoder."""
    dim = parse_lsa_dim(name)
    if dim is not None:
        return TextEncoder(name, fit_lsa(public, dim))
    try:
        return TextEncoder(name, fingerprint=open_sentence_encoder(name).fingerprint)
    except ModelError:
        # The embeddings may have been precomputed on a machine that has the encoder.
        return TextEncoder(name)


def load_text_encoder(folder: Path, metadata: Mapping[str, Any]) -> TextEncoder:
    """Load a saved model's text encoder, preferring a copy in its ``encoder/`` subdirectory."""
    name = str(metadata["encoder"])
    if parse_lsa_dim(name) is not None:
        return TextEncoder(name, load_lsa(folder))
    copy = folder / "encoder"
    return TextEncoder(
        str(copy) if copy.is_dir() else name, fingerprint=metadata.get(FINGERPRINT_KEY)
    )


def embed_documents(
    texts: Sequence[str], encoder: str, cache_dir: Path, fit_inputs: Sequence[str] | None = None
) -> Float16Array:
    """Embed documents, computing only those that are not cached.

    Args:
        texts: Space-separated tokens. With LSA, texts with no known words map to zero.
        encoder: Encoder name.
        cache_dir: Cache directory.
        fit_inputs: Texts to fit LSA on, by default ``texts``. Clients that fit on the same public
            texts share an embedding space.

    Returns:
        L2-normalized embeddings, float16 of shape (num_docs, embedding_dim).

    Raises:
        ModelError: If ``texts`` is empty or the encoder cannot be loaded or fitted.
    """
    if not texts:
        raise ModelError("There are no documents to embed.", key="texts")
    dim = parse_lsa_dim(encoder)
    if dim is None:
        return _l2_normalize(open_sentence_encoder(encoder).encode(texts, cache_dir))
    fit = texts if fit_inputs is None else fit_inputs
    lsa = cache(lambda: fit_text_encoder(encoder, fit))
    sources = (
        "topics/model/text_encoder.py",
        "topics/model/lsa.py",
        "topics/data/vocabulary.py",
        "models/bow/tfidf.py",
    )
    vectors = cached_embeddings(
        cache_dir, [encoder, fit], texts, dim, lambda t: lsa().embed(t), sources=sources
    )
    return vectors.astype(np.float16)


def check_encoder(encoder: str, fit_inputs: Sequence[str]) -> list[Notice]:
    """Check that an encoder can be loaded or fitted, and return how much text it loses."""
    dim = parse_lsa_dim(encoder)
    if dim is None:
        with rescope_error_key("model.name", "topics.encoder"):
            return list(measure_text_loss("encoder", EncoderModel(name=encoder), fit_inputs, ()))
    words = {word for text in fit_inputs for word in text.split()}
    check_num_components(dim, min(len(fit_inputs), len(words)))
    return []


def parse_lsa_dim(encoder: str) -> int | None:
    """Return the dimension in ``lsa:<dim>``, or None for a sentence encoder."""
    match = _LSA.fullmatch(encoder)
    if match is None and encoder.startswith("lsa"):
        raise ModelError(
            "$key needs a dimension, as in 'lsa:384'.", key="topics.encoder", value=encoder
        )
    return int(match[1]) if match else None


def count_encoder_parameters(encoder: str, fit_inputs: Sequence[str]) -> int:
    """Count an encoder's parameters. LSA has one IDF weight and one projection row per word."""
    dim = parse_lsa_dim(encoder)
    if dim is not None:
        return (dim + 1) * len({word for text in fit_inputs for word in text.split()})
    network = load_sentence_encoder(encoder).network
    return sum(weights.numel() for weights in network.parameters())


def _l2_normalize(vectors: FloatArray) -> Float16Array:
    norm = np.linalg.norm(vectors, axis=1, keepdims=True)
    return (vectors / np.where(norm > 0, norm, 1)).astype(np.float16)
