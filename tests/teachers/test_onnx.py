"""ONNX teachers with the input and output conventions of different exporters."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import onnx
import pytest
from transformers import BertTokenizer

from fedkd._utils.cache.keys import digest
from fedkd.errors import ModelError
from fedkd.models.teachers.frozen import FrozenTeacher
from tests.errors import raises

TEXTS = ["bad", "so good", "good", "so so bad", "bad"]
EXPECTED = np.array([[0.99, 0.01] if "bad" in text else [0.01, 0.99] for text in TEXTS])
LOGITS = "float[n,2] logits", "logits = Identity(s)"


def save(root: Path, outputs: str, nodes: str, ids: str = "int64[n,t]") -> FrozenTeacher:
    """Save a model in the layout of a Hub repository, with its weights in a separate file."""
    words = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "bad", "good"]
    BertTokenizer({word: index for index, word in enumerate(words)}).save_pretrained(root)
    model = onnx.parser.parse_model(
        f"""<ir_version: 10, opset_import: ["" : 20]>
        g ({ids} input_ids, {ids} attention_mask) => ({outputs}) <int64[1] axes = {{1}}>
        {{ e = Gather(w, input_ids)  s = ReduceSum<keepdims=0>(e, axes)  {nodes} }}"""
    )
    weights = (np.log(99) * np.eye(200, 2, -5)).astype(np.float32)
    model.graph.initializer.append(onnx.numpy_helper.from_array(weights, "w"))
    (file := root / "onnx" / "model.onnx").parent.mkdir()
    onnx.save(model, file, save_as_external_data=True, location="weights")
    return FrozenTeacher(name=str(file))


@pytest.mark.parametrize(
    "graph",
    [
        LOGITS,
        (*LOGITS, "int32[2,9]"),
        ("float[n,2] probs", "probs = Softmax(s)"),
        ("float[n,2] out", "out = Softmax(s)"),
        ("float[n,2] log_probs", "log_probs = LogSoftmax(s)"),
        ("float[n,t,2] e, float[n,2] pooled, float[n,2] logits", f"pooled = Neg(s) {LOGITS[1]}"),
        ("int64[n] y, float[n,2] p", "p = Softmax(s) y = ArgMax<axis=1, keepdims=0>(s)"),
    ],
)
def test_softmax_is_applied_exactly_once(graph, tmp_path):
    np.testing.assert_allclose(save(tmp_path, *graph).predict_raw(TEXTS)[1], EXPECTED, atol=1e-6)


def test_ambiguous_outputs_are_rejected(tmp_path):
    with raises(ModelError, code="not_a_classifier"):
        save(tmp_path, "float[n,2] s, float[n,2] other", "other = Neg(s)").predict_raw(TEXTS)


def test_changed_external_weights_invalidate_cached_results(tmp_path):
    before = digest(teacher := save(tmp_path, *LOGITS))
    teacher.predict_raw(TEXTS)
    file = tmp_path / "onnx" / "weights"
    (-np.fromfile(file, np.float32)).tofile(file)
    assert digest(teacher) != before
    np.testing.assert_allclose(teacher.predict_raw(TEXTS)[1], 1 - EXPECTED, atol=1e-6)
