"""The table that compares algorithms, in which each column means the same in every row."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Any

import numpy as np

from fedkd.app.report.epsilon import PrivacyCosts
from fedkd.app.report.history import CLIENT_SCORES, SCORES
from fedkd.app.report.metrics import MetricStats, aggregate_seeds
from fedkd.app.report.summary import (
    CLIENT_MODELS,
    LOCAL_BASELINE,
    SHARED_BASELINES,
    describe_model,
    metrics_to_dict,
)
from fedkd.app.report.terminal.table import format_field, format_table
from fedkd.results.formatting import (
    DASH,
    drop_empty_columns,
    format_bytes,
    format_epsilon,
    format_interval,
    format_model,
    select_notes,
)
from fedkd.results.seed_result import CLIENTS_PREFIX, SeedResult

_COSTS = ("rounds", "client_steps", "server_steps", "upload", "download")
_COST_TITLES = [name.replace("_", " ") for name in _COSTS]
HEADER = (
    "Name",
    *(metric.title for metric in SCORES.values()),
    *map(str.capitalize, _COST_TITLES),
    "ε",
)
_SCORE_NOTES = {
    "student_accuracy": "the shared model’s test accuracy",
    "client_own_accuracy": "the mean accuracy of the sites’ models on their own test data",
    "client_pooled_accuracy": "their accuracy with all those samples pooled",
    "client_all_accuracy": "their mean accuracy on all test data",
}
_STEPS_NOTE = "Steps are gradient steps, and those of the sites are summed."
_BYTES_NOTE = (
    "Bytes are summed over the sites, and leave out evaluation. Downloads include any transfer "
    "set or its generator."
)
# The explanation of each column, by its title in the report and in the terminal.
COLUMN_NOTES = {
    **{
        title: f"“{title}” is {note}."
        for name, note in _SCORE_NOTES.items()
        for title in (SCORES[name].title, SCORES[name].short_name)
    },
    **dict.fromkeys(("site steps", "server steps", "Site steps", "Server steps"), _STEPS_NOTE),
    **dict.fromkeys(("upload", "download", "Upload", "Download"), _BYTES_NOTE),
    "ε": "ε covers what the sites sent, and not the models that they keep. ∞ is without DP.",
}
_NO_COMMUNICATION = (math.nan,) * 3


@dataclass(frozen=True)
class TableRow:
    """An algorithm or a baseline.

    Attributes:
        name: The name of the row.
        scores: Each of ``SCORES`` over the seeds. It has no values if there is no such model.
        cost: The mean of each of the costs over the seeds, or NaN if it is unknown or undefined:
            the rounds, the gradient steps of the clients and the server, and the bytes that all
            clients sent and received.
        epsilon: The privacy cost of what the clients sent, which is infinite without DP.
        note: What a reader must know about the model behind the name, if anything.
    """

    name: str
    scores: Mapping[str, MetricStats]
    cost: Sequence[float]
    epsilon: float
    note: str = ""

    def cells(self) -> list[str]:
        """Format the row for the columns of ``HEADER``."""
        label = format_model(self.name, self.note)
        scores = (format_interval(stats.interval) for stats in self.scores.values())
        rounds, *steps, upload, download = self.cost
        costs = (
            DASH if math.isnan(rounds) else f"{round(rounds, 1):g}",
            *("unknown" if math.isnan(count) else f"{count:,.0f}" for count in steps),
            *(DASH if math.isnan(size) else format_bytes(size) for size in (upload, download)),
        )
        return [label, *scores, *costs, format_epsilon(self.epsilon)]

    def means(self) -> dict[str, float]:
        """Return the mean scores and costs, with NaN where a cell has no number."""
        scores = {n: s.interval.mean if s.interval else math.nan for n, s in self.scores.items()}
        return {**scores, **dict(zip(_COSTS, self.cost, strict=True)), "epsilon": self.epsilon}

    def to_record(self) -> dict[str, float | str]:
        """Return the row of a DataFrame: the means, any standard deviations and any note."""
        record: dict[str, float | str] = {**self.means()}
        for name, stats in self.scores.items():
            if len(stats.values) > 1:
                std = stats.interval.std if stats.interval else None
                record[f"{name}_std"] = math.nan if std is None else std
        return record | {"note": self.note} if self.note else record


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
        cost = np.mean([_cost(result, name) for result in results], axis=0).tolist()
        note = describe_model(results, name)
        rows.append(TableRow(name, scores, cost, privacy.epsilon(name), note))
    return rows


def _scores(result: SeedResult, name: str) -> tuple[float | None, ...]:
    """Return one seed's values of ``SCORES``."""
    models = {**result.methods, **result.other_models}
    is_per_client = name in (LOCAL_BASELINE, CLIENT_MODELS)
    shared = {} if is_per_client else models.get(name, {})
    clients = models.get(name if is_per_client else CLIENTS_PREFIX + name, {})
    return shared.get("accuracy"), *map(clients.get, CLIENT_SCORES.values())


def _cost(result: SeedResult, name: str) -> tuple[float, ...]:
    """Return one seed's values of ``_COSTS``."""
    rounds, upload, download = _communication(result, name)
    return rounds, *result.gradient_steps(name), upload, download


def _communication(result: SeedResult, name: str) -> tuple[float, ...]:
    if name in result.row_names:
        return result.student_cost(name)
    if name == LOCAL_BASELINE:
        return 0, 0, 0
    rounds = result.baselines.get(name, {}).get("rounds")  # of weight averaging
    return (len(rounds), rounds[-1]["up"], rounds[-1]["down"]) if rounds else _NO_COMMUNICATION


def table_to_dict(rows: Sequence[TableRow]) -> dict[str, Any]:
    """Convert the table to JSON values, with None for a dash or an infinite ε."""
    content = {}
    for row in rows:
        finite = {key: x if math.isfinite(x) else None for key, x in row.means().items()}
        content[row.name] = finite | metrics_to_dict(row.scores) | {"note": row.note}
    return content


def format_comparison(groups: Mapping[str, Sequence[TableRow]]) -> str:
    """Format the scores and then the costs, in 80 columns, with any title above each group."""
    cells = [row.cells() for rows in groups.values() for row in rows]
    first_cost = 1 + len(SCORES)
    header = ["", *(metric.short_name for metric in SCORES.values()), *_COST_TITLES, "ε"]
    scores = format_table(header[:first_cost], [line[:first_cost] for line in cells])
    costs = format_table(
        ["", *header[first_cost:]], [[line[0], *line[first_cost:]] for line in cells]
    )
    output = []
    # With long names, the last columns of either table continue in another block.
    for block in filter(None, f"{scores}\n\n{costs}".split("\n\n")):
        lines = iter(block.splitlines())
        output.append(next(lines))
        for title, rows in groups.items():
            if title:
                output += ["", format_field("", title)]
            output += islice(lines, len(rows))
        output.append("")
    shown, _ = drop_empty_columns(header, cells)
    return "\n".join([*output, format_field("", select_notes(COLUMN_NOTES, shown))])
