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
import safetensors
from safetensors.numpy import load_file, save_file
from sklearn.decomposition import TruncatedSVD
from sklearn.feature_extraction.text import TfidfVectorizer

from fedkd._utils.arrays import Float16Array, Float64Array, FloatArray
from fedkd._utils.files import write_text
from fedkd.cache.text_embeddings import cached_embeddings
from fedkd.errors import ModelError, Notice, rescope_error_key
from fedkd.models.bow.tfidf import normalized_tfidf
from fedkd.models.coverage.text_loss import measure_text_loss
from fedkd.models.hf.encoder import EncoderModel
from fedkd.models.hf.sentence_encoder import load_sentence_encoder, open_sentence_encoder
from fedkd.topics.data.vocabulary import Vocabulary

WEIGHTS_FILE = "encoder.safetensors"
VOCABULARY_FILE = "encoder-words.txt"
FINGERPRINT_KEY = "encoder_fingerprint"
_LSA = re.compile(r"lsa:(\d+)")


@dataclass(frozen=True)
class LSA:
    """Sublinear TF-IDF followed by truncated SVD (Deerwester et al., JASIS 1990).

    ``idf`` has shape (vocab_size,), and ``components`` has shape (num_components, vocab_size).
    """

    words: tuple[str, ...]
    idf: Float64Array
    components: FloatArray

    def transform(self, texts: Sequence[str]) -> Float64Array:
        """Embed texts, shape (num_docs, num_components). Texts with no known words map to zero."""
        tfidf = Vocabulary(self.words).to_bow([text.lower() for text in texts]).astype(np.float64)
        row = np.repeat(np.arange(len(texts)), np.diff(tfidf.indptr))
        tfidf.data = normalized_tfidf(tfidf.data, self.idf[tfidf.indices], row)
        vectors: Float64Array = tfidf @ self.components.T
        return vectors

    def save(self, folder: Path) -> None:
        """Save the encoder. Components are stored as float32, enough for float16 embeddings."""
        folder.mkdir(parents=True, exist_ok=True)
        arrays = {"idf": self.idf, "components": self.components.astype(np.float32)}
        save_file({k: np.ascontiguousarray(v) for k, v in arrays.items()}, folder / WEIGHTS_FILE)
        write_text(folder / VOCABULARY_FILE, "".join(f"{word}\n" for word in self.words))


def check_num_components(num_components: int, limit: int) -> None:
    """Check that the LSA dimension is below ``limit``, which is min(num_docs, vocab_size)."""
    if not 1 <= num_components < limit:
        raise ModelError(
            "$key is $value, but the LSA dimension must be positive and below the number of public "
            f"documents or distinct words, whichever is smaller ({limit}).",
            key="topics.encoder",
            value=f"lsa:{num_components}",
            hint="Increase `topics.public_fraction`."
            if limit < 2
            else f"Use 'lsa:{min(100, limit - 1)}'.",
        )


def fit_lsa(texts: Sequence[str], num_components: int) -> LSA:
    """Fit LSA on texts of space-separated tokens, using a fixed seed for the SVD."""
    vectorizer = TfidfVectorizer(token_pattern=r"\S+", sublinear_tf=True)
    try:
        tfidf = vectorizer.fit_transform(texts)
    except ValueError as error:
        raise ModelError("Cannot fit LSA because all texts are empty.", key="texts") from error
    check_num_components(num_components, min(tfidf.shape))
    svd = TruncatedSVD(num_components, n_iter=5, random_state=0).fit(tfidf)
    words = tuple(map(str, vectorizer.get_feature_names_out()))
    return LSA(words, np.asarray(vectorizer.idf_, np.float64), np.asarray(svd.components_))


def load_lsa(folder: Path) -> LSA:
    """Load an encoder saved by :meth:`LSA.save`."""
    try:
        arrays = load_file(folder / WEIGHTS_FILE)
        words = tuple((folder / VOCABULARY_FILE).read_text(encoding="utf-8").splitlines())
        idf = arrays["idf"]
        components = arrays["components"]
        if not idf.shape == (len(words),) == components.shape[1:]:
            raise ValueError(f"{len(words)} words, but IDF {idf.shape} and SVD {components.shape}")
    except (OSError, ValueError, KeyError, safetensors.SafetensorError) as error:
        raise ModelError(
            f"Cannot load the LSA encoder from {folder} ({error}).",
            code="invalid_encoder",
            hint="Retrain the student with `fedkd run --fresh`.",
        ) from error
    return LSA(words, idf, components)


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
