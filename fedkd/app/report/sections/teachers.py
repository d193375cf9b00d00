"""Report section on what shaped each student: teacher weights, corrections and solver."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import groupby
from statistics import fmean

from fedkd.algorithms.anchored import TEACHING
from fedkd.app.report.parts import render_template
from fedkd.app.report.summary import Summary
from fedkd.data.samples import format_truncated
from fedkd.results.formatting import DASH, format_number
from fedkd.results.round_teachers import describe_targets
from fedkd.results.seed_result import SeedResult

MAX_ROUNDS = 8  # of one row in the table of weights. Of more, it shows the first and the last.


def teachers_section(results: Sequence[SeedResult], summary: Summary, *, has_costs: bool) -> str:
    """Render the section, or "" if no row has a student. Only unequal costs need a solver."""
    descriptions = describe_rows(results)
    if not descriptions:
        return ""
    columns = {
        (name, rounds): weights
        for name in descriptions
        for rounds, weights in _merge_rounds(_mean_weights(results, name)).items()
    }
    has_rounds = any(rounds != "round 1" for _, rounds in columns)
    header = [
        ", ".join([name] * (len(descriptions) > 1) + [rounds] * has_rounds) or "Weight"
        for name, rounds in columns
    ]
    weighted = dict.fromkeys(teacher for weights in columns.values() for teacher in weights)
    teachers = dict.fromkeys(
        [*(name for name in results[0].clients if name in weighted), *weighted]
    )
    return render_template(
        "sections/teachers.html",
        rows=[
            (summary.display_name(name), targets, solver if has_costs and solver else DASH)
            for name, (targets, solver) in descriptions.items()
        ],
        models=describe_teacher_models(results[0]),
        header=["Teacher", *header],
        weights=[(t, *(weights.get(t, DASH) for weights in columns.values())) for t in teachers],
        has_seeds=len(results) > 1,
        is_clipped=any("×" in cell for weights in columns.values() for cell in weights.values()),
        is_masked=any("secure sum" in targets for targets, _ in descriptions.values()),
        is_anchored=any(r.experiment(n).has_anchored_rounds for r in results for n in descriptions),
    )


def describe_rows(results: Sequence[SeedResult]) -> dict[str, tuple[str, str]]:
    """Return each student's weighting and corrections, and its transport solver or "", by name."""
    rows = {}
    for name in results[0].row_names:
        records = (result.experiment(name).teachers.get(name, {}) for result in results)
        solver = _alternatives(record.get("solver", "") for record in records)
        if targets := _alternatives(describe_targets(result, name) for result in results):
            rows[name] = targets, solver
    return rows


def describe_teacher_models(result: SeedResult) -> list[str]:
    """Name the clients' models and the rounds that use each, unless all rounds train one model."""
    taught = _teaching_clients(result)
    groups = defaultdict(list)
    for name, client in result.clients.items():
        if "model" not in client or not result.has_teachers or result.has_private_rounds:
            return []
        text = client["model"]
        if taught and name not in taught:
            text += ", in round 1 at most"
        elif taught and client["round_model"] != client["model"]:
            text += f", in round 1 only; later rounds train the student, {client['round_model']}"
        elif taught:
            text += ", in every round"
        groups[text].append(name)
    if len(groups) == 1 and all(c["model"] == c["round_model"] for c in result.clients.values()):
        return []
    return [f"{format_truncated(names)}: {text}" for text, names in groups.items()]


def summarize_teachers(result: SeedResult) -> str:
    """Say the same in plain words and without settings, or return "" if there is nothing to say."""
    if not describe_teacher_models(result):
        return ""
    kinds = defaultdict(list)
    for name, client in result.clients.items():
        kinds[client.get("kind") or client["teacher"]].append(name)
    places = [
        f"{kind} at {names[0] if len(names) == 1 else f'{len(names)} sites'}"
        for kind, names in kinds.items()
    ]
    text = f"{format_truncated(places)}."
    taught = _teaching_clients(result)
    models = [client for name, client in result.clients.items() if name in taught]
    if count := sum(client["round_model"] != client["model"] for client in models):
        sites = "1 site trains" if count == 1 else f"{count} sites train"
        text += f" After round 1, {sites} a copy of the student instead."
    return text


def _teaching_clients(result: SeedResult) -> set[str]:
    """Return the clients that have taught in an anchored round."""
    ledger = result.folder.records("ledger")
    return {e["client"] for e in ledger if e.get("request", "").startswith(f"{TEACHING}/")}


def _alternatives(texts: Iterable[str]) -> str:
    """Join the descriptions of all seeds, which differ if only some needed a correction."""
    return ". In other seeds: ".join(dict.fromkeys(filter(None, texts)))


def _mean_weights(results: Sequence[SeedResult], name: str) -> dict[int, dict[str, str]]:
    """Format each teacher's weight and any clipping by round, as means over the seeds."""
    values: dict[int, dict[str, list[tuple[float, float]]]] = defaultdict(lambda: defaultdict(list))
    for result in results:
        for number, teacher, weight, factor in _weights(result.experiment(name), name):
            values[number][teacher].append((weight, factor))
    numbers = sorted(values)
    return {n: {t: _format_weight(seeds) for t, seeds in values[n].items()} for n in numbers}


def _merge_rounds(rounds: Mapping[int, dict[str, str]]) -> dict[str, dict[str, str]]:
    """Give consecutive rounds with the same weights one column, by its title."""
    columns = {}
    for weights, group in groupby(rounds, rounds.__getitem__):
        first, *others = group
        columns[f"rounds {first}–{others[-1]}" if others else f"round {first}"] = weights
    if len(columns) > MAX_ROUNDS:
        titles = list(columns)
        return {title: columns[title] for title in (*titles[: MAX_ROUNDS - 1], titles[-1])}
    return columns


def _weights(run: SeedResult, name: str) -> Iterator[tuple[int, str, float, float]]:
    """Yield the round, name, mean weight and clipping factor of each of a row's teachers."""
    clipped: dict[int, Mapping[str, float]] = {
        number: record.get("clipped", {})
        for number, record in enumerate(run.rounds, run.first_round)
    }
    for record in run.teachers.get(name, {}).get("rounds", ()):
        factors = clipped.get(record["round"], {})
        for teacher, weight in record["weights"].items():
            yield record["round"], teacher, weight, factors.get(teacher, 1.0)


def _format_weight(seeds: Sequence[tuple[float, float]]) -> str:
    weight, factor = map(fmean, zip(*seeds, strict=True))
    return format_number(weight) + (f" (× {factor:.2f})" if round(factor, 2) < 1 else "")
