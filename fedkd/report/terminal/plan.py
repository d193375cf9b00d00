"""The plan of a scenario, whichever family it is of, and its text for the terminal."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from textwrap import fill

from rich.cells import cell_len

from fedkd.report.formatting import format_bytes, pad, sanitize, shorten
from fedkd.scenario.config import Scenario
from fedkd.scenario.rounds import RoundsConfig

MAX_CLASSES = 20
WIDTH = 80
_INDENT = 13
MAX_NAME_LENGTH = 32  # two fit beside each other
PlanItem = tuple[str, str]


@dataclass(frozen=True)
class PlannedClient:
    """One simulated client of the first seed.

    Attributes:
        name: as it stands in results.
        teacher: the kind of its model, in words.
        num_samples: private rows that the teacher is trained on.
        num_test: private rows that only measure it.
        label_counts: private rows of each label, in the order of ``Plan.labels``.
        sent_bytes: most that its answers take on the wire.
    """

    name: str
    teacher: str
    num_samples: int
    num_test: int
    label_counts: tuple[int, ...]
    sent_bytes: int


@dataclass(frozen=True)
class Plan:
    """What a scenario would do, in figures; ``print(plan)`` shows it as ``fedkd check`` does.

    Attributes:
        scenario: what was planned.
        class_names: names of the labels.
        num_transfer: public, unlabeled rows that the teachers are asked about.
        num_test: rows that measure the student.
        clients: who would hold what; empty where real clients hold rows of their own.
        data: subject and sentence: where clients run, and on which data.
        releases: subject and sentence: what leaves a client, and what is guaranteed of it.
        students: name of each student in results, and what it learns from.
        warnings: what looks odd, or would be left out.
    """

    scenario: Scenario
    class_names: tuple[str, ...]
    num_transfer: int
    num_test: int
    clients: tuple[PlannedClient, ...]
    data: tuple[PlanItem, ...]
    releases: tuple[PlanItem, ...]
    students: tuple[PlanItem, ...]
    warnings: tuple[str, ...]

    def __str__(self) -> str:
        return format_plan(self)


def describe_client_sampling(rounds: RoundsConfig, num_clients: int) -> str:
    """Return in words who takes part in each round."""
    drawn = rounds.num_sampled(num_clients)
    return "all clients" if drawn == num_clients else f"{drawn} of {num_clients} clients"


def format_plan(plan: Plan, width: int | None = None) -> str:
    """Return a plan as text, its tables never wider than 80 columns.

    Args:
        plan: of either family.
        width: columns at which sentences are broken. None leaves each on one line, to be searched.
    """
    scenario = plan.scenario
    seeds = ", ".join(str(seed) for seed in scenario.seeds)
    before = [
        ("scenario", f"{scenario.name}, seeds {seeds}, configuration {scenario.config_hash}"),
        ("results", str(scenario.folder())),
        *plan.data,
    ]
    after = [
        *plan.releases,
        *(("student", f"{name}: {source}") for name, source in plan.students),
        *(("warning", text) for text in plan.warnings),
    ]
    return "\n".join([*_lines(before, width), *_client_tables(plan), *_lines(after, width)])


def _lines(facts: Sequence[PlanItem], width: int | None) -> list[str]:
    lines = [f"{subject:<{_INDENT}}{sanitize(sentence)}" for subject, sentence in facts]
    if width is None:
        return lines
    return [fill(line, width, subsequent_indent=" " * _INDENT) for line in lines]


def _client_tables(plan: Plan) -> Iterator[str]:
    """Yield the clients' table, in several parts where its columns need more room."""
    if not plan.clients:
        return
    columns = [
        ["client", *(shorten(sanitize(client.name), MAX_NAME_LENGTH) for client in plan.clients)],
        ["teacher", *(client.teacher for client in plan.clients)],
        ["rows", *(str(client.num_samples) for client in plan.clients)],
        ["test", *(str(client.num_test) for client in plan.clients)],
        ["sends", *(format_bytes(client.sent_bytes) for client in plan.clients)],
    ]
    if len(plan.class_names) <= MAX_CLASSES:
        counts = zip(*(client.label_counts for client in plan.clients), strict=True)
        names = [shorten(sanitize(label), MAX_NAME_LENGTH) for label in plan.class_names]
        columns += [[name, *map(str, row)] for name, row in zip(names, counts, strict=True)]
    else:
        present = (sum(count > 0 for count in client.label_counts) for client in plan.clients)
        columns.append(["labels", *(f"{count} of {len(plan.class_names)}" for count in present)])
    yield ""
    clients, *others = columns
    part = [clients]
    for column in others:
        if len(part) > 1 and _width([*part, column]) > WIDTH:
            yield f"{_table(part)}\n"
            part = [clients]
        part.append(column)
    yield f"{_table(part)}\n"


def _table(columns: Sequence[Sequence[str]]) -> str:
    names, *figures = columns
    padded = [_pad_column(names), *(_pad_column(column, right=True) for column in figures)]
    return "\n".join("  ".join(line) for line in zip(*padded, strict=True))


def _pad_column(cells: Sequence[str], *, right: bool = False) -> list[str]:
    width = _widest(cells)
    return [pad(cell, width, right=right) for cell in cells]


def _width(columns: Sequence[Sequence[str]]) -> int:
    return sum(map(_widest, columns)) + 2 * (len(columns) - 1)


def _widest(cells: Sequence[str]) -> int:
    return max(map(cell_len, cells))
