"""Tests of class mapping, predictions-file teachers and callable teachers."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.csv as pc
import pyarrow.parquet as pq
import pytest

from fedkd._utils.arrays import Float64Array
from fedkd._utils.cache.keys import digest
from fedkd.data.types.storage import fingerprint
from fedkd.errors import ModelError, PolicyError, ScenarioError
from fedkd.federation.privacy.config import PrivacyPolicy
from fedkd.federation.privacy.policy import check_teacher
from fedkd.models import parse_model, parse_teacher
from fedkd.models.spec import ModelSpec
from fedkd.models.teachers.base import (
    PretrainedTeacher,
    parse_predictions,
    query_teacher,
)
from fedkd.models.teachers.callable import CallableTeacher
from fedkd.models.teachers.predictions_file import PredictionsFileTeacher
from tests.errors import raises

LABELS = ("bad", "good")
TEXTS = ["a fine day", 'she said, "no"', "NA", "über\nzwei Zeilen"]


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
        (None, (0.9, 0.1), {"class_names": ("good", "bad")}, (0.1, 0.9), 1.0),
        (("0", "1"), (0.9, 0.1), {"class_names": ("good", "bad")}, (0.1, 0.9), 1.0),
    ],
    ids=["reordered", "renamed", "merged", "dropped", "zero mass", "unnamed", "names overridden"],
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
        (("Good", "Bad"), {}, {"code": "unmapped_classes", "value": ["Good", "Bad"]}),
        (("great", "awful"), {"on_unmapped": "drop"}, {"code": "unmapped_classes"}),
        (
            ("good", "bad"),
            {"label_map": {"goood": "bad"}},
            {"key": "teacher.label_map", "value": "goood", "suggestion": "good"},
        ),
        (("good", "bad"), {"class_names": ("good",)}, {"key": "teacher.class_names"}),
        (None, {}, {"key": "teacher.class_names"}),
    ],
)
def test_unmatched_teacher_class_names_are_rejected(
    names: Any, settings: dict[str, Any], fields: dict[str, Any]
) -> None:
    with raises(ModelError, **fields):
        query_teacher(Stub(names=names, raw_probs=(0.9, 0.1), **settings), ["any"], LABELS)


@pytest.mark.parametrize("raw_probs", [(2.0, 1.0), (-0.1, 1.1), (np.nan, 1.0)])
def test_query_teacher_rejects_invalid_probabilities(raw_probs: tuple[float, ...]) -> None:
    with raises(ModelError, code="invalid_predictions"):
        query_teacher(Stub(names=LABELS, raw_probs=raw_probs), ["any"], LABELS)


@pytest.mark.usefixtures("hard_labels")
def test_pretrained_teacher_is_rejected_as_student_and_for_dp_training() -> None:
    table = ModelSpec(model="predictions", path="a.csv", epochs=3)
    assert parse_teacher(table, "teacher") == PredictionsFileTeacher(path="a.csv")
    with raises(ScenarioError, key="student.model", value="predictions"):
        parse_model(table, "student")
    for mechanism in ("dp-sgd", "pate"):
        policy = PrivacyPolicy(mechanism={"name": mechanism}, epsilon=3)
        with raises(PolicyError, key="mechanism", value=mechanism):
            check_teacher(policy, table)
    policy = PrivacyPolicy(mechanism={"name": "hard-labels"})
    check_teacher(policy, table)


def write(file: Path, columns: dict[str, Any]) -> PredictionsFileTeacher:
    """Write columns in the format given by the file extension; return a teacher for the file."""
    if file.suffix == ".npz":
        keys = {k: np.array(v) for k, v in columns.items() if k in ("text", "id")}
        labels = [name for name in columns if name not in keys]
        probs = np.array([columns[name] for name in labels], np.float64).T
        np.savez(file, labels=np.array(labels), probs=probs, **keys)
    elif file.suffix == ".csv":
        pc.write_csv(pa.table(columns), file)
    else:
        pq.write_table(pa.table(columns), file)
    return PredictionsFileTeacher(path=str(file))


@pytest.mark.parametrize("suffix", [".csv", ".parquet", ".npz"])
def test_predictions_file_matches_by_text_and_abstains_on_missing_texts(
    suffix: str, tmp_path: Path
) -> None:
    order = [3, 0, 2]
    good = [0.1, 0.6, 0.9]
    columns = {"text": [TEXTS[row] for row in order], "good": good, "bad": [1 - g for g in good]}
    teacher = write(tmp_path / f"predictions{suffix}", columns)
    teacher.check(TEXTS, LABELS)
    predictions, mapped_mass = query_teacher(teacher, TEXTS, LABELS)
    np.testing.assert_allclose(predictions[:, 1], [0.6, 0, 0.9, 0.1])
    np.testing.assert_allclose(mapped_mass, [1, 0, 1, 1])


@pytest.mark.parametrize(
    ("values", "columns", "rows"),
    [
        ("probabilities", {"good": [0.7, None], "bad": [None, None]}, [(0.3, 0.7), (0, 0)]),
        ("log-probabilities", {"good": [np.log(0.7)], "bad": [None]}, [(0.3, 0.7)]),
        ("logits", {"good": [np.log(3.0), None], "bad": [0.0, None]}, [(0.25, 0.75), (0, 0)]),
    ],
)
def test_predictions_file_assigns_remaining_mass_to_missing_classes(
    values: str, columns: dict[str, Any], rows: list[tuple[float, float]], tmp_path: Path
) -> None:
    floats = {name: pa.array(column, pa.float64()) for name, column in columns.items()}
    file = write(tmp_path / "a.parquet", {"text": TEXTS[: len(rows)]} | floats)
    teacher = file.model_copy(update={"output_type": values})
    np.testing.assert_allclose(query_teacher(teacher, TEXTS[: len(rows)], LABELS)[0], rows)


def test_predictions_file_accepts_duplicates_and_surrounding_whitespace(tmp_path: Path) -> None:
    texts = [f" {TEXTS[0]}", f"{TEXTS[0]}\n", TEXTS[1]]
    teacher = write(tmp_path / "a.csv", {"text": texts, "good": [1.0, 1.0, 0.0], "bad": [0, 0, 1]})
    assert query_teacher(teacher, TEXTS[:2], LABELS)[0].tolist() == [[0, 1], [1, 0]]


def test_predictions_file_with_ids_requires_matching_transfer_hash(tmp_path: Path) -> None:
    teacher = write(tmp_path / "a.csv", {"id": [2, 0], "good": [1.0, 0.0], "bad": [0.0, 1.0]})
    with raises(ModelError, key="teacher.transfer_hash", mentions=fingerprint(TEXTS)[:12]):
        teacher.check(TEXTS, LABELS)
    with_hash = teacher.model_copy(update={"transfer_hash": fingerprint(TEXTS)[:12]})
    with_hash.check(TEXTS, LABELS)
    assert query_teacher(with_hash, TEXTS, LABELS)[0].tolist() == [[1, 0], [0, 0], [0, 1], [0, 0]]
    assert not query_teacher(with_hash, TEXTS[::-1], LABELS)[0].any()


@pytest.mark.parametrize(
    ("columns", "fields"),
    [
        ({"text": ["a", "a"], "good": [1, 0], "bad": [0, 1]}, {"code": "conflicting_rows"}),
        ({"text": ["a"], "good": [0.9], "bad": [0.9]}, {"code": "invalid_predictions"}),
        ({"text": ["a"], "good": [0.2], "bad": [0.2]}, {"code": "invalid_predictions"}),
        ({"text": ["a"], "good": [1.5], "bad": [-0.5]}, {"code": "invalid_predictions"}),
        ({"text": ["a"], "good": ["much"], "bad": [0]}, {"key": "teacher.path", "value": "a.csv"}),
        ({"title": ["a"], "good": [1], "bad": [0]}, {"key": "teacher.path", "value": "a.csv"}),
        ({"text": ["other"], "good": [1], "bad": [0]}, {"code": "no_predictions"}),
    ],
    ids=["conflict", "sum > 1", "sum < 1", "negative", "non-numeric", "no key", "no match"],
)
def test_check_rejects_invalid_predictions_file(
    columns: dict[str, Any], fields: dict[str, str], tmp_path: Path
) -> None:
    with raises(ModelError, **fields):
        write(tmp_path / "a.csv", columns).check(["a"], LABELS)


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("a.csv", "text,a,b,c\n007,0.97,0.01,0.01"),
        ("a.csv", ",Unnamed: 0,text,a,b,c\n5,5,007,0.97,0.01,0.01"),
        ("a.CSV", "\ufefftext;a;b;c\n007;0,97;0,01;0,01"),
        ("a.jsonl", '{"text": "007", "a": 0.97, "b": 0.01, "c": 0.01}'),
    ],
)
def test_rounded_predictions_are_normalized(name: str, content: str, tmp_path: Path) -> None:
    (tmp_path / name).write_text(content)
    teacher = PredictionsFileTeacher(path=str(tmp_path / name))
    probs = teacher.predict_proba(["007"], ("a", "b", "c"))
    np.testing.assert_allclose(probs, [[97 / 99, 1 / 99, 1 / 99]])


@pytest.mark.parametrize("rows", ["good,good\na,0,1", "good,bad\na,0,1,0", "good,bad"])
def test_malformed_predictions_table_is_rejected(rows: str, tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text(f"text,{rows}")
    with raises(ModelError, key="teacher.path"):
        PredictionsFileTeacher(path=str(tmp_path / "a.csv")).check(["a"], LABELS)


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
    assert parse_predictions([{"a": 1}, {"b": 1}])[0] == ("a", "b")
    before = digest(teacher)
    (tmp_path / "user_teacher.py").write_text(code + "\n", encoding="utf-8")
    assert digest(teacher) != before
    del sys.modules["user_teacher"]
    for name in ("no_such_module:predict", "user_teacher:missing"):
        with raises(ModelError, key="teacher.function", value=name):
            CallableTeacher(function=name).check(["a"], LABELS)
