"""Checks of a table's label: columns that give it away, and codes for "missing" in it.

They only warn. Their findings describe private data, so they must never leave a client.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

import numpy as np

from fedkd._utils.arrays import AnyArray, Float64Array, Int64Array
from fedkd.columns.cells import Cells, factorize, representative_rows
from fedkd.data.coverage.findings import Finding, Problem, group_findings
from fedkd.data.coverage.table_rules import SENTINEL, count_sentinels, find_sentinels
from fedkd.data.readers.cleaning import to_target
from fedkd.data.samples import Samples, concat_datasets
from fedkd.data.schema.special_values import MAX_CODES
from fedkd.data.types.table import TableRows
from fedkd.errors import Notice

MAX_ERROR_RATIO = 0.04  # of the errors of a constant prediction
MAX_RATER_RATIO = 0.7  # likewise, for a column whose values are the classes
MIN_ERRORS = 20  # With fewer, an ordinary strong predictor can be perfect by chance.
_ANSWERS = frozenset({"yes", "y", "true", "t", "1"})
_NUM_PROBES = 2000  # rows, which rule out nearly all columns
_MAX_PROBED_RATIO = 0.2  # far above the limit, so that an unlucky sample hides nothing

LEAK = Problem(
    "label_leak",
    "One column nearly determines the label",
    "If it is unknown at prediction time, such as a copy of the label, a later record or a row "
    "number, remove it from the inputs, or the scores will be too good. If the task is that easy, "
    "there is nothing to fix.",
)
RATER = replace(
    LEAK,
    title="A column holds the label's classes",
    remedy="If it is an annotator's or a model's opinion, which new rows lack, remove it from the "
    "inputs, or the scores will be too good. If it is known in advance, there is nothing to fix.",
)
LABEL_SENTINEL = replace(
    SENTINEL,
    title="Possibly a code for missing labels",
    remedy="If so, remove those rows, or the student learns to predict the code. If it is a real "
    "value, there is nothing to fix.",
)


def check_labels(
    sites: Mapping[str, Samples], column: str = "", class_names: Sequence[str] = ()
) -> list[Notice]:
    """Check the labels of tables, and how each input column alone relates to them.

    Args:
        sites: The labeled samples of each site or file by name, with the same schema.
        column: Name of the label column.
        class_names: The classes. If they are numbers, they are checked like a numeric input.

    Returns:
        One warning per kind of problem, and none for inputs other than table rows.

    Example:
        >>> rows = TableRows.from_columns({"age": [50] * 40, "bill": [0, 900] * 20}, "a.csv", None)
        >>> (warning,) = check_labels({"north": Samples.of(rows, [0, 1] * 20)})
        >>> warning.code, warning.details["findings"][0]["column"]
        ('label_leak', 'bill')
    """
    tables = {name: s for name, s in sites.items() if isinstance(s.inputs, TableRows)}
    tables = {name: s for name, s in tables.items() if len(s) and s.label.min() >= 0}
    if not tables:
        return []
    findings: list[Finding] = []
    if class_names:
        values = to_target(class_names)
        numbers = {n: values[s.label] if s.target is None else s.target for n, s in tables.items()}
        found = count_sentinels(column, numbers, find_sentinels(numbers))
        findings += (replace(finding, problem=LABEL_SENTINEL) for finding in found)
    # Small sites only have enough evidence together, while one site's leak only shows in its rows.
    people = {site: _one_row_per_person(samples) for site, samples in tables.items()}
    name = "all sites" if len(people) > 1 else next(iter(people))
    pooled = concat_datasets(people.values())
    findings += _find_leaks(name, pooled, MAX_ERROR_RATIO)
    reported = {finding.column for finding in findings}
    raters = [f for f in _find_raters(name, pooled, class_names) if f.column not in reported]
    findings += raters
    reported |= {finding.column for finding in raters}
    for site, samples in people.items() if len(people) > 1 else ():
        leaks = _find_leaks(site, samples, MAX_ERROR_RATIO / 2)  # Each site is another chance.
        findings += (leak for leak in leaks if leak.column not in reported)
    return group_findings(findings)


def _one_row_per_person(samples: Samples) -> Samples:
    """Drop further visits, in which a constant such as a birth date would seem to predict well."""
    if not samples.group:
        return samples
    return samples.select(representative_rows(factorize(samples.group)[1]))


def _columns(samples: Samples) -> dict[str, AnyArray]:
    """Return each column as floats, or as the integer codes of its strings, shape (num_rows,)."""
    assert isinstance(samples.inputs, TableRows)
    cells = samples.inputs.cells()
    return {name: c.coded.codes if isinstance(c, Cells) else c for name, c in cells.items()}


def _is_nearly_constant(samples: Samples) -> bool:
    return bool(len(samples) - np.bincount(samples.label).max() < MIN_ERRORS)


def _find_leaks(site: str, samples: Samples, max_ratio: float) -> Iterator[Finding]:
    """Find the columns that alone leave almost none of the errors of a constant prediction."""
    columns = _columns(samples)
    if len(columns) < 2 or _is_nearly_constant(samples):  # A sole column should give the label.
        return
    # Files are often sorted by label, which would also sort the rows that have equal values.
    shuffled = np.random.default_rng(0).permutation(len(samples))
    probes = shuffled[:_NUM_PROBES]
    if samples.target is None:
        label, error_ratio, errors = samples.label, _class_error_ratio, "errors"
    else:
        label, error_ratio, errors = _ranks(samples.target), _rank_error_ratio, "squared rank error"
    for name, values in columns.items():
        if error_ratio(values[probes], label[probes]) > _MAX_PROBED_RATIO:
            continue
        ratio = error_ratio(values[shuffled], label[shuffled])
        if ratio <= max_ratio:
            evidence = f"it alone removes {1 - ratio:.1%} of the {errors} of a constant prediction"
            yield Finding(LEAK, site, len(samples), len(samples), name, evidence)


def _find_raters(site: str, samples: Samples, class_names: Sequence[str]) -> Iterator[Finding]:
    """Find the columns that name the label's classes, and mostly agree with it."""
    assert isinstance(samples.inputs, TableRows)
    classes = {name.casefold() for name in class_names}
    # Unrelated columns share the answers to yes-or-no questions.
    if _is_nearly_constant(samples) or classes & _ANSWERS:
        return
    for name, cells in samples.inputs.cells().items():
        if not isinstance(cells, Cells) or len(cells.coded.values) > len(classes) + 1:
            continue
        if {str(value).casefold() for value in cells.coded.values if value} == classes:
            ratio = _class_error_ratio(cells.coded.codes, samples.label)
            if ratio <= MAX_RATER_RATIO:
                evidence = f"it removes {1 - ratio:.0%} of the errors of a constant prediction"
                yield Finding(RATER, site, len(samples), len(samples), name, evidence)


def _class_error_ratio(values: AnyArray, label: AnyArray) -> float:
    """Return the errors of predicting classes from one column, over those of a constant.

    Args:
        values: Floats, or the integer codes of categories, shape (num_rows,).
        label: Class indices, shape (num_rows,).
    """
    sizes = np.bincount(label)
    distinct, codes, counts = np.unique(values, return_inverse=True, return_counts=True)
    is_quantity = values.dtype.kind == "f" and len(distinct) > MAX_CODES
    if not is_quantity:  # Strings that occur once only tell that the cell is filled.
        codes = np.where(counts[codes] == 1, len(distinct), codes)
    # Each value predicts its most frequent class, which comes last in this order.
    pairs, frequencies = np.unique(codes * len(sizes) + label, return_counts=True)
    groups, classes = np.divmod(pairs, len(sizes))
    order = np.lexsort((frequencies, groups))
    best = order[np.diff(groups[order], append=-1) != 0]
    errors = float(len(label) - frequencies[best].sum())
    if is_quantity:
        # Each class may have one interval. A stray row splits an interval in three, so two further
        # intervals count as one error. Otherwise, any precise measurement would be perfect.
        num_intervals = 1 + np.count_nonzero(np.diff(classes[best]))
        errors += max(0, int(num_intervals - np.count_nonzero(sizes))) / 2
    return errors / max(1, len(label) - int(sizes.max()))


def _rank_error_ratio(values: AnyArray, label: AnyArray) -> float:
    """Like :func:`_class_error_ratio`, for the squared error in the ranks of a continuous label.

    The noise is estimated from the differences between neighboring rows (Rice, 1984).
    """
    steps = np.diff(label[np.argsort(values, kind="stable")])
    return float(np.mean(steps**2) / (2 * label.var() or 1))


def _ranks(target: Float64Array) -> Int64Array:
    """Return how many values are smaller than each, so that outliers do not decide."""
    return np.searchsorted(np.sort(target), target)
