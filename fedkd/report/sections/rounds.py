"""Report section on multi-round runs: learning curves and gains over local-only training."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from statistics import fmean
from typing import Any

from matplotlib.figure import Figure
from matplotlib.ticker import MaxNLocator

from fedkd.metrics.intervals import paired_difference
from fedkd.report.charts.svg import PANEL_SIZE, TEXT_COLOR, draw_svg, tooltip_id
from fedkd.report.formatting import DASH, format_bytes, format_interval
from fedkd.report.layout import SvgFigure
from fedkd.report.parts import render_template
from fedkd.report.results import SeedResult

MAX_STUDENTS = 6
CLIENT_MODELS_LABEL = "client models"


def rounds_section(results: Sequence[SeedResult]) -> str:
    """Render the report section on multi-round training, or "" for single-round runs."""
    results = [result for result in results if result.rounds]
    if not results:
        return ""
    rows = list(_client_rows(results))
    lines = student_histories(results, "accuracy")
    lines[CLIENT_MODELS_LABEL] = [
        fmean(values) for values in by_round(results, _local_accuracies) if values
    ]
    note = "students on the pooled test set; client models on their local test sets, averaged."
    return render_template(
        "sections/rounds.html",
        history=draw_lines("accuracy", lines, note),
        rounds=list(_round_rows(results)),
        clients=[row[:-2] for row in rows],
        degraded=[name for name, *_, before, after in rows if after < before],
    )


def draw_lines(metric: str, lines: Mapping[str, Sequence[float]], note: str) -> SvgFigure:
    """Plot a metric over rounds, with one line per model and ``note`` appended to the caption."""

    def draw(figure: Figure) -> None:
        panel = figure.subplots()
        for name, values in lines.items():
            if not values:
                continue
            rounds = range(1, len(values) + 1)
            (line,) = panel.plot(rounds, values, marker="o", ms=4, label=name, gid=tooltip_id(name))
            if name == CLIENT_MODELS_LABEL:
                line.set(color=TEXT_COLOR, linestyle="--")
        panel.set_xlabel("round")
        panel.set_ylabel(metric)
        panel.xaxis.set_major_locator(MaxNLocator(integer=True))
        panel.legend(frameon=False, fontsize=8.25)

    title = f"{metric[0].upper()}{metric[1:]} after each round"
    svg = draw_svg(f"rounds-{metric.lower()}", title, (PANEL_SIZE, 3.2), draw)
    return SvgFigure(f"{title}: {note}", svg)


def student_histories(results: Sequence[SeedResult], metric: str) -> dict[str, list[float]]:
    """Return a metric of the first few students after each round, averaged over seeds."""

    def read(method: str, metrics: Mapping[str, Any]) -> list[float]:
        value = metrics["students"].get(method, {}).get(metric)  # Controls have no history.
        return [] if value is None else [value]

    names = list(results[0].methods)[:MAX_STUDENTS]
    return {
        name: [fmean(values) for values in by_round(results, partial(read, name)) if values]
        for name in names
    }


def _local_accuracies(metrics: Mapping[str, Any]) -> list[float]:
    return [_local_accuracy(m) for m in metrics["clients"].values() if m.get("num_samples")]


def _local_accuracy(metrics: Mapping[str, float]) -> float:
    return metrics.get("personal_accuracy", metrics.get("accuracy", 0.0))


def by_round(
    results: Sequence[SeedResult], read: Callable[[Mapping[str, Any]], Sequence[Any]]
) -> Iterator[list[Any]]:
    """Yield, for each round that all seeds completed, every seed's ``read(round_metrics)``."""
    for rounds in zip(*(result.rounds for result in results), strict=False):
        yield [value for metrics in rounds for value in read(metrics)]


def _round_rows(results: Sequence[SeedResult]) -> Iterator[tuple[str, ...]]:
    """Yield the traffic and cumulative epsilon of each round."""
    sizes = by_round(results, lambda metrics: [metrics.get("bytes", 0)])
    spent = by_round(results, lambda metrics: [metrics.get("epsilon")])
    for number, (size, epsilons) in enumerate(zip(sizes, spent, strict=True), 1):
        values = [epsilon for epsilon in epsilons if epsilon is not None]
        yield str(number), format_bytes(fmean(size)), f"{max(values):.3g}" if values else DASH


def _client_rows(results: Sequence[SeedResult]) -> Iterator[tuple[Any, ...]]:
    """Yield each client's table cells, followed by its initial and final accuracy as floats.

    The cells are the name, local-only accuracy, final accuracy, gain, and the accuracy of the first
    student on the same test set (from the simulation or from federated evaluation).
    """
    student = next(iter(results[0].methods))
    for name in results[0].clients:
        pairs = [
            (client["local_only"]["accuracy"], _local_accuracy(client["local_test"]))
            for client in (result.clients.get(name, {}) for result in results)
            if client.get("local_only", {}).get("num_samples")
            and client.get("local_test", {}).get("num_samples")
        ]
        if pairs:
            before, after = (list(column) for column in zip(*pairs, strict=True))
            gain = paired_difference(after, before).interval
            means = fmean(before), fmean(after)
            simulated = (r.methods[student].get("clients", {}).get(name) for r in results)
            reported = (r.clients.get(name, {}).get("student", {}) for r in results)
            student_scores = [one or other for one, other in zip(simulated, reported, strict=True)]
            values = [
                scores["accuracy"]
                for scores in student_scores
                if scores.get("accuracy") is not None
            ]
            yield (
                *(name, *(f"{mean:.3f}" for mean in means), format_interval(gain)),
                *(f"{fmean(values):.3f}" if values else DASH, *means),
            )
