"""Report section for two classes: ROC, precision-recall and calibration curves, and thresholds."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np

from fedkd._utils.arrays import AnyArray, BoolArray, Float64Array
from fedkd.app.report.charts.html import Scale
from fedkd.app.report.parts import render_template
from fedkd.app.report.summary import CENTRALIZED_BASELINE, Summary
from fedkd.results.formatting import format_model, format_number
from fedkd.results.seed_result import SeedResult, load_predictions

THRESHOLDS = (0.01, 0.02, 0.05, 0.1, 0.2, 0.3, 0.5, 0.7, 0.9)
MAX_STUDENTS = 2
MAX_CURVE_POINTS = 200
MAX_RISK_GROUPS = 10
MIN_GROUP_SIZE = 25
_REFERENCE = format_model(CENTRALIZED_BASELINE)

Curve = tuple[AnyArray, AnyArray]


@dataclass(frozen=True)
class Panel:
    """A square plot of each model's curve, with a dotted line at ``chance`` or on the diagonal."""

    title: str
    x_title: str
    y_title: str
    curves: Mapping[str, Curve]
    chance: float | None = None
    has_markers: bool = False

    @property
    def scale(self) -> Scale:
        """Both axes. Rare events have small risks, which must not be squeezed into a corner."""
        limit = min(1.0, 1.1 * max(float(np.max(curve)) for curve in self.curves.values()))
        return Scale(-0.04 * limit, 1.04 * limit, max_ticks=5)

    def points(self, name: str) -> list[tuple[float, float]]:
        """Return at most ``MAX_CURVE_POINTS`` of a curve, as fractions of the axes."""
        x, y = self.curves[name]
        scale = self.scale
        shown = np.linspace(0, len(x) - 1, min(len(x), MAX_CURVE_POINTS)).round().astype(int)
        return [(scale.fraction(float(x[i])), scale.fraction(float(y[i]))) for i in shown]


def risk_section(results: Sequence[SeedResult], summary: Summary) -> str:
    """Render the section, or return "" unless the test set has two classes and both occur."""
    class_names = results[0].class_names
    if len(class_names) != 2:
        return ""
    students = summary.students[:MAX_STUDENTS]
    names = [row.display_name for row in students]
    loaded = {row.display_name: load_predictions(results, row.name) for row in students}
    loaded[_REFERENCE] = load_predictions(results, CENTRALIZED_BASELINE)
    models = {name: p for name, p in loaded.items() if p is not None and p.probs.shape[1] == 2}
    if not names or names[0] not in models:
        return ""
    main = models[names[0]]
    counts = np.bincount(main.y_true, minlength=2)
    if not counts.all():
        return ""
    positive = results[0].positive
    is_event = main.y_true == positive
    rate = float(is_event.mean())
    # Seeds may share test samples, so only one seed's size says how many groups are supported.
    num_groups = int(np.clip(len(is_event) // len(results) // MIN_GROUP_SIZE, 2, MAX_RISK_GROUPS))
    roc, precision_recall, groups = {}, {}, {}
    for name, model in models.items():
        outcomes = model.y_true == positive
        roc[name], precision_recall[name] = ranking_curves(outcomes, model.probs[:, positive])
        groups[name] = risk_groups(outcomes, model.probs[:, positive], num_groups)
    panels = (
        Panel("ROC curve", "false positive rate", "sensitivity", roc),
        Panel("Precision and recall", "recall", "precision", precision_recall, chance=rate),
        Panel("Calibration", "predicted risk", "observed rate", groups, has_markers=True),
    )
    styles = dict(zip(names, ("blue", "orange"), strict=False)) | {_REFERENCE: "grey"}
    return render_template(
        "sections/risk.html",
        event=class_names[positive],
        rate=rate,
        predicted=float(main.probs[:, positive].mean()),
        student=names[0],
        num_seeds=len(results),
        panels=panels,
        styles={name: styles[name] for name in models},
        num_groups=num_groups,
        thresholds=threshold_rows(main.probs[:, positive], is_event),
    )


def threshold_rows(risk: Float64Array, is_event: BoolArray) -> list[tuple[str, ...]]:
    """Tabulate the flagged share, sensitivity, specificity, PPV and NPV at each useful threshold.

    Args:
        risk: Predicted probability of the event, shape (num_samples,).
        is_event: Whether it occurred, shape (num_samples,). Both values must be present.
    """
    rows = []
    for threshold in THRESHOLDS:
        flagged = risk >= threshold
        if flagged.all() or not flagged.any():
            continue
        sets = (flagged[is_event], ~flagged[~is_event], is_event[flagged], ~is_event[~flagged])
        rates = (format_number(float(values.mean())) for values in sets)
        rows.append((f"{threshold:.0%}", f"{flagged.mean():.1%}", *rates))
    return rows


def ranking_curves(is_event: BoolArray, risk: Float64Array) -> tuple[Curve, Curve]:
    """Return the ROC curve and the precision-recall curve, from the highest threshold down.

    Args:
        is_event: Whether the event occurred, shape (num_samples,). Both values must be present.
        risk: Its predicted probability, shape (num_samples,).
    """
    _, rank = np.unique(-risk, return_inverse=True)
    flagged = np.bincount(rank).cumsum()
    hits = np.bincount(rank, is_event).cumsum()
    recall = np.r_[0, hits / hits[-1]]
    false_positive_rate = np.r_[0, (flagged - hits) / (flagged[-1] - hits[-1])]
    return (false_positive_rate, recall), (recall, np.r_[1, hits / flagged])


def risk_groups(is_event: BoolArray, risk: Float64Array, num_groups: int) -> Curve:
    """Return the mean predicted risk and the observed rate between quantiles of the risk.

    Args:
        is_event: Whether the event occurred, shape (num_samples,).
        risk: Its predicted probability, shape (num_samples,).
        num_groups: The number of groups. Tied risks share a group, so there can be fewer.
    """
    edges = np.quantile(risk, np.linspace(0, 1, num_groups + 1)[1:-1])
    _, group, sizes = np.unique(edges.searchsorted(risk), return_inverse=True, return_counts=True)
    return np.bincount(group, risk) / sizes, np.bincount(group, is_event) / sizes
