"""Models that people have, from the Hugging Face hub; skipped where it cannot be reached."""

from __future__ import annotations

import pytest
import torch

from fedkd.errors import ModelError
from fedkd.methods.base import cross_entropy
from fedkd.models.hf.encoder import EncoderModel
from fedkd.teachers.base import TeacherContext, query_teacher
from fedkd.teachers.frozen import FrozenTeacher
from fedkd.teachers.prompt import CausalLMTeacher
from fedkd.training import trainer
from tests.hub import MINILM, SMOLLM2, SST2, from_hub

PLEASED = [
    *("I loved every minute", "What a wonderful trip", "Excellent, would buy it again"),
    *("The best meal in years", "So kind and helpful", "We laughed all evening"),
]
ANNOYED = [
    *("I hated every minute", "What a terrible trip", "Rubbish, I want my money back"),
    *("The worst meal in years", "So rude and slow", "We were bored all evening"),
]
UNSEEN = ["superb, a delight", "thrilled with this", "awful and broken", "disgusting, avoid"]
LABELS = ("good", "bad")

pytestmark = pytest.mark.slow


def test_a_student_on_minilm_understands_words_that_no_target_was_about() -> None:
    model = EncoderModel(name=from_hub(MINILM), max_steps=100)
    texts = [*PLEASED, *ANNOYED]
    targets = torch.tensor([[0.9, 0.1]] * len(PLEASED) + [[0.1, 0.9]] * len(ANNOYED))
    student = model.build(2, seed=0, public_texts=texts, fit_texts=texts)
    trainer.fit(student, texts, lambda z, rows: cross_entropy(z, targets[rows]), model, seed=0)
    assert trainer.predict_proba(student, UNSEEN).argmax(axis=1).tolist() == [0, 0, 1, 1]


def test_a_finished_classifier_teaches_once_its_labels_have_our_names() -> None:
    name, home = from_hub(SST2), TeacherContext(LABELS)
    with pytest.raises(ModelError, match=r"\['NEGATIVE', 'POSITIVE'\] to be among .*good, bad"):
        query_teacher(FrozenTeacher(name=name), UNSEEN, home)
    teacher = FrozenTeacher(name=name, label_map={"POSITIVE": "good", "NEGATIVE": "bad"})
    assert query_teacher(teacher, UNSEEN, home)[0].argmax(axis=1).tolist() == [0, 0, 1, 1]


def test_a_small_language_model_learns_the_labels_from_private_examples() -> None:
    pairs = zip(PLEASED, ANNOYED, strict=True)
    examples = tuple((text, label) for pair in pairs for label, text in enumerate(pair))
    teacher = CausalLMTeacher(
        name=from_hub(SMOLLM2),
        verbalizer={"good": "positive", "bad": "negative"},
        template="Review: {text}\nSentiment:",
        instruction="",
    )
    answers, _ = query_teacher(teacher, UNSEEN, TeacherContext(LABELS, examples))
    assert answers.argmax(axis=1).tolist() == [0, 0, 1, 1]
