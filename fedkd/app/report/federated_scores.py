"""Report section on federated evaluation of the student on the clients' local test sets."""

from collections.abc import Iterator, Mapping, Sequence
from statistics import fmean

from fedkd.app.report.parts import render_template
from fedkd.app.report.summary import METRIC_SPECS, RISK_SPECS
from fedkd.errors import Notice
from fedkd.results.formatting import DASH, NOT_ESTIMABLE, format_number, join_words
from fedkd.results.seed_result import SeedResult

_POOLED_ROW = "All sites"
_SPECS = METRIC_SPECS | RISK_SPECS
_COLUMNS = ("accuracy", "balanced_accuracy", "macro_f1", "nll", "brier")
_BINARY_COLUMNS = ("auroc", "average_precision", "calibration_slope", "predicted_observed")

Scores = Mapping[str, float]


def federated_headline(results: Sequence[SeedResult]) -> tuple[str, ...]:
    """State the metrics over all clients' test samples, if the server has no test set."""
    evaluations = [r.client_evaluation for r in results if r.num_held_out]
    scores = _average([evaluation.get("scores", {}) for evaluation in evaluations])
    if "accuracy" not in scores:
        return ()
    first = evaluations[0]
    errors = first["noise_errors"]
    total = len(results[0].clients)
    names = ("auroc", "brier", "accuracy") if "auroc" in scores else ("accuracy",)
    values = [f"{_SPECS[n].noun} {_format(n, scores, errors)}" for n in names if n in scores]
    size = scores.get("num_samples")
    count = "" if size is None else f"{'' if size.is_integer() else 'about '}{size:,.0f} "
    text = (
        f"The federated model has {join_words(values)} on "
        f"{count}local test samples, as reported by "
        f"{total - len(first['withheld']) - len(first['absent'])} of {total} sites."
    )
    return (Notice(text, code="federated_accuracy", accuracy=scores["accuracy"]),)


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
            always = all(len(r.client_evaluation.get(key, ())) == len(clients) for r in results)
            what = reason if always else f"{reason} in some seeds"
            notes.append(f"{len(clients)} of {total} sites {what}: {join_words(clients)}.")
    errors = results[0].client_evaluation.get("noise_errors")
    if errors:
        notes.append("± is the 95 % range of the privacy noise. Noisier metrics are not estimable.")
    if any("student" in client for client in results[0].clients.values()):
        notes.append("A single site's metrics are noisier than those of all sites.")
    is_binary = len(results[0].class_names) == 2
    columns = (*_BINARY_COLUMNS, *_COLUMNS) if is_binary else _COLUMNS
    header = ["", "Test samples", *(_SPECS[name].title for name in columns)]
    rows = []
    local_only = dict(_local_accuracies(results))
    for name, scores in _scores_by_row(results):
        size = f"{scores['num_samples']:,.0f}" if "num_samples" in scores else DASH
        row_errors = errors if name == _POOLED_ROW else None
        row = [name, size, *(_format(column, scores, row_errors) for column in columns)]
        rows.append([*row, local_only.get(name, DASH)] if local_only else row)
    return render_template(
        "sections/client_evaluation.html",
        method=results[0].client_evaluation["method"],
        header=[*header, "Local-only accuracy"] if local_only else header,
        rows=rows,
        notes=notes,
    )


def _scores_by_row(results: Sequence[SeedResult]) -> Iterator[tuple[str, Scores]]:
    """Yield the pooled metrics, and those of each client that reported its own."""
    rows = {_POOLED_ROW: [result.client_evaluation.get("scores", {}) for result in results]}
    for name in results[0].clients:
        rows[name] = [result.clients.get(name, {}).get("student", {}) for result in results]
    for name, seeds in rows.items():
        scores = _average(seeds)
        if scores:
            yield name, scores


def _local_accuracies(results: Sequence[SeedResult]) -> Iterator[tuple[str, str]]:
    for name in results[0].clients:
        clients = [result.clients.get(name, {}) for result in results]
        scores = _average([c.get("local_only") or c.get("local_test") or {} for c in clients])
        if "accuracy" in scores and any("student" in client for client in clients):
            yield name, format_number(scores["accuracy"])


def _average(seeds: Sequence[Scores]) -> dict[str, float]:
    """Average each metric over the seeds that have it and some test samples."""
    seeds = [scores for scores in seeds if scores.get("num_samples") != 0]
    names = dict.fromkeys(name for scores in seeds for name in scores)
    return {name: fmean(scores[name] for scores in seeds if name in scores) for name in names}


def _format(name: str, scores: Scores, errors: Scores | None) -> str:
    if name not in scores:
        return NOT_ESTIMABLE
    decimals = min(_SPECS[name].decimals, 3)  # Further digits are noise.
    text = format_number(scores[name], decimals)
    return (
        f"{text} ± {format_number(errors[name], decimals)}" if errors and name in errors else text
    )
