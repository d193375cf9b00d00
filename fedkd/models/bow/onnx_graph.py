"""TF-IDF featurization as an ONNX graph, so that exported models accept raw text.

Tokenization and hashing use ONNX Runtime's ``com.microsoft`` operators. The graph only lowercases
A to Z, since other letters depend on the locale, so callers must lowercase the texts.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np

from fedkd._utils.arrays import Float32Array, Int32Array
from fedkd._utils.imports import import_optional


def ngram_graph(num_features: int, buckets: Int32Array, idf: Float32Array) -> Any:
    """Build an ONNX model from texts to TF-IDF features, shape (num_texts, len(buckets) + 1)."""
    onnx, parser = import_optional("onnx", "export"), import_optional("onnx.parser", "export")
    column_of_bucket = np.full(num_features, len(buckets), np.int64)
    column_of_bucket[buckets] = np.arange(len(buckets))
    model = parser.parse_model(Path(__file__).with_name("ngrams.onnxtxt").read_text("utf-8"))
    for name, array in (
        ("column_of_bucket", column_of_bucket),
        ("idf", np.append(idf, np.float32(0))),
    ):
        model.graph.initializer.append(onnx.numpy_helper.from_array(array, name))
    return model
