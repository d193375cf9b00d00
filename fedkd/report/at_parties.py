"""The page's part on the student at the parties, on test rows that only they have."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from statistics import fmean

from fedkd.report.formatting import DASH, join_words, number
from fedkd.report.parts import render_template
from fedkd.report.results import SeedResult

_FIGURES = ("accuracy", "macro_f1", "nll")


def student_at_parties(results: Sequence[SeedResult]) -> str:
    """Return the part as HTML; nothing of runs whose parties were not asked."""
    results = [result for result in results if result.student_at_parties]
    if not results:
        return ""
    silent = {
        why: sorted(
            {party for result in results for party in result.student_at_parties.get(key, ())}
        )
        for why, key in (
            ("measured it and kept the figures", "kept"),
            ("took no student", "absent"),
        )
    }
    sentences = [
        f"{len(parties)} of {len(results[0].parties)} parties {why}: {join_words(parties)}."
        for why, parties in silent.items()
        if parties
    ]
    return render_template(
        "sections/client_evaluation.html",
        method=results[0].student_at_parties["method"],
        rows=list(_rows(results)),
        silent=sentences,
    )


def _rows(results: Sequence[SeedResult]) -> Iterator[tuple[str, ...]]:
    """Yield a line a party that told its figures: means over the seeds in which it did."""
    for name in results[0].parties:
        parties = [result.parties.get(name, {}) for result in results]
        told = [party["student"] for party in parties if party.get("student", {}).get("rows")]
        if told:
            own = [party.get("alone") or party.get("own_test") or {} for party in parties]
            alone = [figures["accuracy"] for figures in own if "accuracy" in figures]
            yield (
                name,
                f"{fmean(figures['rows'] for figures in told):,.0f}",
                *(number(fmean(figures[key] for figures in told)) for key in _FIGURES),
                number(fmean(alone)) if alone else DASH,
            )
