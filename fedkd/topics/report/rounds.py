"""The page's section on rounds of topic models: how coherent and how good each round's are."""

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

_NOTE = "of students, and of the models with which clients answered, mean over the clients."


def rounds_section(results: Sequence[SeedResult]) -> str:
    """Return the section as HTML; nothing of runs with a single round."""
    results = [result for result in results if result.rounds]
    if not results:
        return ""
    took = by_round(results, lambda figures: [(len(figures["clients"]), figures["bytes"])])
    rows = [
        (str(number), *(f"{fmean(clients):g}", format_bytes(fmean(sizes))))
        for number, (clients, sizes) in enumerate((zip(*pairs, strict=True) for pairs in took), 1)
    ]
    courses = [_draw_course(results, "npmi", "NPMI"), _draw_course(results, "perplexity")]
    return render_template("sections/topic_rounds.html", courses=courses, rounds=rows)


def _draw_course(results: Sequence[SeedResult], metric: str, name: str = "") -> SvgFigure:
    def own(metrics: Mapping[str, Any]) -> list[float]:
        values = (client[metric] for client in metrics["clients"].values())
        return [value for value in values if value is not None]

    lines = student_histories(results, metric)
    lines[CLIENT_MODELS_LABEL] = [fmean(values) for values in by_round(results, own) if values]
    return draw_lines(name or metric, lines, _NOTE)
