"""Report section on rounds: each one's scores, and the kept round or each client's gain."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from statistics import fmean
from typing import Any

from fedkd.aggregation.anchored_targets import describe_clipping
from fedkd.app.report.metrics import aggregate_seeds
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


def rounds_section(results: Sequence[SeedResult], metric: str = "accuracy") -> str:
    """Render the report section on multi-round training, or "" for single-round runs."""
    # Each entry has the records of all seeds, for a round that all of them completed.
    rounds = list(zip(*(result.rounds for result in results if result.rounds), strict=False))
    if not rounds:
        return ""
    if any(result.has_anchored_rounds for result in results):
        return _anchored_section(results, metric)
    rows = list(_client_rows(results))
    return render_template(
        "sections/rounds.html",
        is_exact=bool(results[0].client_scores["final"]),
        metric=metric,
        rounds=[_round_row(number, seeds, metric) for number, seeds in enumerate(rounds, 1)],
        clients=[row[:-2] for row in rows],
        degraded=[name for name, *_, before, after in rows if after < before],
    )


def _round_row(number: int, seeds: Sequence[Record], metric: str) -> tuple[str, ...]:
    """Average one round of co-distillation over the seeds."""
    scores = aggregate_seeds([_student_score(seed, metric) for seed in seeds])
    spent = [seed["epsilon"] for seed in seeds if seed.get("epsilon") is not None]
    traffic = format_bytes(fmean(seed.get("bytes", 0) for seed in seeds))
    epsilon = f"{max(spent):.3g}" if spent else DASH
    return str(number), format_interval(scores.interval), traffic, epsilon


def _student_score(record: Record, metric: str) -> float | None:
    """Return a metric of a round's first student, if it was scored."""
    scores: Record = next(iter(record["students"].values()), {})
    return scores.get(metric)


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
    is_validated = any(result.has_validated_rounds for result in results)
    columns: Columns = {"blend loss": lambda r: r["held_out_loss"]} if is_validated else {}
    if any(record["students"] for run in runs for record in run.rounds):
        columns = {**columns, f"test {metric}": lambda r: _student_score(r, metric)}
    rows = [
        (
            str(run.first_round + record["round"]),
            str(run.seed) if len(results) > 1 else "",
            _source(record, run),
            _verdict(record, run.rounds),
            *(_format_score(value(record)) for value in columns.values()),
            format_bytes(record.get("bytes", 0)),
            describe_clipping(record.get("clipped", {})) or DASH,
        )
        for run in runs
        for record in run.rounds
    ]
    header = ["Round", "Seed", "Learned from", "Student", *map(str.capitalize, columns)]
    return render_template(
        "sections/anchored_rounds.html",
        is_validated=is_validated,
        is_refit=results[0].is_refit,
        header=[*header, "Sent and received", "Clipped"],
        rows=rows,
    )


def _source(record: Record, run: SeedResult) -> str:
    is_unused = {"statistics_skipped", "statistics_ignored"} & {*run.warning_codes.values()}
    is_blank = record["teachers"] == "none" and is_unused
    return "no statistics" if is_blank else _SOURCES[record["teachers"]]


def _verdict(record: Record, records: Sequence[Record]) -> str:
    if record["kept"]:
        return "kept"
    return "trained further" if record["round"] < kept_round(records) else "discarded"


def _format_score(score: float | None) -> str:
    return DASH if score is None else f"{score:.3f}"
