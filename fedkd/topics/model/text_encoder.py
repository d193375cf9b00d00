"""Text embeddings for topic models, from a sentence encoder or latent semantic analysis.

An encoder's name is ``lsa:<width>``, fitted on the public documents, or that of a sentence encoder
by hub name or local folder, whose last hidden states are averaged over the first 256 tokens.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from fedkd._utils.arrays import Float16Array, FloatArray
from fedkd._utils.files import write_array
from fedkd.errors import ModelError, expected, key_called
from fedkd.models.hf.sentence_encoder import (
    SentenceEncoder,
    check_encoder_files,
    load_sentence_encoder,
)
from fedkd.protocol.release import fingerprint
from fedkd.topics.model.lsa import LSA, check_num_components, fit_lsa, load_lsa

MAX_TOKENS = 256
FINGERPRINT_KEY = "encoder_fingerprint"
_LSA = re.compile(r"lsa:(\d+)")
_LSA_VERSION = "lsa/1"


@dataclass(frozen=True)
class TextEncoder:
    """An encoder that a saved topic model takes along.

    Attributes:
        name: ``lsa:<width>``, or a sentence encoder.
        lsa: the fitted analysis, None for a sentence encoder.
        fingerprint: hash of the sentence encoder's weights, None where they were not at hand.
    """

    name: str
    lsa: LSA | None = None
    fingerprint: str | None = None

    def embed(self, texts: Sequence[str]) -> Float16Array:
        """Return embeddings of unit length, (texts, width) float16.

        Raises :class:`ModelError` for a sentence encoder that is missing, or is another one.
        """
        if self.lsa is not None:
            return _unit_rows(self.lsa.transform(texts))
        encoder = _sentence_encoder(self.name)
        if self.fingerprint not in (None, encoder.fingerprint):
            raise ModelError(
                expected(
                    "encoder",
                    self.name,
                    "be the one that the model was trained with",
                    "a copy of that encoder in the model's folder, named encoder",
                )
            )
        return _unit_rows(encoder.encode(texts))

    def save(self, folder: Path) -> dict[str, str]:
        """Write what was fitted into the model's folder; return what ``fedkd.json`` must say."""
        if self.lsa is not None:
            self.lsa.save(folder)
        return {} if self.fingerprint is None else {FINGERPRINT_KEY: self.fingerprint}


def fit_text_encoder(name: str, public: Sequence[str]) -> TextEncoder:
    """Return the encoder that :func:`embed_documents` uses where it fits on public texts.

    Raises :class:`ModelError` for an analysis that cannot be fitted.
    """
    width = parse_lsa_dim(name)
    if width is not None:
        return TextEncoder(name, _fit_lsa(public, width))
    try:
        return TextEncoder(name, fingerprint=_sentence_encoder(name).fingerprint)
    except ModelError:
        # The documents' embeddings may have been computed where the encoder was.
        return TextEncoder(name)


def load_text_encoder(folder: Path, metadata: Mapping[str, Any]) -> TextEncoder:
    """Return what :meth:`TextEncoder.save` wrote into a model's folder.

    ``metadata`` is its ``fedkd.json``. A sentence encoder may lie in ``encoder/`` of the folder.
    """
    name = str(metadata["encoder"])
    if parse_lsa_dim(name) is not None:
        return TextEncoder(name, load_lsa(folder))
    copy = folder / "encoder"
    return TextEncoder(
        str(copy) if copy.is_dir() else name, fingerprint=metadata.get(FINGERPRINT_KEY)
    )


def embed_documents(
    texts: Sequence[str], encoder: str, cache_dir: Path, fit_texts: Sequence[str] | None = None
) -> Float16Array:
    """Return the embeddings of documents, computed once and then memory-mapped.

    Args:
        texts: words with blanks between them. A text without a known word has the zero vector.
        encoder: name of the encoder.
        cache_dir: folder of the file, which is named by a hash of texts and encoder.
        fit_texts: what latent semantic analysis is fitted on (default: ``texts``); clients that fit
            on the same public texts share one space.

    Returns:
        Vectors of unit length, (documents, width) float16, in the order of ``texts``.

    Raises:
        ModelError: no texts, an encoder that cannot be loaded, or fewer words or documents to fit
            on than ``lsa:<width>`` asks for.
    """
    if not texts:
        raise ModelError(expected("texts", 0, "hold at least 1 document", "a larger corpus"))
    width = parse_lsa_dim(encoder)
    fit = texts if fit_texts is None else fit_texts
    if width is not None:
        identity = f"{_LSA_VERSION}/{width}/{fingerprint(fit)}"
    else:
        identity = f"unit/{_sentence_encoder(encoder).fingerprint}"
    key = hashlib.sha256(f"{identity}/{fingerprint(texts)}".encode()).hexdigest()
    file = cache_dir / f"{key}.npy"
    vectors = _read_cached(file, len(texts))
    if vectors is None:
        write_array(file, fit_text_encoder(encoder, fit).embed(texts))
        vectors = _read_cached(file, len(texts))
    if vectors is None:
        raise ModelError(
            expected("cache", str(cache_dir), "keep what is written", "another folder")
        )
    return vectors


def check_encoder(encoder: str, fit_texts: Sequence[str]) -> None:
    """Raise :class:`ModelError` where :func:`embed_documents` would, without embedding anything."""
    width = parse_lsa_dim(encoder)
    if width is None:
        with key_called("model.name", "topics.encoder"):
            check_encoder_files(encoder)
    else:
        words = {word for text in fit_texts for word in text.split()}
        check_num_components(width, min(len(fit_texts), len(words)))


def parse_lsa_dim(encoder: str) -> int | None:
    """Return the width of ``lsa:<width>``, None for a sentence encoder."""
    match = _LSA.fullmatch(encoder)
    if match is None and encoder.startswith("lsa"):
        remedy = "encoder = 'lsa:384'"
        raise ModelError(expected("topics.encoder", encoder, "name its width", remedy))
    return int(match[1]) if match else None


def count_encoder_parameters(encoder: str, fit_texts: Sequence[str]) -> int:
    """Return how many parameters an encoder has.

    Latent semantic analysis has a weight and a row of the projection for each word fitted on.
    """
    width = parse_lsa_dim(encoder)
    if width is not None:
        return (width + 1) * len({word for text in fit_texts for word in text.split()})
    return sum(values.numel() for values in _sentence_encoder(encoder).backbone.parameters())


# Most messages to a client find its embeddings ready: nobody should wait for these imports then.


def _sentence_encoder(name: str) -> SentenceEncoder:
    return load_sentence_encoder(name, MAX_TOKENS)


def _fit_lsa(texts: Sequence[str], width: int) -> LSA:
    return fit_lsa(texts, width)


def _unit_rows(vectors: FloatArray) -> Float16Array:
    """Return the rows at length 1 as float16; a row of zeros stays."""
    length = np.linalg.norm(vectors, axis=1, keepdims=True)
    return (vectors / np.where(length > 0, length, 1)).astype(np.float16)


def _read_cached(file: Path, num_samples: int) -> Float16Array | None:
    """Return the cached vectors, or None where there are none or the file is damaged."""
    try:
        vectors: Float16Array = np.load(file, mmap_mode="r", allow_pickle=False)
    except (OSError, ValueError, EOFError):
        return None
    intact = vectors.ndim == 2 and len(vectors) == num_samples and vectors.dtype == np.float16
    return vectors if intact else None
