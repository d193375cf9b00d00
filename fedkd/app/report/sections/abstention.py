"""Report section on how many samples the student handles, and how well, if it may abstain."""

from collections.abc import Sequence

import numpy as np

from fedkd.app.report.parts import render_template
from fedkd.calibration.abstention import MIN_ANSWERED, coverage_and_accuracy
from fedkd.results.formatting import format_number
from fedkd.results.seed_result import PooledPredictions, SeedResult, load_predictions

THRESHOLDS = np.array([0, 0.3, 0.5, 0.7, 0.8, 0.9, 0.95, 0.99])


def abstention_section(results: Sequence[SeedResult]) -> str:
    """Render the table of the first student, unless no threshold changes what it handles."""
    predictions = load_predictions(results, next(iter(results[0].methods), ""))
    rows = threshold_rows(predictions, num_seeds=len(results)) if predictions else []
    return render_template("sections/abstention.html", rows=rows) if len(rows) > 1 else ""


def threshold_rows(predictions: PooledPredictions, num_seeds: int = 1) -> list[tuple[str, ...]]:
    """Return the threshold, the fraction that it handles and their accuracy, for each new fraction.

    A threshold is left out if so few samples reach it that their accuracy is chance.
    """
    counts, accuracies = coverage_and_accuracy(predictions.probs, predictions.y_true, THRESHOLDS)
    is_shown = (np.diff(counts, prepend=-1) != 0) & (counts >= MIN_ANSWERED * num_seeds)
    return [
        (f"{THRESHOLDS[i]:g}", f"{counts[i] / counts[0]:.1%}", format_number(accuracies[i]))
        for i in np.flatnonzero(is_shown)
    ]
