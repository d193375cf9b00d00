"""Report section on anchored rounds: each student's held-out loss, and which one was kept."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from fedkd.app.report.formatting import DASH, format_bytes
from fedkd.app.report.parts import render_template
from fedkd.app.report.results import SeedResult, kept_round

Record = Mapping[str, Any]
Columns = Mapping[str, Callable[[Record], float | None]]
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
    columns: Columns = {} if is_private else {"held-out loss": lambda r: r["held_out_loss"]}
    if any(record["students"] for records in runs.values() for record in records):
        columns = {**columns, f"test {metric}": test_score}
    rows = [
        (
            str(seed),
            str(record["round"]),
            _SOURCES[record["teachers"]],
            _verdict(record, records),
            *(_format_score(value(record)) for value in columns.values()),
            format_bytes(record.get("bytes", 0)),
        )
        for seed, records in runs.items()
        for record in records
    ]
    scores = map(str.capitalize, columns)
    return render_template(
        "sections/anchored_rounds.html",
        is_private=is_private,
        header=["Seed", "Round", "Learned from", "Student", *scores, "Sent and received"],
        rows=rows,
    )


def _verdict(record: Record, records: Sequence[Record]) -> str:
    if record["kept"]:
        return "kept"
    return "trained further" if record["round"] < kept_round(records) else "discarded"


def _format_score(score: float | None) -> str:
    return DASH if score is None else f"{score:.3f}"
