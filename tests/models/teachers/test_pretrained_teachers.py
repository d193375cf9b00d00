"""Tests of class mapping and callable teachers."""

import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from fedkd._utils.arrays import Float64Array
from fedkd.cache.keys import digest
from fedkd.errors import ModelError, PolicyError, ScenarioError
from fedkd.federation.privacy.config import PrivacyPolicy
from fedkd.federation.privacy.policy import check_teacher
from fedkd.models import parse_model, parse_teacher
from fedkd.models.spec import ModelSpec
from fedkd.models.teachers.base import (
    PretrainedTeacher,
    query_teacher,
)
from fedkd.models.teachers.callable import CallableTeacher
from fedkd.models.teachers.class_names import match_classes
from tests.errors import raises

LABELS = ("bad", "good")


class Stub(PretrainedTeacher):
    """A teacher that returns the same prediction for every text."""

    model: str = "stub"
    names: tuple[str, ...] | None
    raw_probs: tuple[float, ...]

    def predict_raw(self, texts: Sequence[str]) -> tuple[Sequence[str] | None, Float64Array]:
        return self.names, np.tile(self.raw_probs, (len(texts), 1))


@pytest.mark.parametrize(
    ("names", "raw_probs", "settings", "probs", "mapped_mass"),
    [
        (("good", "bad"), (0.9, 0.1), {}, (0.1, 0.9), 1.0),
        (("POS", "bad"), (0.9, 0.1), {"label_map": {"POS": "good"}}, (0.1, 0.9), 1.0),
        (
            ("great", "good", "bad"),
            (0.5, 0.3, 0.2),
            {"label_map": {"great": "good"}},
            (0.2, 0.8),
            1.0,
        ),
        (("good", "so-so", "bad"), (0.3, 0.5, 0.2), {"on_unmapped": "drop"}, (0.4, 0.6), 0.5),
        (("good", "so-so"), (0.0, 1.0), {"on_unmapped": "drop"}, (0.0, 0.0), 0.0),
        (("good", " GOOD", "bad"), (0.5, 0.3, 0.2), {}, (0.2, 0.8), 1.0),
        (None, (0.9, 0.1), {"class_names": ("good", "bad")}, (0.1, 0.9), 1.0),
        (("0", "1"), (0.9, 0.1), {"class_names": ("good", "bad")}, (0.1, 0.9), 1.0),
    ],
    ids=[
        "reordered",
        "renamed",
        "merged",
        "dropped",
        "zero mass",
        "spelled",
        "unnamed",
        "names overridden",
    ],
)
def test_teacher_classes_are_mapped_by_name(
    names: Any, raw_probs: Any, settings: dict[str, Any], probs: Any, mapped_mass: float
) -> None:
    predictions, mass = query_teacher(
        Stub(names=names, raw_probs=raw_probs, **settings), ["any"], LABELS
    )
    np.testing.assert_allclose(predictions, [probs])
    assert mass == pytest.approx([mapped_mass])


@pytest.mark.parametrize(
    ("names", "settings", "fields"),
    [
        (("LABEL_0", "LABEL_1"), {}, {"code": "unmapped_classes", "value": ["LABEL_0", "LABEL_1"]}),
        (("good", "fine"), {}, {"code": "unmapped_classes", "value": ["fine"]}),
        (("great", "awful"), {"on_unmapped": "drop"}, {"code": "unmapped_classes"}),
        (
            ("good", "bad"),
            {"label_map": {"goood": "bad"}},
            {"key": "teacher.label_map", "value": "goood", "suggestion": "good"},
        ),
        (("good", "bad"), {"class_names": ("good",)}, {"key": "teacher.class_names"}),
        (None, {}, {"key": "teacher.class_names"}),
        (("good", "bad"), {"class_names": ("bad", "good")}, {"code": "contradicting_classes"}),
    ],
)
def test_unmatched_teacher_class_names_are_rejected(
    names: Any, settings: dict[str, Any], fields: dict[str, Any]
) -> None:
    with raises(ModelError, **fields):
        query_teacher(Stub(names=names, raw_probs=(0.9, 0.1), **settings), ["any"], LABELS)


@pytest.mark.parametrize("raw_probs", [(2.0, 1.0), (-0.1, 1.1), (np.nan, 1.0)])
def test_query_teacher_rejects_invalid_probabilities(raw_probs: tuple[float, ...]) -> None:
    with raises(ModelError, key="teacher"):
        query_teacher(Stub(names=LABELS, raw_probs=raw_probs), ["any"], LABELS)


@pytest.mark.usefixtures("hard_labels")
def test_pretrained_teacher_is_rejected_as_student_and_for_dp_training() -> None:
    table = ModelSpec(model="callable", function="a:b", epochs=3)
    assert parse_teacher(table, "teacher") == CallableTeacher(function="a:b")
    with raises(ScenarioError, key="student.model", value="callable"):
        parse_model(table, "student")
    for mechanism in ("dp-sgd", "pate"):
        policy = PrivacyPolicy(mechanism={"name": mechanism}, epsilon=3)
        with raises(PolicyError, key="mechanism", value=mechanism):
            check_teacher(policy, table)
    policy = PrivacyPolicy(mechanism={"name": "hard-labels"})
    check_teacher(policy, table)


def test_check_rejects_a_teacher_without_predictions() -> None:
    with raises(ModelError, code="no_predictions"):
        Stub(names=LABELS, raw_probs=(0, 0)).check(["any"], LABELS)


def test_callable_teacher_imports_function_and_hashes_its_source(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    code = (
        "def predict(texts):\n"
        "    return [{'good': len(t) / 10, 'bad': 1 - len(t) / 10} for t in texts]"
    )
    (tmp_path / "user_teacher.py").write_text(code, encoding="utf-8")
    monkeypatch.syspath_prepend(tmp_path)
    teacher = CallableTeacher(function="user_teacher:predict")
    assert query_teacher(teacher, ["four", ""], LABELS)[0].tolist() == [[0.6, 0.4], [1, 0]]
    before = digest(teacher)
    (tmp_path / "user_teacher.py").write_text(code + "\n", encoding="utf-8")
    assert digest(teacher) != before
    del sys.modules["user_teacher"]
    for name in ("no_such_module:predict", "user_teacher:missing"):
        with raises(ModelError, key="teacher.function", value=name):
            CallableTeacher(function=name).check(["a"], LABELS)


def test_transformers_pipeline_gives_the_probability_of_every_class(tmp_path, monkeypatch):
    from transformers import pipeline

    from tests.tiny_bert import write_tiny_bert

    texts = ["a good film", "a bad film"]
    classifier = pipeline("text-classification", str(write_tiny_bert(tmp_path, texts)))
    classifier.model.config.id2label = {0: "good", 1: "bad"}
    monkeypatch.setattr(sys.modules[__name__], "classifier", classifier, raising=False)
    probs, _ = query_teacher(CallableTeacher(function=f"{__name__}:classifier"), texts, LABELS)
    logits = classifier.model(**classifier.tokenizer(texts, return_tensors="pt")).logits
    np.testing.assert_allclose(probs, logits.softmax(dim=1).detach()[:, [1, 0]], atol=1e-6)


def test_placeholder_names_match_only_the_same_integer_labels() -> None:
    names = ["LABEL_0", "LABEL_1"]
    assert match_classes(names, ["1", "0"], {}).tolist() == [[0, 1], [1, 0]]
    with raises(ModelError, code="unmapped_classes"):
        match_classes(names, ["1", "2"], {}, drop=True)
    assert match_classes(names, ["1", "2"], {"LABEL_0": "1", "LABEL_1": "2"}).trace() == 2
