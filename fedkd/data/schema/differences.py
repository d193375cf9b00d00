"""Columns that models read as their difference from another column (``relativeTo``).

Scaling and binning by a range of five years erase a stay of five days between two dates. Files,
``TableRows`` and users' own models always have the original values. Only the generator and the
built-in preprocessing convert them, with :func:`to_differences`.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence, Set

import numpy as np

from fedkd._utils.arrays import AnyArray, BoolArray, Float64Array, Int64Array, sorted_quantiles
from fedkd.columns.cells import row_blocks
from fedkd.data.schema.model import DataSchema

# A tenth of the spread corresponds to a correlation of 0.995 and a slope of 1.
MAX_RELATIVE_SPREAD = 0.1
MIN_UNEQUAL_ROWS = 20
MIN_REFERENCE_COVERAGE = 0.9  # A value is lost to the models wherever its reference is missing.
NUM_SCREENING_ROWS = 100
MAX_COMPARED_COLUMNS = 2048  # of which all pairs are compared
_NUM_TREES = 3
_BLOCK_COLUMNS = 64
_SPREAD_QUANTILES = (0.1, 0.9)


def reference_indices(schema: DataSchema) -> Int64Array:
    """Return each numeric column's reference as an index among them, or its own if it has none."""
    numeric = [column for column in schema.fields if column.is_numeric]
    indices = {column.name: index for index, column in enumerate(numeric)}
    names = (column.relative_to.field if column.relative_to else column.name for column in numeric)
    return np.array([indices[name] for name in names], np.int64)


def to_differences(numbers: Float64Array, schema: DataSchema | None) -> Float64Array:
    """Subtract from each relative column its reference. A difference is NaN if either value is.

    Args:
        numbers: The schema's numeric columns, shape (num_rows, num_numeric).
        schema: Their schema, if they have one.

    Returns:
        The values that :attr:`DataSchema.model_columns` describe, with the shape of ``numbers``.

    Example:
        >>> end = {"name": "end", "type": "number", "relativeTo": {"field": "start"}}
        >>> schema = DataSchema.from_dict({"fields": [{"name": "start", "type": "number"}, end]})
        >>> to_differences(np.array([[500.0, 503.0]]), schema).tolist()
        [[500.0, 3.0]]
    """
    return _add_references(numbers, schema, -1)


def from_differences(numbers: Float64Array, schema: DataSchema | None) -> Float64Array:
    """Invert :func:`to_differences`. A relative column is missing wherever its reference is."""
    return _add_references(numbers, schema, 1)


def _add_references(numbers: Float64Array, schema: DataSchema | None, sign: int) -> Float64Array:
    if schema is None or not any(column.relative_to for column in schema.fields):
        return numbers
    references = reference_indices(schema)
    is_relative = references != np.arange(len(references))
    result = np.array(numbers, np.float64)
    with np.errstate(over="ignore", invalid="ignore"):
        own = result[:, is_relative]
        total = own + sign * numbers[:, references[is_relative]]
    # A missing value keeps its own tag, and never gets that of its reference.
    result[:, is_relative] = np.where(np.isnan(own), own, np.where(np.isnan(total), np.nan, total))
    return result


def is_outside_range(
    bounds: tuple[float, float], values: Float64Array, reference: Float64Array
) -> BoolArray:
    """Mark the rows whose difference is outside its range by more than a rounding error.

    Args:
        bounds: The range of the difference.
        values: The relative column's own values, shape (num_rows,).
        reference: Those of its reference, shape (num_rows,).
    """
    low, high = bounds
    with np.errstate(over="ignore", invalid="ignore"):
        gaps = values - reference
        tolerance = _rounding_error(values, reference)
        return (gaps < low - tolerance) | (gaps > high + tolerance)


def _rounding_error(first: Float64Array, second: Float64Array) -> Float64Array:
    error: Float64Array = 4 * np.spacing(np.maximum(np.abs(first), np.abs(second)))
    return error


def find_nearly_equal(schema: DataSchema, arrays: Mapping[str, AnyArray]) -> dict[str, str]:
    """Find the columns that should be relative to another one of the same kind and unit.

    Each column is tested against the closest reference only, which a matrix product on about a
    hundred rows finds among its neighbors.

    Args:
        schema: The columns. Those that are relative already are skipped.
        arrays: Their parsed cells, shape (num_rows,).

    Returns:
        The name of each such column's reference, which is never relative itself.

    Example:
        >>> start = np.arange(0.0, 1000.0, 10.0)
        >>> arrays = {"start": start, "end": start + start % 7, "double": 2 * start}
        >>> schema = DataSchema(fields=[{"name": name, "type": "number"} for name in arrays])
        >>> find_nearly_equal(schema, arrays)
        {'end': 'start'}
    """
    groups = defaultdict(list)
    for column in schema.fields:
        if column.is_numeric and column.type != "boolean" and not column.relative_to:
            groups[column.kind, column.unit].append(column.name)
    fixed = {column.relative_to.field for column in schema.fields if column.relative_to}
    pairs: dict[str, str] = {}
    for names in groups.values():
        # Earlier columns become references, so the most complete ones go first.
        names.sort(key=lambda name: (name not in fixed, np.isnan(arrays[name]).sum()))
        sample = np.array([_screening_sample(arrays[name]) for name in names])
        for indices in _neighborhoods(sample):
            kept = [index for index in indices if names[index] not in pairs]
            found = _pair_columns([names[index] for index in kept], sample[kept], arrays, fixed)
            pairs |= found
            fixed.update(found.values())
    return pairs


def _pair_columns(
    names: Sequence[str], sample: Float64Array, arrays: Mapping[str, AnyArray], fixed: Set[str]
) -> dict[str, str]:
    """Test each column that is not ``fixed`` as a reference against the closest earlier one."""
    pairs = {}
    is_reference = np.ones(len(names), bool)
    for index, distances in enumerate(_distances_to_earlier(sample)):
        name = names[index]
        if not index or name in fixed:
            continue
        distances[~is_reference[:index]] = np.inf
        closest = names[int(distances.argmin())]
        if _are_nearly_equal(arrays[name], arrays[closest]):
            pairs[name] = closest
            is_reference[index] = False
    return pairs


def _neighborhoods(sample: Float64Array) -> Iterator[Int64Array]:
    """Yield ascending indices of similar columns, so that a wide table need not compare all pairs.

    They are the leaves of random projection trees (Dasgupta and Freund, 2008). A split separates
    about 3% of the nearly equal pairs, which the other trees then find. ``sample`` has shape
    (num_columns, num_rows).
    """
    if len(sample) <= MAX_COMPARED_COLUMNS:
        yield np.arange(len(sample))
        return
    is_present = np.isfinite(sample)
    means = np.where(is_present, sample, 0).sum(axis=1) / is_present.sum(axis=1).clip(1)
    points = np.where(is_present, sample, means[:, None])
    rng = np.random.default_rng(0)
    nodes = [np.arange(len(sample))] * _NUM_TREES
    while nodes:
        indices = nodes.pop()
        if len(indices) <= MAX_COMPARED_COLUMNS:
            yield np.sort(indices)
        else:
            order = np.argsort(points[indices] @ rng.standard_normal(points.shape[1]))
            nodes += np.array_split(indices[order], 2)


def _distances_to_earlier(sample: Float64Array) -> Iterator[Float64Array]:
    """Yield each column's mean squared difference from those before it, in the rows with both.

    ``sample`` has shape (num_columns, num_rows). Columns that share no row are infinitely far.
    """
    is_present = np.isfinite(sample).astype(np.float64)
    sample = np.nan_to_num(sample)
    squares = sample**2
    for block in row_blocks(len(sample), _BLOCK_COLUMNS):
        earlier = slice(block.stop)
        counts = is_present[block] @ is_present[earlier].T
        sums = is_present[block] @ squares[earlier].T + squares[block] @ is_present[earlier].T
        distances = (sums - 2 * (sample[block] @ sample[earlier].T)) / counts.clip(1)
        distances[counts == 0] = np.inf
        yield from (row[:index] for index, row in enumerate(distances, block.start))


def _screening_sample(values: Float64Array) -> Float64Array:
    """Return evenly spaced rows, clipped so that one mistyped value hides no pair."""
    sample = values[:: max(1, len(values) // NUM_SCREENING_ROWS)]
    present = sample[np.isfinite(sample)]
    if not len(present):
        return sample
    low, high = np.quantile(present, [0.05, 0.95]).clip(-1e100, 1e100)  # to keep squares finite
    return sample.clip(low, high)


def _are_nearly_equal(values: Float64Array, reference: Float64Array) -> bool:
    has_both = np.isfinite(values) & np.isfinite(reference)
    if has_both.sum() < MIN_REFERENCE_COVERAGE * np.isfinite(values).sum():
        return False
    values = values[has_both]
    reference = reference[has_both]
    gaps = values - reference
    # Equal cells are no evidence: two unrelated columns may both be 0 in nearly all rows.
    is_unequal = gaps != 0
    if is_unequal.sum() < MIN_UNEQUAL_ROWS:
        return False
    if np.ptp(gaps) <= _rounding_error(values, reference).max():  # a shifted copy
        return False
    spread = min(_spread(values[is_unequal]), _spread(reference[is_unequal]))
    return _spread(gaps[is_unequal]) < MAX_RELATIVE_SPREAD * spread


def _spread(values: Float64Array) -> float:
    low, high = sorted_quantiles(np.sort(values), _SPREAD_QUANTILES)
    return high - low
