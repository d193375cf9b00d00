"""Compare private votes with the statistics alone, on three very small sites at ε = 1.

Run ``python -m benchmarks.quality.noisy_votes measure FILE --seeds 3``, or ``table FILE`` to only
print the means. ``benchmarks/reports/noisy_votes.md`` discusses the results.
"""

from __future__ import annotations

from collections.abc import Sequence
from tempfile import TemporaryDirectory

import pandas as pd
from scipy.stats import entropy
from sklearn.metrics import log_loss

import fedkd
from benchmarks.evidence import (
    Record,
    command_line,
    format_accuracy_and_loss,
    grid,
    measure_or_exit,
    read_results,
)
from benchmarks.suite.cases import data_dir

TABLES = ("banknote", "credit_g", "mushroom", "splice", "vehicle", "waveform")
DATASETS = (*TABLES, "snips")
# The rows per class at each signal-to-noise ratio. A fifth is held out, and the noise is 3.73 √3.
ROWS_PER_CLASS = {2: 16, 5: 40, 11: 90}
ROUTES = {"chance": "Chance", "statistics": "Statistics alone", "votes": "Votes"}
NUM_SITES = 3
MAX_TEST_ROWS = 1000


def describe_column(column: pd.Series) -> Record:
    """Return a field of a Table Schema, taking the column's range or categories to be public."""
    if column.dtype.kind in "if":
        bounds = {"minimum": float(column.min()), "maximum": float(column.max())}
        return {"name": column.name, "type": "number", "constraints": bounds}
    levels = sorted(column.dropna().unique())
    return {"name": column.name, "type": "string", "constraints": {"enum": levels}}


def measure(seed: int, ratio: int, dataset: str, route: str) -> Record:
    """Score one student. The route "chance" predicts the test set's class frequencies instead."""
    folder = data_dir() / "tables" / dataset if dataset in TABLES else data_dir() / dataset
    train = pd.read_csv(folder / "train.csv", dtype={"label": str})
    test = pd.read_csv(folder / "test.csv", dtype={"label": str})[:MAX_TEST_ROWS]
    if route == "chance":
        frequencies = test.label.value_counts(normalize=True)
        return {"accuracy": frequencies.max(), "log_loss": entropy(frequencies)}
    schema = None
    if dataset in TABLES:
        columns = [train[name] for name in train if name != "label" and train[name].nunique() > 1]
        schema = {"fields": list(map(describe_column, columns))}
    rows = train.sample(ROWS_PER_CLASS[ratio] * train.label.nunique(), random_state=seed)
    sites = [rows[start::NUM_SITES] for start in range(NUM_SITES)]
    with TemporaryDirectory() as output:
        overrides = {"seeds": [seed], "run.baselines": False, "run.output_dir": output}
        overrides["run.seeded_noise"] = True
        if route == "statistics":
            overrides["privacy.statistics_only"] = True
        student = fedkd.fit(sites, "label", epsilon=1, schema=schema, overrides=overrides).student
        predicted = student.predict_proba(test if schema else list(test.text))
    probs = pd.DataFrame(predicted, columns=map(str, student.classes_)).sort_index(axis=1)
    return {
        "accuracy": (probs.idxmax(axis=1) == test.label).mean(),
        "log_loss": log_loss(test.label, probs, labels=probs.columns),
    }


def format_table(records: Sequence[Record]) -> str:
    """Return a Markdown table of the mean accuracy and log loss."""
    lines = [["Dataset", "Ratio", *ROUTES.values()], ["---"] * (2 + len(ROUTES))]
    for key in grid(dataset=DATASETS, ratio=ROWS_PER_CLASS):
        own = [record for record in records if key.items() <= record.items()]
        runs = [[record for record in own if record["route"] == route] for route in ROUTES]
        cells = (format_accuracy_and_loss(found) if found else "–" for found in runs)
        lines.append([f"`{key['dataset']}`", str(key["ratio"]), *cells])
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)


def main() -> None:
    """Measure the missing records, or only print their table."""
    options = command_line(__doc__, "table").parse_args()
    if options.command == "measure":
        keys = grid(seed=range(options.seeds), ratio=ROWS_PER_CLASS, dataset=DATASETS, route=ROUTES)
        measure_or_exit(options.file, keys, measure)
    print(format_table(read_results(options.file)))


if __name__ == "__main__":
    main()
