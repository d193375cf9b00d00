"""Vectors instead of texts: generated sets with known subclasses, and npz files."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np

from fedkd._utils.arrays import Float64Array, GenericArray, Int64Array
from fedkd._utils.files import read_arrays
from fedkd._utils.seeds import make_rng
from fedkd.data.readers.tables import ColumnNames, RawTable, Table, to_python_values
from fedkd.errors import DataError, expected

CLASS_NAMES = ("even", "odd")
DATASET_NAMES = ("digits", "clusters", "round-clusters")
NUM_CLUSTERS, NUM_FEATURES = 20, 20
DIGIT_SPLITS = {"train": 800, "test": 600, "transfer": 397}
CLUSTER_SPLITS = {"train": 3000, "test": 2000, "transfer": 1000}


def generate_vectors(name: str, columns: ColumnNames, seed: int) -> dict[str, Table]:
    """Return the splits train, test and transfer of a set, each row's true subclass as ``domain``.

    - ``digits``: scikit-learn's 1,797 handwritten digits (64 pixels, 0 to 1), dealt by seed
    - ``clusters``: 20 Gaussian clusters in 20 dimensions, centers N(0, 1) with axis j scaled by
      0.75^j and of mean norm 3.2, noise 0.48, then a random rotation; all drawn by seed
    - ``round-clusters``: the same with equal axes, mean norm 4.4, noise 1: no axis matters more

    The label is the parity of digit or cluster, so each label has five or ten true subclasses.
    Raises :class:`DataError` for columns that the set does not have.
    """
    columns.check_generated(f"generated:{name}")
    draw = make_rng(seed, "vectors", 0, name)
    if name == "digits":
        rows, truth = _digits(draw)
        sizes = DIGIT_SPLITS
    else:
        flat = name == "round-clusters"
        rows, truth = _clusters(
            draw,
            decay=1.0 if flat else 0.75,
            norm=4.4 if flat else 3.2,
            noise=1.0 if flat else 0.48,
        )
        sizes = CLUSTER_SPLITS
    tables, start = {}, 0
    for split, size in sizes.items():
        part = slice(start, start + size)
        fine = truth[part].tolist()
        tables[split] = Table(
            origin=f"generated:{name} {split}",
            text=tuple(" ".join(f"{value:.6g}" for value in row) for row in rows[part].tolist()),
            label=tuple(CLASS_NAMES[number % 2] for number in fine),
            domain=tuple(map(str, fine)),
            row_numbers=tuple(range(1, size + 1)),
            columns=("text", "label", "domain"),
        )
        start += size
    return tables


def read_vectors(path: Path, origin: str, columns: ColumnNames) -> RawTable:
    """Read an npz file that holds ``x`` (n, D), ``y`` (n,) and perhaps ``domain`` (n,).

    Raises:
        DataError: the file cannot be read, or an array is missing or of another length.
    """
    columns.check_no_context(origin)
    try:
        contents = read_arrays(path)
    # Damaged archives raise errors of zipfile, zlib and NumPy, and an npy file has no names.
    except Exception as error:
        relation = f"be readable ({type(error).__name__}: {error})"
        is_object = "Object arrays" in str(error)  # which would be pickles, and run code
        remedy = "y.astype(str) before saving" if is_object else "np.savez(file, x=…, y=…)"
        raise DataError(expected("data file", origin, relation, remedy)) from error
    rows = contents.get("x")
    if rows is None or rows.ndim != 2 or not len(rows) or rows.dtype.kind not in "fiu":
        held = ", ".join(f"{name} {array.shape}" for name, array in contents.items())
        relation = f"hold numbers x (n, D), not {held or 'nothing'}"
        raise DataError(expected("data file", origin, relation, "np.savez(file, x=…, y=…)"))
    values: dict[str, list[Any]] = {"text": _spell(rows)}
    wanted = {"label": ("y", columns.label), "domain": ("domain", columns.domain)}
    for key, (name, column) in wanted.items():
        array = contents.get(name)
        if column is None or (array is None and key == "label" and not columns.label_required):
            continue
        if array is None or array.shape != (len(rows),):
            relation = f"hold {name} ({len(rows)},)"
            if array is not None:
                relation = f"{relation}, not {array.shape}"
                call = "ravel()" if array.size == len(rows) else "argmax(axis=1), if it is one-hot"
                remedy = f"{name}.{call}"
            else:
                remedy = f"adding {name}"
            raise DataError(expected("data file", origin, relation, remedy))
        values[key] = to_python_values(array)
    broken = np.flatnonzero(~np.isfinite(rows).all(axis=1)).tolist()
    reasons = dict.fromkeys(broken, "a number that is not finite")
    return RawTable(("text", "label", "domain"), values, reasons)


def _spell(rows: GenericArray) -> list[str]:
    """Return vectors as texts whose numbers are those of the array, to the last bit."""
    short = rows.dtype.kind == "f" and rows.dtype.itemsize <= np.float32().itemsize
    write = "{:.9g}".format if short else lambda value: repr(value).removesuffix(".0")
    return [" ".join(map(write, row)) for row in rows.tolist()]


def _digits(draw: np.random.Generator) -> tuple[Float64Array, Int64Array]:
    from sklearn.datasets import load_digits  # noqa: PLC0415  # few need it

    data = load_digits()
    order = draw.permutation(len(data.target))
    return np.asarray(data.data[order] / 16.0, np.float64), data.target[order].astype(np.int64)


def _clusters(
    draw: np.random.Generator, *, decay: float, norm: float, noise: float
) -> tuple[Float64Array, Int64Array]:
    count = sum(CLUSTER_SPLITS.values())
    centers = draw.normal(size=(NUM_CLUSTERS, NUM_FEATURES)) * decay ** np.arange(NUM_FEATURES)
    centers *= norm / np.linalg.norm(centers, axis=1).mean()
    turn = np.linalg.qr(draw.normal(size=(NUM_FEATURES, NUM_FEATURES)))[0]
    truth = draw.integers(NUM_CLUSTERS, size=count)
    rows = (centers[truth] + noise * draw.normal(size=(count, NUM_FEATURES))) @ turn
    return rows, truth.astype(np.int64)
