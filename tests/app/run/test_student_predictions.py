"""Each prediction belongs to its input row, whatever the other rows hold."""

from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from PIL import Image

import fedkd
from fedkd.app.run.student_predictions import predict_arguments, write_predictions
from fedkd.errors import ArgumentError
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


def test_printed_rows_of_a_table_keep_their_numbers():
    save_student(pd.DataFrame({"a": np.arange(20.0), "b": [0.0, 9.0] * 10}))
    Path("new.csv").write_text("a,b\n1,9\n,\n2,0\n")
    assert [line.split()[-1] for line in predict_arguments(STUDENT, ["new.csv"])[:2]] == ["1", "3"]


@pytest.mark.filterwarnings("ignore:Images with almost no contrast")
def test_folder_of_images_is_classified_and_an_empty_one_is_blamed():
    images = [Image.new("RGB", (8, 8), (index, 0, 0)) for index in range(20)]
    save_student(images, student={"model": "cnn", "channels": [2], "epochs": 1})
    Path("new").mkdir()
    with raises(ArgumentError, key="INPUTS"):
        run_cli("predict", "student", "new")
    images[0].save("new/a.png")
    write_predictions(STUDENT, ["new"], Path("out.csv"))
    assert pd.read_csv("out.csv").input.item().endswith("new/a.png")
