"""Tests with real Hugging Face models, skipped if the Hub is unreachable."""

from pathlib import Path

import pytest
import torch

from fedkd.errors import ModelError
from fedkd.methods.base import cross_entropy
from fedkd.models.hf.encoder import EncoderModel
from fedkd.models.teachers.base import query_teacher
from fedkd.models.teachers.callable import CallableTeacher
from fedkd.models.teachers.frozen import FrozenTeacher
from fedkd.models.training import trainer
from tests.errors import raises
from tests.hub import MINILM, SMOLLM2, SST2, from_hub

POSITIVE = [
    *("I loved every minute", "What a wonderful trip", "Excellent, would buy it again"),
    *("The best meal in years", "So kind and helpful", "We laughed all evening"),
]
NEGATIVE = [
    *("I hated every minute", "What a terrible trip", "Rubbish, I want my money back"),
    *("The worst meal in years", "So rude and slow", "We were bored all evening"),
]
UNSEEN = ["superb, a delight", "thrilled with this", "awful and broken", "disgusting, avoid"]
LABELS = ("good", "bad")

pytestmark = pytest.mark.slow


def test_minilm_student_generalizes_to_unseen_words() -> None:
    model = EncoderModel(name=from_hub(MINILM), max_steps=100)
    texts = [*POSITIVE, *NEGATIVE]
    targets = torch.tensor([[0.9, 0.1]] * len(POSITIVE) + [[0.1, 0.9]] * len(NEGATIVE))
    student = model.build(2, seed=0, public_inputs=texts, fit_inputs=texts)
    trainer.fit(
        student, texts, lambda z, indices: cross_entropy(z, targets[indices]), model, seed=0
    )
    assert trainer.predict_proba(student, UNSEEN).argmax(axis=1).tolist() == [0, 0, 1, 1]


def test_sst2_teacher_predicts_sentiment_with_label_map() -> None:
    name = from_hub(SST2)
    with raises(ModelError, code="unmapped_classes", value=["NEGATIVE", "POSITIVE"]):
        query_teacher(FrozenTeacher(name=name), UNSEEN, LABELS)
    teacher = FrozenTeacher(name=name, label_map={"POSITIVE": "good", "NEGATIVE": "bad"})
    assert query_teacher(teacher, UNSEEN, LABELS)[0].argmax(axis=1).tolist() == [0, 0, 1, 1]


def test_language_model_example_predicts_sentiment(monkeypatch) -> None:
    monkeypatch.syspath_prepend(Path(__file__).parents[2] / "examples")
    from_hub(SMOLLM2)
    teacher = CallableTeacher(
        function="language_model_teacher:predict",
        label_map={"positive": "good", "negative": "bad"},
    )
    predictions, _ = query_teacher(teacher, UNSEEN, LABELS)
    assert predictions.argmax(axis=1).tolist() == [0, 0, 1, 1]
