"""Report section on accuracy against communication, for runs with FedAvg or FedProx."""

from collections.abc import Sequence
from typing import TYPE_CHECKING

import numpy as np

from fedkd.app.report.charts.svg import BLUE, GREY, ORANGE, PANEL_SIZE, TEXT_COLOR, draw_svg
from fedkd.app.report.layout import SvgFigure
from fedkd.app.report.summary import CENTRALIZED_BASELINE, Summary
from fedkd.app.report.summary_text import local_baseline, rounds_to_match
from fedkd.results.formatting import format_bytes
from fedkd.results.seed_result import SeedResult

if TYPE_CHECKING:
    from matplotlib.figure import Figure

MIN_ACCURACY_SPAN = 0.05


def draw_communication(results: Sequence[SeedResult], summary: Summary) -> SvgFigure | None:
    """Plot test accuracy against total traffic, averaged over seeds."""
    curves = {}
    for row in summary.baselines:
        histories = (result.baselines.get(row.name, {}).get("rounds") for result in results)
        if seeds := list(filter(None, histories)):
            # A run that diverged keeps its last value.
            padded = [h + h[-1:] * (max(map(len, seeds)) - len(h)) for h in seeds]
            values = [[(r["accuracy"], r["up"], r["down"]) for r in h] for h in padded]
            curves[row.name] = np.mean(values, axis=0)
    if not curves:
        return None
    accuracy = {row.name: row.mean("accuracy") or 0.0 for row in summary.models}
    local = local_baseline(summary)
    students = [row.name for row in summary.students]
    label = summary.display_name

    def draw(figure: Figure) -> None:
        ax = figure.subplots()
        ax.set(xscale="log", xlabel="bytes uploaded and downloaded", ylabel="test accuracy")
        ax.tick_params(which="minor", labelbottom=False)
        ax.xaxis.set_major_formatter(lambda x, _: format_bytes(x))
        pooled = CENTRALIZED_BASELINE
        ax.axhline(accuracy[pooled], color=TEXT_COLOR, lw=1, ls="--", label=label(pooled))
        for name, marker in zip(students, "osD^vP*X" * len(students), strict=False):
            traffic = np.mean([sum(result.student_cost(name)[1:]) for result in results])
            ax.plot(traffic, accuracy[name], marker, color=BLUE, zorder=3, label=label(name))
        for (name, curve), style in zip(curves.items(), (".-", "x:"), strict=False):
            ax.plot(curve[:, 1:].sum(axis=1), curve[:, 0], style, color=ORANGE, label=label(name))
        if local:
            ax.axhline(local.mean("accuracy") or 0.0, color=GREY, ls=":", label=local.display_name)
        bottom, top = ax.get_ylim()
        padding = max(0, MIN_ACCURACY_SPAN - (top - bottom)) / 2
        ax.set_ylim(bottom - padding, top + padding)
        low, high = np.log10(ax.get_xlim())
        ax.set_xlim(10 ** np.floor(low), 10 ** np.ceil(high))  # at least two labeled ticks
        figure.legend(loc="outside lower center", ncols=3)

    title = "Test accuracy against communication"
    notes = ""
    for name, curve in curves.items():
        count = rounds_to_match(curve[:, 0].tolist(), accuracy[students[0]])
        reached, upload, download = curve[count - 1]
        notes += (
            f" Against {accuracy[students[0]]:.3f} for {label(students[0])}, {label(name)} reaches "
            f"{reached:.3f} in round {count}, after {format_bytes(upload + download)}."
        )
    svg = draw_svg("communication", title, (2 * PANEL_SIZE, 4), draw)
    return SvgFigure(f"{title}.{notes}", svg)
