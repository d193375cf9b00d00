"""Report section on federated evaluation of the student on the clients' local test sets."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from statistics import fmean

from fedkd.app.report.formatting import DASH, format_number, join_words
from fedkd.app.report.parts import render_template
from fedkd.app.report.results import SeedResult
from fedkd.errors import Notice

_METRICS = ("accuracy", "macro_f1", "nll")


def federated_headline(results: Sequence[SeedResult]) -> tuple[str, ...]:
    """State the accuracy over all clients' test samples, if the server has no test set."""
    reports = [
        (name, client["student"])
        for result in results
        for name, client in result.clients.items()
        if result.num_held_out and client.get("student", {}).get("num_samples")
    ]
    if not reports:
        return ()
    accuracy = fmean([m["accuracy"] for _, m in reports], [m["num_samples"] for _, m in reports])
    sizes = {name: metrics["num_samples"] for name, metrics in reports}
    text = (
        f"The {results[0].client_evaluation['method']} student has an accuracy of "
        f"{format_number(accuracy)} on {sum(sizes.values()):,.0f} local test samples, as reported "
        f"by {len(sizes)} of {len(results[0].clients)} clients."
    )
    return (Notice(text, code="federated_accuracy", accuracy=accuracy),)


def client_evaluation_section(results: Sequence[SeedResult]) -> str:
    """Render the report section on federated evaluation, or "" if the run had none."""
    results = [result for result in results if result.client_evaluation]
    if not results:
        return ""
    notes = []
    total = len(results[0].clients)
    reasons = {"withheld": "withheld their metrics", "absent": "did not evaluate the student"}
    for key, reason in reasons.items():
        clients = sorted({name for r in results for name in r.client_evaluation.get(key, ())})
        if clients:
            notes.append(f"{len(clients)} of {total} clients {reason}: {join_words(clients)}.")
    return render_template(
        "sections/client_evaluation.html",
        method=results[0].client_evaluation["method"],
        rows=list(_rows(results)),
        notes=notes,
    )


def _rows(results: Sequence[SeedResult]) -> Iterator[tuple[str, ...]]:
    """Yield each client's metrics, averaged over the seeds in which it reported them."""
    for name in results[0].clients:
        clients = [result.clients.get(name, {}) for result in results]
        reported = [
            client["student"] for client in clients if client.get("student", {}).get("num_samples")
        ]
        if reported:
            teacher = [c.get("local_only") or c.get("local_test") or {} for c in clients]
            local_only = [metrics["accuracy"] for metrics in teacher if "accuracy" in metrics]
            yield (
                name,
                f"{fmean(metrics['num_samples'] for metrics in reported):,.0f}",
                *(format_number(fmean(metrics[key] for metrics in reported)) for key in _METRICS),
                format_number(fmean(local_only)) if local_only else DASH,
            )
