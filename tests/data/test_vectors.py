"""Synthetic vector datasets and NPZ files."""

import numpy as np
import pytest
from sklearn.datasets import load_digits

from fedkd.data.readers.sources import resolve_sources
from fedkd.data.readers.tables import ColumnNames
from fedkd.data.readers.vectors import SOURCES, generate_vectors, read_vectors
from fedkd.errors import DataError
from tests.errors import raises

ALL = ColumnNames("text", "label", "domain")


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in SOURCES if name != "digit-images"])
def test_synthetic_vectors_are_determined_by_name_and_seed(name):
    first, again, other = (generate_vectors(name, ALL, seed) for seed in (0, 0, 1))
    assert list(first["train"].inputs) == list(again["train"].inputs) != list(other["train"].inputs)
    for table in first.values():
        names = "12345" if name == "ratings" else ("even", "odd")
        assert [names[int(d) % len(names)] for d in table.domain] == list(table.label)
    texts = [text for table in first.values() for text in table.inputs]
    assert len(set(texts)) == len(texts)


def test_digit_images_are_those_of_scikit_learn():
    tables = generate_vectors("digit-images", ALL, 0).values()
    pixels = np.concatenate([table.inputs.to_array((8, 8, 1)) for table in tables]).reshape(-1, 64)
    labels = [int(label) for table in tables for label in table.label]
    actual = np.column_stack([np.rint(pixels / 255 * 16), labels])
    assert sorted(actual.tolist()) == sorted(np.column_stack(load_digits(return_X_y=True)).tolist())


def test_generated_data_cannot_be_named_as_real_data():
    with raises(DataError, key="data.source", value="sklearn:clusters"):
        resolve_sources("sklearn:clusters")


def test_synthetic_cluster_datasets_have_expected_centroid_norm_and_anisotropy():
    for name, norm, anisotropic in (("clusters", 3.2, True), ("round-clusters", 4.4, False)):
        table = generate_vectors(name, ALL, 0)["train"]
        rows = table.inputs.numbers
        fine = np.array(table.domain)
        centers = np.stack([rows[fine == cluster].mean(axis=0) for cluster in np.unique(fine)])
        assert np.linalg.norm(centers, axis=1).mean() == pytest.approx(norm, rel=0.03)
        values = np.linalg.eigvalsh(np.cov(rows.T))
        assert (values[-1] / values[0] > 10) == anisotropic


def test_synthetic_vectors_reject_unknown_column():
    with raises(DataError, key="data.label_column", value="stars"):
        generate_vectors("digits", ColumnNames("text", "stars", None), 0)


def test_npz_values_round_trip_exactly_and_infinite_rows_are_flagged(tmp_path):
    rows = 1e6 + np.arange(12).reshape(4, 3) / 8192
    rows[1:3, 1] = np.nan, np.inf
    columns = ColumnNames("text", "label", None)
    for dtype in ("f8", "f4", "i8"):
        saved = np.nan_to_num(rows, posinf=0).astype(dtype) if dtype == "i8" else rows.astype(dtype)
        np.savez(tmp_path / "train.npz", x=saved, y=np.array(["a", "b", "a", "b"]))
        table = read_vectors(tmp_path / "train.npz", "own", columns)
        read = table.inputs.numbers
        np.testing.assert_array_equal(read, saved)
        assert table.values["label"] == ["a", "b", "a", "b"]
        assert list(table.inputs.invalid_samples()) == ([] if dtype == "i8" else [2])


@pytest.mark.parametrize(
    ("arrays", "fields"),
    [
        ({"y": np.zeros(3)}, {"code": "bad_array", "value": "x"}),
        ({"x": np.zeros(3), "y": np.zeros(3)}, {"code": "bad_array", "value": "x"}),
        ({"x": np.zeros((3, 2))}, {"code": "missing_array", "value": "y"}),
        ({"x": np.zeros((3, 2)), "y": np.zeros(2)}, {"code": "bad_array", "value": "y"}),
        ({"x": np.zeros((3, 2)), "y": np.zeros((3, 1))}, {"code": "bad_array", "value": "y"}),
        ({"x": np.zeros((3, 2)), "y": np.eye(3)}, {"code": "bad_array", "value": "y"}),
        ({"x": np.zeros((3, 2)), "y": np.zeros(3)}, {"code": "missing_array", "value": "domain"}),
    ],
)
def test_rejects_npz_with_missing_or_misshaped_array(arrays, fields, tmp_path):
    np.savez(tmp_path / "train.npz", **arrays)
    with raises(DataError, **fields):
        read_vectors(tmp_path / "train.npz", "own", ALL)


@pytest.mark.parametrize("damage", ["text", "empty", "cut", "npy"])
def test_rejects_corrupt_npz_file(damage, tmp_path):
    file = tmp_path / "train.npz"
    np.savez(file, x=np.zeros((99, 2)), y=np.zeros(99))
    content = {"text": b"x,y\n", "empty": b"", "cut": file.read_bytes()[:300]}
    if damage == "npy":
        with file.open("wb") as opened:
            np.save(opened, np.zeros((3, 2)))
    else:
        file.write_bytes(content[damage])
    with raises(DataError, code="unreadable_file"):
        read_vectors(file, "own", ALL)
