"""Tests of frozen teachers in the fedkd, Transformers, ONNX and skops formats."""

from __future__ import annotations

import pickle
from pathlib import Path

import numpy as np
import pytest
from transformers import AutoConfig, AutoModelForSequenceClassification

from fedkd.errors import ModelError
from fedkd.models.bow.model import BagOfWords
from fedkd.models.determinism import fork_rng
from fedkd.models.hf import loading
from fedkd.models.teachers.base import query_teacher
from fedkd.models.teachers.frozen import FrozenTeacher
from fedkd.models.training import trainer
from tests.errors import raises
from tests.models.conftest import LABELS, make, sentences

TEXTS, Y_TRUE = sentences(60)
TEACHER_CLASSES = ("GOOD", "BAD", "FINE")
LABEL_MAP = {name: name.lower() for name in TEACHER_CLASSES}


def test_saved_student_works_as_frozen_teacher(tmp_path: Path) -> None:
    student = make(BagOfWords(epochs=1), TEXTS)
    trainer.fit(student, TEXTS, trainer.hard_label_loss(Y_TRUE), BagOfWords(epochs=1), seed=0)
    student.save(tmp_path / "student", LABELS)
    predictions, _ = query_teacher(FrozenTeacher(name=str(tmp_path / "student")), TEXTS, LABELS)
    np.testing.assert_allclose(predictions, trainer.predict_proba(student, TEXTS))


def test_frozen_transformers_outputs_are_mapped_by_class_name(
    tiny_bert: str, tmp_path: Path
) -> None:
    config = AutoConfig.from_pretrained(tiny_bert, id2label=dict(enumerate(TEACHER_CLASSES)))
    with fork_rng(1):
        model = AutoModelForSequenceClassification.from_config(config)
    model.save_pretrained(tmp_path)
    for file in Path(tiny_bert).glob("tokenizer*"):
        (tmp_path / file.name).write_bytes(file.read_bytes())
    teacher = FrozenTeacher(name=str(tmp_path), label_map=LABEL_MAP)
    predictions, _ = query_teacher(teacher, TEXTS[:5], LABELS)
    names, raw_probs = teacher.predict_raw(TEXTS[:5])
    assert names == TEACHER_CLASSES
    np.testing.assert_allclose(predictions, raw_probs[:, [1, 2, 0]])
    with raises(ModelError, code="unmapped_classes", value=list(TEACHER_CLASSES)):
        FrozenTeacher(name=str(tmp_path)).check(TEXTS, LABELS)


def test_model_larger_than_memory_is_rejected(tiny_bert: str, monkeypatch) -> None:
    folder = Path(tiny_bert)
    size = (folder / "model.safetensors").stat().st_size
    monkeypatch.setattr(loading, "memory_limit", lambda: 0.8 * size)
    with raises(ModelError, code="insufficient_memory"):
        loading.load_model("AutoModel", folder, tiny_bert, AutoConfig.from_pretrained(folder))


def test_frozen_teacher_rejects_headless_model_pickle_and_missing_file(
    tiny_bert: str, tmp_path: Path
) -> None:
    with raises(ModelError, key="teacher.name", code="not_a_classifier"):
        FrozenTeacher(name=tiny_bert).check(TEXTS, LABELS)
    (tmp_path / "model.pkl").write_bytes(pickle.dumps("anything"))
    with raises(ModelError, key="teacher.name", code="unsupported_format"):
        FrozenTeacher(name=str(tmp_path / "model.pkl")).check(TEXTS, LABELS)
    for name in ("model.onnx", "model.skops"):
        with raises(ModelError, key="teacher.name", code="missing_file"):
            FrozenTeacher(name=str(tmp_path / name)).check(TEXTS, LABELS)


@pytest.mark.slow
def test_onnx_and_skops_teachers_match_sklearn_pipeline(tmp_path: Path) -> None:
    for package in ("skl2onnx", "onnxruntime", "skops"):
        pytest.importorskip(package)
    from skl2onnx import to_onnx
    from skl2onnx.common.data_types import StringTensorType
    from sklearn.feature_extraction.text import CountVectorizer
    from sklearn.linear_model import LogisticRegression
    from sklearn.pipeline import make_pipeline
    from skops import io

    pipeline = make_pipeline(CountVectorizer(), LogisticRegression())
    pipeline.fit(TEXTS, [LABELS[label].upper() for label in Y_TRUE])
    input_types = [("text", StringTensorType([None, 1]))]
    for name, options in (("named", {}), ("plain", {id(pipeline): {"zipmap": False}})):
        options |= {CountVectorizer: {"locale": "C"}}  # en_US is not on every machine
        export = to_onnx(pipeline, initial_types=input_types, options=options).SerializeToString()
        (tmp_path / f"{name}.onnx").write_bytes(export)
    io.dump(pipeline, tmp_path / "model.skops")
    expected = pipeline.predict_proba(TEXTS)[:, [0, 1, 2]]
    for file, settings in (
        ("named.onnx", {}),
        ("plain.onnx", {"class_names": ("BAD", "FINE", "GOOD")}),
        ("model.skops", {}),
    ):
        teacher = FrozenTeacher(name=str(tmp_path / file), label_map=LABEL_MAP, **settings)
        teacher.check(TEXTS, LABELS)
        np.testing.assert_allclose(query_teacher(teacher, TEXTS, LABELS)[0], expected, atol=1e-5)
    with raises(ModelError, key="teacher.class_names"):
        FrozenTeacher(name=str(tmp_path / "plain.onnx"), label_map=LABEL_MAP).check(TEXTS, LABELS)
    (tmp_path / "broken.onnx").write_bytes(b"no model")
    with raises(ModelError, key="teacher.name", value="broken.onnx"):
        FrozenTeacher(name=str(tmp_path / "broken.onnx")).check(TEXTS, LABELS)


def test_onnx_out_of_memory_names_the_setting(tmp_path: Path) -> None:
    pytest.importorskip("onnxruntime")
    model = pytest.importorskip("onnx.parser").parse_model(
        """<ir_version: 8, opset_import: ["" : 17]>
        huge (string[N, 1] text) => (float[N, M] out) <int64[2] shape = {1, 1000000000000000}> {
            vectors = Cast <to = 1> (text)
            out = Expand(vectors, shape)
        }"""
    )
    (file := tmp_path / "huge.onnx").write_bytes(model.SerializeToString())
    with raises(ModelError, code="out_of_memory", key="teacher.batch_size"):
        FrozenTeacher(name=str(file)).predict_raw(["1"])
