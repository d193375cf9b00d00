"""TF-IDF featurization as an ONNX graph, so that exported models accept raw text.

Tokenization and hashing use ONNX Runtime's ``com.microsoft`` operators. The graph only lowercases
A to Z, so callers must apply :func:`fedkd._utils.text.normalize` to other texts.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import regex

from fedkd._utils.arrays import Float32Array, Int32Array
from fedkd._utils.imports import import_optional
from fedkd._utils.text import TOKEN


def ngram_graph(num_features: int, buckets: Int32Array, idf: Float32Array) -> Any:
    """Build an ONNX model from texts to TF-IDF features, shape (num_texts, len(buckets) + 1)."""
    onnx, parser = import_optional("onnx", "export"), import_optional("onnx.parser", "export")
    column_of_bucket = np.full(num_features, len(buckets), np.int64)
    column_of_bucket[buckets] = np.arange(len(buckets))
    model = parser.parse_model(Path(__file__).with_name("ngrams.onnxtxt").read_text("utf-8"))
    pattern = regex.sub(r"\[.*?\]", lambda match: _code_point_ranges(match[0]), TOKEN.pattern)
    model.graph.node[1].attribute.append(onnx.helper.make_attribute("tokenexp", pattern))
    for name, array in (
        ("column_of_bucket", column_of_bucket),
        ("idf", np.append(idf, np.float32(0))),
    ):
        model.graph.initializer.append(onnx.numpy_helper.from_array(array, name))
    return model


def _code_point_ranges(char_class: str) -> str:
    """Spell out a character class for RE2, whose Unicode properties and version differ."""
    chars = np.arange(0x110000, dtype="<u4").tobytes().decode("utf-32-le", "surrogatepass")
    runs = regex.finditer(f"{char_class}+", chars, regex.V1)
    return "[" + "".join(rf"\x{{{run.start():x}}}-\x{{{run.end() - 1:x}}}" for run in runs) + "]"
