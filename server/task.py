"""The interface between the run driver and a task (classification or topic modeling)."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol, TypeVar

from flwr.serverapp import Grid

from fedkd.protocol.release import fingerprint
from fedkd.report.results import SeedResult
from fedkd.run_folder import RunFolder
from fedkd.scenario.rounds import Rounds
from fedkd.scenario.tables import Scenario

from .requests import RequestDispatcher
from .store import PublicSet

Outcome = TypeVar("Outcome")


class RunContext:
    """The settings, public datasets and client connection of one seed."""

    def __init__(self, grid: Grid, scenario: Scenario, seed: int, folder: RunFolder) -> None:
        run, rounds = scenario.run, scenario.rounds
        self.scenario, self.seed, self.folder = scenario, seed, folder
        self.manifest = folder.read_manifest()
        self.parties = tuple(self.manifest.parties)
        self.label_id = fingerprint(self.manifest.labels)
        self.quorum = scenario.parties.quorum or scenario.parties.count
        # A single round always uses every client and the whole transfer set.
        self.rounds = rounds if rounds and rounds.count > 1 else Rounds(count=1)
        self.transfer = PublicSet("transfer", folder.public_texts("transfer"), run.block_rows)
        self.test = PublicSet("test", folder.public_texts("test"), run.block_rows)
        self.dispatcher = RequestDispatcher(grid, folder, run.retries, run.deadline, run.backoff)


@dataclass(frozen=True)
class Draw:
    """The clients sampled for one round, with its zero-based number, quorum and folder."""

    number: int
    parties: frozenset[str]
    quorum: int
    folder: RunFolder


class ServerTask(Protocol[Outcome]):
    """The task-specific steps of a run. ``Outcome`` is the task's record of one round."""

    def run_round(self, draw: Draw, history: Sequence[Outcome]) -> Outcome:
        """Collect predictions and distill one student per method, reusing any work on disk.

        Raises:
            QuorumError: If too few clients reply.
        """

    def score(self, outcome: Outcome) -> float:
        """Return the early-stopping metric of a round; higher is better."""

    def evaluate(self, history: Sequence[Outcome]) -> SeedResult:
        """Evaluate the last round's models. The driver adds the task-independent fields."""
