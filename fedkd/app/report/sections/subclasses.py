"""Report section on LELP pseudo-subclasses: their usage and example texts."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import cycle
from typing import Any

import numpy as np
from matplotlib import colormaps
from matplotlib.colors import to_hex

from fedkd._utils.arrays import Float64Array
from fedkd._utils.files import read_json_or_none
from fedkd.app.report.charts.html import BarChart, Segment
from fedkd.app.report.formatting import shorten
from fedkd.app.report.parts import render_template
from fedkd.app.report.results import SeedResult

MAX_HEADS = 14
MAX_CLASSES = 4
_COLORS = colormaps["tab10"].colors  # type: ignore[attr-defined]  # only listed maps have it


def subclass_section(results: Sequence[SeedResult]) -> str:
    """Render the report section on LELP pseudo-subclasses from ``subclasses/*.json``, if any."""
    for result in results:
        runs = [result.folder, *result.folder.other_experiments()]
        files = sorted(file for run in runs for file in run.root.glob("subclasses/*.json"))
        contents = [read_json_or_none(file) for file in files]
        by_method = {c["method"]: c for c in contents if isinstance(c, dict) and "method" in c}
        for method in result.methods:
            if method in by_method:
                try:
                    return _render(by_method[method], result.seed)
                except (KeyError, IndexError, TypeError, ValueError):
                    return ""  # A corrupt file should not prevent the rest of the report.
    return ""


def _render(data: Mapping[str, Any], seed: int) -> str:
    class_names = list(data["class_names"])
    return render_template(
        "sections/subclasses.html",
        title=f"{data['method']}, seed {seed}",
        usage=compare_usage(np.asarray(data["usage"], np.float64), data["heads"], class_names),
        limits=[("teachers", data["heads"], MAX_HEADS), ("classes", class_names, MAX_CLASSES)],
        examples=[
            (label, number, shorten(text, 150))
            for label, subclasses in zip(class_names, data["examples"], strict=True)
            for number, texts in enumerate(subclasses, 1)
            for text in texts
        ],
    )


def compare_usage(
    usage: Float64Array, heads: Sequence[str], class_names: Sequence[str]
) -> list[tuple[str, BarChart]]:
    """Chart LELP pseudo-subclass proportions, shape (num_heads, num_classes, num_subclasses)."""
    charts = []
    for index, name in enumerate(class_names[:MAX_CLASSES]):
        rows = []
        for head, fractions in zip(heads[:MAX_HEADS], usage[:, index], strict=False):
            segments = tuple(
                Segment(fraction, to_hex(color), f"subclass {number}, {100 * fraction:.0f} %")
                for number, (fraction, color) in enumerate(zip(fractions, cycle(_COLORS)), 1)
            )
            rows.append((head, segments, f"{100 * fractions.max():.0f} %"))
        charts.append((name, BarChart(tuple(rows))))
    return charts
