"""Consensus rounds: between rounds, independent teachers train on their ensemble's soft labels.

::

    one-shot distillation ─► [ consensus ─► digest and revisit ─► one-shot distillation ]
                                            (clients)

This is the protocol of FedMD (Li and Wang, 2019) and, with new queries in each round, of DS-FL
(Itahara et al., 2021). Each round's students start from those of the last.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from functools import partial

from pydantic import Field

from fedkd.algorithms._rounds import MultiRound, run_rounds
from fedkd.algorithms.one_shot import TRAIN, IndependentTeachers, OneShot, TeacherRequests
from fedkd.data.transfer import held_out_start
from fedkd.errors import Notice, ReleaseError
from fedkd.federation.algorithm import Federation
from fedkd.federation.protocol.client_config import Facts
from fedkd.federation.releases.replies import CodistillationMetrics
from fedkd.federation.releases.steps import Scalars, Values
from fedkd.federation.schedule import Input, Step
from fedkd.federation.teachers import Distilled, Teacher

CODISTILL = "codistill"
CONSENSUS = "consensus"
_TOLERANCE = 0.01  # for the sum of float16 probabilities


def codistill(rows: range, teacher: Teacher, consensus: Values) -> dict[str, int]:
    """Client step: train the teacher on the soft labels of these queries."""
    teacher.learn(teacher.queries[rows.start : rows.stop], consensus["probs"])
    return {"num_samples": len(rows)}


def _check_consensus(consensus: Values) -> None:
    probs = consensus["probs"]
    if (probs < 0).any() or (abs(probs.sum(axis=1) - 1) >= _TOLERANCE).any():
        raise ReleaseError("Each row of $key must be a probability distribution.", key="probs")


class ConsensusRounds(OneShot, MultiRound):
    """The algorithm of ``rounds.protocol = "consensus"``.

    Example:
        >>> rounds = {"count": 3, "samples_per_round": 10}
        >>> ConsensusRounds(rounds=rounds).checked_schedule(Facts(3, 50)).num_queries
        30
    """

    depends_on_method = True

    name: str = "consensus"
    teachers: TeacherRequests = Field(TeacherRequests(), description="What teachers send.")
    has_test_set: bool = Field(
        True, description="If not, some queries evaluate the students, and get no consensus."
    )

    def schedule(self, facts: Facts) -> Iterator[Step]:
        """Repeat the teachers' steps, each time after the consensus of the last round."""
        for index in range(self.rounds.count):
            train, *predict = self.teachers.steps(facts, index, self._queries(facts, index))
            yield train  # for a client that is sampled for the first time
            if index:
                rows = self._consensus_rows(facts, index)
                shapes = {"probs": (len(rows), facts.num_classes)}
                labels = Input(CONSENSUS, index, shapes, dtype="float16", check=_check_consensus)
                yield Step(
                    CODISTILL,
                    index,
                    partial(codistill, rows),
                    Scalars(CodistillationMetrics),
                    reveals=CodistillationMetrics.reveals,
                    inputs={"consensus": labels},
                    required=False,
                    on_teacher=True,
                    keeps_state=True,
                    trains=True,
                    epochs=self.rounds.epochs_per_round,
                    consent=("codistillation",),
                )
            yield from predict

    def run(self, federation: Federation) -> None:
        """Distill new students in each round, until their score stops improving."""
        run_round = partial(self._run_round, federation)
        run_rounds(federation, self.rounds, run_round, lambda distilled: distilled.score())

    def _run_round(self, federation: Federation, history: Sequence[Distilled]) -> Distilled:
        index = len(history)
        if history:
            size = len(self._consensus_rows(federation.facts, index))
            probs = history[-1].soft_labels()[:size].astype("float16")
            # A run may resume on a machine that rounds differently, and clients pin the consensus.
            consensus = federation.once(f"{CONSENSUS} {index}", {"probs": probs}.copy)
            federation.send(CONSENSUS, index, consensus)
        trained = {client for distilled in history for client in distilled.clients}
        teachers = _CodistilledTeachers(self.teachers, federation, index, trained)
        return federation.students.distill(teachers, rows=self._queries(federation.facts, index))

    def _queries(self, facts: Facts, index: int) -> range:
        return range(*self.rounds.get_row_range(index, facts.num_queries))

    def _consensus_rows(self, facts: Facts, index: int) -> range:
        """Return the queries whose soft labels teachers learn at the start of a round."""
        rows = self._queries(facts, index - 1)
        if self.has_test_set:
            return rows
        return rows[: held_out_start(len(rows) - facts.num_augmented)]


@dataclass(frozen=True)
class _CodistilledTeachers(IndependentTeachers):
    """The teachers of one round, of which those in ``trained`` have predicted before."""

    trained: Collection[str] = ()

    def train(self) -> Collection[str]:
        """Train new teachers, and then all on the consensus. Those that decline still predict."""
        federation = self.federation
        present = federation.present()
        new = [client for client in present if client not in self.trained]
        ready = [client for client in present if client in self.trained]
        ready = sorted([*ready, *federation.sum(TRAIN, self.index, new).clients])
        if not self.index:
            return ready
        declining = [client for client in ready if CODISTILL not in present[client].steps]
        for client in declining:
            text = (
                f"{client} declined to train on the consensus, which needs 'codistillation' in its "
                "`allow` list and a single, locally trained network."
            )
            federation.report(Notice(text, code="consensus_refused", clients=[client]))
        willing = [client for client in ready if client not in declining]
        return sorted([*declining, *federation.sum(CODISTILL, self.index, willing).clients])
