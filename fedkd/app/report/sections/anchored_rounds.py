"""Report section on anchored rounds: each student's held-out loss, and which one was kept."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from matplotlib.figure import Figure
from matplotlib.ticker import MaxNLocator

from fedkd.app.report.charts.svg import PANEL_SIZE, draw_svg
from fedkd.app.report.formatting import DASH, format_bytes
from fedkd.app.report.layout import SvgFigure
from fedkd.app.report.parts import render_template
from fedkd.app.report.results import SeedResult, kept_round

Record = Mapping[str, Any]
Curves = Mapping[str, Callable[[Record], float | None]]
_SOURCES = {
    "none": "statistics",
    "independent": "independent teachers",
    "anchored": "anchored teachers",
}


def anchored_section(results: Sequence[SeedResult], metric: str) -> str:
    """Show each seed's rounds, since validation stops them at different points."""
    runs = {result.seed: result.rounds for result in results if result.has_anchored_rounds}

    def test_score(record: Record) -> float | None:
        scores: Record = next(iter(record["students"].values()), {})
        return scores.get(metric)

    is_private = any(result.has_private_rounds for result in results)
    curves: Curves = {} if is_private else {"held-out loss": lambda r: r["held_out_loss"]}
    if any(record["students"] for records in runs.values() for record in records):
        curves = {**curves, f"test {metric}": test_score}
    rows = [
        (
            str(seed),
            str(record["round"]),
            _SOURCES[record["teachers"]],
            _verdict(record, records),
            *(_format_score(value(record)) for value in curves.values()),
            format_bytes(record.get("bytes", 0)),
        )
        for seed, records in runs.items()
        for record in records
    ]
    scores = map(str.capitalize, curves)
    return render_template(
        "sections/anchored_rounds.html",
        is_private=is_private,
        plot=_draw(curves, runs) if curves else None,
        header=["Seed", "Round", "Learned from", "Student", *scores, "Sent and received"],
        rows=rows,
    )


def _verdict(record: Record, records: Sequence[Record]) -> str:
    if record["kept"]:
        return "kept"
    return "trained further" if record["round"] < kept_round(records) else "discarded"


def _format_score(score: float | None) -> str:
    return DASH if score is None else f"{score:.3f}"


def _draw(curves: Curves, runs: Mapping[int, Sequence[Record]]) -> SvgFigure:
    def draw(figure: Figure) -> None:
        panels = figure.subplots(1, len(curves), squeeze=False)[0]
        for panel, (name, value) in zip(panels, curves.items(), strict=True):
            for seed, records in runs.items():
                points = {r["round"]: y for r in records if (y := value(r)) is not None}
                (line,) = panel.plot(
                    list(points), list(points.values()), ".-", label=f"seed {seed}"
                )
                kept = kept_round(records)
                if kept in points:
                    panel.plot(kept, points[kept], "o", ms=9, color=line.get_color())
            panel.set(xlabel="round", ylabel=name)
            panel.xaxis.set_major_locator(MaxNLocator(integer=True, min_n_ticks=1))
        if len(runs) > 1:
            panels[0].legend()

    title = f"{' and '.join(curves).capitalize()} after each round"
    svg = draw_svg("anchored-rounds", title, (len(curves) * PANEL_SIZE, 3.2), draw)
    return SvgFigure(f"{title}. The large dot marks the kept student.", svg)
