"""Build the ground cost between classes from a scenario's ``[labels]`` table."""

import re
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

import numpy as np

from fedkd._utils.array_checks import as_cost
from fedkd._utils.arrays import Float64Array, FloatArray
from fedkd.data.class_overlap import names_as_words
from fedkd.data.config import LabelsConfig
from fedkd.data.readers.cleaning import all_numeric, to_class_name
from fedkd.data.samples import format_truncated
from fedkd.errors import DataError, Notice, ScenarioError, closest
from fedkd.text import to_number
from fedkd.transport.ground_cost import Geometry, LabelSpace, cost_matrix

EmbedFunction = Callable[[Sequence[str]], FloatArray]
Values = Mapping[str, float] | Sequence[float]
Coordinates = Mapping[str, Sequence[float]] | Sequence[Sequence[float]]
MAX_CLASSES = 4000  # The costs between all pairs of classes then take about 1 GB to build.


def build_label_space(
    labels_config: LabelsConfig,
    names: Sequence[str],
    *,
    values: Values | None = None,
    coordinates: Coordinates | None = None,
    geometry: Geometry | None = None,
    embed: EmbedFunction | None = None,
) -> LabelSpace:
    """Build the label space with the ground cost C_ij = ‖e_i − e_j‖^p between class positions e.

    Args:
        labels_config: The scenario's ``[labels]`` table.
        names: Class names, in order.
        values: The dataset's default ordinal values, used if the scenario gives no positions.
        coordinates: The dataset's default coordinates, used if the scenario gives no positions.
        geometry: Override of ``labels.geometry``.
        embed: Function that maps class names to vectors, which are then L2-normalized.

    Raises:
        ScenarioError: If the positions are missing or invalid, or do not give a valid cost matrix.
    """
    names = tuple(names)
    if len(names) > MAX_CLASSES:
        raise ScenarioError(
            f"The column in $key has $value classes, but the limit is {MAX_CLASSES:,}.",
            key="data.label_column",
            value=len(names),
            code="too_many_classes",
            hint="Select classes with `labels.keep`. For a quantity, set `labels.bins`.",
        )
    geometry = geometry or labels_config.resolved_geometry
    if labels_config.values is not None or labels_config.coordinates is not None:
        values = labels_config.values
        coordinates = labels_config.coordinates
    if values is None and geometry == "ordinal" and all_numeric(names):
        values = tuple(map(float, names))
    ordinal = None if values is None else np.array([_in_order("values", values, names)], float).T
    coords = None if coordinates is None else _parse_coordinates(coordinates, names)
    semantic = ordinal if ordinal is not None else coords
    if geometry == "matrix":
        cost = _read_matrix(labels_config, names)
    else:
        points = _points(geometry, names, ordinal, coords, embed)
        with np.errstate(over="ignore"):  # `as_cost` reports overflows with the class names
            cost = _distances(points, geometry) ** labels_config.power
        if geometry in ("coordinates", "embedding"):
            semantic = points
    key = "labels.matrix" if geometry == "matrix" else None
    cost = as_cost(cost, names, symmetric=True, key=key, error=ScenarioError)
    scale = float(cost.max()) if labels_config.normalize and len(names) > 1 else 1.0
    return LabelSpace(
        names=names,
        geometry=geometry,
        cost=cost / scale,
        coordinates=semantic,
        warnings=_warnings(cost, geometry, names),
    )


def _parse_coordinates(coordinates: Coordinates, names: tuple[str, ...]) -> Float64Array:
    points = _in_order("coordinates", coordinates, names)
    lengths = [len(point) for point in points]
    if len(set(lengths)) != 1 or not lengths[0]:
        message = (
            "All points in $key must have the same nonzero length, but the lengths are $value."
        )
        raise ScenarioError(message, key="labels.coordinates", value=lengths)
    return np.asarray(points, np.float64)


def _in_order[Position](
    key: str, positions: Mapping[str, Position] | Sequence[Position], names: tuple[str, ...]
) -> Sequence[Position]:
    """Return one position per class, in class order."""
    if isinstance(positions, Mapping):
        by_name = {name.removesuffix(".0"): p for name, p in positions.items()}  # "1.0" matches "1"
        by_name |= positions
        missing = tuple(name for name in names if name not in by_name)
        if missing:
            unknown = [name for name in positions if name not in names]
            raise ScenarioError(
                f"$key has no entry for {format_truncated(missing)}. Its entries are $value.",
                key=f"labels.{key}",
                value=sorted(positions),
                suggestion=closest(unknown[0], missing) if unknown else None,
            )
        positions = [by_name[name] for name in names]
    if len(positions) != len(names):
        raise ScenarioError(
            f"$key has {len(positions)} entries, but there are {len(names)} classes.",
            key=f"labels.{key}",
            value=list(positions),
            hint=f"Give one entry per class, in this order: {format_truncated(names)}.",
        )
    for name, position in zip(names, positions, strict=True):
        if not np.isfinite(np.asarray(position, float)).all():
            message = f"$key must be finite, but it is $value for the class {name!r}."
            value = np.asarray(position).ravel().tolist()
            raise ScenarioError(message, key=f"labels.{key}", value=value)
    return positions


def _points(
    geometry: Geometry,
    names: tuple[str, ...],
    ordinal: Float64Array | None,
    coords: Float64Array | None,
    embed: EmbedFunction | None,
) -> Float64Array:
    """Return each class's position, shape (num_classes, dim), without any one-hot part."""
    if geometry == "onehot":
        return np.zeros((len(names), 1))
    if geometry == "embedding":
        return _embed_names(names, embed)
    position = {"ordinal": ordinal, "coordinates": coords}.get(
        geometry, ordinal if ordinal is not None else coords
    )
    if position is None:
        key = "labels.coordinates" if geometry == "coordinates" else "labels.values"
        raise ScenarioError(
            f"$key is $value, which requires `{key}`.",
            key="labels.geometry",
            value=geometry,
            hint=f"Set it for the classes {format_truncated(names)}, or use `geometry = 'onehot'`.",
        )
    return position


def _distances(points: Float64Array, geometry: Geometry) -> Float64Array:
    """Return the Euclidean distances between the classes, shape (num_classes, num_classes)."""
    distances: Float64Array = cost_matrix(points)
    if geometry not in ("onehot", "hybrid"):
        return distances
    # Two one-hot vectors are always √2 apart. Subtracting all pairs would take cubic time.
    return np.sqrt(distances**2 + 2 * (1 - np.eye(len(points))))


def _embed_names(names: tuple[str, ...], embed: EmbedFunction | None) -> Float64Array:
    if embed is None:
        raise ScenarioError(
            "$key is required with `geometry = 'embedding'`.",
            key="labels.encoder",
            hint="Set it to the name or directory of a sentence encoder.",
        )
    vectors = np.asarray(embed(names_as_words(names)), np.float64)
    lengths = np.linalg.norm(vectors, axis=1, keepdims=True)
    if zeros := tuple(n for n, x in zip(names, lengths.flat, strict=True) if not 0 < x < np.inf):
        message = "$key maps the class names $value to zero or non-finite vectors."
        raise ScenarioError(message, key="labels.encoder", value=zeros, hint="Use another encoder.")
    return np.asarray(vectors / lengths, np.float64)


def _read_matrix(labels_config: LabelsConfig, names: tuple[str, ...]) -> Float64Array:
    if labels_config.matrix is None:
        raise ScenarioError(
            "$key is required with `geometry = 'matrix'`.",
            key="labels.matrix",
            hint="Set it to a .csv or .npy file with the costs between classes.",
        )
    if labels_config.power != 1:
        raise ScenarioError(
            "$key must be 1 with `geometry = 'matrix'`, but it is $value.",
            key="labels.power",
            value=labels_config.power,
            hint="Apply the power to the entries of the file instead.",
        )
    file = Path(labels_config.matrix)
    suffix = file.suffix.lower()
    try:
        if suffix not in (".csv", ".tsv", ".npy"):
            raise ValueError("it is not a .csv, .tsv or .npy file")
        raw = np.load(file) if suffix == ".npy" else _read_costs(file, names)
        if raw.dtype.kind not in "biuf":
            raise ValueError(f"unsupported dtype {raw.dtype}")
        return np.asarray(raw, np.float64)
    except (ValueError, OSError, EOFError, DataError) as error:
        raise ScenarioError(
            f"Cannot read a {len(names)}×{len(names)} cost matrix from $key = $value ({error}).",
            key="labels.matrix",
            value=labels_config.matrix,
            hint="List the costs in class order, or put class names in the first row and column.",
        ) from error


def _read_costs(file: Path, names: tuple[str, ...]) -> Float64Array:
    """Read a CSV cost matrix. A non-numeric first cell means that rows and columns are named."""
    from fedkd.data.readers.files import read_csv_cells  # noqa: PLC0415  # imports pyarrow

    rows = read_csv_cells(file)
    if not rows or re.fullmatch(r"[-+]?\d[-+\d.,eE]*", rows[0][0].strip()):
        return np.array([[to_number(cell) for cell in row] for row in rows])
    names = tuple(map(to_class_name, names))
    header = [to_class_name(cell) for cell in rows[0][1:]]
    if len(set(header)) < len(header):
        raise ValueError("duplicate column names")
    costs: dict[str, dict[str, str]] = {}
    for first, *cells in rows[1:]:
        name = to_class_name(first)
        if len(cells) != len(header) or name in costs:
            issue = "is duplicated" if name in costs else f"has {len(cells)} of {len(header)} costs"
            raise ValueError(f"row {name!r} {issue}")
        costs[name] = dict(zip(header, cells, strict=True))
    missing = [name for name in names if name not in costs or name not in header]
    if missing:
        raise ValueError(f"missing row or column {missing[0]!r}")
    return np.array([[to_number(costs[one][other]) for other in names] for one in names])


def _warnings(cost: Float64Array, geometry: Geometry, names: tuple[str, ...]) -> tuple[str, ...]:
    zeros = [(names[i], names[j]) for i, j in np.argwhere(np.triu(cost == 0, 1)).tolist()]
    if zeros:
        pairs = "; ".join(f"{one} and {other}" for one, other in zeros[:5])
        text = (
            f"The ground cost between these classes is 0: {pairs}. Optimal transport cannot "
            "distinguish them. If they differ, give them distinct positions in [labels]."
        )
        return (Notice(text, code="zero_cost_classes"),)
    off_diagonal = cost[~np.eye(len(cost), dtype=bool)]
    if len(cost) < 3 or np.ptp(off_diagonal) > 1e-9 * off_diagonal.max():
        return ()
    text = (
        f"With the geometry {geometry!r}, all {len(cost)} classes are equidistant, so optimal "
        "transport penalizes all errors equally. Describe any class similarities in [labels], or "
        "set `labels.geometry = 'onehot'` if there are none."
    )
    return (Notice(text, code="uniform_ground_cost", shareable=True),)
