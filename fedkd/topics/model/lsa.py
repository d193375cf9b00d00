"""Latent semantic analysis (LSA) text encoder, serialized without pickle."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import safetensors
from safetensors.numpy import load_file, save_file
from sklearn.decomposition import TruncatedSVD
from sklearn.feature_extraction.text import TfidfVectorizer

from fedkd._utils.arrays import Float64Array, FloatArray
from fedkd._utils.files import write_text
from fedkd.errors import ModelError
from fedkd.models.bow.tfidf import normalized_tfidf
from fedkd.topics.data.vocabulary import Vocabulary

WEIGHTS_FILE = "encoder.safetensors"
VOCABULARY_FILE = "encoder-words.txt"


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
