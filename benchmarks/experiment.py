"""An experiment: the records that it needs, how to measure one, and the tables that show them."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

from benchmarks import evidence
from benchmarks.evidence import Record, find_result, read_results
from fedkd.metrics.intervals import confidence_interval
from fedkd.results.formatting import DASH, format_interval, format_number


class RefusedTableError(Exception):
    """The stored records cannot be shown as one table."""


@dataclass(frozen=True)
class Experiment:
    """The records of one file in ``results/``.

    Attributes:
        name: The file's stem, and the argument of ``python -m benchmarks``.
        keys: The ``case``, the ``run`` and usually the ``seed`` of each record, in the order in
            which they are measured.
        measure: Takes a key's fields, and returns the record's others.
        tables: What fills each ``<!-- results:NAME -->`` in the pages.
        draw: Saves a figure of the results, if there is one.
    """

    name: str
    keys: Sequence[Record]
    measure: Callable[..., Record]
    tables: Mapping[str, Callable[[Results], str]]
    draw: Callable[[Results], None] | None = None

    @property
    def file(self) -> Path:
        """The stored records."""
        return evidence.RESULTS / f"{self.name}.json"

    def find(self, **key: Any) -> Record | None:
        """Return a record that this release has measured."""
        return find_result(self.file, key)

    def results(self) -> Results:
        """Read the stored records.

        Raises:
            RefusedTableError: If any is missing, since a mean would silently have fewer seeds.
        """
        records = read_results(self.file)
        for key in self.keys:
            if not any(key.items() <= record.items() for record in records):
                raise RefusedTableError(f"It lacks the record {key}.")
        return Results(records)


@dataclass
class Results:
    """Stored records, and those of them that a table has read."""

    records: Sequence[Record]
    used: list[Record] = field(default_factory=list)

    def of(self, case: str, run: str) -> list[Record]:
        """Return the records of one case and run, in the order of their seeds."""
        found = [r for r in self.records if (r["case"], r["run"]) == (case, run)]
        self.used += found
        return sorted(found, key=lambda record: record.get("seed", 0))


def caption(records: Sequence[Record], command: str) -> str:
    """Return the line under a table, which names its release, machine and command.

    Raises:
        RefusedTableError: If the records come from several releases.
    """
    releases = sorted({record["release"] for record in records})
    if len(releases) > 1:
        raise RefusedTableError(f"It would mix the releases {' and '.join(releases)}.")
    machines = " and on ".join(sorted({record["machine"] for record in records}))
    return f"<sub>Measured with fedkd {releases[0]} on {machines}. Command: `{command}`.</sub>"


class Row(NamedTuple):
    """One case, or the mean of several."""

    title: str
    cases: tuple[str, ...]
    metric: str = "accuracy"


class Column(NamedTuple):
    """One model of one run."""

    title: str
    run: str
    model: str = "student"

    def values(self, results: Results, row: Row) -> list[float]:
        """Return the row's metric in each seed, or nothing if the model lacks it in any case."""
        cases = [[r[self.model] for r in results.of(case, self.run)] for case in row.cases]
        if any(row.metric not in scores for seeds in cases for scores in seeds):
            return []
        return [fmean(scores[row.metric] for scores in seed) for seed in zip(*cases, strict=True)]


FEDKD = Column("fedkd", "fedkd")
FEDAVG = Column("FedAvg", "fedavg")
# The three scores of `baselines.alone.score_baselines`.
ALONE = Column("A site alone", "baselines", "alone")
MEAN_OF_SITES = Column("Mean of the sites' models", "baselines", "mean")
POOLED_ALONE = Column("Pooled", "baselines", "pooled")


def format_table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a Markdown table."""
    first, *others = (f"| {' | '.join(cells)} |" for cells in (header, *rows))
    return "\n".join([first, "|---" * len(header) + "|", *others])


def format_mean(values: Sequence[float]) -> str:
    """Format the mean over seeds."""
    return format_number(fmean(values)) if values else DASH


def format_mean_and_interval(values: Sequence[float]) -> str:
    """Format the mean over seeds, with its 95% interval."""
    return format_interval(replace(confidence_interval(list(values)), std=None))


def scores_table(
    rows: Iterable[Row],
    columns: Sequence[Column],
    results: Results,
    *,
    with_loss: bool = False,
    format_cell: Callable[[Sequence[float]], str] = format_mean,
) -> str:
    """Tabulate each row's metric, followed by its log loss if ``with_loss``."""

    def cell(row: Row, column: Column) -> str:
        shown = (row, row._replace(metric="nll")) if with_loss else (row,)
        return " / ".join(format_cell(column.values(results, each)) for each in shown)

    lines = [[row.title, *(cell(row, column) for column in columns)] for row in rows]
    return format_table(["", *(column.title for column in columns)], lines)
