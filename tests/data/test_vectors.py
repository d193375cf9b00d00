"""Sets of vectors: generated ones, and npz files."""

from __future__ import annotations

import numpy as np
import pytest

from fedkd.data.readers.tables import ColumnNames
from fedkd.data.vectors import DATASET_NAMES, generate_vectors, read_vectors
from fedkd.errors import DataError

ALL = ColumnNames("text", "label", "domain")


@pytest.mark.parametrize("name", DATASET_NAMES)
def test_generated_sets_depend_on_name_and_seed_alone(name):
    first, again, other = (generate_vectors(name, ALL, seed) for seed in (0, 0, 1))
    assert first == again
    assert first["train"].text != other["train"].text
    for table in first.values():
        assert [("even", "odd")[int(d) % 2] for d in table.domain] == list(table.label)
    texts = [text for table in first.values() for text in table.text]
    assert len(set(texts)) == len(texts)


def test_the_axes_of_the_two_cluster_sets_differ_as_told():
    for name, norm, uneven in (("clusters", 3.2, True), ("round-clusters", 4.4, False)):
        table = generate_vectors(name, ALL, 0)["train"]
        rows = np.array([text.split() for text in table.text], float)
        fine = np.array(table.domain)
        centers = np.stack([rows[fine == own].mean(axis=0) for own in np.unique(fine)])
        assert np.linalg.norm(centers, axis=1).mean() == pytest.approx(norm, rel=0.03)
        values = np.linalg.eigvalsh(np.cov(rows.T))
        assert (values[-1] / values[0] > 10) == uneven


def test_columns_that_are_not_there_are_told():
    with pytest.raises(DataError, match=r"data\.label_column"):
        generate_vectors("digits", ColumnNames("text", "stars", None), 0)


def test_npz_files_name_every_number_exactly_and_their_bad_rows(tmp_path):
    rows = 1e6 + np.arange(12).reshape(4, 3) / 8192
    rows[2, 1] = np.nan
    columns = ColumnNames("text", "label", None)
    for dtype in ("f8", "f4", "i8"):
        held = np.nan_to_num(rows).astype(dtype) if dtype == "i8" else rows.astype(dtype)
        np.savez(tmp_path / "train.npz", x=held, y=np.array(["a", "b", "a", "b"]))
        table = read_vectors(tmp_path / "train.npz", "own", columns)
        read = np.array([text.split() for text in table.values["text"]], dtype)
        np.testing.assert_array_equal(read, held)
        assert table.values["label"] == ["a", "b", "a", "b"]
        assert list(table.row_errors) == ([] if dtype == "i8" else [2])


@pytest.mark.parametrize(
    ("arrays", "told"),
    [
        ({"y": np.zeros(3)}, "hold numbers x"),
        ({"x": np.zeros(3), "y": np.zeros(3)}, "hold numbers x"),
        ({"x": np.zeros((3, 2))}, "hold y"),
        ({"x": np.zeros((3, 2)), "y": np.zeros(2)}, "hold y"),
        ({"x": np.zeros((3, 2)), "y": np.zeros((3, 1))}, r"Try y\.ravel"),
        ({"x": np.zeros((3, 2)), "y": np.eye(3)}, r"Try y\.argmax"),
        ({"x": np.zeros((3, 2)), "y": np.zeros(3)}, "hold domain"),
    ],
)
def test_npz_files_that_lack_something_are_told(arrays, told, tmp_path):
    np.savez(tmp_path / "train.npz", **arrays)
    with pytest.raises(DataError, match=told):
        read_vectors(tmp_path / "train.npz", "own", ALL)


@pytest.mark.parametrize("damage", ["text", "empty", "cut", "npy"])
def test_a_file_that_is_no_npz_is_told(damage, tmp_path):
    file = tmp_path / "train.npz"
    np.savez(file, x=np.zeros((99, 2)), y=np.zeros(99))
    content = {"text": b"x,y\n", "empty": b"", "cut": file.read_bytes()[:300]}
    if damage == "npy":
        with file.open("wb") as opened:
            np.save(opened, np.zeros((3, 2)))
    else:
        file.write_bytes(content[damage])
    with pytest.raises(DataError, match=r"be readable.*np\.savez"):
        read_vectors(file, "own", ALL)
