"""Feature vector datasets: scikit-learn's digits, synthetic clusters and ratings, and npz files."""

import re
import zipfile
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd._utils.files import read_arrays
from fedkd._utils.seeds import make_rng
from fedkd.data.readers.tables import ColumnNames, RawTable, Table, to_python_values
from fedkd.data.types import to_inputs
from fedkd.data.types.array import Arrays, are_pixels
from fedkd.data.types.base import Inputs
from fedkd.data.types.table import TableRows
from fedkd.errors import SEE_MULTI_LABEL, DataError

CLASS_NAMES = {
    **dict.fromkeys(("digits", "clusters", "round-clusters"), ("even", "odd")),
    "digit-images": tuple("0123456789"),
    "ratings": ("1", "2", "3", "4", "5"),
}
# What `data.source` calls each dataset. The prefix tells real data from made-up data.
SOURCES = {name: f"{'sklearn' if 'digit' in name else 'generated'}:{name}" for name in CLASS_NAMES}
BUILT_IN_PREFIXES = ("generated:", "sklearn:")
BUILT_IN_INPUT_TYPES = {
    source: "image" if name == "digit-images" else "table" for name, source in SOURCES.items()
}
NUM_CLUSTERS = 20
NUM_FEATURES = 20
DIGIT_SPLITS = {"train": 800, "test": 600, "transfer": 397}
CLUSTER_SPLITS = {"train": 3000, "test": 2000, "transfer": 1000}
# The names of a split's inputs and labels in MedMNIST and in Keras.
_NPZ_LAYOUTS = (("{}_images", "{}_labels"), ("x_{}", "y_{}"), ("X_{}", "y_{}"))
_NPZ_SPLITS = {"train": "train", "test": "test", "val": "validation"}


def generate_vectors(name: str, columns: ColumnNames, seed: int) -> dict[str, Table]:
    """Return train, test and transfer splits, with fine-grained labels in the domain column.

    - ``digits``: scikit-learn's 1,797 handwritten digits (64 pixels in [0, 1]), split at random.
    - ``digit-images``: The same digits as 8 × 8 images, with all ten classes.
    - ``clusters``: 20 randomly rotated Gaussian clusters in 20 dimensions, with noise 0.48. Centers
      are drawn from N(0, 1), scaled by 0.75^j along axis j, and rescaled to a mean norm of 3.2.
    - ``round-clusters``: The isotropic variant, with mean norm 4.4 and noise 1.
    - ``ratings``: 20 Gaussian features, labeled with the quintile of a noisy linear score.

    The other labels are the parity of the digit or cluster, so a class has five or ten subclasses.
    Raises :class:`DataError` for columns that the dataset does not have.
    """
    columns.check_built_in(SOURCES[name])
    rng = make_rng(seed, "vectors", 0, name)
    names = CLASS_NAMES[name]
    has_digits = name in ("digits", "digit-images")
    sizes = DIGIT_SPLITS if has_digits else CLUSTER_SPLITS
    if has_digits:
        from sklearn.datasets import load_digits  # noqa: PLC0415  # slow import

        pixels, digits = load_digits(return_X_y=True)
        order = rng.permutation(len(digits))
        rows = pixels[order] / 16.0
        subclasses = digits[order]
    elif name == "ratings":
        rows, subclasses = _ratings(rng, num_levels=len(names), noise=0.3)
    elif name == "round-clusters":
        rows, subclasses = _clusters(rng, decay=1.0, norm=4.4, noise=1.0)
    else:
        rows, subclasses = _clusters(rng, decay=0.75, norm=3.2, noise=0.48)
    tables = {}
    start = 0
    for split, size in sizes.items():
        part = slice(start, start + size)
        split_subclasses = subclasses[part].tolist()
        tables[split] = Table(
            origin=f"{SOURCES[name]} {split}",
            inputs=_as_inputs(rows[part], name),
            label=tuple(names[subclass % len(names)] for subclass in split_subclasses),
            row_numbers=tuple(range(1, size + 1)),
            columns=("label", "domain"),
            annotations={"domain": tuple(map(str, split_subclasses))},
        )
        start += size
    return tables


def _as_inputs(rows: Float64Array, name: str) -> Inputs:
    """Wrap a built-in dataset's features, shape (num_samples, num_features)."""
    if name != "digit-images":
        return TableRows.from_python(rows, name)
    from fedkd.data.types.image import Images  # noqa: PLC0415  # imports Pillow

    return Images.from_python(np.rint(255 * rows).astype(np.uint8).reshape(-1, 8, 8), name)


def find_npz_splits(path: Path) -> dict[str, tuple[str, str]]:
    """Return the names of each split's input and label arrays, if an npz file has splits."""
    arrays = set()
    with suppress(OSError, zipfile.BadZipFile), zipfile.ZipFile(path) as file:  # reported later
        arrays = {name.removesuffix(".npy") for name in file.namelist()}
    return {
        split: (inputs.format(name), labels.format(name))
        for inputs, labels in _NPZ_LAYOUTS
        for name, split in _NPZ_SPLITS.items()
        if inputs.format(name) in arrays and "x" not in arrays
    }


def read_vectors(path: Path, origin: str, columns: ColumnNames, split: str = "train") -> RawTable:
    """Read an npz file with ``x`` (vectors, images or signals), ``y`` and maybe ``domain``.

    Groups are read from the array that ``columns.group`` names. In a file with splits, that name
    takes the place of "y" or "labels", as in ``person_train`` or ``train_person``.

    Args:
        path: The file.
        origin: Name to show in messages instead of the path.
        columns: Whether to read labels and domains.
        split: The split to read if the file has several, such as MedMNIST's ``train_images`` and
            ``test_images``, or the ``x_train`` and ``x_test`` of Keras.

    Raises:
        DataError: If the file is unreadable, or an array is missing or has the wrong shape.
    """
    splits = find_npz_splits(path)
    inputs, labels = splits.get(split, ("x", "y"))
    groups = re.sub("^y|labels$", lambda _: columns.group or "y", labels)
    try:
        contents = read_arrays(path, (inputs, labels, groups) if splits else None)
    except Exception as error:  # corrupt archives raise zipfile, zlib and NumPy errors
        message = f"Cannot read the file ({type(error).__name__}: {error})."
        is_object = "Object arrays" in str(error)  # refused because unpickling can run code
        hint = "Write it with `np.savez(file, x=…, y=…)`."
        if is_object:
            hint = "Save `y.astype(str)`, and cut or pad the samples in `x` to one length."
        raise DataError(message, file=origin, code="unreadable_file", hint=hint) from error
    rows = contents.get(inputs)
    if rows is None or rows.ndim < 2 or not rows.size or rows.dtype.kind not in "bfiu":
        found = ", ".join(f"{name} {array.shape}" for name, array in contents.items())
        message = f"A numeric array `x` of feature vectors or images is required in {origin}."
        raise DataError(f"{message} Found {found or 'no arrays'}.", code="bad_array", value="x")
    values: dict[str, list[Any]] = {}
    selected = {"label": (labels, columns.label), "domain": ("domain", columns.domain)}
    if columns.group and (columns.group_required or groups in contents):
        selected["group"] = (groups, columns.group)
    for key, (name, column) in selected.items():
        array = contents.get(name)
        if column is None or (array is None and key == "label" and not columns.label_required):
            continue
        if array is None:
            raise DataError(f"{origin} has no array $value.", code="missing_array", value=name)
        if splits and array.shape == (len(rows), 1):
            array = array.ravel()
        if array.shape != (len(rows),):
            message = f"The array $value must have shape ({len(rows)},), got {array.shape}."
            fix = "`ravel()`" if array.size == len(rows) else "`argmax(axis=1)` if it is one-hot"
            hint = f"Use {fix}. {SEE_MULTI_LABEL}"
            raise DataError(message, file=origin, code="bad_array", value=name, hint=hint)
        values[key] = to_python_values(array)
    is_tensor = columns.input_type != "image" and rows.ndim > 2 and not are_pixels(rows)
    read = Arrays.from_python if is_tensor or columns.input_type == Arrays.name else to_inputs
    return RawTable(("label", "domain"), values, inputs=read(rows, origin))


def _clusters(
    rng: np.random.Generator, *, decay: float, norm: float, noise: float
) -> tuple[Float64Array, Int64Array]:
    count = sum(CLUSTER_SPLITS.values())
    centers = rng.normal(size=(NUM_CLUSTERS, NUM_FEATURES)) * decay ** np.arange(NUM_FEATURES)
    centers *= norm / np.linalg.norm(centers, axis=1).mean()
    rotation = np.linalg.qr(rng.normal(size=(NUM_FEATURES, NUM_FEATURES)))[0]
    subclasses = rng.integers(NUM_CLUSTERS, size=count)
    rows = (centers[subclasses] + noise * rng.normal(size=(count, NUM_FEATURES))) @ rotation
    return rows, subclasses.astype(np.int64)


def _ratings(
    rng: np.random.Generator, *, num_levels: int, noise: float
) -> tuple[Float64Array, Int64Array]:
    count = sum(CLUSTER_SPLITS.values())
    rows = rng.normal(size=(count, NUM_FEATURES))
    direction = rng.normal(size=NUM_FEATURES)
    scores = rows @ direction / np.linalg.norm(direction) + noise * rng.normal(size=count)
    ranks = scores.argsort().argsort()
    return rows, (ranks * num_levels // count).astype(np.int64)
