"""Detection of sites that record a column differently: in other units, spellings or codes.

Sites also differ because their populations do. So a shifted distribution is not enough: each rule
looks for the pattern that a conversion leaves, and compares a site with the majority of its peers.
"""

import math
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from difflib import SequenceMatcher
from itertools import combinations
from statistics import median

import numpy as np

from fedkd._utils.arrays import AnyArray, Float64Array
from fedkd.columns.cells import Coded, row_blocks
from fedkd.data.coverage.column_summaries import (
    ColumnSummary,
    value_name,
)
from fedkd.data.schema.special_values import IQR_PER_STD, MAX_CODES, MIN_ROWS

MIN_UNIT_RATIO = 1.8  # below pounds per kilogram, with room for different populations
MAX_SPREAD_ERROR = 1.6  # factor by which a rescaled spread may differ
MIN_LARGE_RATIO = 6  # below centimeters per millimeter; no evidence from the spread is needed
MIN_OFFSET_STDS = 6
MIN_EXPECTED = 5  # rows of an absent value; chance explains that with probability exp(-5)
MAX_SPELLED_CATEGORIES = 30
MIN_SIMILARITY = 0.85
MIN_SWAP_Z_SCORE = 4
MIN_SCALE_GAP = 2 / 3  # of the range of the sites' typical values, on a logarithmic axis
MAX_SHARE_GAP = 0.5  # between the frequencies of a value at two similar sites
MAX_FEATURES = 200  # for correlations


def has_other_unit(one: ColumnSummary, other: ColumnSummary) -> bool:
    """Return whether two numeric columns differ by a factor or by a temperature conversion."""
    if not (one.magnitudes and other.magnitudes):
        return False
    small, large = sorted((one, other), key=lambda column: column.magnitudes[3])
    _, _, lower, middle, upper, _, _ = small.magnitudes
    _, _, large_lower, large_middle, large_upper, _, _ = large.magnitudes
    ratio = large_middle / middle
    spread, large_spread = upper - lower, large_upper - large_lower
    if min(large_lower / lower, ratio, large_upper / upper) >= MIN_LARGE_RATIO:
        return True
    if upper >= large_lower or not (spread and large_spread):
        return False
    # A change of unit scales the spread with the median, while an older population only shifts.
    if ratio >= MIN_UNIT_RATIO and _is_near(large_spread / spread, ratio):
        return True
    distance = (large_middle - middle) / (max(spread, large_spread) / IQR_PER_STD)
    return (ratio >= MIN_UNIT_RATIO and distance >= MIN_OFFSET_STDS) or _is_fahrenheit(small, large)


def has_two_scales(columns: Sequence[ColumnSummary]) -> bool:
    """Return whether typical values form two clusters, as units do, and not a continuum."""
    typical = np.sort(np.log([column.magnitudes[3] for column in columns if column.magnitudes]))
    return bool(np.diff(typical).max() >= MIN_SCALE_GAP * np.ptp(typical))


def has_same_shape(one: ColumnSummary, other: ColumnSummary) -> bool:
    """Return whether two numeric columns have a similar spread relative to their size."""
    first, second = (math.log(c.magnitudes[4] / c.magnitudes[2]) for c in (one, other))
    return _is_near(first, second)


def is_placeholder(own: ColumnSummary, peers: Sequence[ColumnSummary]) -> bool:
    """Return whether a column holds only a code such as 0 or -999, which is unusual elsewhere."""
    if own.distinct != 1 or not own.is_numeric:
        return False
    value = own.quantiles[0]
    is_code = [
        bool(peer.is_foreign(np.array(value)))
        or (value == 0 and not peer.quantiles[1] <= 0 <= peer.quantiles[5])
        for peer in peers
        if peer.is_numeric
    ]
    return 2 * sum(is_code) >= len(is_code) > 0


def vary_widely(columns: Sequence[ColumnSummary]) -> bool:
    """Return whether two sites both use some value, but at very different frequencies."""
    return any(
        abs(one.share(value) - other.share(value)) > MAX_SHARE_GAP
        for one, other in combinations([c for c in columns if c.present >= MIN_ROWS], 2)
        for value in one.counts.keys() & other.counts.keys()
    )


def is_misspelled(own: ColumnSummary, peers: Sequence[ColumnSummary]) -> bool:
    """Return whether the values of :func:`find_recoding` resemble those that they replace."""
    return not own.is_numeric and bool(_match_spellings(*find_recoding(own, peers)))


def _is_near(value: float, expected: float) -> bool:
    return expected / MAX_SPREAD_ERROR <= value <= expected * MAX_SPREAD_ERROR


def _is_fahrenheit(small: ColumnSummary, large: ColumnSummary) -> bool:
    """Return whether the quartiles of ``large``, converted to Celsius, are those of ``small``."""
    celsius = np.array(small.quantiles[2:5])
    converted = (np.array(large.quantiles[2:5]) - 32) / 1.8
    spread = celsius[2] - celsius[0]
    is_aligned = np.abs(converted - celsius).max() <= spread / 4
    return bool(is_aligned and converted[2] - converted[0] >= 0.75 * spread)


def find_recoding(
    own: ColumnSummary, peers: Sequence[ColumnSummary]
) -> tuple[list[str], list[str]]:
    """Return the values that a site uses and those that its peers use instead, or empty lists.

    A site that merely has an extra category, or lacks one, is not reported.
    """
    peers = [peer for peer in peers if peer.counts]
    if not (peers and own.counts):
        return [], []
    shares: dict[str, list[float]] = {}
    for peer in peers:
        for value in peer.counts:
            shares.setdefault(value, []).append(peer.share(value))
    usual = {value: min(found) for value, found in shares.items() if 2 * len(found) >= len(peers)}
    unusual = [value for value in own.counts if value not in usual]
    if not own.is_numeric and (similar := _match_spellings(unusual, usual)):
        return list(similar), list(dict.fromkeys(similar.values()))
    num_distinct = max(own.distinct, median(peer.distinct for peer in peers))
    max_distinct = MAX_CODES if own.is_numeric else MAX_SPELLED_CATEGORIES
    if own.present < MIN_ROWS or not 2 <= num_distinct <= max_distinct:
        return [], []
    num_rows = sum(peer.present for peer in peers)
    extra = [v for v in unusual if own.counts[v] >= 3 and own.share(v) * num_rows >= MIN_EXPECTED]
    typical = {value: median(shares[value]) for value in usual if value not in own.counts}
    absent = [value for value, share in typical.items() if share * own.present >= MIN_EXPECTED]
    if own.is_numeric:
        # The code that a shift frees may be rare, so a frequent new one is evidence enough.
        is_frequent = typical and sum(map(own.share, extra)) >= 0.25
        is_recoded = extra and (absent or is_frequent) and _is_recoded(own.counts, usual)
        return (list(own.counts), list(usual)) if is_recoded else ([], [])
    is_comparable = (
        absent and sum(map(own.share, extra)) >= min(map(typical.__getitem__, absent)) / 4
    )
    return (extra, absent) if is_comparable else ([], [])


def _is_recoded(own: Iterable[str], usual: Iterable[str]) -> bool:
    """Return whether numbers could be the same codes. Counts in other ranges are not."""
    ours, theirs = (sorted(map(float, values)) for values in (own, usual))
    shifts = {one - other for one, other in zip(ours, theirs, strict=False)}
    is_shifted = len(ours) == len(theirs) and (len(ours) <= 3 or shifts in ({1}, {-1}))
    return is_shifted or (ours[0], theirs[0]) in ((0, 1), (1, 0)) or not {*ours} & {*theirs} - {0}


def find_variants(column: ColumnSummary) -> dict[str, str]:
    """Map each category to a more frequent one that differs only in case, spaces or hyphens."""
    first: dict[str, str] = {}
    values = () if column.is_numeric else (v for v in column.counts if len(v) > 2)
    return {v: first[_fold(v)] for v in values if first.setdefault(_fold(v), v) != v}


def _match_spellings(values: Sequence[str], usual: Iterable[str]) -> dict[str, str]:
    """Map values to usual ones that differ only in case, spaces or hyphens, or by a typo."""
    folded = {_fold(value): value for value in usual}
    matches = {value: folded[_fold(value)] for value in values if _fold(value) in folded}
    if len(folded) <= MAX_SPELLED_CATEGORIES:
        typos = {v: folded[name] for v in values for name in folded if _is_typo(_fold(v), name)}
        matches = typos | matches
    return matches


def _fold(value: str) -> str:
    """Ignore case and separators, but not signs, as in the blood types "A-" and "A+"."""
    return re.sub(r"[\s\u200b\ufeff]+|(?<=[^\W\d])[_.-]+(?=\w)|\.$", "", value).casefold()


def _is_typo(one: str, other: str) -> bool:
    """Return whether two words are nearly equal. "ward a" and "stage ii" differ at their end."""
    is_word = one.isalpha() and other.isalpha() and one[0] == other[0] and one[-1] == other[-1]
    is_long = is_word and not (one.startswith(other) or other.startswith(one))
    return is_long and SequenceMatcher(None, one, other).ratio() >= MIN_SIMILARITY


def indicator_features(
    columns: Mapping[str, ColumnSummary],
) -> list[tuple[str, str]]:
    """List (column, value) for each indicator of a category, and (column, "") for other numbers."""
    features = []
    for name, column in columns.items():
        if column.distinct == 2:
            features.append((name, max(column.counts)))
        elif column.is_numeric:
            features.append((name, ""))
        elif column.distinct <= MAX_CODES:
            features += [(name, value) for value in column.counts]
    return features[:MAX_FEATURES]


def correlate(
    columns: Mapping[str, AnyArray], features: Sequence[tuple[str, str]]
) -> tuple[Float64Array, Float64Array]:
    """Correlate features over the rows in which both are present.

    Args:
        columns: The cells of each column, shape (num_rows,).
        features: The result of :func:`indicator_features`.

    Returns:
        The correlations, which are 0 within a column or where undefined, and their numbers of rows,
        both of shape (num_features, num_features).
    """
    cells = {
        name: Coded.of_strings(columns[name]) if columns[name].dtype == object else columns[name]
        for name in dict(features)
    }
    mean, std = np.array([_moments(_feature(cells[n], value)) for n, value in features]).T
    products = np.zeros((len(features), len(features)))
    num_rows = np.zeros_like(products)
    for block in row_blocks(len(columns[features[0][0]])):
        matrix = np.array([_feature(cells[name], value, block) for name, value in features]).T
        present = np.isfinite(matrix).astype(np.float64)
        scores = (np.where(present, matrix - mean, 0) / std).clip(-5, 5)  # tames outliers
        products += scores.T @ scores
        num_rows += present.T @ present
    names = np.array([name for name, _ in features])
    return products / num_rows.clip(1) * (names[:, None] != names), num_rows


def _moments(values: Float64Array) -> tuple[float, float]:
    """Return the mean and the standard deviation, which is infinite for a constant feature."""
    present = values[np.isfinite(values)]
    std = present.std() if len(present) else 0
    return (present.mean(), std) if std > 1e-12 else (0, np.inf)


def _code(column: Coded, value: str) -> int:
    """Return the index of a string among a column's sorted values, or -1 if it is absent."""
    index = int(column.values.searchsorted(value))
    return index if value in column.values[index : index + 1] else -1


def _feature(column: AnyArray | Coded, value: str, rows: slice = slice(None)) -> Float64Array:
    if isinstance(column, Coded):
        codes = column.codes[rows]
        return np.where(codes == _code(column, ""), np.nan, codes == _code(column, value))
    cells = column[rows]
    if not value:
        return cells.astype(np.float64)
    return np.where(np.isfinite(cells), np.isclose(cells, float(value), 1e-11, 0), np.nan)


def find_swaps(
    own: tuple[Float64Array, Float64Array],
    others: tuple[Float64Array, Float64Array],
    shares: Mapping[int, tuple[float, float] | None],
) -> Iterator[int]:
    """Yield the binary features whose two codes a site seems to have swapped.

    Swapping negates a feature's correlations and mirrors its frequency. Either alone must be
    extreme to count, because populations differ in both.

    Args:
        own: The site's result of :func:`correlate`, both of shape (num_features, num_features).
        others: That of the other sites, of the same shapes.
        shares: For each binary feature's index, its mean at the site and elsewhere, or None if the
            means say nothing, as for labels.
    """
    ours = own[0].copy()
    errors = np.sqrt(1 / own[1].clip(1))
    # Correlations that are noise elsewhere would only dilute the evidence.
    theirs = np.where(np.abs(others[0]) * np.sqrt(others[1]) >= 3, others[0], 0)
    theirs *= (own[1] >= MIN_ROWS) & (ours != 0)
    remaining = dict(shares)
    while remaining:
        scores = {i: _swap_score(ours[i], theirs[i], errors[i], s) for i, s in remaining.items()}
        index = max(scores, key=scores.__getitem__)
        if scores[index] < MIN_SWAP_Z_SCORE:
            return
        yield index
        del remaining[index]
        ours[:, index] *= -1  # or the features that correlate with it would look swapped too


def _swap_score(
    ours: Float64Array,
    theirs: Float64Array,
    errors: Float64Array,
    shares: tuple[float, float] | None,
) -> float:
    """Return a z-score for negated correlations, with a bonus for a mirrored frequency."""
    z_score = 0.0
    if theirs.any():
        weights = theirs / errors**2
        z_score = -float(weights @ ours) / math.sqrt(weights @ theirs)
        scaled = np.where(theirs != 0, ours / errors, 0)
        is_negated = z_score >= 0.7 * np.linalg.norm(scaled)  # their cosine
        is_as_strong = z_score >= 0.5 * math.sqrt(weights @ theirs)
        z_score = z_score if is_negated and is_as_strong else min(z_score, MIN_SWAP_Z_SCORE - 1)
    if shares is None:
        return z_score
    gap = abs(shares[0] - shares[1])
    if abs(1 - shares[0] - shares[1]) > gap / 2:  # not mirrored
        return z_score if gap < 0.2 and abs(shares[1] - 0.5) < 0.2 else min(z_score, 0)
    return z_score + 10 * max(0, gap - 0.1)  # A gap of 0.5 suffices if correlations say nothing.


def quote(values: Sequence[str]) -> str:
    """List a few values, with numbers as they are."""
    shown = [value if _is_number(value) else repr(value[:20]) for value in values[:4]]
    return "/".join(shown) + ("/…" if values[4:] else "")


def _is_number(value: str) -> bool:
    try:
        return value_name(float(value)) == value
    except ValueError:
        return False
