"""Report section for two classes: ROC, precision-recall and calibration curves, and thresholds."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial

import numpy as np
from matplotlib.figure import Figure

from fedkd._utils.arrays import AnyArray, BoolArray, Float64Array
from fedkd.app.report.charts.svg import BLUE, GREY, ORANGE, TEXT_COLOR, draw_svg
from fedkd.app.report.layout import SvgFigure
from fedkd.app.report.parts import render_template
from fedkd.app.report.summary import CENTRALIZED_BASELINE, Summary
from fedkd.results.formatting import format_model, format_number, shorten
from fedkd.results.seed_result import PooledPredictions, SeedResult, load_predictions

THRESHOLDS = (0.01, 0.02, 0.05, 0.1, 0.2, 0.3, 0.5, 0.7, 0.9)
MAX_STUDENTS = 2
MAX_CURVE_POINTS = 200
MAX_RISK_GROUPS = 10
MIN_GROUP_SIZE = 25
_PANEL_SIZE = (3.15, 3.3)  # inches; three fit side by side
_REFERENCE = format_model(CENTRALIZED_BASELINE)

Curve = tuple[AnyArray, AnyArray]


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
    draw = partial(_draw_curves, models, positive)
    panels = (
        draw(("ROC curve", "false positive rate", "sensitivity"), _roc),
        draw(("Precision and recall", "recall", "precision"), _precision_recall, chance=rate),
        draw(
            ("Observed against predicted risk", "predicted risk", "observed rate"),
            partial(_risk_groups, num_groups=num_groups),
        ),
    )
    caption = (
        "Dotted lines mark chance or, in the last panel, perfect calibration. Each point "
        f"there is one of {num_groups} groups of equal size. Below the diagonal, the model "
        "overestimates the risk."
    )
    return render_template(
        "sections/risk.html",
        event=class_names[positive],
        rate=rate,
        predicted=float(main.probs[:, positive].mean()),
        student=names[0],
        num_seeds=len(results),
        figure=SvgFigure(caption, "".join(panels)),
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


def _roc(is_event: BoolArray, risk: Float64Array) -> Curve:
    from sklearn.metrics import roc_curve  # noqa: PLC0415

    false_positive_rate, sensitivity, _ = roc_curve(is_event, risk)
    return false_positive_rate, sensitivity


def _precision_recall(is_event: BoolArray, risk: Float64Array) -> Curve:
    from sklearn.metrics import precision_recall_curve  # noqa: PLC0415

    precision, recall, _ = precision_recall_curve(is_event, risk, drop_intermediate=True)
    return recall, precision


def _risk_groups(is_event: BoolArray, risk: Float64Array, num_groups: int) -> Curve:
    from sklearn.calibration import calibration_curve  # noqa: PLC0415

    observed, predicted = calibration_curve(is_event, risk, n_bins=num_groups, strategy="quantile")
    return predicted, observed


def _draw_curves(
    models: Mapping[str, PooledPredictions],
    positive: int,
    titles: tuple[str, str, str],
    compute: Callable[[BoolArray, Float64Array], Curve],
    *,
    chance: float | None = None,
) -> str:
    """Draw one curve per model, with a dotted line at ``chance`` or else on the diagonal."""
    title, x_title, y_title = titles
    curves = {n: compute(p.y_true == positive, p.probs[:, positive]) for n, p in models.items()}
    is_grouped = compute not in (_roc, _precision_recall)
    # Rare events have small risks, which would otherwise be squeezed into a corner.
    limit = min(1.0, 1.1 * max(np.max(curve) for curve in curves.values()))

    def draw(figure: Figure) -> None:
        ax = figure.subplots()
        limits = (-0.02 * limit, 1.02 * limit)
        ax.set(title=title, xlabel=x_title, ylabel=y_title, xlim=limits, ylim=limits)
        ax.grid()
        ax.plot((0, 1), (0, 1) if chance is None else (chance, chance), ":", color=GREY, lw=1)
        for (name, (x, y)), color in zip(curves.items(), (BLUE, ORANGE, BLUE), strict=False):
            shown = np.linspace(0, len(x) - 1, min(len(x), MAX_CURVE_POINTS)).round().astype(int)
            is_reference = name == _REFERENCE
            ax.plot(
                x[shown],
                y[shown],
                ("." if is_grouped else "") + ("--" if is_reference else "-"),
                color=TEXT_COLOR if is_reference else color,
                lw=1 if is_reference else 1.5,
                label=shorten(name, 22),
            )
        figure.legend(loc="outside lower center", ncols=2, columnspacing=1, handlelength=1.6)

    return draw_svg(f"risk-{x_title.replace(' ', '-')}", title, _PANEL_SIZE, draw)
