"""TF-IDF featurization as an ONNX graph, so that exported models accept raw text.

Tokenization and hashing use ONNX Runtime's ``com.microsoft`` operators. The graph only lowercases
A to Z, since other letters depend on the locale, so callers must lowercase the texts.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from fedkd._utils.arrays import Float32Array, Int32Array
from fedkd._utils.imports import import_optional

# Unknown n-grams and padding map to an extra last column whose IDF weight is 0.
_GRAPH = r"""
<ir_version: 10, opset_import: ["" : 20, "com.microsoft" : 1]>
ngrams (string[rows] text) => (float[rows, columns] bags)
{
  lower = StringNormalizer <case_change_action = "LOWER", locale = "C"> (text)
  words = com.microsoft.Tokenizer <
    mark = 0, mincharnum = 1, pad_value = "", tokenexp = "[\\p{L}\\p{N}_][\\p{L}\\p{N}_]+"
  > (lower)
  first = Constant <value = int64[1] {0}> ()
  second = Constant <value = int64[1] {1}> ()
  last = Constant <value = int64[1] {-1}> ()
  end = Constant <value = int64[1] {9223372036854775807}> ()
  before = Slice (words, first, last, second)
  after = Slice (words, second, end, second)
  space = Constant <value_string = " "> ()
  prefixes = StringConcat (before, space)
  pairs = StringConcat (prefixes, after)
  pad_token = Constant <value_string = ""> ()
  no_word = Equal (words, pad_token)
  no_pair = Equal (after, pad_token)
  ngrams = Concat <axis = 1> (words, pairs)
  padding = Concat <axis = 1> (no_word, no_pair)

  hashed = com.microsoft.MurmurHash3 <positive = 0> (ngrams)
  signed = Cast <to = 7> (hashed)
  size = Abs (signed)
  buckets = Size (column_of_bucket)
  bucket = Mod (size, buckets)
  known = Gather (column_of_bucket, bucket)
  columns = Shape (idf)
  unknown = Sub (columns, second)
  column = Where (padding, unknown, known)

  rows = Shape (text)
  shape = Concat <axis = 0> (rows, columns)
  zeros = ConstantOfShape <value = float[1] {0}> (shape)
  ngram_shape = Shape (column)
  ones = ConstantOfShape <value = float[1] {1}> (ngram_shape)
  counts = ScatterElements <axis = 1, reduction = "add"> (zeros, column, ones)

  zero = Constant <value_float = 0.0> ()
  one = Constant <value_float = 1.0> ()
  present = Greater (counts, zero)
  positive = Max (counts, one)
  logarithm = Log (positive)
  sublinear = Add (logarithm, one)
  weighted = Mul (sublinear, idf)
  values = Where (present, weighted, zero)
  length = ReduceL2 (values, second)
  min_norm = Constant <value_float = 1e-12> ()
  norm = Max (length, min_norm)
  bags = Div (values, norm)
}
"""


def ngram_graph(num_features: int, buckets: Int32Array, idf: Float32Array) -> Any:
    """Build an ONNX model from texts to TF-IDF features, shape (num_texts, len(buckets) + 1)."""
    onnx, parser = import_optional("onnx", "export"), import_optional("onnx.parser", "export")
    column_of_bucket = np.full(num_features, len(buckets), np.int64)
    column_of_bucket[buckets] = np.arange(len(buckets))
    model = parser.parse_model(_GRAPH)
    for name, array in (
        ("column_of_bucket", column_of_bucket),
        ("idf", np.append(idf, np.float32(0))),
    ):
        model.graph.initializer.append(onnx.numpy_helper.from_array(array, name))
    return model
