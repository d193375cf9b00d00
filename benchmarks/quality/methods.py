"""The cases in which KNOT and LELP help, against their strongest controls.

``python -m benchmarks.quality.methods [CASE ...]`` measures the missing seeds, and then updates the
tables and plots of reports/knot.md and lelp.md. With ``--seeds`` and no values, it only
updates them.
"""

from __future__ import annotations

import argparse
import hashlib
import os
import re
import tomllib
from collections.abc import Iterator
from copy import deepcopy
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import matplotlib as mpl
import numpy as np
import pandas as pd
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from benchmarks.evidence import REPORTS, read_results, write_results
from benchmarks.quality.full.plots import GRAY, STYLE, TEAL, widen_x_axis
from benchmarks.quality.settings import MINILM, PARTITIONS, method
from fedkd._utils.arrays import Float64Array
from fedkd._utils.files import read_arrays, write_text
from fedkd.app.run.runner import run_scenario
from fedkd.app.scenario.load import example_scenarios, parse_scenario, set_value
from fedkd.calibration import min_cost_decisions
from fedkd.data.config import DataConfig, LabelsConfig
from fedkd.data.split.corpus import load_corpus
from fedkd.metrics.intervals import Interval, confidence_interval, paired_difference
from fedkd.results.seed_result import read_result

RESULTS = Path(__file__).parents[1] / "results" / "methods.json"
SEEDS = (0, 1, 2)
WITHIN_DOMAIN_COST = 0.25
TEXT_TASKS = {
    "clinc150": "CLINC150, merged",
    "banking77": "Banking77, merged",
    "ag_news": "AG News",
    "sentiment140": "Sentiment140",
}
MERGED_TASKS = ("clinc150", "banking77")  # Their class is the parity of the original one's index.
TEXT_SETTINGS: dict[str, dict[str, Any]] = {
    "public": {},
    "synthetic": {"data.transfer.from": "synthetic"},
    "dirichlet": {"clients.partition": {"by": "dirichlet", "alpha": 0.5}},
}
TITLES = {
    "knot/sum": "KNOT, `sum`",
    "knot": "KNOT",
    "knot/1": "KNOT at temperature 1",
    "cross-entropy": "Cross-entropy",
    "median": "Cross-entropy to the median",
    "kd": "Tuned KD",
    "lelp": "LELP",
    "lelp/pca": "LELP with PCA",
    "lelp/random": "Random subclasses",
}


@dataclass(frozen=True)
class Case:
    """One experiment.

    Attributes:
        title: Its name on the page.
        scenario: The name of a bundled scenario, or a scenario's tables.
        reference: The student that the others are compared with.
        changes: Values that replace the scenario's, by dotted key.
        metric: "accuracy", or "error" for the absolute error with minimum-cost decoding.
        task: The dataset from which :func:`write_text_task` makes ``data.source``, if any.
    """

    title: str
    scenario: str | dict[str, Any]
    reference: str = "kd"
    changes: dict[str, Any] = field(default_factory=dict)
    metric: str = "accuracy"
    task: str = ""


def _temperature_scenario(source: str, model: dict[str, Any], **clients: Any) -> dict[str, Any]:
    return {
        "data": {
            "source": source,
            "transfer": {"from": "train", "max_samples": 1500, "num_augmented": 0},
        },
        "clients": clients,
        "teacher": model,
        "student": model,
        "method": [method("knot"), method("knot", "knot/1", temperature=1), method("kd")],
    }


_ONE_TEACHER = _temperature_scenario("clinc150", MINILM, count=1)
_LELP_IN_ROUNDS = {
    "data": {"transfer": {"from": "train", "max_samples": 3000, "num_augmented": 0}},
    "clients": {"count": 4},
    "teacher": MINILM | {"max_length": 48, "hidden_size": 256},
    "student": {"model": "bow", "hidden_size": 64},
    "method": [{"name": "lelp"}, {"name": "kd"}],
}
CASES = {
    "knot/biased": Case(
        "One biased rater", "knot-biased-rater", reference="cross-entropy", metric="error"
    ),
    "knot/unbiased": Case(
        "No biased rater",
        "knot-biased-rater",
        reference="cross-entropy",
        changes={"clients.label_shifts": [0, 0, 0]},
        metric="error",
    ),
    "knot/clinc150": Case("CLINC150", _ONE_TEACHER),
    "knot/tree": Case("CLINC150, tree cost", _ONE_TEACHER, changes={"labels.geometry": "matrix"}),
    "knot/banking77": Case(
        "Banking77, non-IID",
        _temperature_scenario("banking77", MINILM, count=10, partition=PARTITIONS["non-iid"]),
    ),
    **{
        f"lelp/{setting}/{task}": Case(title, _LELP_IN_ROUNDS, changes=changes, task=task)
        for setting, changes in TEXT_SETTINGS.items()
        for task, title in TEXT_TASKS.items()
    },
    "lelp/sst2": Case("`lelp-sst2`", "lelp-sst2"),
}
# The cases in each table of a page, by the table's marker. A page plots its first table.
PAGES = {
    "knot": {
        "raters": ("knot/biased", "knot/unbiased"),
        "temperature": ("knot/clinc150", "knot/tree", "knot/banking77"),
    },
    "lelp": {
        **{name: tuple(f"lelp/{name}/{task}" for task in TEXT_TASKS) for name in TEXT_SETTINGS},
        "one-shot": ("lelp/sst2",),
    },
}


def tree_cost() -> Float64Array:
    """Return CLINC150's ground cost, shape (150, 150), which is lower within a domain."""
    data = DataConfig(source="clinc150", domain_column="domain")
    train = load_corpus(data, LabelsConfig(), 0).splits["train"]
    domains = np.array(train.domain)[np.unique(train.label, return_index=True)[1]]
    cost = np.where(domains[:, None] == domains, WITHIN_DOMAIN_COST, 1.0)
    return np.asarray(cost * (1 - np.eye(len(cost))))


def write_text_task(task: str, folder: Path) -> str:
    """Write 7,000 training and 2,000 test texts of a dataset in ``FEDKD_DATA``; return the path."""
    source = Path(os.environ["FEDKD_DATA"], task)
    classes = sorted(set(pd.read_csv(source / "train.csv").label))
    (folder / task).mkdir()
    for file, size in (("train.csv", 7000), ("test.csv", 2000)):
        frame = pd.read_csv(source / file)[["text", "label"]].dropna().drop_duplicates("text")
        frame = frame.sample(frac=1, random_state=0)[:size]
        labels = frame.label.map(classes.index)
        frame["label"] = labels % 2 if task in MERGED_TASKS else labels
        frame.to_csv(folder / task / file, index=False)
    return str(folder / task)


def scenario_tables(case: Case) -> dict[str, Any]:
    """Return a case's scenario, without the baselines."""
    tables = case.scenario
    if isinstance(tables, str):
        tables = tomllib.loads(example_scenarios()[tables].read_text(encoding="utf-8"))
    tables = deepcopy(tables) | {"name": "methods", "run": {"baselines": False}}
    for key, value in case.changes.items():
        set_value(tables, key, value)
    return tables


def measure(case: Case, seed: int, folder: Path) -> dict[str, dict[str, float]]:
    """Run one seed and return each student's metrics."""
    tables = scenario_tables(case) | {"seeds": [seed]}
    tables["run"]["output_dir"] = str(folder)
    if case.task:
        tables["data"]["source"] = write_text_task(case.task, folder)
    if case.changes.get("labels.geometry") == "matrix":
        np.save(folder / "cost.npy", tree_cost())
        tables["labels"]["matrix"] = str(folder / "cost.npy")
    result = read_result(run_scenario(parse_scenario(tables)).seeds[0])
    arrays = read_arrays(result.folder.predictions_file)
    students = {}
    for name in filter(TITLES.__contains__, result.methods):
        scores = {metric: result.methods[name][metric] for metric in ("accuracy", "ece")}
        if name == "lelp":
            scores["fell_back"] = name in result.experiment(name).fallbacks
        if case.metric == "error":
            probs = arrays[f"probs/{name}"].astype(np.float64)
            levels = np.arange(probs.shape[1])
            decisions = min_cost_decisions(probs, np.abs(levels[:, None] - levels))
            scores["error"] = np.abs(decisions - arrays["y_true"]).mean()
            scores["argmax_error"] = np.abs(probs.argmax(axis=1) - arrays["y_true"]).mean()
        students[name] = {metric: round(float(value), 4) for metric, value in scores.items()}
    return students


def scores_by_student(name: str, metric: str = "") -> dict[str, list[float]]:
    """Return each student's stored scores in a case, in the order of the seeds."""
    runs = [run["students"] for run in read_results(RESULTS) if run["case"] == name]
    students = [student for student in TITLES if runs and student in runs[0]]
    metric = metric or CASES[name].metric
    return {s: [run[s][metric] for run in runs] for s in students if metric in runs[0][s]}


def _format(interval: Interval, sign: str = "") -> str:
    error = "" if interval.half_width is None else f" ± {interval.half_width:.3f}"
    return f"{interval.mean:{sign}.3f}{error}".replace("-", "−")


def table_lines(names: tuple[str, ...]) -> Iterator[str]:
    """Yield a table with the reference's score and the others' paired differences to it."""
    columns = [scores_by_student(name) for name in names]
    reference = CASES[names[0]].reference
    yield f"| | {' | '.join(CASES[name].title for name in names)} |"
    yield "|---" * (len(names) + 1) + "|"
    yield f"| Seeds | {' | '.join(str(len(scores.get(reference, ()))) for scores in columns)} |"
    measured = [student for student in TITLES if any(student in scores for scores in columns)]
    for student in sorted(measured, key=lambda student: student != reference):
        cells = []
        for scores in columns:
            if student not in scores:
                cells.append("–")
            elif student == reference:
                cells.append(_format(confidence_interval(scores[student])))
            else:
                difference = paired_difference(scores[student], scores[reference])
                cells.append(_format(difference.interval, "+"))
        yield f"| {TITLES[student]} | {' | '.join(cells)} |"
    if "lelp" in measured:
        counts = (sum(scores_by_student(name, "fell_back").get("lelp", ())) for name in names)
        yield f"| Seeds in which LELP fell back to KD | {' | '.join(f'{n:g}' for n in counts)} |"


def page_file(page: str) -> Path:
    """Return the path of a method's page."""
    return REPORTS / f"{page}.md"


def render(page: str) -> str:
    """Return a method's page with tables of the stored results."""
    text = page_file(page).read_text(encoding="utf-8")
    for marker, names in PAGES[page].items():
        pattern = rf"(?<=<!-- results:{marker} -->\n).*?(?=<!-- end -->)"
        table = "\n".join(["", *table_lines(names), "", ""])
        # After an empty match, a second one would extend to the end of the next table.
        text = re.sub(pattern, table, text, count=1, flags=re.DOTALL)
    return text


def plotted_hash(page: str) -> str:
    """Hash the plotted results. The plot stores it, so that a test can detect a stale one."""
    names = next(iter(PAGES[page].values()))
    return hashlib.sha256(repr([scores_by_student(name) for name in names]).encode()).hexdigest()


def _draw(ax: Axes, name: str, students: list[str]) -> None:
    """Draw each seed's score as a dot, and the mean as a labeled line."""
    case = CASES[name]
    ax.set_title(case.title)
    is_error = case.metric == "error"
    ax.set_xlabel("Mean absolute error (lower is better)" if is_error else "Accuracy")
    for student, values in scores_by_student(name).items():
        row = students.index(student)
        color = TEAL if student in ("knot/sum", "lelp") else GRAY
        mean = float(np.mean(values))
        ax.scatter(values, [row] * len(values), color=color, alpha=0.6, s=18, linewidths=0)
        ax.plot([mean, mean], [row - 0.2, row + 0.2], color=color, linewidth=2)
        ax.text(mean, row - 0.26, f"{mean:.3f}", ha="center", size=8)
    ax.set_yticks(range(len(students)), [TITLES[student].replace("`", "") for student in students])
    ax.set_ylim(len(students) - 0.5, -0.7)
    ax.margins(x=0.15)
    ax.locator_params(axis="x", nbins=4)
    widen_x_axis(ax)


def write_plot(page: str) -> None:
    """Plot the cases of a page's first table, one panel each."""
    names = next(iter(PAGES[page].values()))
    students = [s for s in TITLES if any(s in scores_by_student(name) for name in names)]
    with mpl.rc_context(STYLE):
        figure = Figure(figsize=(8, 2.7), layout="constrained")
        axes = figure.subplots(1, len(names), sharey=True, sharex=page == "knot")
        for ax, name in zip(axes, names, strict=True):
            _draw(ax, name, students)
        metadata = {"Date": None, "Identifier": plotted_hash(page)}
        figure.savefig(REPORTS / f"{page}.svg", metadata=metadata)


def main() -> None:
    """Measure one seed of every case before the next seed, saving after each run."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cases", nargs="*", metavar="CASE", help=f"any of: {', '.join(CASES)}")
    parser.add_argument("--seeds", nargs="*", type=int, default=SEEDS)
    args = parser.parse_args()
    if unknown := sorted(set(args.cases) - set(CASES)):
        parser.error(f"Unknown cases: {', '.join(unknown)}")
    for seed in args.seeds:
        for name in args.cases or CASES:
            if any((run["case"], run["seed"]) == (name, seed) for run in read_results(RESULTS)):
                continue
            with TemporaryDirectory() as folder:
                students = measure(CASES[name], seed, Path(folder))
            record = {"case": name, "seed": seed, "students": students}
            print(record, flush=True)
            results = [*read_results(RESULTS), record]
            write_results(RESULTS, sorted(results, key=lambda run: (run["case"], run["seed"])))
    for page in PAGES:
        write_text(page_file(page), render(page))
        write_plot(page)


if __name__ == "__main__":
    main()
