"""What rounds give to clients and to the student, and what few participants cost.

    FEDKD_DATA=… python -m benchmarks.rounds measure benchmarks/results/rounds.json
    python -m benchmarks.rounds page benchmarks/results/rounds.json > docs/evidence/rounds.md

The page's picture goes to ``docs/assets/rounds.svg``.
Ten clients with unlike labels go through the rounds of a scenario. Their models are measured on
test rows of their own in each, and the student on all. A case that the file holds already is not
measured again.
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

from benchmarks.evidence import command_line, difference_text, read_results, write_results
from fedkd._utils.files import read_json
from fedkd.experiment.runner import open_engine, run_seed
from fedkd.scenario.load import parse_scenario

CLIENTS = 10
DATA: dict[str, dict[str, Any]] = {
    "ag_news": {"source": "ag_news", "max_samples": 12000, "transfer": {"max_samples": 2000}},
    "clinc150": {"source": "clinc150", "transfer": {"max_samples": 3000}},
    "amazon_domains": {
        "source": "amazon_domains",
        "max_samples": 12000,
        "transfer": {"max_samples": 2000},
    },
}
ARMS: dict[str, dict[str, Any]] = {
    "consensus": {"count": 3},
    "learned": {"count": 3, "consensus": "personalized"},
    "100 %": {"count": 8},
    "50 %": {"count": 8, "client_fraction": 0.5},
    "20 %": {"count": 8, "client_fraction": 0.2},
    "50 %, answers kept": {"count": 8, "client_fraction": 0.5, "reuse_stale_predictions": True},
    "20 %, answers kept": {"count": 8, "client_fraction": 0.2, "reuse_stale_predictions": True},
}
PICTURE = Path(__file__).parents[1] / "docs" / "assets" / "rounds.svg"
SHARES = tuple(arm for arm in ARMS if "%" in arm)
ONLY = dict.fromkeys(SHARES, "ag_news")  # where an arm is measured


def measure(name: str, arm: str, seed: int, folder: Path) -> dict[str, Any]:
    """Return the course of one run: accuracies and bytes after each round."""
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
    """Yield the lines of ``docs/evidence/rounds.md``."""
    seeds = len({run["seed"] for run in results})
    yield _INTRODUCTION.format(seeds=seeds, clients=CLIENTS).strip()
    yield "\n| data, digest | clients alone | after 3 rounds | gain | lose | student: gain |"
    yield "|---|---|---|---|---|---|"
    for name in DATA:
        for arm in (arm for arm in ARMS if arm not in SHARES):
            runs = [run for run in results if (run["data"], run["arm"]) == (name, arm)]
            if runs:
                yield _row(f"{name}, {arm}", runs)
    if not any(run["arm"] in SHARES for run in results):
        return
    yield _PARTICIPATION
    yield "| clients of a round | " + " | ".join(f"round {n}" for n in range(1, 9)) + " | MB |"
    yield "|---" * 10 + "|"
    for arm in SHARES:
        runs = [run for run in results if run["arm"] == arm]
        if runs:
            students = np.mean([run["student"] for run in runs], axis=0)
            size = np.mean([run["bytes"] for run in runs]) / 1e6
            cells = " | ".join(f"{value:.3f}" for value in students)
            yield f"| {arm} | {cells} | {size:.1f} |"


def draw_participation(results: Sequence[dict[str, Any]], file: Path) -> None:
    """Draw the student's accuracy against rounds, and against what all clients had sent."""
    style = {"svg.fonttype": "none", "svg.hashsalt": "fedkd", "font.size": 9}
    with mpl.rc_context(style):  # type: ignore[arg-type]  # the stubs want literal keys
        figure = Figure(figsize=(7.2, 2.8), layout="constrained")
        by_round, by_size = figure.subplots(1, 2, sharey=True)
        for arm in SHARES:
            runs = [run for run in results if run["arm"] == arm]
            students = np.array([run["student"] for run in runs])
            rounds = np.arange(1, students.shape[1] + 1)
            sent = rounds / len(rounds) * np.mean([run["bytes"] for run in runs]) / 1e6
            for panel, places in ((by_round, rounds), (by_size, sent)):
                panel.plot(places, students.mean(axis=0), marker="o", markersize=3.5, label=arm)
                ends = students.min(axis=0), students.max(axis=0)
                panel.fill_between(places, *ends, alpha=0.12, linewidth=0)
        by_round.set(xlabel="round", ylabel="accuracy of the student")
        by_size.set(xlabel="megabytes of all messages so far")
        by_size.legend(title="clients a round", loc="lower right", frameon=False)
        for panel in (by_round, by_size):
            panel.spines[["top", "right"]].set_visible(False)
            panel.grid(color="0.88", linewidth=0.6)
        figure.savefig(file, format="svg", facecolor="white", metadata={"Date": None})


def _row(title: str, runs: Sequence[dict[str, Any]]) -> str:
    """Return a line that compares the last round with the first, over seeds."""
    alone, after = ([_mean(run["clients"][n]) for run in runs] for n in (0, -1))
    first, last = ([run["student"][n] for run in runs] for n in (0, -1))
    pairs = [
        (run["clients"][0][client], figure)
        for run in runs
        for client, figure in run["clients"][-1].items()
        if client in run["clients"][0]
    ]
    losses = [before - after for before, after in pairs if after < before]
    lost = f", by {max(losses):.3f} at most" if losses else ""
    cells = (
        title,
        f"{np.mean(alone):.3f}",
        f"{np.mean(after):.3f}",
        difference_text(after, alone),
        f"{len(losses)} of {len(pairs)}{lost}",
        difference_text(last, first),
    )
    return f"| {' | '.join(cells)} |"


def _mean(figures: dict[str, float]) -> float:
    return float(np.mean(list(figures.values())))


def main() -> None:
    """Measure what is missing, or print the page."""
    arguments = command_line(__doc__ or "", "page").parse_args()
    results = read_results(arguments.file)
    if arguments.command == "page":
        draw_participation(results, PICTURE)
        print("\n".join(page(results)))
        return
    done = {(run["data"], run["arm"], run["seed"]) for run in results}
    for arm, seed, name in product(ARMS, range(arguments.seeds), DATA):
        if (name, arm, seed) in done or ONLY.get(arm, name) != name:
            continue
        with tempfile.TemporaryDirectory() as folder:
            results.append(measure(name, arm, seed, Path(folder)))
        write_results(arguments.file, results)


_INTRODUCTION = """
# Rounds

{clients} clients with unlike labels (Dirichlet, α = 0.5), {seeds} seeds, bags of words. Accuracy of
the clients' own models on test rows of their own, mean over the clients; of the student on all test
rows. Intervals are of paired differences over the seeds; bold ones exclude zero. *Lose* counts the
clients whose model was better alone. Made by `python -m benchmarks.rounds`.
"""
_PARTICIPATION = """
## Few clients a round

Accuracy of the student after each of eight rounds on ag_news, where all, half or two of ten clients
take part in each. The picture shows means and the range of the seeds; a run's bytes are spread
evenly over its rounds. *Answers kept* (`rounds.reuse_stale_predictions`) lets absent clients count with what
they answered last, which costs nothing: half of the clients a round then give as good a student as
all of them, for half the bytes. Without it the student follows whoever was there last.

![Accuracy of the student against rounds and against megabytes sent](../assets/rounds.svg)
"""

if __name__ == "__main__":
    main()
