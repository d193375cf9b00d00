"""Coverage rules for tables: each column on its own, across sites and against the transfer set."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, replace
from itertools import filterfalse
from statistics import median

import numpy as np
from scipy.special import bdtrc

from fedkd._utils.arrays import AnyArray
from fedkd.data.coverage import site_differences
from fedkd.data.coverage.column_summaries import (
    MAX_CODES,
    MIN_ROWS,
    ColumnSummary,
    is_typical_code,
    value_name,
)
from fedkd.data.coverage.findings import REFERENCE, Finding, Labels, Problem, Summary
from fedkd.data.schema import DataSchema
from fedkd.data.schema.differences import is_outside_range

Columns = Mapping[str, AnyArray]
BySite = Mapping[str, ColumnSummary]

MAX_PEERS = 15  # the largest other sites, which keeps the time linear in their number
MIN_CONSTANT_ROWS = 20
MIN_FRACTION = 0.02  # of the rows, for values that the transfer set lacks
FALSE_ALARM_RATE = 0.001  # per column, of finding more such values than that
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
    f"If so, {_MARK_MISSING}.",
)
MOSTLY_MISSING = Problem(
    "mostly_missing",
    "Mostly missing",
    "Models may learn where a column is missing; consider training without it.",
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
_PROBLEMS_IN_ORDER = (SWAPPED_LABELS, *_OF_SITES, *_OF_TRANSFER_SET, SITES_DIFFER)


def summarize_table(columns: Columns, schema: DataSchema | None = None) -> Summary:
    """Summarize each column, of shape (num_rows,), and their correlations, as JSON."""
    declared = {field.name: len(field.levels or ()) for field in schema.fields} if schema else {}
    summaries = {n: ColumnSummary.of(cells, declared.get(n, 0)) for n, cells in columns.items()}
    result: dict[str, object] = {"columns": {n: asdict(c) for n, c in summaries.items()}}
    if any(column.distinct == 2 for column in summaries.values()):
        features = site_differences.indicator_features(summaries)
        correlations, num_rows = site_differences.correlate(columns, features)
        result["features"] = [list(feature) for feature in features]
        result["correlations"] = correlations.round(3).tolist()
        result["num_rows"] = num_rows.diagonal().tolist()
    return result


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
    for name in next(iter(tables.values())):
        by_site = {site: ColumnSummary.of(table[name]) for site, table in tables.items()}
        summaries[name] = by_site
        differences = list(_compare_sites(name, by_site))
        findings += differences
        public = reference.get("columns", {}).get(name)
        # Inputs for predictions may lack what the student has learned to do without.
        may_be_missing = not labels and public and _is_mostly_missing(ColumnSummary(**public))
        for site, column in by_site.items():
            if _is_mostly_missing(column) and not may_be_missing:
                num_missing = column.total - column.present
                findings.append(Finding(MOSTLY_MISSING, site, num_missing, column.total, name))
            findings += _find_sentinels(name, site, column)
            if public and not differences:
                cells = tables[site][name]
                findings += _compare_public(name, site, cells, column, ColumnSummary(**public))
    if len(tables) > 1:
        findings += _find_swapped_sites(tables, labels, summaries)
    elif "features" in reference:
        findings += _find_swapped_public(reference, tables, summaries, is_site=bool(labels))
    return sorted(findings, key=lambda finding: _PROBLEMS_IN_ORDER.index(finding.problem))


def find_undeclared(schema: DataSchema, site: str, columns: Columns) -> Iterator[Finding]:
    """Find the cells that a schema forbids, however few. Only inputs for predictions have any.

    Args:
        schema: The schema that the table was read with.
        site: Name of the file or argument.
        columns: Some of its parsed columns, shape (num_rows,).
    """
    for column in schema.select(columns).fields:
        cells = columns[column.name]
        if column.is_numeric:
            low, high = column.bounds
            found = list(map(value_name, cells[(cells < low) | (cells > high)].tolist()))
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
            gaps = (values - reference)[is_outside_range(difference, values, reference)]
            if len(gaps):
                examples = site_differences.quote(
                    list(dict.fromkeys(map(value_name, gaps.tolist())))
                )
                name = difference.feature_name
                yield Finding(UNDECLARED, site, len(gaps), len(values), name, examples)


def _is_mostly_missing(column: ColumnSummary) -> bool:
    return column.total >= MIN_ROWS and 2 * column.present < column.total


def _find_sentinels(name: str, site: str, column: ColumnSummary) -> Iterator[Finding]:
    for value, count in column.sentinels.items():
        yield Finding(SENTINEL, site, count, column.total, name, f"the value {value}")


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

    # A transfer set of n samples misses what is rarer than a few in n by chance alone.
    rate = max(MIN_FRACTION, min(0.5, 5 / public.total))

    def is_many(count: int) -> bool:
        return count > rate * own.total

    def is_beyond_chance(count: int) -> bool:  # In a small batch, one rare value exceeds the rate.
        p_value = float(bdtrc(count - 1, own.total, rate))
        return 2 * count >= own.total or p_value < FALSE_ALARM_RATE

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
        elif is_beyond_chance(unknown.total()):
            examples = site_differences.quote([value for value, _ in unknown.most_common(5)])
            yield Finding(UNKNOWN, site, unknown.total(), own.total, name, examples)
    elif public.is_numeric:
        low, high = public.quantiles[0], public.quantiles[-1]
        margin = (high - low) / 2
        # Half of the minimum is far away only for a quantity that stays clear of zero.
        is_positive = low > public.quantiles[1] - low
        floor = max(low - margin, low / 2) if is_positive else low - margin
        known = list(map(float, own.sentinels | public.sentinels))
        outside = cells[((cells < floor) | (cells > high + margin)) & ~np.isin(cells, known)]
        # One absurd value matters, while a long tail is ordinary.
        is_absurd = (outside < low - 100 * margin) | (outside > high + 100 * margin)
        has_absurd = is_absurd.any() and public.quantiles[2] < public.quantiles[4]
        is_remote = outside < low - 4 * margin
        _, lower, _, middle, _, upper, _ = public.quantiles
        has_short_tail = upper - middle <= 3 * (middle - lower)
        is_remote |= has_short_tail & (outside > high + 4 * margin)
        if is_positive and public.distinct > MAX_CODES:
            is_remote |= outside < low / 2
        if is_beyond_chance(len(outside)) or is_many(is_remote.sum()) or has_absurd:
            extreme = outside[np.abs(outside - low).argmax()]
            evidence = f"{_round(extreme)}, not {_round(low)} to {_round(high)}"
            yield Finding(OUT_OF_RANGE, site, len(outside), own.total, name, evidence)
        else:
            yield from _find_stray_codes(name, site, cells, known, public)


def _find_stray_codes(
    name: str, site: str, cells: AnyArray, known: Sequence[float], public: ColumnSummary
) -> Iterator[Finding]:
    """Find even one -999 in a column without negative numbers, or one 99 far above its range."""
    low, high = public.quantiles[0], public.quantiles[-1]
    is_stray = ((cells < 0) & (low >= 0)) | (np.abs(cells) > 2 * max(-low, high))
    values, counts = np.unique(cells[is_stray], return_counts=True)
    for value, count in zip(values.tolist(), counts.tolist(), strict=True):
        if is_typical_code(value) and value not in known:
            yield Finding(SENTINEL, site, count, len(cells), name, f"the value {value:g}")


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
        medians = np.ma.median(correlations, axis=0)  # type: ignore[no-untyped-call]  # untyped in NumPy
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


def _round(number: float) -> str:
    return f"{float(f'{number:.3g}'):g}"
