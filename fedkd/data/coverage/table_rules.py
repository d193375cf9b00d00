"""Coverage rules for tables: each column on its own, across sites and against the transfer set."""

import math
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict, replace
from itertools import filterfalse
from statistics import median

import numpy as np
import scipy

from fedkd._utils.arrays import AnyArray
from fedkd.data.coverage import site_differences
from fedkd.data.coverage.column_summaries import (
    ColumnSummary,
    value_name,
)
from fedkd.data.coverage.findings import REFERENCE, Finding, Labels, Problem, Summary
from fedkd.data.schema import Column, DataSchema
from fedkd.data.schema.cells import to_datetime
from fedkd.data.schema.differences import is_outside_range
from fedkd.data.schema.special_values import MAX_CODES, MIN_ROWS, REMOTE_RATIO, find_isolated_values

Columns = Mapping[str, AnyArray]
BySite = Mapping[str, ColumnSummary]

MAX_PEERS = 15  # the largest other sites, which keeps the time linear in their number
MIN_CONSTANT_ROWS = 20
MIN_FRACTION = 0.02  # of the rows, for values that the transfer set lacks
FALSE_ALARM_RATE = 0.001  # per column, of finding more such values than that
TABLE_ALARM_RATE = 0.05  # of finding by chance that some number differs at a site
# Of the measurements that have a value, the fraction in which it may lie apart by chance
CHANCE_ISOLATION_RATE = 0.02
_LABEL_KEY = "\0label"  # cannot clash with an input column
# A schema also selects the columns, so one written only to declare a code would drop the others.
_MARK_MISSING = "empty those cells or, if you already have a schema, add it to `missingValues`"

OTHER_UNIT = Problem(
    "different_units",
    "Possibly in another unit",
    "If the unit differs, convert the column. If the populations do, there is nothing to fix.",
)
OTHER_SPELLING = Problem(
    "different_categories",
    "Possibly spelled or coded differently",
    "If the values mean the same, use one spelling everywhere.",
)
SWAPPED = Problem(
    "swapped_codes",
    "Either a different population or swapped codes",
    "Check that each value means the same everywhere. If it does, there is nothing to fix.",
)
SWAPPED_LABELS = Problem(
    "swapped_labels",
    "Labels that may be swapped",
    "Check that each class means the same everywhere.",
)
CONSTANT = Problem(
    "constant_column",
    "Constant, although it varies elsewhere",
    f"If it means 'not recorded', {_MARK_MISSING}.",
)
SENTINEL = Problem(
    "missing_value_code",
    "Possibly a code for missing values",
    "List it in the column's `specialValues` in `data.schema`, which suits a real value too.",
)
MOSTLY_MISSING = Problem(
    "mostly_missing",
    "Mostly missing",
    "Models may learn where a column is missing; consider training without it.",
)
MISSING_AT_SITES = Problem(
    "missing_at_sites",
    "Mostly missing",
    "Each gap has an indicator, from which models may also learn the site.",
)
IGNORED = Problem(
    "ignored_column",
    f"Varying, but constant or empty in {REFERENCE}",
    "The student cannot learn from such a column, unless the transfer set has its other values. "
    "With a schema, `data.transfer.num_augmented` adds rows that have them.",
)
UNKNOWN = Problem(
    "unknown_categories",
    f"Categories that are absent or too rare in {REFERENCE}",
    "The student has not learned them. Unless they are misspelled, merge them into broader ones "
    "or add transfer samples that have them.",
)
TOO_MANY = Problem(
    "too_many_categories",
    "More categories than models tell apart",
    "If the rare ones matter, list all as the column's `categories` in `data.schema`, or merge "
    "them into broader ones.",
)
OUT_OF_RANGE = Problem(
    "out_of_range",
    f"Far outside the range of {REFERENCE}",
    "The student extrapolates there. Correct them, or add transfer samples in that range.",
)
UNSEEN_MISSING = Problem(
    "unseen_missing_values",
    f"Missing, but never in {REFERENCE}",
    "The student has not learned what that means. Fill in the cells, or retrain it on a transfer "
    "set with missing cells.",
)
UNDECLARED = Problem(
    "outside_schema",
    "Outside the ranges or categories of the schema",
    "The student has not learned such values, so check these rows.",
)
SITES_DIFFER = Problem(
    "sites_differ",
    "The sites' populations differ",
    "That is normal, as long as these columns are recorded alike everywhere.",
)
_OF_SITES = (OTHER_UNIT, OTHER_SPELLING, SWAPPED, CONSTANT, SENTINEL, MOSTLY_MISSING)
_OF_TRANSFER_SET = (IGNORED, UNKNOWN, TOO_MANY, OUT_OF_RANGE, UNSEEN_MISSING)
_PROBLEMS_IN_ORDER = (SWAPPED_LABELS, *_OF_SITES, *_OF_TRANSFER_SET, MISSING_AT_SITES, SITES_DIFFER)


def summarize_table(
    columns: Columns, schema: DataSchema | None = None, dates: Columns | None = None
) -> Summary:
    """Summarize each column and date, of shape (num_rows,), and the columns' correlations."""
    declared = {field.name: len(field.levels or ()) for field in schema.fields} if schema else {}
    summaries = {n: ColumnSummary.of(cells, declared.get(n, 0)) for n, cells in columns.items()}
    days = {name: ColumnSummary.of(cells) for name, cells in (dates or {}).items()}
    result: dict[str, object] = {"columns": {n: asdict(c) for n, c in (summaries | days).items()}}
    if any(column.distinct == 2 for column in summaries.values()):
        features = site_differences.indicator_features(summaries)
        correlations, num_rows = site_differences.correlate(columns, features)
        result["features"] = [list(feature) for feature in features]
        result["correlations"] = correlations.round(3).tolist()
        result["num_rows"] = num_rows.diagonal().tolist()
    return result


def forget_units(reference: Summary) -> Summary:
    """Remove the magnitudes, from which units are inferred, from a result of ``summarize_table``.

    Rows that are drawn from a schema fill each column's range. A skewed column of real data is
    typically far smaller, and would seem to have another unit.
    """
    columns = {name: column | {"magnitudes": []} for name, column in reference["columns"].items()}
    return {**reference, "columns": columns}


def check_tables(
    reference: Summary, tables: Mapping[str, Columns], labels: Labels
) -> list[Finding]:
    """Check the tables of some sites, which have the same columns.

    A column is only compared with the transfer set if the sites agree on it, since one cause should
    give one finding.

    Args:
        reference: The result of :func:`summarize_table` for the transfer set, or empty.
        tables: Each site's columns, shape (num_rows,): floats with NaN, or strings with "".
        labels: The class indices of the sites that have them, shape (num_rows,).

    Returns:
        The findings, with the most likely errors first.
    """
    findings: list[Finding] = []
    summaries = {}
    names = list(next(iter(tables.values())))
    sentinels = _find_table_sentinels(tables)
    for name in names:
        by_site = {site: ColumnSummary.of(table[name]) for site, table in tables.items()}
        summaries[name] = by_site
        differences = [
            found
            for found in _compare_sites(name, by_site)
            if _p_value(found, tables) <= TABLE_ALARM_RATE / len(names)  # Bonferroni
        ]
        findings += differences
        varying = _varying(tables, name)
        codes = sentinels[name]
        findings += count_sentinels(name, varying, codes)
        public = reference.get("columns", {}).get(name)
        # Inputs for predictions may lack what the student has learned to do without.
        may_be_missing = not labels and public and _is_mostly_missing(ColumnSummary(**public))
        for site, column in by_site.items():
            if _is_mostly_missing(column) and not may_be_missing:
                num_missing = column.total - column.present
                problem = MISSING_AT_SITES if site in labels and len(labels) > 1 else MOSTLY_MISSING
                findings.append(Finding(problem, site, num_missing, column.total, name))
            if public and not differences:
                cells = tables[site][name]
                if site in varying and codes:  # They have their finding.
                    cells = np.where(np.isin(cells, codes), np.nan, cells)
                findings += _compare_public(name, site, cells, column, ColumnSummary(**public))
    if len(tables) > 1:
        findings += _find_swapped_sites(tables, labels, summaries)
    elif "features" in reference:
        findings += _find_swapped_public(reference, tables, summaries, is_site=bool(labels))
    return sorted(findings, key=lambda finding: _PROBLEMS_IN_ORDER.index(finding.problem))


def check_dates(reference: Summary, site: str, dates: Columns) -> Iterator[Finding]:
    """Find dates far outside those of the transfer set. Between sites, they may differ freely.

    Args:
        reference: The result of :func:`summarize_table` for the transfer set, or empty.
        site: Name of the site, file or argument.
        dates: Its columns of days since 1970, shape (num_rows,).
    """
    for name, days in dates.items():
        public = reference.get("columns", {}).get(name)
        if public and public["distinct"] > 1:
            yield from _find_out_of_range(name, site, days, ColumnSummary(**public), _date_name)


def find_undeclared(schema: DataSchema, site: str, columns: Columns) -> Iterator[Finding]:
    """Find the cells of inputs for predictions that a schema does not expect, however few.

    Args:
        schema: The schema that the table was read with.
        site: Name of the file or argument.
        columns: Some of its parsed columns, shape (num_rows,).
    """
    for column in schema.select(columns).fields:
        cells = columns[column.name]
        if column.is_numeric:
            low, high = _expected_range(schema, column)
            show = _date_name if column.kind == "date" else value_name
            found = list(map(show, cells[(cells < low) | (cells > high)].tolist()))
        elif column.is_closed:
            valid = {"", *(column.levels or ())}
            found = list(filterfalse(valid.__contains__, cells.tolist()))
        else:
            continue
        if found:
            examples = site_differences.quote(list(dict.fromkeys(found)))
            yield Finding(UNDECLARED, site, len(found), len(cells), column.name, examples)


def find_undeclared_differences(
    schema: DataSchema, site: str, columns: Columns
) -> Iterator[Finding]:
    """Like :func:`find_undeclared` for the differences of relative columns, given all columns."""
    for difference in schema.model_columns:
        if difference.relative_to:
            values = columns[difference.name]
            reference = columns[difference.relative_to.field]
            bounds = _expected_range(schema, difference)
            gaps = (values - reference)[is_outside_range(bounds, values, reference)]
            if len(gaps):
                examples = site_differences.quote(
                    list(dict.fromkeys(map(value_name, gaps.tolist())))
                )
                name = difference.feature_name
                yield Finding(UNDECLARED, site, len(gaps), len(values), name, examples)


def _expected_range(schema: DataSchema, column: Column) -> tuple[float, float]:
    """Widen a drafted range, which leaves out the most extreme of the training rows."""
    low, high = column.bounds
    if not schema.is_drafted:
        return low, high
    if column.skewed or column.typical_range or low == high:  # Its tail can have any length.
        return -math.inf, math.inf
    margin = (high - low) / 2
    return low - margin, high + margin


def _is_mostly_missing(column: ColumnSummary) -> bool:
    return column.total >= MIN_ROWS and 2 * column.present < column.total


def find_sentinels(sites: Columns) -> list[float]:
    """Return the numbers that look like codes for "missing" in one column of all sites together.

    A small site alone has gaps by chance, and may have a code only once.

    Args:
        sites: Each site's cells, shape (num_rows,). Strings are ignored.
    """
    numeric = [cells for cells in sites.values() if cells.dtype != object]
    return list(find_isolated_values(np.concatenate(numeric))) if numeric else []


def _varying(tables: Mapping[str, Columns], name: str) -> Columns:
    """Return a numeric column by site. One with a single value is compared with others instead."""
    numeric = {site: table[name] for site, table in tables.items() if table[name].dtype != object}
    present = {site: cells[np.isfinite(cells)] for site, cells in numeric.items()}
    return {site: numeric[site] for site, own in present.items() if (own != own[:1]).any()}


def _find_table_sentinels(tables: Mapping[str, Columns]) -> dict[str, list[float]]:
    """Apply :func:`find_sentinels` to each column, and drop what so many columns show by chance.

    A detector's floor, such as 0, is an ordinary value of hundreds of columns, and in a few of them
    lies apart from the rest.
    """
    columns = {name: _varying(tables, name) for name in next(iter(tables.values()))}
    found = {name: find_sentinels(sites) for name, sites in columns.items()}
    num_isolated = Counter(code for codes in found.values() for code in codes)
    num_present: Counter[float] = Counter()
    for sites in filter(None, columns.values() if num_isolated else ()):
        values = np.unique(np.concatenate(list(sites.values())))
        if len(values) > MAX_CODES:
            num_present.update(np.intersect1d(values, list(num_isolated)).tolist())
    return {
        name: [c for c in codes if num_isolated[c] > CHANCE_ISOLATION_RATE * num_present[c]]
        for name, codes in found.items()
    }


def count_sentinels(name: str, sites: Columns, codes: Sequence[float]) -> Iterator[Finding]:
    """Report each of the ``codes`` at the sites whose cells of the column ``name`` have it."""
    if not codes:
        return
    pooled = np.concatenate(list(sites.values()))
    others = pooled[np.isfinite(pooled) & ~np.isin(pooled, codes)]
    usual = f", otherwise {others.min():g} to {others.max():g}" if len(others) else ""
    for site, cells in sites.items():
        for code in codes:
            if count := int(np.count_nonzero(cells == code)):
                evidence = f"the value {value_name(code)}{usual}"
                yield Finding(SENTINEL, site, count, len(cells), name, evidence)


def _compare_sites(name: str, by_site: BySite) -> Iterator[Finding]:
    """Compare each site with the majority of the others. Of only two, both are reported."""
    largest = sorted(by_site, key=lambda site: -by_site[site].present)[: MAX_PEERS + 1]
    for site, own in by_site.items():
        peers = [by_site[other] for other in largest if other != site and by_site[other].present]
        found = _compare(name, site, own, peers, "elsewhere") or _find_constant(
            name, site, own, peers
        )
        if found and _is_population(found, own, peers):
            yield replace(found, problem=SITES_DIFFER)
        elif found:
            yield found
        elif variants := site_differences.find_variants(own):
            count = sum(own.counts[value] for value in variants)
            spellings = [*variants], [*variants.values()]
            evidence = " beside ".join(map(site_differences.quote, spellings))
            yield Finding(OTHER_SPELLING, site, count, own.total, name, evidence)


def _p_value(found: Finding, tables: Mapping[str, Columns]) -> float:
    """Test whether a site's numbers differ from the others' at all. Other findings get 0."""
    cells = {site: table[found.column] for site, table in tables.items()}
    if any(own.dtype == object for own in cells.values()):
        return 0.0
    samples = [cells.pop(found.site), np.concatenate(list(cells.values()))]
    samples = [numbers[np.isfinite(numbers)] for numbers in samples]
    if found.problem == OTHER_SPELLING:  # Other codes need not be larger or smaller: a G-test.
        is_own = np.repeat([True, False], list(map(len, samples)))
        counts = scipy.stats.contingency.crosstab(is_own, np.concatenate(samples)).count
        return float(scipy.stats.chi2_contingency(counts, lambda_="log-likelihood").pvalue)
    if np.ptp(samples[0]):  # It is not constant, so its unit is in question.
        samples = [np.abs(numbers[numbers != 0]) for numbers in samples]
    return float(scipy.stats.mannwhitneyu(samples[0], samples[1]).pvalue)


def _is_population(found: Finding, own: ColumnSummary, peers: Sequence[ColumnSummary]) -> bool:
    """Whether another population explains a difference better than another way of recording."""
    if found.problem == OTHER_UNIT:
        return not site_differences.has_two_scales([own, *peers])
    if found.problem == CONSTANT:
        return not site_differences.is_placeholder(own, peers)
    return not site_differences.is_misspelled(own, peers) and site_differences.vary_widely(peers)


def _compare(
    name: str, site: str, own: ColumnSummary, peers: Sequence[ColumnSummary], where: str
) -> Finding | None:
    """Return a finding if a column has another unit or other codes than most of its peers."""
    measured = [peer for peer in peers if peer.magnitudes and peer.distinct > 3]
    different = [
        peer for peer in measured if own.distinct > 3 and site_differences.has_other_unit(own, peer)
    ]
    if 2 * len(different) > len(measured):
        usual = median(peer.magnitudes[3] for peer in different)
        evidence = f"typically {_round(own.magnitudes[3])}, {where} {_round(usual)}"
        return Finding(OTHER_UNIT, site, own.present, own.total, name, evidence)
    used, instead = site_differences.find_recoding(own, peers)
    if not used:
        return None
    evidence = f"{site_differences.quote(used)}, {where} {site_differences.quote(instead)}"
    count = sum(own.counts[value] for value in used)
    return Finding(OTHER_SPELLING, site, count, own.total, name, evidence)


def _find_constant(
    name: str, site: str, own: ColumnSummary, peers: Sequence[ColumnSummary]
) -> Finding | None:
    """Return a finding for a single value, unless it also dominates elsewhere."""
    if own.distinct != 1 or own.present < MIN_CONSTANT_ROWS:
        return None
    (value,) = own.counts
    varying = [peer for peer in peers if peer.distinct > 1 and peer.share(value) < 0.8]
    if not varying or 2 * len(varying) < len(peers):
        return None
    if median(peer.share(value) for peer in varying) ** own.present > 1e-4:  # It may be chance.
        return None
    return Finding(
        CONSTANT, site, own.present, own.total, name, f"always {site_differences.quote([value])}"
    )


def _compare_public(
    name: str, site: str, cells: AnyArray, own: ColumnSummary, public: ColumnSummary
) -> Iterator[Finding]:
    """Find the values of a column that the transfer set does not cover."""

    def is_many(count: int) -> bool:
        return count > _chance_rate(public) * own.total

    if public.distinct <= 1:
        unseen = own.present - sum(own.counts.get(value, 0) for value in public.counts)
        if is_many(unseen):
            yield Finding(IGNORED, site, unseen, own.total, name)
        return
    num_missing = own.total - own.present
    if public.present == public.total and is_many(num_missing) and not _is_mostly_missing(own):
        yield Finding(UNSEEN_MISSING, site, num_missing, own.total, name)
    # A transfer set may be much broader than a site, so a typical value inside it is no evidence.
    is_inside = own.is_numeric and public.distinct > MAX_CODES and _is_inside(own, public)
    found = None if is_inside else _compare(name, site, own, [public], f"in {REFERENCE}")
    if not found and public.distinct > MAX_CODES and site_differences.is_placeholder(own, [public]):
        found = _find_constant(name, site, own, [public])
    if found:
        yield found
    elif cells.dtype == object:
        unknown = Counter(filterfalse({"", *public.counts}.__contains__, cells.tolist()))
        if is_many(unknown.total()) and public.distinct > len(public.counts):
            evidence = f"{public.distinct:,} categories, and the limit is {len(public.counts):,}"
            yield Finding(TOO_MANY, site, unknown.total(), own.total, name, evidence)
        elif _is_beyond_chance(unknown.total(), own.total, public):
            examples = site_differences.quote([value for value, _ in unknown.most_common(5)])
            yield Finding(UNKNOWN, site, unknown.total(), own.total, name, examples)
    elif public.is_numeric:
        known = list(map(float, public.sentinels))
        numbers = np.where(np.isin(cells, known), np.nan, cells) if known else cells
        outside = _find_out_of_range(name, site, numbers, public, _round)
        yield from outside or _find_stray_code(name, site, numbers, public)


def _chance_rate(public: ColumnSummary) -> float:
    """A transfer set of n samples misses what is rarer than a few in n by chance alone."""
    return max(MIN_FRACTION, min(0.5, 5 / public.total))


def _is_beyond_chance(count: int, total: int, public: ColumnSummary) -> bool:
    """Test a count against the rate, which one rare value exceeds in a small batch."""
    p_value = float(scipy.special.bdtrc(count - 1, total, _chance_rate(public)))
    return 2 * count >= total or p_value < FALSE_ALARM_RATE


def _find_out_of_range(
    name: str, site: str, cells: AnyArray, public: ColumnSummary, show: Callable[[float], str]
) -> list[Finding]:
    """Find numbers or dates far outside the transfer set's range, and quote them with ``show``."""
    low, bottom, lower, middle, upper, top, high = public.quantiles
    margin = (high - low) / 2
    # Half of the minimum is far away only for a quantity that stays clear of zero.
    is_positive = low > bottom - low
    floor = max(low - margin, low / 2) if is_positive else low - margin
    outside = cells[(cells < floor) | (cells > high + margin)]
    # One absurd value matters, while a long tail is ordinary.
    is_absurd = (outside < low - 100 * margin) | (outside > high + 100 * margin)
    has_absurd = is_absurd.any() and lower < upper
    is_remote = outside < low - 4 * margin
    has_short_tail = top - middle <= 3 * (middle - bottom)
    is_remote |= has_short_tail & (outside > high + 4 * margin)
    if is_positive and public.distinct > MAX_CODES:
        is_remote |= outside < low / 2
    are_many_remote = is_remote.sum() > _chance_rate(public) * len(cells)
    if not (_is_beyond_chance(len(outside), len(cells), public) or are_many_remote or has_absurd):
        return []
    extreme = outside[np.abs(outside - low).argmax()]
    evidence = f"{show(extreme)}, not {show(low)} to {show(high)}"
    return [Finding(OUT_OF_RANGE, site, len(outside), len(cells), name, evidence)]


def _find_stray_code(
    name: str, site: str, cells: AnyArray, public: ColumnSummary
) -> Iterator[Finding]:
    """Find even one -999 in a column without negative numbers, or one 999 far above its range.

    A code is one whole number, whereas a wider population would have several values there.
    """
    is_stray = public.is_foreign(cells)
    stray = np.unique(cells[is_stray])
    if len(stray) != 1 or stray[0] % 1:
        return
    code = float(stray[0])
    low, *_, high = public.quantiles
    size = np.nanmax(np.abs(cells[~is_stray]), initial=max(-low, high))
    # A tail that was short in the transfer set may still have one high value.
    if code < 0 <= low or abs(code) > REMOTE_RATIO * size:
        yield from count_sentinels(name, {site: cells}, [code])


def _is_inside(own: ColumnSummary, public: ColumnSummary) -> bool:
    if not (own.magnitudes and public.magnitudes):
        return False
    # A subgroup may lie in a tail, but unlike a converted column it has a shape of its own.
    low, high = (1, 5) if site_differences.has_same_shape(own, public) else (0, 6)
    return public.magnitudes[low] <= own.magnitudes[3] <= public.magnitudes[high]


def _find_swapped_sites(
    tables: Mapping[str, Columns], labels: Labels, summaries: Mapping[str, BySite]
) -> Iterator[Finding]:
    """Compare the correlations of each site's binary columns and label with those elsewhere."""
    if labels.keys() == tables.keys():
        classes = {site: _class_names(labels[site]) for site in tables}
        tables = {site: {_LABEL_KEY: classes[site], **table} for site, table in tables.items()}
        summaries = {_LABEL_KEY: {s: ColumnSummary.of(c) for s, c in classes.items()}, **summaries}
    richest = {n: max(by.values(), key=lambda c: c.present) for n, by in summaries.items()}
    if not any(column.distinct == 2 for column in richest.values()):
        return
    features = site_differences.indicator_features(richest)
    largest = sorted(tables, key=lambda site: -len(next(iter(tables[site].values()))))
    fixed = {
        site: site_differences.correlate(tables[site], features)
        for site in largest[: MAX_PEERS + 1]
    }
    for site, table in tables.items():
        peers = [other for other in fixed if other != site]
        shares: dict[int, tuple[float, float] | None] = {}
        for index, (name, value) in enumerate(features):
            own = summaries[name][site]
            alike = [summaries[name][p] for p in peers if _same_codes(own, summaries[name][p])]
            if alike:
                usual = median(peer.share(value) for peer in alike)
                shares[index] = None if name == _LABEL_KEY else (own.share(value), usual)
        # Medians, because a mean would let one large site outvote the others.
        correlations = np.ma.masked_equal([fixed[peer][0] for peer in peers], 0)
        num_rows = np.sum([fixed[peer][1] for peer in peers], axis=0)
        medians = np.ma.median(correlations, axis=0)
        others = medians.filled(0), num_rows
        ours = fixed.get(site) or site_differences.correlate(table, features)
        for index in site_differences.find_swaps(ours, others, shares):
            name, value = features[index]
            found = _swap_finding(name, value, site, summaries[name][site], shares[index])
            is_usual = shares[index] and site_differences.vary_widely(
                [summaries[name][p] for p in peers]
            )
            yield replace(found, problem=SITES_DIFFER) if is_usual else found


def _class_names(labels: AnyArray) -> AnyArray:
    classes, indices = np.unique(labels, return_inverse=True)
    return classes.astype(str).astype(object).take(indices)


def _find_swapped_public(
    reference: Summary,
    tables: Mapping[str, Columns],
    summaries: Mapping[str, BySite],
    *,
    is_site: bool,
) -> Iterator[Finding]:
    """Compare one table with the transfer set. Unlike a site, it may be a selection of rows."""
    ((site, table),) = tables.items()
    features = [(name, value) for name, value in reference["features"]]
    if not all(name in table for name, _ in features):
        return
    shares: dict[int, tuple[float, float] | None] = {}
    for index, (name, value) in enumerate(features):
        own, public = summaries[name][site], ColumnSummary(**reference["columns"][name])
        if _same_codes(own, public):
            shares[index] = (own.share(value), public.share(value)) if is_site else None
    if not shares:
        return
    num_rows = np.minimum.outer(reference["num_rows"], reference["num_rows"])
    others = np.array(reference["correlations"]), num_rows
    for index in site_differences.find_swaps(
        site_differences.correlate(table, features), others, shares
    ):
        name, value = features[index]
        yield _swap_finding(name, value, site, summaries[name][site], shares[index])


def _same_codes(one: ColumnSummary, other: ColumnSummary) -> bool:
    has_enough = min(one.present, other.present) >= MIN_CONSTANT_ROWS
    return has_enough and one.distinct == 2 and one.counts.keys() == other.counts.keys()


def _swap_finding(
    name: str, value: str, site: str, own: ColumnSummary, shares: tuple[float, float] | None
) -> Finding:
    if name == _LABEL_KEY:
        evidence = "their correlations with the inputs are reversed"
        return Finding(SWAPPED_LABELS, site, own.present, own.total, evidence=evidence)
    evidence = "its correlations are reversed"
    if shares and abs(shares[0] - shares[1]) >= 0.2:
        evidence = (
            f"{shares[0]:.0%} are {site_differences.quote([value])}, elsewhere {shares[1]:.0%}"
        )
    return Finding(SWAPPED, site, own.present, own.total, name, evidence)


def _date_name(days: float) -> str:
    return to_datetime(days).date().isoformat()


def _round(number: float) -> str:
    return f"{float(f'{number:.3g}'):g}"
