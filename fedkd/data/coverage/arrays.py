"""The coverage rule for arrays, which reach a module unscaled: their values must be alike."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

import numpy as np

from fedkd._utils.arrays import AnyArray
from fedkd.data.coverage.findings import REFERENCE, Finding, Problem, Summary

MIN_SAMPLES = 30  # for a range to be typical
MAX_VALUES = 2**20  # examined per dataset
# The intersection over union of two ranges. The mildest of the usual mistakes, [0, 1] against
# [-1, 1], has one half.
MIN_OVERLAP = 0.55

OTHER_SCALE = Problem(
    "different_array_scale",
    f"Samples on another scale than {REFERENCE}",
    "Normalize public and private samples alike. A Dataset's `.data` skips its transform.",
)


def summarize_arrays(values: AnyArray) -> Summary:
    """Return the range of most values, or nothing for few samples or for token IDs.

    Args:
        values: The samples, shape (num_samples, ...).
    """
    may_be_ids = values.dtype.kind == "i" and values.ndim == 2
    if len(values) < MIN_SAMPLES or may_be_ids:
        return {}
    step = min(values.size // MAX_VALUES + 1, len(values) // MIN_SAMPLES)
    examined = values[::step]
    examined = examined[np.isfinite(examined)].astype(np.float32)
    if not examined.size:
        return {}
    # In sparse data, percentiles of all values would measure the amount of background instead.
    median = np.median(examined)
    foreground = examined[examined != median]
    low, high = np.percentile(foreground if foreground.size else examined, [1, 99])
    return {"range": [float(min(low, median)), float(max(high, median))]}


def check_arrays(reference: Summary, datasets: Mapping[str, AnyArray]) -> Iterator[Finding]:
    """Compare the range of each dataset, shape (num_samples, ...), with the transfer set's."""
    if "range" not in reference:
        return
    public_low, public_high = reference["range"]
    for site, values in datasets.items():
        low, high = summarize_arrays(values).get("range", reference["range"])
        intersection = min(high, public_high) - max(low, public_low)
        union = max(high, public_high) - min(low, public_low)
        if intersection < MIN_OVERLAP * union:
            evidence = f"{low:.3g} to {high:.3g} instead of {public_low:.3g} to {public_high:.3g}"
            yield Finding(OTHER_SCALE, site, len(values), len(values), evidence=evidence)
