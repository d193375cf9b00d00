"""Consensus rounds: between rounds, independent teachers train on their ensemble's soft labels.

Each client's teacher predicts the *queries*, which are unlabeled samples that all parties have. The
aggregate of these predictions is the *consensus*. In the next round, each teacher trains on the
consensus (*digest*), then on its private data (*revisit*), and predicts again. The clients thus
learn from each other without receiving a model, which is also called co-distillation.

::

    one-shot distillation ─► [ consensus ─► digest and revisit ─► one-shot distillation ]
                                            (clients)

This is the protocol of FedMD (Li and Wang, 2019) and, with new queries in each round, of DS-FL
(Itahara et al., 2021). Each round's students start from those of the previous round.
"""

from collections.abc import Iterator, Sequence
from functools import partial

from pydantic import Field

from fedkd.algorithms import (
    Aggregate,
    Facts,
    Federation,
    Input,
    RepeatedDistillation,
    Step,
    Teacher,
    TeacherRounds,
    Values,
    codistillation_step,
    teacher_steps,
)
from fedkd.data.split.transfer import held_out_start
from fedkd.errors import Notice, ReleaseError

CODISTILL = "codistill"
CONSENSUS = "consensus"
_TOLERANCE = 0.01  # for the sum of float16 probabilities


def codistill(rows: range, teacher: Teacher, consensus: Values) -> dict[str, int]:
    """Client step: train the teacher on the consensus for ``rows``, and then on private data."""
    teacher.learn(teacher.queries[rows.start : rows.stop], consensus["probs"])
    return {"num_samples": len(rows)}


def _check_consensus(consensus: Values) -> None:
    probs = consensus["probs"]
    if (probs < 0).any() or (abs(probs.sum(axis=1) - 1) >= _TOLERANCE).any():
        raise ReleaseError("Each row of $key must be a probability distribution.", key="probs")


class ConsensusRounds(RepeatedDistillation):
    """Between rounds, the teachers learn their ensemble's soft labels, and then their data again.

    Example:
        >>> algorithm = ConsensusRounds(rounds=3, samples_per_round=10)
        >>> algorithm.checked_schedule(Facts(num_classes=3, num_queries=50)).num_queries
        30
    """

    student_source = "teachers"

    name: str = "consensus"
    samples_per_round: int | None = Field(
        None,
        ge=1,
        description="Number of new transfer samples queried in each round (DS-FL). By default, "
        "every round uses the whole transfer set.",
    )
    digest_epochs: int | None = Field(
        None,
        ge=1,
        description="Maximum teacher epochs on aggregated predictions per round (FedMD's digest). "
        "The default is 5, or as many as make a deep model's minimum of steps.",
    )
    revisit_epochs: int | None = Field(
        None,
        ge=0,
        description="Maximum epochs of training on private data per round (FedMD's revisit phase), "
        "with the same default as `digest_epochs`. With 0 and DP training, later rounds consume "
        "no additional privacy budget.",
    )

    @property
    def teacher_rounds(self) -> TeacherRounds:
        """The queries of each round, and the training between two rounds."""
        if self.rounds == 1:
            return TeacherRounds()
        return TeacherRounds(
            self.rounds, self.samples_per_round, self.digest_epochs, self.revisit_epochs
        )

    def schedule(self, facts: Facts) -> Iterator[Step]:
        """Repeat the teachers' steps, each time after the consensus of the last round."""
        for index in range(self.rounds):
            queries = self.teacher_rounds.queries(index, facts.num_queries)
            steps = list(teacher_steps(facts, index, queries))
            # Co-distillation comes after the training step, because a client that is sampled for
            # the first time has no teacher yet.
            if index:
                steps.insert(1, self._codistillation(facts, index))
            yield from steps

    def run(self, federation: Federation) -> None:
        """Distill new students in each round, until their score stops improving."""
        students = federation.students

        def run_round(history: Sequence[Aggregate]) -> Aggregate:
            clients = self._teach(federation, history[-1], len(history)) if history else None
            teachers = students.aggregate(federation.teachers.predict(clients))
            students.distill(teachers)
            return teachers

        self.run_rounds(federation, run_round, lambda _: students.score())

    def _teach(self, federation: Federation, last: Aggregate, index: int) -> list[str]:
        """Train the teachers on the last consensus, and return the clients that can predict.

        A client that declines co-distillation still predicts, with its unchanged teacher.
        """
        size = len(self._consensus_rows(federation.facts, index))
        probs = last.soft_labels()[:size].astype("float16")
        # Store the consensus, because a client refuses a second value for the same round. A run
        # that resumes on another machine could otherwise compute slightly different numbers.
        consensus = federation.once(f"{CONSENSUS} {index}", {"probs": probs}.copy)
        federation.send(CONSENSUS, index, consensus)
        accepted = federation.teachers.train()
        willing = sorted(client for client, steps in accepted.items() if CODISTILL in steps)
        declining = sorted(set(accepted) - set(willing))
        for client in declining:
            text = (
                f"{client} declined to train on the consensus, which needs 'codistillation' in its "
                "`allow` list and a single, locally trained network."
            )
            federation.report(Notice(text, code="consensus_refused", clients=[client]))
        return sorted([*declining, *federation.sum(CODISTILL, index, willing).clients])

    def _codistillation(self, facts: Facts, index: int) -> Step:
        rows = self._consensus_rows(facts, index)
        shapes = {"probs": (len(rows), facts.num_classes)}
        labels = Input(CONSENSUS, index, shapes, dtype="float16", check=_check_consensus)
        return codistillation_step(CODISTILL, index, partial(codistill, rows), consensus=labels)

    def _consensus_rows(self, facts: Facts, index: int) -> range:
        """Return the queries whose soft labels teachers learn at the start of a round.

        These are the previous round's queries. Without a test set, the last original queries
        evaluate the students, so the range ends before them.
        """
        rows = self.teacher_rounds.queries(index - 1, facts.num_queries)
        if facts.has_test_set:
            return rows
        return rows[: held_out_start(len(rows) - facts.num_augmented)]
