"""The summary sentences and terminal table of a sweep."""

from __future__ import annotations

import shlex

from scipy.stats import binomtest

from fedkd.app.report.formatting import format_interval
from fedkd.app.report.terminal.table import print_notes, print_table, print_text
from fedkd.app.scenario.load import parse_value
from fedkd.app.scenario.sharing import PathMask
from fedkd.app.sweep.points import SweepFile, short_keys, to_toml
from fedkd.app.sweep.results import TEST_ACCURACY, SweepResults, size_metric
from fedkd.data.samples import format_truncated
from fedkd.errors import Notice

MAX_TABLE_ROWS = 20
TEACHER_KEYS = ("data", "labels", "clients", "teacher", "privacy", "adversary", "faults")
TARGET_KEYS = ("aggregation", "method")


def describe_best(results: SweepResults) -> str:
    """Describe the best trial and its objective value."""
    best = results.ranking[0]
    metric = results.metrics[results.objective]
    interval = results.get_stats(best, results.objective).interval
    value = format_interval(interval, metric.decimals)
    size = results.mean(best, size_metric(results.objective))
    if interval and size and results.objective.endswith(("/agreement", "/accuracy")):
        # A few seeds can tie on a small validation set, so their interval would be too narrow.
        low, high = binomtest(round(interval.mean * round(size)), round(size)).proportion_ci()
        value = f"{interval.mean:.3f} (95% interval {low:.3f} to {high:.3f} on {size:,.0f} samples)"
    over = f"{len(results.seeds)} seeds" if len(results.seeds) > 1 else "one seed"
    noun = metric.noun or metric.title
    text = (
        f"The best trial for the {results.method_name} student is "
        f"{results.trials[best].trial.name}: {noun} {value} over {over}."
    )
    accuracy = results.get_stats(best, TEST_ACCURACY).interval
    if accuracy and results.objective != TEST_ACCURACY:
        text += f" Its test accuracy is {format_interval(accuracy)}."
    return text


def describe_ties(results: SweepResults) -> str:
    """Describe whether the other trials are significantly worse than the best one."""
    others = len(results.ranking) - 1
    tied = len(results.tied_with_best)
    if len(results.seeds) == 1:
        return "Significance cannot be tested with one seed."
    if not others:
        return "No other trial completed all seeds."
    if not tied:
        return "All other trials are significantly worse."
    if tied == others:
        return "No other trial is significantly worse (paired by seed, Holm)."
    return f"{tied} of {others} other trials are not significantly worse (paired by seed, Holm)."


def describe_sweep(results: SweepResults) -> list[str]:
    """Return sentences on the best trial, its significance and any selection bias."""
    sentences = [describe_best(results), describe_ties(results)]
    keys = [key for key in results.keys if key.partition(".")[0] in TEACHER_KEYS]
    if keys and results.objective.endswith(("/agreement", "/cross_entropy", "/kl")):
        text = (
            f"Sweeping {format_truncated(keys)} changes the teachers, so agreement with them is "
            "not comparable across trials. Use labeled data ([server], or "
            "objective = 'test/accuracy')."
        )
        sentences.append(Notice(text, code="teachers_differ", keys=keys))
    keys = [key for key in results.keys if key.partition(".")[0] in TARGET_KEYS]
    if keys and results.objective in ("transfer/agreement", "transfer/cross_entropy"):
        text = (
            "The objective compares students with the default ensemble, so it favors values of "
            f"{format_truncated(keys)} that imitate it, and cannot reward a better aggregation. "
            "For that, use labeled data ([server])."
        )
        sentences.append(Notice(text, code="targets_differ", keys=keys))
    if not results.uses_test_set:
        return [*sentences, "The best trial was selected without test data."]
    text = (
        f"Trials were compared on the test set (objective {results.objective!r}), so the best "
        "score is optimistically biased. Evaluate it again on new data."
    )
    return [*sentences, Notice(text, code="selected_on_test_set")]


def best_trial_command(results: SweepResults, source: SweepFile) -> str:
    """Return the ``fedkd run`` command that reproduces the best trial."""
    best = results.trials[results.ranking[0]].trial
    overrides = [text for text in source.overrides if not text.startswith("sweep.grid.")]
    changes = (f" --set {shlex.quote(text)}" for text in (*overrides, *best.overrides))
    return f"fedkd run {shlex.quote(str(source.file))}{''.join(changes)}"


def shareable_command(results: SweepResults, source: SweepFile) -> str:
    """Return :func:`best_trial_command` with placeholders for the file and other local paths."""
    best = results.trials[results.ranking[0]].trial
    mask = PathMask(best.scenario.run.input_dir)
    given = (text.partition("=") for text in source.overrides if not text.startswith("sweep.grid."))
    values = mask.apply({key.strip(): parse_value(text) for key, _, text in given})
    changes = (f"{key}={to_toml(value)}" for key, value in (values | dict(best.params)).items())
    return "fedkd run SCENARIO" + "".join(f" --set {shlex.quote(text)}" for text in changes)


def print_sweep_table(results: SweepResults, source: SweepFile) -> None:
    """Print the top trials, a summary and the command that reproduces the best one."""
    titles = short_keys(results.keys)
    metrics = results.shown_metrics
    header = ["", *titles.values(), *(m.short_name or m.title for m in metrics.values())]
    rows = [[str(index + 1), *results.cells(index)] for index in results.ranking[:MAX_TABLE_ROWS]]
    print_table(header, rows, left=1 + len(titles))
    if len(results.ranking) > MAX_TABLE_ROWS:
        print_notes(f"… and {len(results.ranking) - MAX_TABLE_ROWS} more in the report")
    print_notes(*describe_sweep(results))
    print_text(f"rerun    {best_trial_command(results, source)}")
