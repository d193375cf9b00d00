"""Latent semantic analysis of texts, kept in a model's folder without a pickle."""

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
from fedkd.errors import ModelError, expected
from fedkd.models.bow.tfidf import normalized_tfidf
from fedkd.topics.data.vocabulary import Vocabulary

WEIGHTS_FILE, VOCABULARY_FILE = "encoder.safetensors", "encoder-words.txt"


@dataclass(frozen=True)
class LSA:
    """TF-IDF with 1 + log counts, then a truncated SVD (Deerwester et al., JASIS 1990).

    ``words`` in the order of the columns, ``idf`` (words,) float64, ``components`` (width, words).
    """

    words: tuple[str, ...]
    idf: Float64Array
    components: FloatArray

    def transform(self, texts: Sequence[str]) -> Float64Array:
        """Return (texts, width) float64, zero for a text without a known word."""
        rows = Vocabulary(self.words).to_bow([text.lower() for text in texts]).astype(np.float64)
        row = np.repeat(np.arange(len(texts)), np.diff(rows.indptr))
        rows.data = normalized_tfidf(rows.data, self.idf[rows.indices], row)
        vectors: Float64Array = rows @ self.components.T
        return vectors

    def save(self, folder: Path) -> None:
        """Write it into a model's folder, the components as float32: embeddings are float16."""
        folder.mkdir(parents=True, exist_ok=True)
        numbers = {"idf": self.idf, "components": self.components.astype(np.float32)}
        save_file({k: np.ascontiguousarray(v) for k, v in numbers.items()}, folder / WEIGHTS_FILE)
        write_text(folder / VOCABULARY_FILE, "".join(f"{word}\n" for word in self.words))


def check_num_components(num_components: int, limit: int) -> None:
    """Raise :class:`ModelError` unless ``num_components`` is below ``limit``, the words and texts to fit."""
    if not 1 <= num_components < limit:
        remedy = (
            "a larger topics.public_fraction"
            if limit < 2
            else f"encoder = 'lsa:{min(100, limit - 1)}'"
        )
        raise ModelError(
            expected(
                "topics.encoder",
                f"lsa:{num_components}",
                f"be 1 wide at least, and less than the words and documents to fit on, {limit}",
                remedy,
            )
        )


def fit_lsa(texts: Sequence[str], num_components: int) -> LSA:
    """Fit the analysis on texts, words with blanks between them; the SVD's seed is fixed.

    Raises :class:`ModelError` for texts without words, or fewer words or texts than ``num_components``.
    """
    # Texts are words parted by blanks, so every run of other characters is a word.
    vectorizer = TfidfVectorizer(token_pattern=r"\S+", sublinear_tf=True)
    try:
        weighted = vectorizer.fit_transform(texts)
    except ValueError as error:
        raise ModelError(
            expected("texts to fit on", len(texts), "hold words", "texts that are not empty")
        ) from error
    check_num_components(num_components, min(weighted.shape))
    svd = TruncatedSVD(num_components, n_iter=5, random_state=0).fit(weighted)
    words = tuple(map(str, vectorizer.get_feature_names_out()))
    return LSA(words, np.asarray(vectorizer.idf_, np.float64), np.asarray(svd.components_))


def load_lsa(folder: Path) -> LSA:
    """Return what :meth:`Lsa.save` wrote; raises :class:`ModelError` where it is incomplete."""
    try:
        numbers = load_file(folder / WEIGHTS_FILE)
        words = tuple((folder / VOCABULARY_FILE).read_text(encoding="utf-8").splitlines())
        idf, components = numbers["idf"], numbers["components"]
        if not idf.shape == (len(words),) == components.shape[1:]:
            raise ValueError(f"{len(words)} words, {idf.shape}, {components.shape}")
    except (OSError, ValueError, KeyError, safetensors.SafetensorError) as error:
        raise ModelError(
            expected(
                WEIGHTS_FILE,
                str(folder),
                f"hold the fitted encoder ({error})",
                "making the student anew with fedkd run --fresh",
            )
        ) from error
    return LSA(words, idf, components)
