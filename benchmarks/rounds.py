"""Measure the effect of multiple rounds and partial participation on accuracy.

    FEDKD_DATA=… python -m benchmarks.rounds measure benchmarks/results/rounds.json
    python -m benchmarks.rounds page benchmarks/results/rounds.json

After each round, ten non-IID clients are evaluated on their local test sets and the student on the
full test set. Cases already in the results file are skipped. ``page`` prints the tables for
``docs/evidence/rounds.md`` and writes ``docs/assets/rounds.svg``.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator, Sequence
from itertools import product
from pathlib import Path
from typing import Any

os.environ["OMP_NUM_THREADS"] = "1"

import matplotlib as mpl
import numpy as np
from matplotlib.figure import Figure

from benchmarks.evidence import command_line, format_difference, read_results, write_results
from fedkd._utils.files import read_json
from fedkd.experiment.runner import open_engine, run_seed
from fedkd.scenario.load import parse_scenario

CLIENTS = 10
DATA: dict[str, dict[str, Any]] = {
    "ag_news": {
        "source": "ag_news",
        "max_samples": 12000,
        "transfer": {"max_samples": 2000, "num_augmented": 0},
    },
    "clinc150": {"source": "clinc150", "transfer": {"max_samples": 3000, "num_augmented": 0}},
    "amazon_domains": {
        "source": "amazon_domains",
        "max_samples": 12000,
        "transfer": {"max_samples": 2000, "num_augmented": 0},
    },
}
ARMS: dict[str, dict[str, Any]] = {
    "shared": {"count": 3},
    "personalized": {"count": 3, "consensus": "personalized"},
    "100%": {"count": 8},
    "50%": {"count": 8, "client_fraction": 0.5},
    "20%": {"count": 8, "client_fraction": 0.2},
    "50%, stale reused": {"count": 8, "client_fraction": 0.5, "reuse_stale_predictions": True},
    "20%, stale reused": {"count": 8, "client_fraction": 0.2, "reuse_stale_predictions": True},
}
PLOT_PATH = Path(__file__).parents[1] / "docs" / "assets" / "rounds.svg"
PARTICIPATION_ARMS = tuple(arm for arm in ARMS if "%" in arm)
ARM_DATASET = dict.fromkeys(PARTICIPATION_ARMS, "ag_news")  # these arms run on a single dataset


def measure(name: str, arm: str, seed: int, folder: Path) -> dict[str, Any]:
    """Run one case and return the accuracies after each round and the total traffic in bytes."""
    scenario = parse_scenario(
        {
            "name": "rounds",
            "seeds": [seed],
            "data": DATA[name],
            "clients": {"count": CLIENTS, "partition": {"by": "dirichlet", "alpha": 0.5}},
            "method": [{"name": "cross-entropy"}],
            "rounds": ARMS[arm],
            "run": {"output_dir": str(folder)},
        }
    )
    with open_engine(scenario) as grid_for:
        run = run_seed(scenario, seed, grid_for)
    rounds = read_json(run.result)["rounds"]
    return {
        "data": name,
        "arm": arm,
        "seed": seed,
        "student": [round(r["students"]["cross-entropy"]["accuracy"], 4) for r in rounds],
        "clients": [
            {
                client: round(f.get("personal_accuracy", f["accuracy"]), 4)
                for client, f in r["clients"].items()
                if f["num_samples"]
            }
            for r in rounds
        ],
        "bytes": sum(r["bytes"] for r in rounds),
    }


def page(results: Sequence[dict[str, Any]]) -> Iterator[str]:
    """Yield the Markdown tables for ``docs/evidence/rounds.md``."""
    yield "| data, consensus | local only | after 3 rounds | gain | worse off | student gain |"
    yield "|---|---|---|---|---|---|"
    for name in DATA:
        for arm in (arm for arm in ARMS if arm not in PARTICIPATION_ARMS):
            runs = [run for run in results if (run["data"], run["arm"]) == (name, arm)]
            if runs:
                yield _row(f"{name}, {arm}", runs)
    if not any(run["arm"] in PARTICIPATION_ARMS for run in results):
        return
    yield "\n| participation | " + " | ".join(f"round {n}" for n in range(1, 9)) + " | MB |"
    yield "|---" * 10 + "|"
    for arm in PARTICIPATION_ARMS:
        runs = [run for run in results if run["arm"] == arm]
        if runs:
            students = np.mean([run["student"] for run in runs], axis=0)
            size = np.mean([run["bytes"] for run in runs]) / 1e6
            cells = " | ".join(f"{value:.3f}" for value in students)
            yield f"| {arm} | {cells} | {size:.1f} |"


def draw_participation(results: Sequence[dict[str, Any]], file: Path) -> None:
    """Plot student accuracy against the round number and against cumulative traffic."""
    style = {"svg.fonttype": "none", "svg.hashsalt": "fedkd", "font.size": 9}
    with mpl.rc_context(style):  # type: ignore[arg-type]  # the stubs want literal keys
        figure = Figure(figsize=(7.2, 2.8), layout="constrained")
        by_round, by_size = figure.subplots(1, 2, sharey=True)
        for arm in PARTICIPATION_ARMS:
            runs = [run for run in results if run["arm"] == arm]
            students = np.array([run["student"] for run in runs])
            rounds = np.arange(1, students.shape[1] + 1)
            sent = rounds / len(rounds) * np.mean([run["bytes"] for run in runs]) / 1e6
            for panel, x in ((by_round, rounds), (by_size, sent)):
                panel.plot(x, students.mean(axis=0), marker="o", markersize=3.5, label=arm)
                bounds = students.min(axis=0), students.max(axis=0)
                panel.fill_between(x, *bounds, alpha=0.12, linewidth=0)
        by_round.set(xlabel="round", ylabel="student accuracy")
        by_size.set(xlabel="cumulative traffic (MB)")
        by_size.legend(title="participation", loc="lower right", frameon=False)
        for panel in (by_round, by_size):
            panel.spines[["top", "right"]].set_visible(False)
            panel.grid(color="0.88", linewidth=0.6)
        figure.savefig(file, format="svg", facecolor="white", metadata={"Date": None})


def _row(title: str, runs: Sequence[dict[str, Any]]) -> str:
    """Format a table row comparing the last round with the first, paired by seed."""
    local_only, after = ([_mean(run["clients"][n]) for run in runs] for n in (0, -1))
    first, last = ([run["student"][n] for run in runs] for n in (0, -1))
    pairs = [
        (run["clients"][0][client], accuracy)
        for run in runs
        for client, accuracy in run["clients"][-1].items()
        if client in run["clients"][0]
    ]
    losses = [before - after for before, after in pairs if after < before]
    lost = f", by {max(losses):.3f} at most" if losses else ""
    cells = (
        title,
        f"{np.mean(local_only):.3f}",
        f"{np.mean(after):.3f}",
        format_difference(after, local_only),
        f"{len(losses)} of {len(pairs)}{lost}",
        format_difference(last, first),
    )
    return f"| {' | '.join(cells)} |"


def _mean(metrics: dict[str, float]) -> float:
    return float(np.mean(list(metrics.values())))


def main() -> None:
    """Run the missing cases, or print the tables and save the plot."""
    arguments = command_line(__doc__ or "", "page").parse_args()
    results = read_results(arguments.file)
    if arguments.command == "page":
        draw_participation(results, PLOT_PATH)
        print("\n".join(page(results)))
        return
    done = {(run["data"], run["arm"], run["seed"]) for run in results}
    for arm, seed, name in product(ARMS, range(arguments.seeds), DATA):
        if (name, arm, seed) in done or ARM_DATASET.get(arm, name) != name:
            continue
        with tempfile.TemporaryDirectory() as folder:
            results.append(measure(name, arm, seed, Path(folder)))
        write_results(arguments.file, results)


if __name__ == "__main__":
    main()
