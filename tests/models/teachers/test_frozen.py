"""Tests of frozen teachers in the fedkd and Transformers formats."""

import pickle
from pathlib import Path

import numpy as np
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
        FrozenTeacher(name=str(tmp_path)).check(TEXTS, ["yes", "no"])


def test_model_larger_than_memory_is_rejected(tiny_bert: str, monkeypatch) -> None:
    folder = Path(tiny_bert)
    size = (folder / "model.safetensors").stat().st_size
    monkeypatch.setattr(loading, "memory_limit", lambda: 0.8 * size)
    with raises(ModelError, code="insufficient_memory"):
        loading.load_model("AutoModel", folder, tiny_bert, AutoConfig.from_pretrained(folder))


def test_frozen_teacher_rejects_headless_model_pickle_and_missing_directory(
    tiny_bert: str, tmp_path: Path
) -> None:
    with raises(ModelError, key="teacher.name", code="not_a_classifier"):
        FrozenTeacher(name=tiny_bert).check(TEXTS, LABELS)
    (tmp_path / "model.pkl").write_bytes(pickle.dumps("anything"))
    with raises(ModelError, key="teacher.name", code="unsupported_format"):
        FrozenTeacher(name=str(tmp_path / "model.pkl")).check(TEXTS, LABELS)
    with raises(ModelError, code="missing_directory"):
        FrozenTeacher(name=str(tmp_path / "missing")).check(TEXTS, LABELS)
