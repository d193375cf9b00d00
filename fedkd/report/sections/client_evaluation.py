"""The page's part on the student at the clients, on test rows that only they have."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from statistics import fmean

from fedkd.report.formatting import DASH, format_number, join_words
from fedkd.report.parts import render_template
from fedkd.report.results import SeedResult

_FIGURES = ("accuracy", "macro_f1", "nll")


def client_evaluation_section(results: Sequence[SeedResult]) -> str:
    """Return the part as HTML; nothing of runs whose clients were not asked."""
    results = [result for result in results if result.client_evaluation]
    if not results:
        return ""
    silent = {
        why: sorted(
            {client for result in results for client in result.client_evaluation.get(key, ())}
        )
        for why, key in (
            ("measured it and kept the figures", "withheld"),
            ("took no student", "absent"),
        )
    }
    sentences = [
        f"{len(clients)} of {len(results[0].clients)} clients {why}: {join_words(clients)}."
        for why, clients in silent.items()
        if clients
    ]
    return render_template(
        "sections/client_evaluation.html",
        method=results[0].client_evaluation["method"],
        rows=list(_rows(results)),
        silent=sentences,
    )


def _rows(results: Sequence[SeedResult]) -> Iterator[tuple[str, ...]]:
    """Yield a line a client that told its figures: means over the seeds in which it did."""
    for name in results[0].clients:
        clients = [result.clients.get(name, {}) for result in results]
        told = [
            client["student"] for client in clients if client.get("student", {}).get("num_samples")
        ]
        if told:
            own = [client.get("local_only") or client.get("local_test") or {} for client in clients]
            alone = [figures["accuracy"] for figures in own if "accuracy" in figures]
            yield (
                name,
                f"{fmean(figures['num_samples'] for figures in told):,.0f}",
                *(format_number(fmean(figures[key] for figures in told)) for key in _FIGURES),
                format_number(fmean(alone)) if alone else DASH,
            )
