"""The table that compares algorithms, in which each column means the same in every row."""

from __future__ import annotations

import math
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Any

import numpy as np

from fedkd.app.report.epsilon import PrivacyCosts
from fedkd.app.report.history import SCORES
from fedkd.app.report.metrics import MetricStats, aggregate_seeds
from fedkd.app.report.summary import (
    CLIENT_MODELS,
    LOCAL_BASELINE,
    OWN_ACCURACY,
    SHARED_BASELINES,
    metrics_to_dict,
)
from fedkd.app.report.terminal.table import WIDTH, format_table, print_notes
from fedkd.results.formatting import DASH, format_bytes, format_epsilon, format_interval
from fedkd.results.seed_result import CLIENTS_PREFIX, SeedResult

LEGEND = (
    "Test accuracy of the shared model (student), and mean accuracy of the clients’ models on "
    "their own and on all test data. A dash means that there is no such model. Upload and "
    "download leave out the messages that only evaluate models."
)
HEADER = (
    "Name",
    *(metric.title for metric in SCORES.values()),
    "Rounds",
    "Upload",
    "Download",
    "ε",
)
_COSTS = ("rounds", "upload", "download")


@dataclass(frozen=True)
class TableRow:
    """An algorithm or a baseline.

    Attributes:
        name: The name of the row.
        scores: Each of ``SCORES`` over the seeds. It has no values if there is no such model.
        cost: The mean number of rounds, and of bytes that all clients sent and received, if known.
        epsilon: The privacy cost of what the clients sent, which is infinite without DP.
    """

    name: str
    scores: Mapping[str, MetricStats]
    cost: Sequence[float]
    epsilon: float

    def cells(self) -> list[str]:
        """Format the row for the columns of ``HEADER``."""
        cost = [DASH] * len(_COSTS)
        if self.cost:
            cost = [f"{round(self.cost[0], 1):g}", *map(format_bytes, self.cost[1:])]
        scores = (format_interval(stats.interval) for stats in self.scores.values())
        return [self.name, *scores, *cost, format_epsilon(self.epsilon)]

    def means(self) -> dict[str, float]:
        """Return the row of a DataFrame, which has NaN in place of a dash."""
        scores = {n: s.interval.mean if s.interval else math.nan for n, s in self.scores.items()}
        cost = zip(_COSTS, self.cost or [math.nan] * len(_COSTS), strict=True)
        return {**scores, **dict(cost), "epsilon": self.epsilon}


def compares_algorithms(results: Sequence[SeedResult]) -> bool:
    """Return whether a run's main result is this table, and not just the metrics of students."""
    first = results[0]
    if first.num_held_out:  # Nothing has an accuracy.
        return False
    has_client_models = any(name.startswith(CLIENTS_PREFIX) for name in first.other_models)
    return has_client_models or len(first.listed_algorithms) > 1 or not first.has_student


def build_table(results: Sequence[SeedResult]) -> list[TableRow]:
    """Return the rows of local training, of each algorithm, and of the other baselines."""
    first = results[0]
    privacy = PrivacyCosts(results)
    rows = []
    for name in (LOCAL_BASELINE, *first.row_names, CLIENT_MODELS, *SHARED_BASELINES):
        if name not in first.row_names and "accuracy" not in first.baselines.get(name, {}):
            continue
        columns = zip(*(_scores(result, name) for result in results), strict=True)
        scores = dict(zip(SCORES, map(aggregate_seeds, columns), strict=True))
        costs = [_cost(result, name) for result in results]
        cost = np.mean(costs, axis=0).tolist() if all(costs) else []
        rows.append(TableRow(name, scores, cost, privacy.epsilon(name)))
    return rows


def _scores(result: SeedResult, name: str) -> tuple[float | None, ...]:
    """Return one seed's values of ``SCORES``."""
    models = {**result.methods, **result.other_models}
    is_per_client = name in (LOCAL_BASELINE, CLIENT_MODELS)
    shared = {} if is_per_client else models.get(name, {})
    clients = models.get(name if is_per_client else CLIENTS_PREFIX + name, {})
    return shared.get("accuracy"), clients.get(OWN_ACCURACY), clients.get("accuracy")


def _cost(result: SeedResult, name: str) -> tuple[int, ...]:
    if name in result.row_names:
        return result.student_cost(name)
    if name == LOCAL_BASELINE:
        return 0, 0, 0
    rounds = result.baselines.get(name, {}).get("rounds")  # of weight averaging
    return (len(rounds), rounds[-1]["up"], rounds[-1]["down"]) if rounds else ()


def table_to_dict(rows: Sequence[TableRow]) -> dict[str, Any]:
    """Convert the table to JSON values, with None for a dash or an infinite ε."""
    content = {}
    for row in rows:
        finite = {key: x if math.isfinite(x) else None for key, x in row.means().items()}
        content[row.name] = finite | metrics_to_dict(row.scores)
    return content


def print_comparison(groups: Mapping[str, Sequence[TableRow]]) -> None:
    """Print one table, with as many costs as fit in 80 columns, and any title above each group."""
    header = ["", *(metric.short_name for metric in SCORES.values()), *_COSTS, "ε"]
    cells = [row.cells() for rows in groups.values() for row in rows]
    for cost in ("download", "rounds", "upload"):
        if max(map(len, format_table(header, cells, sys.maxsize).splitlines())) > WIDTH:
            position = header.index(cost)
            for line in (header, *cells):
                del line[position]
    # With very long names, the last columns continue in a second block.
    for block in format_table(header, cells).split("\n\n"):
        lines = iter(block.splitlines())
        print(next(lines))
        for title, rows in groups.items():
            if title:
                print_notes("", title)
            print(*islice(lines, len(rows)), sep="\n")
        print()
    print_notes(LEGEND)
