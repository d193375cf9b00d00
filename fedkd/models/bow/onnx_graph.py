"""The features of a bag of words as an ONNX graph, so that other programs need texts alone.

Words are found and hashed by operators that onnxruntime adds to ONNX (``com.microsoft``). The graph
lowers the letters A to Z alone, as others depend on the machine's locale: texts come lower-cased.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from fedkd._utils.arrays import Float32Array, Int32Array
from fedkd._utils.imports import import_optional

# Texts without any known word are rows of zeros. The last column takes whatever is unknown, and
# padding; its idf is 0.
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
  begun = StringConcat (before, space)
  pairs = StringConcat (begun, after)
  nothing = Constant <value_string = ""> ()
  no_word = Equal (words, nothing)
  no_pair = Equal (after, nothing)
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
  places = Shape (column)
  ones = ConstantOfShape <value = float[1] {1}> (places)
  counts = ScatterElements <axis = 1, reduction = "add"> (zeros, column, ones)

  none = Constant <value_float = 0.0> ()
  once = Constant <value_float = 1.0> ()
  present = Greater (counts, none)
  positive = Max (counts, once)
  logarithm = Log (positive)
  sublinear = Add (logarithm, once)
  weighted = Mul (sublinear, idf)
  values = Where (present, weighted, none)
  length = ReduceL2 (values, second)
  least = Constant <value_float = 1e-12> ()
  norm = Max (length, least)
  bags = Div (values, norm)
}
"""


def ngram_graph(num_features: int, buckets: Int32Array, idf: Float32Array) -> Any:
    """Return the ONNX model from texts (rows,) to TF-IDF rows (rows, columns + 1) of unit norm.

    Args:
        num_features: number of hash buckets.
        buckets: those in use, (columns,).
        idf: weight of each, (columns,).
    """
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
