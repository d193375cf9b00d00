"""What a sweep came to in sentences, and as a table in the terminal."""

from __future__ import annotations

import shlex

from fedkd.data.samples import format_truncated
from fedkd.report.formatting import MINUS, format_interval
from fedkd.report.terminal.table import print_table, print_text
from fedkd.sweep.points import SweepFile, short_keys, to_toml
from fedkd.sweep.results import SweepResults

MAX_TABLE_ROWS = 20
TEACHER_KEYS = ("data", "labels", "clients", "teacher", "privacy", "adversary", "faults")


def describe_best(results: SweepResults) -> str:
    """Say which setting is best, and how good it is."""
    best = results.ranking[0]
    measure = results.metrics[results.objective]
    figure = format_interval(results.get_stats(best, results.objective).interval, measure.decimals)
    seeds = len(results.seeds)
    over = f"{seeds} seeds" if seeds > 1 else "one seed"
    noun = measure.noun or measure.title
    return f"Best is {results.trials[best].trial.name}: {noun} {figure} over {over}."


def describe_ties(results: SweepResults) -> str:
    """Say how far the best setting is to be trusted."""
    others, alike = len(results.ranking) - 1, len(results.tied_with_best)
    if len(results.seeds) == 1:
        return "One seed cannot tell whether another setting is as good."
    if not others:
        return "No other setting was run with every seed."
    if not alike:
        return "Every other setting is measurably worse."
    if alike == others:
        return "No other setting is measurably worse (paired by seed, Holm)."
    return f"{alike} of the {others} others are not measurably worse (paired by seed, Holm)."


def describe_test_usage(results: SweepResults) -> str:
    """Say whether test rows were looked at."""
    if results.uses_test_set:
        return (
            f"Settings were compared on test rows, as {results.objective!r} asks: the best figure "
            "is too good, and must be measured again on other rows."
        )
    return "No test row had a say in this."


def describe_teacher_changes(results: SweepResults) -> str:
    """Say where settings are compared with different teachers, which compares no students."""
    own = [key for key in results.keys if key.partition(".")[0] in TEACHER_KEYS]
    if not own or results.objective not in ("transfer/agreement", "transfer/cross_entropy"):
        return ""
    return (
        f"But {format_truncated(own)} changes the teachers themselves, and each student was compared with "
        "its own: labeled rows tell more ([server], or objective = 'test/accuracy')."
    )


def describe_sweep(results: SweepResults) -> list[str]:
    """Return what a reader should know first."""
    tell = (describe_best, describe_ties, describe_teacher_changes, describe_test_usage)
    return [text for sentence in tell if (text := sentence(results))]


def best_trial_command(results: SweepResults, source: SweepFile) -> str:
    """Return the command that runs the best setting, or finds it."""
    best = results.trials[results.ranking[0]].trial
    changes = (f" --set {shlex.quote(text)}" for text in (*source.overrides, *best.overrides))
    return f"fedkd run {shlex.quote(str(source.file))}{''.join(changes)}"


def print_sweep_table(results: SweepResults, source: SweepFile) -> None:
    """Print the best settings, one row each, and what follows from them."""
    titles = short_keys(results.keys)
    measures = results.compared_metrics
    header = ["", *titles.values(), *(m.short_name or m.title for m in measures.values())]
    rows = []
    for number in results.ranking[:MAX_TABLE_ROWS]:
        values = results.trials[number].trial.params
        figures = (
            format_interval(results.get_stats(number, name).interval, measure.decimals)
            for name, measure in measures.items()
        )
        cells = (*map(to_toml, values.values()), *figures)
        rows.append([str(number + 1), *(cell.replace(MINUS, "-") for cell in cells)])
    print_table(header, rows, left=1 + len(titles))
    if len(results.ranking) > MAX_TABLE_ROWS:
        print_text(f"… and {len(results.ranking) - MAX_TABLE_ROWS} more on the page")
    for sentence in describe_sweep(results):
        print_text(sentence)
    print_text(f"again    {best_trial_command(results, source)}")
