"""The table of the KNOT paper: its three tasks, two losses and four weighting schemes.

``python -m benchmarks.quality.knot_paper`` runs the missing seeds of the bundled ``knot-paper-*``
scenarios, and then updates their tables in reports/knot.md. With ``--seeds`` and no values, it only
updates them. Delete ``results/knot_paper.json`` to measure them again.
"""

from __future__ import annotations

import argparse
import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Any

import fedkd
from benchmarks.evidence import REPORTS, Record, grid, measure_or_exit, read_results
from fedkd._utils.files import write_text
from fedkd.app.report.summary import CENTRALIZED_BASELINE, LOCAL_BASELINE, summarize
from fedkd.app.report.summary_text import local_baseline
from fedkd.app.scenario.load import load_scenario
from fedkd.data.server_config import SERVER_MODEL
from fedkd.methods import parse_methods
from fedkd.metrics.intervals import confidence_interval
from fedkd.metrics.sharpness import CONTROL_PREFIX
from fedkd.results.formatting import format_interval, format_model, format_number
from fedkd.results.seed_result import read_result

RESULTS = Path(__file__).parents[1] / "results" / "knot_paper.json"
PAGE = REPORTS / "knot.md"
SEEDS = (0, 1, 2)
TASKS = {"sentiment": "Sentiment", "emotion": "Emotion", "nli": "NLI"}
SCHEMES = {"uniform": "A", "size": "D", "norm": "U", "bias": "E"}  # with the paper's letters
LOSSES = {"cross-entropy": "Cross-entropy", "control": "Entropy-matched", "knot": "KNOT"}
BASELINES = (SERVER_MODEL, LOCAL_BASELINE, CENTRALIZED_BASELINE)
DISTANCE = "semantic_distance"
METRICS = {
    DISTANCE: "Semantic distance ↓",
    "macro_f1": "Macro-F1 ↑",
    "accuracy": "Accuracy ↑",
    "nll": "Log loss ↓",
}


def row_names(task: str) -> dict[str, str]:
    """Map each "loss/scheme" to its row in the results, according to the scenario's settings."""
    names = {}
    for method in parse_methods(load_scenario(f"knot-paper-{task}").plan.listed_methods):
        names[f"{method.name}/{method.weights}"] = method.key
        if method.name == "knot":
            names[f"control/{method.weights}"] = CONTROL_PREFIX + method.key
    return names | {name: name for name in BASELINES}


def measure(task: str, seed: int) -> Record:
    """Run one seed, and return each model's metrics and its semantic distance at each site."""
    with TemporaryDirectory() as folder:
        overrides = {"seeds": [seed], "run.output_dir": folder}
        result = read_result(fedkd.run(f"knot-paper-{task}", overrides, progress=False).seeds[0])
    rows = {**result.methods, **result.baselines}
    if alone := local_baseline(summarize([result])):  # the mean over the clients' teachers
        rows[LOCAL_BASELINE] = {metric: alone.mean(metric) for metric in METRICS}
    return {"models": {model: _scores(rows[name]) for model, name in row_names(task).items()}}


def _scores(row: Mapping[str, Any]) -> Record:
    sites = {site: round(own[DISTANCE], 4) for site, own in (row.get("clients") or {}).items()}
    return {metric: round(row[metric], 4) for metric in METRICS} | {"sites": sites}


def seeds_of(task: str, model: str) -> list[Record]:
    """Return a model's stored scores, in the order of the seeds."""
    return [run["models"][model] for run in read_results(RESULTS) if run["task"] == task]


def task_table(task: str) -> Iterator[Sequence[str]]:
    """Yield the header and rows of one task: each site's semantic distance, then all metrics."""
    sites = list(seeds_of(task, "knot/size")[0]["sites"])
    yield ["Model", "Weights", *sites, *METRICS.values()]
    labels = {
        f"{loss}/{scheme}": (title, f"`{scheme}` ({letter})")
        for scheme, letter in SCHEMES.items()
        for loss, title in LOSSES.items()
    }
    labels |= {name: (format_model(name).capitalize(), "") for name in BASELINES}
    for model, label in labels.items():
        seeds = seeds_of(task, model)
        by_site = (
            format_number(fmean(seed["sites"].get(site, float("nan")) for seed in seeds))
            for site in sites
        )
        scores = (confidence_interval([seed[metric] for seed in seeds]) for metric in METRICS)
        yield [*label, *by_site, *map(format_interval, scores)]


def difference_table() -> Iterator[Sequence[str]]:
    """Yield KNOT's paired differences in semantic distance, and in how many seeds it is lower."""
    yield ["KNOT minus", "Weights", *TASKS.values()]
    for title, rival in (
        ("Cross-entropy", "cross-entropy/{}"),
        ("Entropy-matched", "control/{}"),
        ("Server alone", SERVER_MODEL),
    ):
        for scheme in SCHEMES:
            cells = []
            for task in TASKS:
                knot = seeds_of(task, f"knot/{scheme}")
                pairs = zip(knot, seeds_of(task, rival.format(scheme)), strict=True)
                differences = [ours[DISTANCE] - theirs[DISTANCE] for ours, theirs in pairs]
                mean = format_interval(confidence_interval(differences), signed=True)
                cells.append(f"{mean} ({sum(value < 0 for value in differences)}/{len(knot)})")
            yield [title, f"`{scheme}`", *cells]


def render() -> str:
    """Return the page with tables of the stored results."""
    text = PAGE.read_text(encoding="utf-8")
    tables = {"differences": difference_table(), **{task: task_table(task) for task in TASKS}}
    for marker, (header, *rows) in tables.items():
        lines = [f"| {' | '.join(cells)} |" for cells in (header, ["---"] * len(header), *rows)]
        pattern = rf"(?<=<!-- paper:{marker} -->\n).*?(?=<!-- end -->)"
        text = re.sub(pattern, "\n".join(["", *lines, "", ""]), text, count=1, flags=re.DOTALL)
    return text


def main() -> None:
    """Measure one seed of every task before the next seed, saving after each run."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", nargs="*", type=int, default=SEEDS)
    measure_or_exit(RESULTS, grid(seed=parser.parse_args().seeds, task=TASKS), measure)
    write_text(PAGE, render())


if __name__ == "__main__":
    main()
