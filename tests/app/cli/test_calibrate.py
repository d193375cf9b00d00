"""``fedkd calibrate``: temperature scaling of a saved student."""

import csv
import shutil
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch
from typer.testing import CliRunner

import fedkd
from fedkd._utils.file_hashes import hash_files
from fedkd._utils.files import list_files
from fedkd.app.cli.app import app, main
from fedkd.errors import DataError, ModelError
from fedkd.models.bow.model import BagOfWords
from fedkd.models.output_layout import OutputLayout
from fedkd.models.subclass_head import MarginalizedClassifier, describe_layout, read_layout
from fedkd.models.training import trainer
from tests.errors import raises, run_cli
from tests.models.conftest import LABELS, make, sentences

TEXTS, TARGETS = sentences(300)


@pytest.fixture(scope="module")
def student(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """An accurate but underconfident student."""
    model, folder = BagOfWords(epochs=1), tmp_path_factory.mktemp("made") / "student"
    classifier = make(model, TEXTS)
    trainer.fit(classifier, TEXTS, trainer.hard_label_loss(TARGETS), model, seed=0)
    classifier.save(folder, LABELS)
    return folder


def write_rows(file: Path, count: int) -> Path:
    texts, targets = sentences(count, seed=1)
    with file.open("w", newline="") as rows:
        writer = csv.writer(rows)
        writer.writerow(["review", "verdict"])
        writer.writerows((text, LABELS[label]) for text, label in zip(texts, targets, strict=True))
        writer.writerow(["a sample of an unknown class", "strange"])
    return file


def calibrate(*arguments: object) -> str:
    columns = ["--text", "review", "--label", "verdict"]
    result = CliRunner().invoke(app, ["calibrate", *map(str, arguments), *columns])
    if result.exception is not None and not isinstance(result.exception, SystemExit):
        raise result.exception
    return result.output


def test_calibration_matches_confidence_to_accuracy_and_keeps_predictions(student, tmp_path):
    before = hash_files(list_files([student]))
    output = calibrate(student, write_rows(tmp_path / "rows.csv", 200))
    assert hash_files(list_files([student])) == before
    copy = student.with_name("student-calibrated")
    assert str(copy) in output and "200" in output.split()
    texts, targets = sentences(400, seed=2)
    original, calibrated = (fedkd.load_student(folder) for folder in (student, copy))
    assert list(original.predict(texts)) == list(calibrated.predict(texts))
    accuracy = np.mean(
        [
            LABELS[label] == predicted
            for label, predicted in zip(targets, calibrated.predict(texts), strict=True)
        ]
    )
    gaps = [
        abs(p.predict_proba(texts).max(axis=1).mean() - accuracy) for p in (original, calibrated)
    ]
    assert gaps[1] < 0.05 < gaps[0]
    assert "## Calibration" in (copy / "README.md").read_text()
    calibrate(student, write_rows(tmp_path / "rows.csv", 100))  # Overwrites the first copy.


def test_invalid_calibration_arguments_fail_before_writing(student, tmp_path):
    with raises(DataError, key="DATA", value=5):
        calibrate(student, write_rows(tmp_path / "few.csv", 5), tmp_path / "copy")
    with raises(DataError, key="DATA", value="none.csv"):
        calibrate(student, "none.csv", tmp_path / "copy")
    assert not (tmp_path / "copy").exists()
    with raises(DataError, key="folder", value=str(student)):
        calibrate(student, write_rows(tmp_path / "rows.csv", 50), student)


def test_calibrate_command_does_not_overwrite_other_models_or_its_input(student, tmp_path):
    rows, other = write_rows(tmp_path / "rows.csv", 50), tmp_path / "other"
    shutil.copytree(student, other)
    with raises(DataError, key="folder", value=str(other)):
        calibrate(student, rows, other)
    copy = tmp_path / "copy"
    calibrate(student, rows, copy)
    calibrate(copy, rows, copy / "inside")
    with raises(DataError, key="folder", value=str(copy)):
        calibrate(copy / "inside", rows, copy)


def test_calibration_drops_samples_without_text_or_label(student, tmp_path):
    file = write_rows(tmp_path / "rows.csv", 50)
    with file.open("a") as rows:
        rows.write("not labeled yet,\n,good\n")
    assert "50" in calibrate(student, file, tmp_path / "copy").split()


def test_missing_column_error_names_the_cli_option(student, tmp_path):
    file = write_rows(tmp_path / "rows.csv", 50)
    rows = pd.read_csv(file)  # The only column of texts would be found under any heading.
    rows.assign(reply=list(rows["review"])[::-1]).to_csv(file, index=False)
    for column, option in ("review", "--text"), ("verdict", "--label"):
        file.write_text(file.read_text().replace(column, "other"))
        with raises(DataError, key=option, value=column):
            calibrate(student, file, tmp_path / "copy")
        file.write_text(file.read_text().replace("other", column))


def test_temperature_scaling_updates_the_lelp_temperature_in_the_model_card(tmp_path):
    layout = OutputLayout(num_subclasses=2, temperature=4)
    inner = BagOfWords(hidden_size=8).build(6, seed=0, public_inputs=TEXTS, fit_inputs=TEXTS)
    student, copy = tmp_path / "student", tmp_path / "copy"
    with torch.no_grad():
        for weight in inner.module.parameters():
            weight.copy_(torch.randn(weight.shape, generator=torch.Generator().manual_seed(1)))
    MarginalizedClassifier(3, inner, layout).save(student, LABELS)
    calibrate(student, write_rows(tmp_path / "rows.csv", 100), copy)
    saved_layout = read_layout(copy)
    assert saved_layout is not None and saved_layout[1].temperature != 4
    assert describe_layout(saved_layout[1]) in (copy / "README.md").read_text()


def test_failed_temperature_scaling_keeps_the_previously_saved_student(student, tmp_path):
    rows, damaged, copy = write_rows(tmp_path / "rows.csv", 50), tmp_path / "old", tmp_path / "copy"
    shutil.copytree(student, damaged)
    (damaged / "history.json").write_text("[]\n[")
    (damaged / "README.md").unlink()  # Users may copy only the weights.
    copy.mkdir()
    calibrate(damaged, rows, copy)
    hashes = hash_files(list_files([copy]))
    assert "## Calibration" in (copy / "README.md").read_text()
    (damaged / "calibration.json").write_text("[1]")
    with raises(ModelError, key="calibration.json"):
        calibrate(damaged, rows, copy)
    assert hash_files(list_files([copy])) == hashes


def test_calibration_reports_dropped_classes_and_refuses_a_single_class(student, tmp_path):
    file = write_rows(tmp_path / "rows.csv", 200)
    assert "strange" in calibrate(student, file, tmp_path / "copy")
    for name in LABELS[1:]:
        file.write_text(file.read_text().replace(f",{name}", f",very {name}"))
    remaining = list(sentences(200, seed=1)[1]).count(0)
    with raises(DataError, key="DATA", value=remaining, mentions=f"very {LABELS[1]}"):
        calibrate(student, file, tmp_path / "copy")


def test_predict_reads_a_data_file_instead_of_classifying_its_name(student, tmp_path, capsys):
    (file := tmp_path / "new.csv").write_text(f";review\n0;{TEXTS[0]}\n1;{TEXTS[1]}", "utf-16")
    run_cli("predict", student, *TEXTS[:2])
    expected = capsys.readouterr().out
    run_cli("predict", student, file, "--text", "review")
    assert capsys.readouterr().out == expected
    with raises(DataError, code="file_not_found"):
        run_cli("predict", student, "absent.csv")


def test_predict_refuses_a_file_of_an_unsupported_format(student, tmp_path):
    for name in ("new.txt", "good"):
        (tmp_path / name).write_text(TEXTS[0])
    with raises(DataError, key="INPUTS", value="new.txt"):
        run_cli("predict", student, "new.txt", cwd=tmp_path)
    run_cli("predict", student, "good", "example.com", "So long. " * 100, cwd=tmp_path)


@pytest.mark.parametrize(("is_output", "status"), [(True, "2"), (False, "1")])
def test_os_error_on_a_path_is_printed_without_traceback(
    student, monkeypatch, capsys, is_output, status
):
    # An output directory is checked before any work, so it counts as bad input.
    arguments = [str(student), "a.csv", "x" * 300] if is_output else ["x" * 300, "a.csv"]
    monkeypatch.setattr("sys.argv", ["fedkd", "calibrate", *arguments])
    monkeypatch.setattr("fedkd.app.cli.app.tune_gc", lambda: None)
    with pytest.raises(SystemExit, match=status):
        main()
    assert "x" * 300 in capsys.readouterr().err
