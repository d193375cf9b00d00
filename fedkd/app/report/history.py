"""Read the scores after each round, which :mod:`fedkd.app.run.round_scorer` has recorded."""

from collections.abc import Iterable
from dataclasses import asdict
from typing import TYPE_CHECKING

from fedkd.app.report.metrics import Metric
from fedkd.callbacks import RoundMetrics
from fedkd.federation.progress import read_rounds
from fedkd.federation.run_directory import RunDirectory

if TYPE_CHECKING:
    import pandas as pd

HISTORY_LOG = "history"
# The fields of `RoundMetrics` that are also the columns of the table of algorithms.
SCORES = {
    "student_accuracy": Metric("Student", short_name="student"),
    "client_own_accuracy": Metric("Sites, own test data", short_name="sites own"),
    "client_pooled_accuracy": Metric("Sites, own data pooled", short_name="own pooled"),
    "client_all_accuracy": Metric("Sites, all test data", short_name="sites all"),
}
# The key of each of the clients' scores in the result of `mean_over_clients`.
CLIENT_SCORES = {
    "client_own_accuracy": "own_accuracy",
    "client_pooled_accuracy": "pooled_accuracy",
    "client_all_accuracy": "accuracy",
}


def read_history(folder: RunDirectory) -> list[RoundMetrics]:
    """Return one experiment's rounds so far. They lack scores if no scorer has followed it."""
    rounds = (RoundMetrics(**record) for record in folder.records(HISTORY_LOG))
    latest = {(metrics.name, metrics.round): metrics for metrics in rounds}
    return list(latest.values()) or read_rounds(folder)


def load_history(seeds: Iterable[RunDirectory]) -> list[RoundMetrics]:
    """Return the rounds of all experiments of these completed seeds."""
    folders = (folder for seed in seeds for folder in (seed, *seed.other_experiments()))
    return [metrics for folder in folders for metrics in read_history(folder)]


def history_frame(history: Iterable[RoundMetrics]) -> pd.DataFrame:
    """Convert rounds to a DataFrame, with NaN for what was not measured."""
    import pandas as pd  # noqa: PLC0415  # slow to import

    numbers = [*SCORES, "val_loss"]
    columns = ["name", "seed", "round", *numbers, "kept"]
    frame = pd.DataFrame([asdict(metrics) for metrics in history], columns=columns)
    return frame.astype(dict.fromkeys(numbers, float))
