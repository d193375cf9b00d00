"""Report section that plots topic coherence and perplexity per round."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from statistics import fmean
from typing import Any

from fedkd.report.formatting import format_bytes
from fedkd.report.layout import SvgFigure
from fedkd.report.parts import render_template
from fedkd.report.results import SeedResult
from fedkd.report.sections.rounds import (
    CLIENT_MODELS_LABEL,
    by_round,
    draw_lines,
    student_histories,
)

_NOTE = "for each student, and averaged over the clients’ teachers."


def rounds_section(results: Sequence[SeedResult]) -> str:
    """Render the per-round metrics as HTML, or return an empty string for single-round runs."""
    results = [result for result in results if result.rounds]
    if not results:
        return ""
    usage = by_round(results, lambda metrics: [(len(metrics["clients"]), metrics["bytes"])])
    rows = [
        (str(number), *(f"{fmean(clients):g}", format_bytes(fmean(sizes))))
        for number, (clients, sizes) in enumerate((zip(*pairs, strict=True) for pairs in usage), 1)
    ]
    plots = [_draw_history(results, "npmi", "NPMI")]
    if any("perplexity" in metrics for metrics in results[0].methods.values()):
        plots.append(_draw_history(results, "perplexity"))
    return render_template("sections/topic_rounds.html", courses=plots, rounds=rows)


def _draw_history(results: Sequence[SeedResult], metric: str, name: str = "") -> SvgFigure:
    def client_values(metrics: Mapping[str, Any]) -> list[float]:
        values = (client[metric] for client in metrics["clients"].values())
        return [value for value in values if value is not None]

    lines = student_histories(results, metric)
    lines[CLIENT_MODELS_LABEL] = [
        fmean(values) for values in by_round(results, client_values) if values
    ]
    return draw_lines(name or metric, lines, _NOTE)
