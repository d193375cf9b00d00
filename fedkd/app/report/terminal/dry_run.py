"""The dry run of a scenario, as printed by ``fedkd check``."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from textwrap import fill

import numpy as np

from fedkd.app.report.terminal.table import format_table
from fedkd.app.scenario.config import AnyScenario
from fedkd.data.samples import format_truncated
from fedkd.data.split.federated_data import ClientDataset
from fedkd.federation.algorithm import Algorithm
from fedkd.federation.multi_round import count_sampled
from fedkd.federation.plan import Choice
from fedkd.federation.privacy.allow_list import DEFAULTS
from fedkd.federation.privacy.description import describe_disclosure
from fedkd.results.formatting import format_bytes, shorten
from fedkd.results.seed_warnings import one_per_code
from fedkd.text import sanitize
from fedkd.transport.ground_cost import LabelSpace

MAX_CLASSES = 20
_INDENT = 13
MAX_NAME_LENGTH = 32  # A client name and a class name must fit on one line.
PlanItem = tuple[str, str]


@dataclass(frozen=True)
class PlannedClient:
    """Dry-run summary of one simulated client, based on the first seed's data partition.

    Attributes:
        teacher: Description of the client's teacher model.
        num_samples: Number of private training samples.
        num_test: Number of private test samples.
        label_counts: Training samples per class, in the order of ``DryRun.class_names``.
        sent_bytes: Upper bound on the size of the predictions that the client sends.
    """

    name: str
    teacher: str
    num_samples: int
    num_test: int
    label_counts: tuple[int, ...]
    sent_bytes: int

    @classmethod
    def of(
        cls, client: ClientDataset, num_classes: int, *, teacher: str, sent_bytes: int
    ) -> PlannedClient:
        """Summarize a simulated client's data.

        Args:
            client: The client's training and test sets.
            num_classes: Number of classes in the federation.
            teacher: Description of the client's teacher model.
            sent_bytes: Upper bound on the size of its predictions.
        """
        counts = np.bincount(client.train.label, minlength=num_classes)
        return cls(
            name=client.name,
            teacher=teacher,
            num_samples=len(client.train),
            num_test=len(client.test),
            label_counts=tuple(counts.tolist()),
            sent_bytes=sent_bytes,
        )


@dataclass(frozen=True)
class DryRun:
    """A dry run of a scenario on its data. Printing it gives the output of ``fedkd check``.

    Attributes:
        num_transfer: Number of unlabeled public samples, before augmentation.
        num_test: Number of test samples for evaluating the student.
        clients: The simulated clients. Empty if deployed clients bring their own data.
        data: (heading, description) pairs on the backend and the data.
        releases: (heading, description) pairs on the clients' releases and privacy guarantees.
        students: The name of each student with what it learns from and the settings asked for.
        warnings: Likely problems with the scenario or its data.
        notes: Facts about the data, and what fedkd does about them. They need no action.
        others: The experiments of the methods that cannot share the first one's run.
    """

    scenario: AnyScenario
    class_names: tuple[str, ...]
    num_transfer: int
    num_test: int
    clients: tuple[PlannedClient, ...]
    data: tuple[PlanItem, ...]
    releases: tuple[PlanItem, ...]
    students: tuple[PlanItem, ...]
    warnings: tuple[str, ...]
    notes: tuple[str, ...] = ()
    others: tuple[DryRun, ...] = ()

    @property
    def choices(self) -> tuple[Choice, ...]:
        """The automatic choices of the scenario's plan, with their reasons."""
        return tuple(self.scenario.plan.choices)

    @property
    def num_disclosed(self) -> int:
        """Number of training samples that the run would make public as the transfer set."""
        return self.num_transfer if self.scenario.plan.data.discloses_samples else 0

    def __repr__(self) -> str:
        return format_plan(self)


def describe_client_sampling(algorithm: Algorithm, num_clients: int) -> str:
    """Describe the number of clients sampled per round, such as "3 of 10 clients"."""
    sampled = count_sampled(algorithm, num_clients)
    return "all clients" if sampled == num_clients else f"{sampled} of {num_clients} clients"


def format_plan(plan: DryRun, width: int | None = None) -> str:
    """Format a plan, wrapping sentences at ``width`` if given. Tables always fit 80 columns."""
    scenario = plan.scenario
    seeds = ", ".join(str(seed) for seed in scenario.seeds)
    before = [
        ("scenario", f"{scenario.name}, {'seeds' if len(scenario.seeds) > 1 else 'seed'} {seeds}"),
        ("results", str(scenario.folder())),
        *(("" if index else "chosen", str(choice)) for index, choice in enumerate(plan.choices)),
        *plan.data,
    ]
    disclosed = [("disclosed", describe_disclosure(plan.num_disclosed))]
    allow = scenario.plan.privacy.allow
    after = [
        *([("allowed", ", ".join(allow) or "nothing")] if allow != (DEFAULTS,) else ()),
        *_shown_releases(plan),
        *(disclosed if plan.num_disclosed else ()),
        *(("student", f"{name}: {source}") for name, source in plan.students),
        *(item for other in plan.others for item in _describe_experiment(other, plan)),
        *(("note", text) for text in one_per_code(plan.notes)),
        *(("warning", text) for text in one_per_code(plan.warnings)),
    ]
    return "\n".join([*_lines(before, width), *_client_tables(plan), *_lines(after, width)])


def _shown_releases(plan: DryRun) -> list[PlanItem]:
    """Bring the items with the same heading together. Limits only matter if clients can set any."""
    privacy = plan.scenario.plan.privacy
    has_limits = plan.scenario.plan.is_job or privacy.max_queries or privacy.max_bytes
    groups: dict[str, list[PlanItem]] = {}
    heading = ""
    for title, text in plan.releases:
        heading = title or heading  # An item without a title continues the one before it.
        if heading != "limits" or has_limits:
            groups.setdefault(heading, []).append((title, text))
    return [item for group in groups.values() for item in group]


def _describe_experiment(plan: DryRun, first: DryRun) -> Iterator[PlanItem]:
    """Describe a further experiment by what distinguishes it from the first."""
    names = ", ".join(name for name, _ in plan.students) or plan.scenario.plan.algorithm.key
    algorithm = plan.scenario.plan.algorithm.name
    kind = "job" if plan.scenario.plan.is_job else "run"
    cost = "its own releases and privacy cost"
    yield "experiment", f"{names}: a separate {kind} of the algorithm {algorithm!r}, with {cost}"
    yield from (("chosen", str(choice)) for choice in plan.choices if choice not in first.choices)
    yield from (item for item in _shown_releases(plan) if item not in first.releases)
    yield from (("student", f"{name}: {source}") for name, source in plan.students)


def _lines(items: Sequence[PlanItem], width: int | None) -> list[str]:
    lines = [f"{heading:<{_INDENT}}{sanitize(sentence)}" for heading, sentence in items]
    if width is None:
        return lines
    return [fill(line, width, subsequent_indent=" " * _INDENT) for line in lines]


def _client_tables(plan: DryRun) -> Iterator[str]:
    """Yield the client table, split into several tables if it is too wide."""
    if not plan.clients:
        return
    columns = [
        ["client", *(shorten(sanitize(client.name), MAX_NAME_LENGTH) for client in plan.clients)],
        ["teacher", *(sanitize(client.teacher) for client in plan.clients)],
    ]
    # The data of pretrained teachers and of deployed clients is unknown, not empty.
    if any(client.num_samples or client.num_test for client in plan.clients):
        columns.append(["train", *(str(client.num_samples) for client in plan.clients)])
        columns.append(["test", *(str(client.num_test) for client in plan.clients)])
    columns.append(["sends", *(format_bytes(client.sent_bytes) for client in plan.clients)])
    has_labels = any(any(client.label_counts) for client in plan.clients)
    num_classes = len(plan.class_names) if has_labels else 0
    if 1 < num_classes <= MAX_CLASSES:  # Unlabeled documents have one placeholder class.
        counts = zip(*(client.label_counts for client in plan.clients), strict=True)
        names = [shorten(sanitize(label), MAX_NAME_LENGTH) for label in plan.class_names]
        columns += [[name, *map(str, row)] for name, row in zip(names, counts, strict=True)]
    elif num_classes > MAX_CLASSES:
        present = (sum(count > 0 for count in client.label_counts) for client in plan.clients)
        columns.append(["classes", *(f"{count} of {num_classes}" for count in present)])
    header, *rows = zip(*columns, strict=True)
    yield f"\n{format_table(header, rows)}\n"


def describe_labels(space: LabelSpace, *, with_cost: bool) -> str:
    """Format the class names with their coordinates, in index order, and optionally the cost."""
    positions: Sequence[str] = [""] * len(space.names)
    if space.geometry == "matrix":
        positions = [f" (row {row})" for row in range(1, len(space.names) + 1)]
    elif space.coordinates is not None and space.geometry != "embedding":
        rows = space.coordinates.tolist()
        positions = [f" ({', '.join(f'{value:g}' for value in row)})" for row in rows]
    names = ", ".join(f"{name}{at}" for name, at in zip(space.names, positions, strict=True))
    if len(space.names) > MAX_CLASSES and not any(positions):
        names = f"{len(space.names)} classes ({format_truncated(space.names)})"
    if not with_cost:
        return names
    hint = " (all errors cost the same, so KNOT acts like KD)" if space.geometry == "onehot" else ""
    return f"{names}; ground cost {space.geometry}{hint}"
