"""Report section on multi-round runs: learning curves and gains over local-only training."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import islice
from statistics import fmean
from typing import Any

from matplotlib.figure import Figure
from matplotlib.ticker import MaxNLocator

from fedkd.app.report.charts.svg import PANEL_SIZE, TEXT_COLOR, draw_svg
from fedkd.app.report.formatting import DASH, format_bytes, format_interval
from fedkd.app.report.layout import SvgFigure
from fedkd.app.report.parts import render_template
from fedkd.app.report.results import SeedResult
from fedkd.metrics.intervals import paired_difference

MAX_STUDENTS = 6
CLIENT_MODELS_LABEL = "client models"
Record = Mapping[str, Any]


def rounds_section(results: Sequence[SeedResult], metrics: Sequence[str] = ("accuracy",)) -> str:
    """Render the report section on multi-round training, or "" for single-round runs."""
    # Each entry has the records of all seeds, for a round that all of them completed.
    rounds = list(zip(*(result.rounds for result in results if result.rounds), strict=False))
    if not rounds:
        return ""
    if any(result.has_anchored_rounds for result in results):
        return _anchored_section(results, metrics[0])
    rows = list(_client_rows(results))
    histories = {metric: _histories(rounds, metric) for metric in metrics}
    return render_template(
        "sections/rounds.html",
        plots=[_draw_history(metric, lines) for metric, lines in histories.items() if lines],
        rounds=[_round_row(number, seeds) for number, seeds in enumerate(rounds, 1)],
        clients=[row[:-2] for row in rows],
        degraded=[name for name, *_, before, after in rows if after < before],
    )


def _anchored_section(results: Sequence[SeedResult], metric: str) -> str:
    """Show each seed's rounds, since validation stops them at different points."""
    runs = {result.seed: result.rounds for result in results if result.rounds}

    def test_score(record: Record) -> float | None:
        scores: Record = next(iter(record["students"].values()), {})
        return scores.get(metric)

    curves: dict[str, Callable[[Record], float | None]] = {"held-out loss": _held_out_loss}
    if any(record["students"] for records in runs.values() for record in records):
        curves[f"test {metric}"] = test_score
    rows = [
        (
            f"{seed}: {record['round']}" if len(runs) > 1 else str(record["round"]),
            record["teachers"],
            *(DASH if (value := f(record)) is None else f"{value:.3f}" for f in curves.values()),
            format_bytes(record.get("bytes", 0)),
            _verdict(record, records),
        )
        for seed, records in runs.items()
        for record in records
    ]
    first = "Seed: round" if len(runs) > 1 else "Round"
    return render_template(
        "sections/anchored_rounds.html",
        plots=[_draw_anchored(name, value, runs) for name, value in curves.items()],
        header=[first, "Teachers", *map(str.capitalize, curves), "Sent and received", "Student"],
        rows=rows,
    )


def _held_out_loss(record: Record) -> float | None:
    loss: float | None = record["held_out_loss"]
    return loss


def _verdict(record: Record, records: Sequence[Record]) -> str:
    kept = next(other["round"] for other in records if other["kept"])
    if record["round"] == kept:
        return "kept"
    return "continued" if record["round"] < kept else "discarded"


def _draw_anchored(
    name: str, value: Callable[[Record], float | None], runs: Mapping[int, Sequence[Record]]
) -> SvgFigure:
    def draw(figure: Figure) -> None:
        panel = figure.subplots()
        for seed, records in runs.items():
            points = {r["round"]: y for r in records if (y := value(r)) is not None}
            (line,) = panel.plot(list(points), list(points.values()), ".-", label=f"seed {seed}")
            kept = [r["round"] for r in records if r["kept"] and r["round"] in points]
            panel.plot(kept, [points[x] for x in kept], "o", ms=9, color=line.get_color())
        panel.set(xlabel="round", ylabel=name)
        panel.xaxis.set_major_locator(MaxNLocator(integer=True))
        if len(runs) > 1:
            panel.legend()

    title = f"{name.capitalize()} after each round"
    svg = draw_svg(f"rounds-{name.replace(' ', '-')}", title, (PANEL_SIZE, 3.2), draw)
    return SvgFigure(f"{title}. The large dot marks the kept student.", svg)


def _histories(rounds: Sequence[Sequence[Record]], metric: str) -> dict[str, dict[int, float]]:
    """Average a metric over seeds by round, for the first few students and the clients' models."""
    values: dict[str, dict[int, list[float]]] = {}
    for number, seeds in enumerate(rounds, 1):
        for seed in seeds:
            clients = ((CLIENT_MODELS_LABEL, scores) for scores in seed["clients"].values())
            for name, scores in (*islice(seed["students"].items(), MAX_STUDENTS), *clients):
                value = scores.get(f"personal_{metric}", scores.get(metric))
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
        local = " on their local test sets" if metric == "accuracy" else ""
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
            first, last = client.get("local_only", {}), client.get("local_test", {})
            if first.get("num_samples") and last.get("num_samples"):
                before.append(first["accuracy"])
                after.append(last.get("personal_accuracy", last.get("accuracy", 0.0)))
            simulated = result.methods.get(student, {}).get("clients") or {}
            scores = simulated.get(name) or client.get("student", {})
            if scores.get("accuracy") is not None:
                distilled.append(scores["accuracy"])
        if before:
            gain = format_interval(paired_difference(after, before).interval)
            start, end = fmean(before), fmean(after)
            shared = f"{fmean(distilled):.3f}" if distilled else DASH
            yield name, f"{start:.3f}", f"{end:.3f}", gain, shared, start, end
