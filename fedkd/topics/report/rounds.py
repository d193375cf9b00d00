"""The page's section on rounds of topic models: how coherent and how good each round's are."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from statistics import fmean
from typing import Any

from fedkd.report.formatting import byte_text
from fedkd.report.parts import render_template
from fedkd.report.results import SeedResult
from fedkd.report.rounds import PARTIES, by_round, draw_lines, student_courses
from fedkd.report.skeleton import Drawing

_NOTE = "of students, and of the models with which parties answered, mean over the parties."


def rounds_section(results: Sequence[SeedResult]) -> str:
    """Return the section as HTML; nothing of runs with a single round."""
    results = [result for result in results if result.rounds]
    if not results:
        return ""
    took = by_round(results, lambda figures: [(len(figures["parties"]), figures["bytes"])])
    rows = [
        (str(number), *(f"{fmean(parties):g}", byte_text(fmean(sizes))))
        for number, (parties, sizes) in enumerate((zip(*pairs, strict=True) for pairs in took), 1)
    ]
    courses = [_draw_course(results, "npmi", "NPMI"), _draw_course(results, "perplexity")]
    return render_template("sections/topic_rounds.html", courses=courses, rounds=rows)


def _draw_course(results: Sequence[SeedResult], measure: str, name: str = "") -> Drawing:
    def own(figures: Mapping[str, Any]) -> list[float]:
        values = (party[measure] for party in figures["parties"].values())
        return [value for value in values if value is not None]

    lines = student_courses(results, measure)
    lines[PARTIES] = [fmean(values) for values in by_round(results, own) if values]
    return draw_lines(name or measure, lines, _NOTE)
