"""Finished classifiers as teachers, from each format that they come in."""

from __future__ import annotations

import pickle
from pathlib import Path

import numpy as np
import pytest
from transformers import AutoConfig, AutoModelForSequenceClassification

from fedkd.errors import ModelError
from fedkd.models.bow.config import BagOfWords
from fedkd.models.determinism import fork_rng
from fedkd.teachers.base import TeacherContext, query_teacher
from fedkd.teachers.frozen import FrozenTeacher
from fedkd.training import trainer

from .conftest import LABELS, make, sentences

TEXTS, TRUTH = sentences(60)
HOME = TeacherContext(LABELS)
THEIRS = ("GOOD", "BAD", "FINE")
RENAMED = {name: name.lower() for name in THEIRS}


def test_a_student_of_fedkd_teaches_again(tmp_path: Path) -> None:
    student = make(BagOfWords(epochs=1), TEXTS)
    trainer.fit(student, TEXTS, trainer.hard_label_loss(TRUTH), BagOfWords(epochs=1), seed=0)
    student.save(tmp_path / "student", LABELS)
    answers, _ = query_teacher(FrozenTeacher(name=str(tmp_path / "student")), TEXTS, HOME)
    np.testing.assert_allclose(answers, trainer.predict_proba(student, TEXTS))


def test_a_classifier_of_transformers_is_read_by_its_label_names(
    tiny_bert: str, tmp_path: Path
) -> None:
    config = AutoConfig.from_pretrained(tiny_bert, id2label=dict(enumerate(THEIRS)))
    with fork_rng(1):
        model = AutoModelForSequenceClassification.from_config(config)
    model.save_pretrained(tmp_path)
    for file in Path(tiny_bert).glob("tokenizer*"):
        (tmp_path / file.name).write_bytes(file.read_bytes())
    teacher = FrozenTeacher(name=str(tmp_path), label_map=RENAMED)
    answers, _ = query_teacher(teacher, TEXTS[:5], HOME)
    names, theirs = teacher.predict_raw(TEXTS[:5])
    assert names == THEIRS
    np.testing.assert_allclose(answers, theirs[:, [1, 2, 0]])
    with pytest.raises(ModelError, match="be among the scenario's, bad, fine, good"):
        FrozenTeacher(name=str(tmp_path)).check(TEXTS, HOME)


def test_an_encoder_without_a_head_and_a_pickle_are_refused(tiny_bert: str, tmp_path: Path) -> None:
    with pytest.raises(ModelError, match=r"be a classifier of two labels or more \(its BertModel"):
        FrozenTeacher(name=tiny_bert).check(TEXTS, HOME)
    (tmp_path / "model.pkl").write_bytes(pickle.dumps("anything"))
    with pytest.raises(ModelError, match=r"a pickle can run any code. Try skops\.io\.dump"):
        FrozenTeacher(name=str(tmp_path / "model.pkl")).check(TEXTS, HOME)
    for name in ("model.onnx", "model.skops"):
        with pytest.raises(ModelError, match="be a file that exists"):
            FrozenTeacher(name=str(tmp_path / name)).check(TEXTS, HOME)


@pytest.mark.slow
def test_a_pipeline_of_scikit_learn_answers_alike_as_onnx_and_skops(tmp_path: Path) -> None:
    for package in ("skl2onnx", "onnxruntime", "skops"):
        pytest.importorskip(package)
    from skl2onnx import to_onnx
    from skl2onnx.common.data_types import StringTensorType
    from sklearn.feature_extraction.text import CountVectorizer
    from sklearn.linear_model import LogisticRegression
    from sklearn.pipeline import make_pipeline
    from skops import io

    pipeline = make_pipeline(CountVectorizer(), LogisticRegression())
    pipeline.fit(TEXTS, [LABELS[label].upper() for label in TRUTH])
    kinds = [("text", StringTensorType([None, 1]))]
    for name, options in (("named", {}), ("plain", {id(pipeline): {"zipmap": False}})):
        options |= {CountVectorizer: {"locale": "C"}}  # en_US is not on every machine
        export = to_onnx(pipeline, initial_types=kinds, options=options).SerializeToString()
        (tmp_path / f"{name}.onnx").write_bytes(export)
    io.dump(pipeline, tmp_path / "model.skops")
    own = pipeline.predict_proba(TEXTS)[:, [0, 1, 2]]
    for file, settings in (
        ("named.onnx", {}),
        ("plain.onnx", {"class_names": ("BAD", "FINE", "GOOD")}),
        ("model.skops", {}),
    ):
        teacher = FrozenTeacher(name=str(tmp_path / file), label_map=RENAMED, **settings)
        teacher.check(TEXTS, HOME)
        np.testing.assert_allclose(query_teacher(teacher, TEXTS, HOME)[0], own, atol=1e-5)
    with pytest.raises(ModelError, match="name the 3 outputs of this model"):
        FrozenTeacher(name=str(tmp_path / "plain.onnx"), label_map=RENAMED).check(TEXTS, HOME)
    (tmp_path / "broken.onnx").write_bytes(b"no model")
    with pytest.raises(ModelError, match="be a usable ONNX model"):
        FrozenTeacher(name=str(tmp_path / "broken.onnx")).check(TEXTS, HOME)
