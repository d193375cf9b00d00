"""Each prediction belongs to its input row, whatever the other rows hold."""

import errno
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from PIL import Image

import fedkd
from fedkd.app.run.integrity import report_corruption
from fedkd.app.run.student_predictions import predict_arguments, write_predictions
from fedkd.errors import ArgumentError, DataError, FedkdError
from fedkd.models.onnx_export import export_onnx
from tests.errors import raises, run_cli

STUDENT = Path("student")


@pytest.fixture(autouse=True)
def working_dir(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def save_student(inputs, **options):
    """Save a student for 20 samples, which alternate between two classes."""
    student = fedkd.distill(
        [np.tile(np.eye(2), (10, 1))], inputs, class_names=["no", "yes"], **options
    )
    student.save(STUDENT)
    return student


@pytest.mark.parametrize(
    ("content", "read", "output"),
    [
        ("id,text\n1,fine\n2,\n3,poor\n,\n", pd.read_csv, "out.csv"),
        ('text\nfine\n\npoor\n""\n', pd.read_parquet, "out.parquet"),
    ],
)
def test_blank_texts_keep_their_rows(content, read, output):
    student = save_student(["poor", "fine"] * 10)
    Path("new.csv").write_text(content)
    lines = write_predictions(STUDENT, ["new.csv", "fine"], Path(output))
    assert list(read(output).prediction.fillna("")) == ["yes", "", "no", "", "yes"]
    assert list(read(output).row) == [1, 2, 3, 4, 1] and lines[-1].code == "bad_rows"
    frame = pd.read_csv("new.csv", skip_blank_lines=False)
    assert list(student.predict(frame)[::2]) == ["yes", "no"]


@pytest.mark.slow
def test_printed_rows_of_a_table_keep_their_numbers():
    save_student(pd.DataFrame({"a": np.arange(20.0), "b": [0.0, 9.0] * 10}))
    Path("new.csv").write_text("a,b\n1,9\n,\n2,0\n")
    assert [line.split()[-1] for line in predict_arguments(STUDENT, ["new.csv"])[:2]] == ["1", "3"]


def test_folder_of_images_is_classified_and_an_empty_one_is_blamed():
    images = [Image.new("RGB", (8, 8), (index, 0, 0)) for index in range(20)]
    save_student(images, student={"model": "cnn", "channels": [2], "epochs": 1})
    Path("new").mkdir()
    with raises(ArgumentError, key="INPUTS"):
        run_cli("predict", "student", "new")
    images[0].save("new/a.png")
    write_predictions(STUDENT, ["new"], Path("out.csv"))
    assert pd.read_csv("out.csv").input.item().endswith("new/a.png")


@pytest.mark.parametrize(
    ("name", "write"),
    [("a.csv", pd.DataFrame.to_csv), ("a.parquet", pd.DataFrame.to_parquet)],
)
def test_output_replaces_only_unedited_predictions(name, write):
    save_student(["poor", "fine"] * 10)
    read = pd.read_csv if name.endswith("csv") else pd.read_parquet
    write_predictions(STUDENT, ["fine"], Path(name))
    write_predictions(STUDENT, ["poor"], Path(name))
    assert list(read(name).prediction) == ["no"]
    for table in (read(name).assign(checked="ok"), pd.DataFrame({"row": [1], "prediction": [2]})):
        write(table, name, index=False)
        before = Path(name).read_bytes()
        with raises(DataError, key="--output", code="foreign_files"):
            write_predictions(STUDENT, ["fine"], Path(name))
        assert Path(name).read_bytes() == before


def test_failed_write_keeps_the_earlier_file_and_does_not_blame_the_student(monkeypatch):
    def write_half(table, file, **options):
        file.write(b"row,")
        raise OSError(errno.EFBIG, "File too large")

    save_student(["poor", "fine"] * 10)
    write_predictions(STUDENT, ["fine"], Path("out.csv"))
    before = Path("out.csv").read_bytes()
    monkeypatch.setattr(pd.DataFrame, "to_csv", write_half)
    with raises(DataError, key="--output", code="not_writable"):
        run_cli("predict", "student", "poor", "-o", "out.csv")
    assert Path("out.csv").read_bytes() == before
    assert sorted(path.name for path in Path().iterdir()) == ["out.csv", "student"]


@pytest.mark.parametrize("error", [MemoryError(), FileNotFoundError(errno.ENOENT, "", "new.csv")])
def test_failures_outside_the_results_are_not_reported_as_corruption(error):
    STUDENT.mkdir()
    with pytest.raises(type(error)), report_corruption(STUDENT):
        raise error


def test_csv_output_guards_formulas_but_not_numbers_or_phone_numbers():
    save_student(["poor", "fine"] * 10)
    formulas = ["=1+1", "@SUM(A1)", "-2+3", "+cmd|' /C calc'!A0"]
    values = ["-1.5e-3", "+49 (30) 123-456", "-", "-$5.00", "a=b"]
    pd.DataFrame({"text": "fine", "=note": formulas + values}).to_csv("new.csv", index=False)
    write_predictions(STUDENT, ["new.csv"], Path("out.csv"))
    write_predictions(STUDENT, ["new.csv"], Path("out.parquet"))
    assert list(pd.read_csv("out.csv")["'=note"]) == [f"'{cell}" for cell in formulas] + values
    assert list(pd.read_parquet("out.parquet")["=note"]) == formulas + values


@pytest.mark.slow
def test_file_of_an_unknown_format_is_named_instead_of_being_read_as_a_value():
    save_student(pd.DataFrame({"a": np.arange(20.0), "b": [0.0, 9.0] * 10}))
    Path("new.sav").touch()
    with raises(DataError, key="INPUTS", value="new.sav"):
        predict_arguments(STUDENT, ["new.sav"])


def test_long_text_is_abridged_beside_its_prediction():
    save_student(["poor", "fine"] * 10)
    assert len(predict_arguments(STUDENT, ["fine " * 2000])[0]) < 1100


@pytest.mark.slow
def test_onnx_export_replaces_only_an_earlier_export():
    onnx = pytest.importorskip("onnx")
    onnx.save(onnx.helper.make_model(onnx.helper.make_graph([], "own", [], [])), "own.onnx")
    Path("notes.onnx").write_text("not a model")
    for name in ("own.onnx", "notes.onnx"):
        with raises(FedkdError, code="foreign_files", value=name):
            export_onnx(STUDENT, Path(name))


@pytest.mark.slow
def test_headings_below_a_title_match_in_any_case_and_a_similar_one_is_suggested():
    student = save_student(pd.DataFrame({"age": np.arange(20.0), "heart_rate": [0.0, 9.0] * 10}))
    Path("new.csv").write_text("Report\nID,AGE,Heart_Rate\np1,1,9\n")
    write_predictions(STUDENT, ["new.csv"], Path("out.csv"))
    written = pd.read_csv("out.csv")
    assert list(written.columns[:3]) == ["row", "ID", "prediction"]
    np.testing.assert_allclose(written.iloc[:, 3:], student.predict_proba([[1, 9]]), rtol=1e-5)
    Path("new.csv").write_text("age,Heart Rate\n1,9\n")
    with raises(DataError, value="heart_rate", suggestion="Heart Rate"):
        predict_arguments(STUDENT, ["new.csv"])
