"""Accuracy and log loss on tables whose clients release only probabilities."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import pandas as pd
from sklearn.datasets import load_digits

import fedkd
from benchmarks.evidence import (
    Record,
    command_line,
    format_accuracy_and_loss,
    grid,
    measure_or_exit,
    read_results,
)
from benchmarks.suite.cases import TABLES, data_dir

ALLOW = {
    "One round": ["predictions"],
    "Rounds": ["predictions", "unvalidated_rounds"],
    "Default": ["defaults"],
}
NUM_CLIENTS = 4
ALPHA = 0.3
TEST_ROWS = slice(400)
TRAIN_ROWS = slice(700, 2000)  # The rows in between were public in an earlier comparison.
MIN_PROB = 1e-7  # also for a class that no client has


def split(table: str, seed: int) -> tuple[dict[str, pd.DataFrame], pd.DataFrame]:
    """Return the rows of four Dirichlet(0.3) clients, and the test rows."""
    if table == "digits":
        features, labels = load_digits(return_X_y=True, as_frame=True)
        data = features.assign(label=labels)
    else:
        files = (data_dir() / "tables" / table / name for name in ("train.csv", "test.csv"))
        data = pd.concat(map(pd.read_csv, files), ignore_index=True)
    data = data.sample(frac=1, random_state=seed)
    rng = np.random.default_rng(seed)
    train = data[TRAIN_ROWS]
    site = np.zeros(len(train), int)
    for label in train.label.unique():
        rows = (train.label == label).to_numpy()
        site[rows] = rng.choice(NUM_CLIENTS, rows.sum(), p=rng.dirichlet([ALPHA] * NUM_CLIENTS))
    return {f"s{index}": train[site == index] for index in np.unique(site)}, data[TEST_ROWS]


def measure(table: str, releases: str, seed: int) -> Record:
    """Return the student's accuracy and log loss on the test rows."""
    sites, test = split(table, seed)
    overrides = {"privacy.allow": ALLOW[releases], "run.baselines": False, "data.test_size": 0}
    student = fedkd.fit(sites, label="label", overrides=overrides).student
    probs = student.predict_proba(test.drop(columns="label"))
    is_true = np.equal.outer(test.label.to_numpy(), student.classes_)
    return {
        "accuracy": float(is_true[np.arange(len(test)), probs.argmax(axis=1)].mean()),
        "log_loss": round(float(-np.log((probs * is_true).sum(axis=1).clip(MIN_PROB)).mean()), 4),
    }


def format_table(records: Sequence[Record]) -> str:
    """Return a Markdown table with the accuracy and log loss of each setting."""
    lines = [["Table", *ALLOW], ["---"] * (1 + len(ALLOW))]
    groups = {**{name: (name,) for name in TABLES}, "Mean of these": TABLES, "digits": ("digits",)}
    for title, tables in groups.items():
        cells = [title]
        for releases in ALLOW:
            runs = [r for r in records if r["table"] in tables and r["releases"] == releases]
            cells.append(format_accuracy_and_loss(runs))
        lines.append(cells)
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)


def main() -> None:
    """Measure the missing records, or print the table."""
    options = command_line(__doc__, "table").parse_args()
    if options.command == "measure":
        keys = grid(seed=range(options.seeds), table=["digits", *TABLES], releases=ALLOW)
        measure_or_exit(options.file, keys, measure)
    print(format_table(read_results(options.file)))


if __name__ == "__main__":
    main()
