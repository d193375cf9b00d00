"""Teachers that exist already: their label names, answers in files, functions, and bad input."""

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
from fedkd.errors import ModelError, PolicyError, ScenarioError
from fedkd.models import parse_model, parse_teacher
from fedkd.privacy.policy import check_teacher
from fedkd.protocol.release import fingerprint
from fedkd.scenario.config import ModelSpec
from fedkd.scenario.privacy import PrivacyPolicy
from fedkd.teachers.base import LabelMappedTeacher, TeacherContext, parse_predictions, query_teacher
from fedkd.teachers.callable import CallableTeacher
from fedkd.teachers.predictions_file import PredictionsFileTeacher

LABELS = ("bad", "good")
HOME = TeacherContext(LABELS)
TEXTS = ["a fine day", 'she said, "no"', "NA", "über\nzwei Zeilen"]


class Stub(LabelMappedTeacher):
    """Says the same of every text."""

    model: str = "stub"
    names: tuple[str, ...] | None
    says: tuple[float, ...]

    def predict_raw(self, texts: Sequence[str]) -> tuple[Sequence[str] | None, Float64Array]:
        return self.names, np.tile(self.says, (len(texts), 1))


@pytest.mark.parametrize(
    ("names", "says", "settings", "probs", "kept"),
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
    ids=["any order", "renamed", "merged", "dropped", "nothing left", "told", "told otherwise"],
)
def test_labels_are_found_by_name(
    names: Any, says: Any, settings: dict[str, Any], probs: Any, kept: float
) -> None:
    answers, mass = query_teacher(Stub(names=names, says=says, **settings), ["any"], HOME)
    np.testing.assert_allclose(answers, [probs])
    assert mass == pytest.approx([kept])


@pytest.mark.parametrize(
    ("names", "settings", "words"),
    [
        (("LABEL_0", "LABEL_1"), {}, ["LABEL_0", "bad, good", "label_map = { LABEL_0 = … }, or"]),
        (("Good", "Bad"), {}, ["teacher.label_map = { Good = 'good' }, or"]),
        (("great", "awful"), {"on_unmapped": "drop"}, ["great", "awful"]),
        (("good", "bad"), {"label_map": {"goood": "bad"}}, ["goood", "'good'"]),
        (("good", "bad"), {"class_names": ("good",)}, ["name the 2 outputs"]),
        (None, {}, ["teacher.class_names", "name the 2 outputs"]),
    ],
)
def test_names_that_match_nothing_are_an_error(
    names: Any, settings: dict[str, Any], words: list[str]
) -> None:
    with pytest.raises(ModelError) as caught:
        query_teacher(Stub(names=names, says=(0.9, 0.1), **settings), ["any"], HOME)
    for word in words:
        assert word in str(caught.value)


@pytest.mark.parametrize("says", [(2.0, 1.0), (-0.1, 1.1), (np.nan, 1.0)])
def test_answers_must_be_probabilities(says: tuple[float, ...]) -> None:
    with pytest.raises(ModelError, match="be probabilities"):
        query_teacher(Stub(names=LABELS, says=says), ["any"], HOME)


def test_a_finished_teacher_is_no_student_and_needs_no_private_training() -> None:
    table = ModelSpec(model="predictions", path="a.csv", epochs=3)
    assert parse_teacher(table, "teacher") == PredictionsFileTeacher(path="a.csv")
    with pytest.raises(
        ScenarioError, match=r"student\.model='predictions' to be a kind that is train"
    ):
        parse_model(table, "student")
    for mechanism in ("dp-sgd", "pate"):
        policy = PrivacyPolicy(mechanism={"name": mechanism}, epsilon=3)
        with pytest.raises(PolicyError, match="'predictions' was trained before, without it"):
            check_teacher(policy, table, pretrained=True)
    policy = PrivacyPolicy(mechanism={"name": "gaussian"}, epsilon=3)
    check_teacher(policy, table, pretrained=True)


def write(file: Path, columns: dict[str, Any]) -> PredictionsFileTeacher:
    """Write columns in the format that the file's name tells."""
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
def test_answers_follow_their_text_and_missing_ones_are_absent(suffix: str, tmp_path: Path) -> None:
    order = [3, 0, 2]
    good = [0.1, 0.6, 0.9]
    columns = {"text": [TEXTS[row] for row in order], "good": good, "bad": [1 - g for g in good]}
    teacher = write(tmp_path / f"answers{suffix}", columns)
    teacher.check(TEXTS, HOME)
    answers, kept = query_teacher(teacher, TEXTS, HOME)
    np.testing.assert_allclose(answers[:, 1], [0.6, 0, 0.9, 0.1])
    np.testing.assert_allclose(kept, [1, 0, 1, 1])


@pytest.mark.parametrize(
    ("values", "columns", "rows"),
    [
        ("probabilities", {"good": [0.7, None], "bad": [None, None]}, [(0.3, 0.7), (0, 0)]),
        ("log-probabilities", {"good": [np.log(0.7)], "bad": [None]}, [(0.3, 0.7)]),
        ("logits", {"good": [np.log(3.0), None], "bad": [0.0, None]}, [(0.25, 0.75), (0, 0)]),
    ],
)
def test_what_a_row_does_not_list_shares_the_rest(
    values: str, columns: dict[str, Any], rows: list[tuple[float, float]], tmp_path: Path
) -> None:
    floats = {name: pa.array(column, pa.float64()) for name, column in columns.items()}
    file = write(tmp_path / "a.parquet", {"text": TEXTS[: len(rows)]} | floats)
    teacher = file.model_copy(update={"output_type": values})
    np.testing.assert_allclose(query_teacher(teacher, TEXTS[: len(rows)], HOME)[0], rows)


def test_texts_may_come_again_and_have_blanks_around_them(tmp_path: Path) -> None:
    texts = [f" {TEXTS[0]}", f"{TEXTS[0]}\n", TEXTS[1]]
    teacher = write(tmp_path / "a.csv", {"text": texts, "good": [1.0, 1.0, 0.0], "bad": [0, 0, 1]})
    assert query_teacher(teacher, TEXTS[:2], HOME)[0].tolist() == [[0, 1], [1, 0]]


def test_numbered_rows_count_in_their_transfer_set_alone(tmp_path: Path) -> None:
    teacher = write(tmp_path / "a.csv", {"id": [2, 0], "good": [1.0, 0.0], "bad": [0.0, 1.0]})
    with pytest.raises(ModelError, match=f"transfer_hash = '{fingerprint(TEXTS)[:12]}'"):
        teacher.check(TEXTS, HOME)
    told = teacher.model_copy(update={"transfer_hash": fingerprint(TEXTS)[:12]})
    told.check(TEXTS, HOME)
    assert query_teacher(told, TEXTS, HOME)[0].tolist() == [[1, 0], [0, 0], [0, 1], [0, 0]]
    assert not query_teacher(told, TEXTS[::-1], HOME)[0].any()


@pytest.mark.parametrize(
    ("columns", "words"),
    [
        ({"text": ["a", "a"], "good": [1, 0], "bad": [0, 1]}, ["'a'", "be one", "0 and 1 differ"]),
        ({"text": ["a"], "good": [0.9], "bad": [0.9]}, ["sum to 1", "row 0 of a.csv"]),
        ({"text": ["a"], "good": [0.2], "bad": [0.2]}, ["sum to 1", "output_type = 'logits'"]),
        ({"text": ["a"], "good": [1.5], "bad": [-0.5]}, ["sum to 1"]),
        ({"text": ["a"], "good": ["much"], "bad": [0]}, ["numbers by label"]),
        ({"title": ["a"], "good": [1], "bad": [0]}, ["'text' or 'id'"]),
        ({"text": ["other"], "good": [1], "bad": [0]}, ["some row of the transfer set"]),
    ],
    ids=["twice", "above", "below", "negative", "words", "no key", "another set"],
)
def test_bad_answers_are_an_error_before_any_work(
    columns: dict[str, Any], words: list[str], tmp_path: Path
) -> None:
    with pytest.raises(ModelError) as caught:
        write(tmp_path / "a.csv", columns).check(["a"], HOME)
    for word in words:
        assert word in str(caught.value)


def test_a_function_answers_and_its_code_is_part_of_the_digest(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    code = (
        "def ask(texts):\n    return [{'good': len(t) / 10, 'bad': 1 - len(t) / 10} for t in texts]"
    )
    (tmp_path / "own_teacher.py").write_text(code, encoding="utf-8")
    monkeypatch.syspath_prepend(tmp_path)
    teacher = CallableTeacher(function="own_teacher:ask")
    assert query_teacher(teacher, ["four", ""], HOME)[0].tolist() == [[0.6, 0.4], [1, 0]]
    assert parse_predictions([{"a": 1}, {"b": 1}])[0] == ("a", "b")
    before = teacher.content_hash(HOME)
    (tmp_path / "own_teacher.py").write_text(code + "\n", encoding="utf-8")
    assert teacher.content_hash(HOME) != before
    del sys.modules["own_teacher"]
    for name in ("no_such_module:ask", "own_teacher:tell"):
        with pytest.raises(ModelError, match="be importable"):
            CallableTeacher(function=name).check(["a"], HOME)
