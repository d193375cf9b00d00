"""The page's section on subclasses: how much each is used, how they lie, texts that show them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from matplotlib import colormaps
from matplotlib.colors import to_hex
from matplotlib.figure import Figure

from fedkd._utils.arrays import Float64Array
from fedkd._utils.files import read_json_or_none
from fedkd.report.charts.html import BarChart, Segment
from fedkd.report.charts.svg import MUTED_COLOR, PANEL_SIZE, TEXT_COLOR, draw_svg
from fedkd.report.formatting import shorten
from fedkd.report.layout import SvgFigure
from fedkd.report.parts import render_template
from fedkd.report.results import SeedResult

MAX_HEADS, MAX_CLASSES = 14, 4
_COLORS = colormaps["tab10"].colors  # type: ignore[attr-defined]  # only listed maps have it


def subclass_section(results: Sequence[SeedResult]) -> str:
    """Return the section as HTML for the first method with subclasses; often nothing.

    It shows the first seed that has what the server writes to ``subclasses/<method>.json``.
    """
    for result in results:
        files = sorted((result.folder.root / "subclasses").glob("*.json"))
        contents = [read_json_or_none(file) for file in files]
        by_method = {c["method"]: c for c in contents if isinstance(c, dict) and "method" in c}
        for method in result.methods:
            if method in by_method:
                try:
                    return _render(by_method[method], result.seed)
                except (KeyError, IndexError, TypeError, ValueError):
                    return ""  # the file is broken
    return ""


def _render(facts: Mapping[str, Any], seed: int) -> str:
    labels = list(facts["class_names"])
    return render_template(
        "sections/subclasses.html",
        title=f"{facts['method']}, seed {seed}",
        usage=compare_usage(np.asarray(facts["usage"], np.float64), list(facts["heads"]), labels),
        cut="".join(
            f" The first {most} of {len(names)} {kind}."
            for kind, names, most in (
                ("teachers", facts["heads"], MAX_HEADS),
                ("labels", labels, MAX_CLASSES),
            )
            if len(names) > most
        ),
        plane=draw_projection(facts["map"], list(facts["heads"]), labels),
        examples=[
            (label, number, shorten(text, 150))
            for label, subclasses in zip(labels, facts["examples"], strict=True)
            for number, texts in enumerate(subclasses, 1)
            for text in texts
        ],
    )


def compare_usage(
    usage: Float64Array, heads: Sequence[str], class_names: Sequence[str]
) -> list[tuple[str, BarChart]]:
    """Return how much each subclass is used, (heads, labels, subclasses), one chart a label."""
    return [
        (
            label,
            BarChart(
                tuple(
                    (head, _usage_segments(own), f"{100 * own.max():.0f} %")
                    for head, own in zip(heads[:MAX_HEADS], usage[:, place], strict=False)
                ),
            ),
        )
        for place, label in enumerate(class_names[:MAX_CLASSES])
    ]


def _usage_segments(shares: Float64Array) -> tuple[Segment, ...]:
    return tuple(
        Segment(
            float(share),
            to_hex(_COLORS[number % len(_COLORS)]),
            f"subclass {number + 1}, {100 * share:.0f} %",
        )
        for number, share in enumerate(shares)
    )


def draw_projection(
    plane: Mapping[str, Any], heads: Sequence[str], class_names: Sequence[str]
) -> SvgFigure:
    """Draw the rows of one label, ``points`` (x, y, subclass), and ``arrows`` (subclasses, 2)."""
    points, arrows = np.asarray(plane["points"]), np.asarray(plane["arrows"])
    reach = float(np.abs(points[:, :2]).max()) or 1.0

    def draw(figure: Figure) -> None:
        panel = figure.subplots()
        for number, arrow in enumerate(arrows):
            rows = points[points[:, 2] == number]
            color = _COLORS[number % len(_COLORS)]
            panel.scatter(rows[:, 0], rows[:, 1], s=10, color=color, alpha=0.6, lw=0)
            x, y = 0.8 * reach * arrow
            panel.annotate(
                "", (x, y), (0, 0), arrowprops={"arrowstyle": "->", "color": color, "lw": 1.6}
            )
            panel.text(
                1.1 * x, 1.1 * y, str(number + 1), color=TEXT_COLOR, ha="center", va="center"
            )
        edge = (-1.15 * reach, 1.15 * reach)
        panel.set(xticks=[], yticks=[], xlim=edge, ylim=edge, aspect="equal")
        panel.set_xlabel("first axis", color=MUTED_COLOR)
        panel.set_ylabel("second axis", color=MUTED_COLOR)

    return SvgFigure(
        f"Transfer rows that are likely “{class_names[plane['label']]}”, in the plane where what "
        f"{heads[plane['head']]} said of their subclasses spreads most; the color is the "
        "likeliest subclass, an arrow where it pulls.",
        draw_svg("subclass-plane", "Rows of one label by subclass", (PANEL_SIZE, 3.4), draw),
    )
