"""The page's section on rounds: how students and clients fared, and who was better alone."""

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
CLIENT_MODELS_LABEL = "the clients’ own models"


def rounds_section(results: Sequence[SeedResult]) -> str:
    """Return the section as HTML; nothing of runs with a single round."""
    results = [result for result in results if result.rounds]
    if not results:
        return ""
    rows = list(_client_rows(results))
    losers = [name for name, *_, before, after in rows if after < before]
    return render_template(
        "sections/rounds.html",
        course=draw_round_history(results),
        rounds=list(_round_rows(results)),
        clients=[row[:-2] for row in rows],
        losers=losers,
        total=len(rows),
    )


def draw_round_history(results: Sequence[SeedResult]) -> SvgFigure:
    """Draw the accuracy of students and clients after each round, mean over the seeds."""
    lines = student_histories(results, "accuracy")
    lines[CLIENT_MODELS_LABEL] = [
        fmean(values) for values in by_round(results, _own_accuracies) if values
    ]
    return draw_lines(
        "accuracy",
        lines,
        "of students on all test rows, of the clients’ models on rows of their own, mean over the "
        "clients.",
    )


def draw_lines(metric: str, lines: Mapping[str, Sequence[float]], note: str) -> SvgFigure:
    """Draw a measure after each round.

    Args:
        metric: its name.
        lines: its values by whose they are; that of :data:`CLIENT_MODELS_LABEL` is dashed.
        note: what the caption adds to the title.
    """

    def draw(figure: Figure) -> None:
        panel = figure.subplots()
        for name, values in lines.items():
            if not values:
                continue
            places = range(1, len(values) + 1)
            (line,) = panel.plot(places, values, marker="o", ms=4, label=name, gid=tooltip_id(name))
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
    """Return a measure of the first students after each round, mean over the seeds."""

    def read(method: str, metrics: Mapping[str, Any]) -> list[float]:
        value = metrics["students"].get(method, {}).get(metric)  # a row may be no student
        return [] if value is None else [value]

    names = list(results[0].methods)[:MAX_STUDENTS]
    return {
        name: [fmean(values) for values in by_round(results, partial(read, name)) if values]
        for name in names
    }


def _own_accuracies(metrics: Mapping[str, Any]) -> list[float]:
    """Return the accuracy of every client's model on test rows of its own."""
    return [_personal(own) for own in metrics["clients"].values() if own.get("num_samples")]


def _personal(metrics: Mapping[str, float]) -> float:
    return metrics.get("personal_accuracy", metrics.get("accuracy", 0.0))


def by_round(
    results: Sequence[SeedResult], read: Callable[[Mapping[str, Any]], Sequence[Any]]
) -> Iterator[list[Any]]:
    """Yield what is read of every seed's figures, round by round, as far as all seeds went."""
    for rounds in zip(*(result.rounds for result in results), strict=False):
        yield [value for figures in rounds for value in read(figures)]


def _round_rows(results: Sequence[SeedResult]) -> Iterator[tuple[str, ...]]:
    """Yield bytes and epsilon of each round."""
    sizes = by_round(results, lambda figures: [figures.get("bytes", 0)])
    spent = by_round(results, lambda figures: [figures.get("epsilon")])
    for number, (size, epsilons) in enumerate(zip(sizes, spent, strict=True), 1):
        known = [epsilon for epsilon in epsilons if epsilon is not None]
        yield str(number), format_bytes(fmean(size)), f"{max(known):.3g}" if known else DASH


def _client_rows(results: Sequence[SeedResult]) -> Iterator[tuple[Any, ...]]:
    """Yield a line a client, then its accuracy alone and after all rounds as numbers.

    The line has its name, both accuracies, the gain, and the accuracy of the first student on the
    same rows, which a simulation knows, and a client that has measured it.
    """
    student = next(iter(results[0].methods))
    for name in results[0].clients:
        pairs = [
            (client["local_only"]["accuracy"], _personal(client["local_test"]))
            for client in (result.clients.get(name, {}) for result in results)
            if client.get("local_only", {}).get("num_samples")
            and client.get("local_test", {}).get("num_samples")
        ]
        if pairs:
            alone, after = (list(values) for values in zip(*pairs, strict=True))
            gain = paired_difference(after, alone).interval
            means = fmean(alone), fmean(after)
            tested = (r.methods[student].get("clients", {}).get(name) for r in results)
            told = (r.clients.get(name, {}).get("student", {}) for r in results)
            others = [one or other for one, other in zip(tested, told, strict=True)]
            known = [scores["accuracy"] for scores in others if scores.get("accuracy") is not None]
            yield (
                *(name, *(f"{mean:.3f}" for mean in means), format_interval(gain)),
                *(f"{fmean(known):.3f}" if known else DASH, *means),
            )
