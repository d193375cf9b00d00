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
OTHER_TABLES = ("digits", "sparse")  # not part of the mean
NUM_CLIENTS = 4
ALPHA = 0.3
TEST_ROWS = slice(400)
TRAIN_ROWS = slice(700, 2000)  # The rows in between were public in an earlier comparison.
MIN_PROB = 1e-7  # also for a class that no client has


def sparse_split(seed: int) -> tuple[dict[str, pd.DataFrame], pd.DataFrame]:
    """Return five skewed clients and 600 test rows, with 50 amounts that are mostly zero.

    They resemble doses or purchases, of which one class has more than the other.
    """
    rng = np.random.default_rng(seed)
    labels = (rng.random(3000) < 0.4).astype(int)
    rates = rng.uniform(0.03, 0.3, (2, 50)) * [[1], [1.4]]
    amounts = (rng.random((3000, 50)) < rates[labels]) * rng.lognormal(0, 1.2, (3000, 50))
    data = pd.DataFrame(amounts.round(2)).add_prefix("x").assign(label=labels)
    train = data[:2400]
    shares = [[0.4, 0.3, 0.2, 0.05, 0.05], [0.05, 0.1, 0.2, 0.3, 0.35]]  # of each class, by client
    site = np.array([rng.choice(5, p=shares[label]) for label in train.label])
    return {f"s{index}": train[site == index] for index in range(5)}, data[2400:]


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
    sites, test = sparse_split(seed) if table == "sparse" else split(table, seed)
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
    groups = {**{name: (name,) for name in TABLES}, "Mean of these": TABLES}
    groups |= {name: (name,) for name in OTHER_TABLES}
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
        keys = grid(seed=range(options.seeds), table=[*OTHER_TABLES, *TABLES], releases=ALLOW)
        measure_or_exit(options.file, keys, measure)
    print(format_table(read_results(options.file)))


if __name__ == "__main__":
    main()
