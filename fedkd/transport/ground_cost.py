"""The ground cost: how far apart two labels are (Bhardwaj et al., COLING 2022)."""

from __future__ import annotations

import csv
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TypeVar

import numpy as np

from fedkd._utils.arrays import Float64Array, FloatArray
from fedkd.errors import ScenarioError, expected, one_of
from fedkd.scenario.config import Geometry, LabelsConfig

EmbedFunction = Callable[[Sequence[str]], FloatArray]
Values = Mapping[str, float] | Sequence[float]
Coordinates = Mapping[str, Sequence[float]] | Sequence[Sequence[float]]
Position = TypeVar("Position")


@dataclass(frozen=True)
class LabelSpace:
    """The labels and the ground cost between them.

    Attributes:
        names: the labels, in order.
        geometry: how the cost was made.
        cost: C, (labels, labels) float64, symmetric and non-negative with a zero diagonal; its
            largest entry is 1 if the scenario normalizes.
        coordinates: where Semantic Distance is measured, (labels, d); None where labels have no
            position.
        warnings: what the user should know about this cost.
        points: points whose distances are ``cost``, in the same unit, (labels, d); None where no
            points at power 1 exist.
    """

    names: tuple[str, ...]
    geometry: Geometry
    cost: Float64Array
    coordinates: Float64Array | None
    warnings: tuple[str, ...] = ()
    points: Float64Array | None = None


def build_label_space(
    labels_config: LabelsConfig,
    names: Sequence[str],
    *,
    values: Values | None = None,
    coordinates: Coordinates | None = None,
    geometry: Geometry | None = None,
    embed: EmbedFunction | None = None,
) -> LabelSpace:
    """Return the labels with the ground cost C_ij = ‖e_i − e_j‖^p.

    Args:
        labels_config: the scenario's table.
        names: the labels, in order.
        values: positions on a line that the catalog knows, used where the scenario gives none.
        coordinates: points that the catalog knows, likewise.
        geometry: replaces ``labels.geometry``.
        embed: maps label names to vectors (labels, d), which are scaled to unit length.

    Raises:
        ScenarioError: no cost can be made: what it needs is missing, of the wrong length or shape,
            not finite, negative, asymmetric or zero throughout.
    """
    names = tuple(names)
    geometry = geometry or labels_config.geometry
    line, places = _positions(labels_config, names, values, coordinates)
    semantic = line if line is not None else places
    if geometry == "matrix":
        points, cost = None, _read_matrix(labels_config, names)
    else:
        points = _points(geometry, names, line, places, embed)
        with np.errstate(over="ignore"):  # what is infinite is told below, by name
            cost = _distances(points) ** labels_config.power
    _check_cost(cost, names)
    scale = float(cost.max()) if labels_config.normalize and len(names) > 1 else 1.0
    if geometry in ("coordinates", "embedding"):
        semantic = points
    return LabelSpace(
        names=names,
        geometry=geometry,
        cost=cost / scale,
        coordinates=semantic,
        warnings=_warnings(cost, geometry, names),
        points=points / scale if points is not None and labels_config.power == 1 else None,
    )


def _positions(
    labels_config: LabelsConfig,
    names: tuple[str, ...],
    values: Values | None,
    coordinates: Coordinates | None,
) -> tuple[Float64Array | None, Float64Array | None]:
    """Return positions on a line (labels, 1) and points (labels, d); the scenario's come first."""
    if labels_config.values is not None or labels_config.coordinates is not None:
        values, coordinates = labels_config.values, labels_config.coordinates
    line = None if values is None else _line(values, names)
    places = None if coordinates is None else _places(coordinates, names)
    return line, places


def _line(values: Values, names: tuple[str, ...]) -> Float64Array:
    positions = _in_order("values", values, names)
    return _finite("labels.values", np.asarray(positions, np.float64)[:, None], names)


def _places(coordinates: Coordinates, names: tuple[str, ...]) -> Float64Array:
    points = _in_order("coordinates", coordinates, names)
    widths = [len(point) for point in points]
    if len(set(widths)) != 1 or not widths[0]:
        raise ScenarioError(
            expected(
                "labels.coordinates: numbers per point",
                widths,
                "be the same for every label, and at least 1",
                "points of equal length",
            )
        )
    return _finite("labels.coordinates", np.asarray(points, np.float64), names)


def _in_order(
    key: str, positions: Mapping[str, Position] | Sequence[Position], names: tuple[str, ...]
) -> Sequence[Position]:
    """Return a position for each label, in the order of the labels."""
    if isinstance(positions, Mapping):
        places = {name.removesuffix(".0"): at for name, at in positions.items()}  # 1.0 is 1
        places |= positions
        missing = tuple(name for name in names if name not in places)
        if missing:
            unknown = [name for name in positions if name not in names]
            raise ScenarioError(
                expected(
                    f"labels.{key}",
                    sorted(positions),
                    f"name all {len(names)} labels" + _without(missing),
                    one_of(unknown[0], missing) if unknown else "one for each missing label",
                )
            )
        return [places[name] for name in names]
    if len(positions) != len(names):
        raise ScenarioError(
            expected(
                f"labels.{key}",
                list(positions),
                f"hold one for each of the {len(names)} labels, not {len(positions)}"
                + _without(names[len(positions) :]),
                f"one for each of {_listed(names)}, in this order",
            )
        )
    return positions


def _points(
    geometry: Geometry,
    names: tuple[str, ...],
    line: Float64Array | None,
    places: Float64Array | None,
    embed: EmbedFunction | None,
) -> Float64Array:
    count = len(names)
    if geometry == "onehot":
        return np.eye(count)
    if geometry == "embedding":
        return _embedded(names, embed)
    position = {"ordinal": line, "coordinates": places}.get(
        geometry, line if line is not None else places
    )
    if position is None:
        key = "labels.coordinates" if geometry == "coordinates" else "labels.values"
        raise ScenarioError(
            expected(
                "labels.geometry",
                geometry,
                f"come with {key} for the {count} labels {_listed(names)}",
                f"giving {key}, or geometry = 'onehot'",
            )
        )
    return np.hstack([np.eye(count), position]) if geometry == "hybrid" else position


def _embedded(names: tuple[str, ...], embed: EmbedFunction | None) -> Float64Array:
    if embed is None:
        raise ScenarioError(
            expected(
                "labels.encoder",
                None,
                "be given for geometry = 'embedding'",
                "encoder = a sentence encoder's name or folder",
            )
        )
    vectors = np.asarray(embed(names), np.float64)
    if vectors.ndim != 2 or len(vectors) != len(names):
        raise ScenarioError(
            expected(
                "labels.encoder: shape of the embeddings",
                vectors.shape,
                f"be ({len(names)}, width)",
                "an encoder that returns one vector per label name",
            )
        )
    _finite("labels.encoder", vectors, names)
    lengths = np.linalg.norm(vectors, axis=1, keepdims=True)
    if (lengths == 0).any():
        zeros = tuple(n for n, length in zip(names, lengths[:, 0], strict=True) if not length)
        raise ScenarioError(
            expected("labels.encoder", zeros, "embed to a vector other than 0", "another encoder")
        )
    return np.asarray(vectors / lengths, np.float64)


def _read_matrix(labels_config: LabelsConfig, names: tuple[str, ...]) -> Float64Array:
    if labels_config.matrix is None:
        raise ScenarioError(
            "Expected labels.matrix to be given for geometry = 'matrix'. "
            "Try labels.matrix = a csv or npy file with the cost between labels.",
            key="labels.matrix",
        )
    if labels_config.power != 1:
        raise ScenarioError(
            expected(
                "labels.power",
                labels_config.power,
                "be 1 for geometry = 'matrix', whose entries are the cost itself",
                "raising the entries of the file to that power",
            )
        )
    file = Path(labels_config.matrix)
    if not file.is_file() or file.suffix not in (".csv", ".npy"):
        raise ScenarioError(
            expected(
                "labels.matrix",
                labels_config.matrix,
                "be a csv or npy file",
                f"a path relative to {Path.cwd()}",
            )
        )
    try:
        raw = np.load(file) if file.suffix == ".npy" else _read_costs(file, names)
        if raw.dtype.kind not in "biuf":
            raise ValueError(f"its entries are {raw.dtype}")
        return np.asarray(raw, np.float64)
    except (ValueError, OSError) as error:
        raise ScenarioError(
            expected(
                "labels.matrix",
                labels_config.matrix,
                f"hold {len(names)} lines of {len(names)} numbers ({error})",
                "numbers and commas alone, in the order of the labels, or the labels' names before "
                "the lines and above the columns",
            )
        ) from error


def _read_costs(file: Path, names: tuple[str, ...]) -> Float64Array:
    """Read a matrix in the order of the labels, or one that names them in whatever order.

    The corner of one with names is no number: empty, or what the labels are called together.
    """
    text = file.read_text(encoding="utf-8-sig")
    delimiter = max(",;\t", key=text.partition("\n")[0].count)
    read = csv.reader(text.splitlines(), delimiter=delimiter)
    rows = [[cell.strip() for cell in row] for row in read if any(row)]
    if not rows or _is_number(rows[0][0]):
        return np.array([[float(cell) for cell in row] for row in rows], np.float64)
    above = [_label(cell, names) for cell in rows[0][1:]]
    if len(set(above)) < len(above):
        raise ValueError("two columns have one name")
    costs: dict[str, dict[str, str]] = {}
    for first, *cells in rows[1:]:
        name = _label(first, names)
        if len(cells) != len(above) or name in costs:
            fault = "is there twice" if name in costs else f"has {len(cells)} of {len(above)} costs"
            raise ValueError(f"line {name!r} {fault}")
        costs[name] = dict(zip(above, cells, strict=True))
    missing = [name for name in names if name not in costs or name not in above]
    if missing:
        raise ValueError(f"no line or column {missing[0]!r}")
    return np.array([[float(costs[one][other]) for other in names] for one in names], np.float64)


def _is_number(cell: str) -> bool:
    try:
        float(cell)
    except ValueError:
        return False
    return True


def _label(cell: str, names: tuple[str, ...]) -> str:
    """Return the label that a cell names; 1.0 is 1, as for positions."""
    return cell if cell in names else cell.removesuffix(".0")


def _distances(points: Float64Array) -> Float64Array:
    return np.asarray(np.linalg.norm(points[:, None] - points[None], axis=-1), np.float64)


def _check_cost(cost: Float64Array, names: tuple[str, ...]) -> None:
    count = len(names)
    if cost.shape != (count, count):
        raise ScenarioError(
            expected(
                "ground cost: shape",
                cost.shape,
                f"be ({count}, {count}), a row and a column for each of {_listed(names)}",
                "one line per label, in this order",
            )
        )
    largest = float(np.abs(cost).max()) if np.isfinite(cost).all() else 1.0
    with np.errstate(invalid="ignore"):  # ∞ − ∞ is told by the first line
        faults = (
            (~np.isfinite(cost), "be finite", "a number in its place"),
            (cost < 0, "be at least 0", "a distance"),
            (np.eye(count, dtype=bool) & (cost != 0), "be 0 on the diagonal", "0"),
            (np.abs(cost - cost.T) > 1e-9 * largest, "be symmetric", "the same value both ways"),
        )
    for fault, relation, remedy in faults:
        if fault.any():
            i, j = (int(k) for k in np.argwhere(fault)[0])
            value = float(cost[i, j])
            raise ScenarioError(
                expected(f"ground cost[{names[i]!r}, {names[j]!r}]", value, relation, remedy)
            )
    if count > 1 and not cost.any():
        raise ScenarioError(
            expected(
                "ground cost", 0.0, "differ from 0 somewhere", "labels at more than one position"
            )
        )


def _warnings(cost: Float64Array, geometry: Geometry, names: tuple[str, ...]) -> tuple[str, ...]:
    free = [(names[i], names[j]) for i, j in np.argwhere(np.triu(cost == 0, 1)).tolist()]
    if free:
        pairs = "; ".join(f"{one} and {other}" for one, other in free[:5])
        return (
            f"taking one label for the other costs nothing: {pairs}. Transport cannot tell such "
            "labels apart; give them places of their own in [labels], if they differ",
        )
    between = cost[~np.eye(len(cost), dtype=bool)]
    if len(cost) < 3 or np.ptp(between) > 1e-9 * between.max():
        return ()
    return (
        f"every mistake costs the same: geometry {geometry!r} puts all {len(cost)} labels equally "
        "far apart, so that transport has no near and far. If some are nearer, say so in [labels]",
    )


def _finite(name: str, points: Float64Array, names: tuple[str, ...]) -> Float64Array:
    for label, point in zip(names, points, strict=True):
        if not np.isfinite(point).all():
            raise ScenarioError(
                expected(f"{name}[{label!r}]", point.tolist(), "be finite", "numbers")
            )
    return points


def _without(missing: tuple[str, ...]) -> str:
    return f" (missing: {_listed(missing)})" if missing else ""


def _listed(names: tuple[str, ...]) -> str:
    shown = ", ".join(repr(name) for name in names[:10])
    return shown + (f" and {len(names) - 10} more" if len(names) > 10 else "")
