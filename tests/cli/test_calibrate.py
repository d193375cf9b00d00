"""``fedkd calibrate``: the same labels, with probabilities that can be believed."""

from __future__ import annotations

import csv
import shutil
from pathlib import Path

import numpy as np
import pytest
import torch
from typer.testing import CliRunner

import fedkd
from fedkd._utils.files import hash_files, list_files
from fedkd.cli.app import app
from fedkd.errors import FedkdError
from fedkd.models.bow.config import BagOfWords
from fedkd.models.subclass_head import (
    MarginalizedClassifier,
    OutputLayout,
    describe_layout,
    read_layout,
)
from fedkd.training import trainer
from tests.models.conftest import LABELS, make, sentences

TEXTS, TRUTH = sentences(300)


@pytest.fixture(scope="module")
def student(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A student that is right, and not sure of it."""
    model, folder = BagOfWords(epochs=1), tmp_path_factory.mktemp("made") / "student"
    classifier = make(model, TEXTS)
    trainer.fit(classifier, TEXTS, trainer.hard_label_loss(TRUTH), model, seed=0)
    classifier.save(folder, LABELS)
    return folder


def write_rows(file: Path, count: int) -> Path:
    texts, truth = sentences(count, seed=1)
    with file.open("w", newline="") as rows:
        writer = csv.writer(rows)
        writer.writerow(["review", "verdict"])
        writer.writerows((text, LABELS[label]) for text, label in zip(texts, truth, strict=True))
        writer.writerow(["of a label that the student does not know", "strange"])
    return file


def calibrate(*arguments: object) -> str:
    columns = ["--text", "review", "--label", "verdict"]
    result = CliRunner().invoke(app, ["calibrate", *map(str, arguments), *columns])
    if result.exception is not None and not isinstance(result.exception, SystemExit):
        raise result.exception
    return result.output


def test_a_copy_is_as_sure_as_it_is_right_and_chooses_the_same_labels(student, tmp_path):
    before = hash_files(list_files([student]))
    output = calibrate(student, write_rows(tmp_path / "rows.csv", 200))
    assert hash_files(list_files([student])) == before
    copy = student.with_name("student-calibrated")
    assert str(copy) in output and "of 200 rows" in output
    texts, truth = sentences(400, seed=2)
    flat, sure = (fedkd.load_student(folder).predict(texts) for folder in (student, copy))
    assert flat.labels == sure.labels
    right = np.mean([LABELS[label] == said for label, said in zip(truth, sure.labels, strict=True)])
    gaps = [abs(p.probabilities.max(axis=1).mean() - right) for p in (flat, sure)]
    assert gaps[1] < 0.05 < gaps[0]
    assert "## Calibration" in (copy / "README.md").read_text()
    calibrate(student, write_rows(tmp_path / "rows.csv", 100))  # an older copy gives way


def test_what_cannot_be_is_told_before_anything_is_written(student, tmp_path):
    with pytest.raises(FedkdError, match="labeled rows=5 to be at least 20"):
        calibrate(student, write_rows(tmp_path / "few.csv", 5), tmp_path / "copy")
    with pytest.raises(FedkdError, match=r"DATA='none\.csv'"):
        calibrate(student, "none.csv", tmp_path / "copy")
    assert not (tmp_path / "copy").exists()
    with pytest.raises(FedkdError, match="be new"):
        calibrate(student, write_rows(tmp_path / "rows.csv", 50), student)


def test_a_copy_replaces_copies_alone(student, tmp_path):
    rows, other = write_rows(tmp_path / "rows.csv", 50), tmp_path / "other"
    shutil.copytree(student, other)
    with pytest.raises(FedkdError, match="hold an older copy"):
        calibrate(student, rows, other)
    copy = tmp_path / "copy"
    calibrate(student, rows, copy)
    calibrate(copy, rows, copy / "inside")
    with pytest.raises(FedkdError, match="hold an older copy"):
        calibrate(copy / "inside", rows, copy)


def test_rows_without_text_or_label_are_left_out(student, tmp_path):
    file = write_rows(tmp_path / "rows.csv", 50)
    with file.open("a") as rows:
        rows.write("not labeled yet,\n,good\n")
    assert "of 50 rows" in calibrate(student, file, tmp_path / "copy")


def test_a_column_that_is_missing_is_told_with_its_option(student, tmp_path):
    file = write_rows(tmp_path / "rows.csv", 50)
    for column, option in ("review", "--text"), ("verdict", "--label"):
        file.write_text(file.read_text().replace(column, "other"))
        with pytest.raises(FedkdError, match=f"Expected {option}='{column}' to be a column"):
            calibrate(student, file, tmp_path / "copy")
        file.write_text(file.read_text().replace("other", column))


def test_the_card_of_a_copy_says_how_its_own_subclasses_are_read(tmp_path):
    layout = OutputLayout(num_subclasses=2, temperature=4)
    inner = BagOfWords(hidden_size=8).build(6, seed=0, public_texts=TEXTS, fit_texts=TEXTS)
    student, copy = tmp_path / "student", tmp_path / "copy"
    with torch.no_grad():
        for weight in inner.module.parameters():
            weight.copy_(torch.randn(weight.shape, generator=torch.Generator().manual_seed(1)))
    MarginalizedClassifier(3, inner, layout).save(student, LABELS)
    calibrate(student, write_rows(tmp_path / "rows.csv", 100), copy)
    read = read_layout(copy)
    assert read is not None and read[1].temperature != 4
    assert describe_layout(read[1]) in (copy / "README.md").read_text()


def test_a_copy_is_there_as_a_whole_or_not_at_all(student, tmp_path):
    rows, damaged, copy = write_rows(tmp_path / "rows.csv", 50), tmp_path / "old", tmp_path / "copy"
    shutil.copytree(student, damaged)
    (damaged / "history.json").write_text("[]\n[")
    (damaged / "README.md").unlink()  # as whoever copies weights alone leaves it out
    copy.mkdir()
    calibrate(damaged, rows, copy)
    kept = hash_files(list_files([copy]))
    assert "## Calibration" in (copy / "README.md").read_text()
    (damaged / "history.json").write_text("[1]")
    with pytest.raises(FedkdError, match="as fedkd wrote them"):
        calibrate(damaged, rows, copy)
    assert hash_files(list_files([copy])) == kept
