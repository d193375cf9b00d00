"""The table of the KNOT paper: its three tasks, two losses and four weighting schemes."""

from collections.abc import Mapping
from functools import partial
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Any

import fedkd
from benchmarks.evidence import Record, grid
from benchmarks.experiment import Experiment, Results, format_table
from benchmarks.suite.cases import SEEDS
from fedkd.app.report.summary import CENTRALIZED_BASELINE, LOCAL_BASELINE, summarize
from fedkd.app.report.summary_text import local_baseline
from fedkd.app.scenario.load import load_scenario
from fedkd.data.server_config import SERVER_MODEL
from fedkd.methods import parse_methods
from fedkd.metrics.intervals import confidence_interval
from fedkd.metrics.sharpness import CONTROL_PREFIX
from fedkd.results.formatting import format_interval, format_number
from fedkd.results.seed_result import read_result

TASKS = {"sentiment": "Sentiment", "emotion": "Emotion", "nli": "NLI"}
SCHEMES = {"uniform": "A", "size": "D", "norm": "U", "bias": "E"}  # with the paper's letters
LOSSES = {"cross-entropy": "Cross-entropy", "control": "Entropy-matched", "knot": "KNOT"}
BASELINES = {
    SERVER_MODEL: "Server alone",
    LOCAL_BASELINE: "Mean teacher",
    CENTRALIZED_BASELINE: "Pooled",
}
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


def measure(case: str, run: str, seed: int) -> Record:
    """Run one seed, and return each model's metrics and its semantic distance at each site."""
    with TemporaryDirectory() as folder:
        overrides = {"seeds": [seed], "run.output_dir": folder}
        result = read_result(fedkd.run(f"knot-paper-{case}", overrides, progress=False).seeds[0])
    rows = {**result.methods, **result.baselines}
    if alone := local_baseline(summarize([result])):  # the mean over the clients' teachers
        rows[LOCAL_BASELINE] = {metric: alone.mean(metric) for metric in METRICS}
    return {"models": {model: _scores(rows[name]) for model, name in row_names(case).items()}}


def _scores(row: Mapping[str, Any]) -> Record:
    sites = {site: round(own[DISTANCE], 4) for site, own in (row.get("clients") or {}).items()}
    return {metric: round(row[metric], 4) for metric in METRICS} | {"sites": sites}


def seeds_of(results: Results, task: str, model: str) -> list[Record]:
    """Return a model's stored scores, in the order of the seeds."""
    return [run["models"][model] for run in results.of(task, "fedkd")]


def task_table(task: str, results: Results) -> str:
    """Tabulate one task: each site's semantic distance, then all metrics."""
    sites = list(seeds_of(results, task, "knot/size")[0]["sites"])
    labels = {
        f"{loss}/{scheme}": (title, f"`{scheme}` ({letter})")
        for scheme, letter in SCHEMES.items()
        for loss, title in LOSSES.items()
    }
    labels |= {name: (title, "") for name, title in BASELINES.items()}
    rows = []
    for model, label in labels.items():
        seeds = seeds_of(results, task, model)
        by_site = (
            format_number(fmean(seed["sites"].get(site, float("nan")) for seed in seeds))
            for site in sites
        )
        scores = (confidence_interval([seed[metric] for seed in seeds]) for metric in METRICS)
        rows.append([*label, *by_site, *map(format_interval, scores)])
    return format_table(["Model", "Weights", *sites, *METRICS.values()], rows)


def difference_table(results: Results) -> str:
    """Tabulate KNOT's paired differences in semantic distance, and count the seeds that it wins."""
    rows = []
    for title, rival in (
        ("Cross-entropy", "cross-entropy/{}"),
        ("Entropy-matched", "control/{}"),
        ("Server alone", SERVER_MODEL),
    ):
        for scheme in SCHEMES:
            cells = []
            for task in TASKS:
                knot = seeds_of(results, task, f"knot/{scheme}")
                pairs = zip(knot, seeds_of(results, task, rival.format(scheme)), strict=True)
                differences = [ours[DISTANCE] - theirs[DISTANCE] for ours, theirs in pairs]
                mean = format_interval(confidence_interval(differences), signed=True)
                cells.append(f"{mean} ({sum(value < 0 for value in differences)}/{len(knot)})")
            rows.append([title, f"`{scheme}`", *cells])
    return format_table(["KNOT minus", "Weights", *TASKS.values()], rows)


EXPERIMENT = Experiment(
    "knot-tasks",
    grid(case=TASKS, run=["fedkd"], seed=SEEDS),
    measure,
    {
        "knot-differences": difference_table,
        **{f"knot-{task}": partial(task_table, task) for task in TASKS},
    },
)
