"""Report section on rounds: each one's scores, and the kept round or each client's gain."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import islice
from statistics import fmean
from typing import Any

from matplotlib.figure import Figure
from matplotlib.ticker import MaxNLocator

from fedkd.aggregation.anchored_targets import describe_clipping
from fedkd.app.report.charts.svg import PANEL_SIZE, TEXT_COLOR, draw_svg
from fedkd.app.report.layout import SvgFigure
from fedkd.app.report.parts import render_template
from fedkd.metrics.intervals import paired_difference
from fedkd.results.formatting import DASH, format_bytes, format_interval
from fedkd.results.seed_result import SeedResult, kept_round

Record = Mapping[str, Any]
Columns = Mapping[str, Callable[[Record], float | None]]
_SOURCES = {
    "none": "statistics",
    "independent": "independent teachers",
    "anchored": "anchored teachers",
}
MAX_STUDENTS = 6
CLIENT_MODELS_LABEL = "client models"


def rounds_section(results: Sequence[SeedResult], metrics: Sequence[str] = ("accuracy",)) -> str:
    """Render the report section on multi-round training, or "" for single-round runs."""
    # Each entry has the records of all seeds, for a round that all of them completed.
    rounds = list(zip(*(result.rounds for result in results if result.rounds), strict=False))
    if not rounds:
        return ""
    if any(result.has_anchored_rounds for result in results):
        return _anchored_section(results, metrics[0])
    rows = list(_client_rows(results))
    is_exact = bool(results[0].client_scores["final"])
    # Exact curves are in the section on algorithms. The clients' own reports are only a substitute.
    histories = {} if is_exact else {metric: _histories(rounds, metric) for metric in metrics}
    return render_template(
        "sections/rounds.html",
        is_exact=is_exact,
        plots=[_draw_history(metric, lines) for metric, lines in histories.items() if lines],
        rounds=[_round_row(number, seeds) for number, seeds in enumerate(rounds, 1)],
        clients=[row[:-2] for row in rows],
        degraded=[name for name, *_, before, after in rows if after < before],
    )


def _histories(rounds: Sequence[Sequence[Record]], metric: str) -> dict[str, dict[int, float]]:
    """Average a metric over seeds by round, for the first few students and the clients' models."""
    values: dict[str, dict[int, list[float]]] = {}
    for number, seeds in enumerate(rounds, 1):
        for seed in seeds:
            clients = ((CLIENT_MODELS_LABEL, scores) for scores in seed["clients"].values())
            for name, scores in (*islice(seed["students"].items(), MAX_STUDENTS), *clients):
                value = scores.get(metric)
                if value is not None and scores.get("num_samples") != 0:
                    values.setdefault(name, {}).setdefault(number, []).append(value)
    return {name: {n: fmean(v) for n, v in line.items()} for name, line in values.items()}


def _draw_history(metric: str, lines: Mapping[str, Mapping[int, float]]) -> SvgFigure:
    def draw(figure: Figure) -> None:
        panel = figure.subplots()
        for name, points in lines.items():
            (line,) = panel.plot(list(points), list(points.values()), marker="o", ms=4, label=name)
            if name == CLIENT_MODELS_LABEL:
                line.set(color=TEXT_COLOR, linestyle="--")
        panel.set(xlabel="round", ylabel=metric)
        panel.xaxis.set_major_locator(MaxNLocator(integer=True))
        panel.legend()

    if metric == "agreement":
        title = "Held-out agreement with each round’s teachers"
        note = "The teachers also learn from each other, so a rise need not mean higher accuracy."
    else:
        title = f"Test {metric} after each round"
        local = " on their local test sets, as reported with noise" if metric == "accuracy" else ""
        note = f"The dashed line averages the clients’ models{local}."
    svg = draw_svg(f"rounds-{metric}", title, (PANEL_SIZE, 3.2), draw)
    return SvgFigure(f"{title}. {note}", svg)


def _round_row(number: int, seeds: Sequence[Record]) -> tuple[str, ...]:
    spent = [seed["epsilon"] for seed in seeds if seed.get("epsilon") is not None]
    traffic = format_bytes(fmean(seed.get("bytes", 0) for seed in seeds))
    return str(number), traffic, f"{max(spent):.3g}" if spent else DASH


def _client_rows(results: Sequence[SeedResult]) -> Iterator[tuple[Any, ...]]:
    """Yield each client's table cells, followed by its initial and final accuracy as floats.

    The cells are the name, local-only accuracy, final accuracy, gain, and the accuracy of the first
    student on the same test set (from the simulation or from federated evaluation).
    """
    student = next(iter(results[0].methods))
    for name in results[0].clients:
        before, after, distilled = [], [], []
        for result in results:
            client = result.clients.get(name, {})
            first, last = _own_accuracies(result, name)
            if first is not None and last is not None:
                before.append(first)
                after.append(last)
            simulated = result.methods.get(student, {}).get("clients") or {}
            scores = simulated.get(name) or client.get("student", {})
            if scores.get("accuracy") is not None:
                distilled.append(scores["accuracy"])
        if before:
            gain = format_interval(paired_difference(after, before).interval)
            start, end = fmean(before), fmean(after)
            shared = f"{fmean(distilled):.3f}" if distilled else DASH
            yield name, f"{start:.3f}", f"{end:.3f}", gain, shared, start, end


def _own_accuracies(result: SeedResult, client: str) -> tuple[float | None, float | None]:
    """Return a client's accuracy before and after the rounds: exact, or else as it has reported."""
    exact = result.client_scores
    if exact["final"]:
        first, last = (exact[stage].get(client, {}) for stage in ("alone", "final"))
        return first.get("own_accuracy"), last.get("own_accuracy")
    reported = result.clients.get(client, {})
    first, last = (reported.get(stage, {}) for stage in ("local_only", "local_test"))
    return first.get("accuracy"), last.get("accuracy")


def _anchored_section(results: Sequence[SeedResult], metric: str) -> str:
    """Show each seed's rounds, since validation stops them at different points."""
    runs = [result for result in results if result.has_anchored_rounds]

    def test_score(record: Record) -> float | None:
        scores: Record = next(iter(record["students"].values()), {})
        return scores.get(metric)

    is_validated = any(result.has_validated_rounds for result in results)
    columns: Columns = {"held-out loss": lambda r: r["held_out_loss"]} if is_validated else {}
    if any(record["students"] for run in runs for record in run.rounds):
        columns = {**columns, f"test {metric}": test_score}
    rows = [
        (
            str(run.seed),
            str(run.first_round + record["round"]),
            _SOURCES[record["teachers"]],
            _verdict(record, run.rounds),
            *(_format_score(value(record)) for value in columns.values()),
            format_bytes(record.get("bytes", 0)),
            describe_clipping(record.get("clipped", {})) or DASH,
        )
        for run in runs
        for record in run.rounds
    ]
    header = ["Seed", "Round", "Learned from", "Student", *map(str.capitalize, columns)]
    return render_template(
        "sections/anchored_rounds.html",
        is_validated=is_validated,
        is_refit=results[0].is_refit,
        header=[*header, "Sent and received", "Clipped"],
        rows=rows,
    )


def _verdict(record: Record, records: Sequence[Record]) -> str:
    if record["kept"]:
        return "kept"
    return "trained further" if record["round"] < kept_round(records) else "discarded"


def _format_score(score: float | None) -> str:
    return DASH if score is None else f"{score:.3f}"
