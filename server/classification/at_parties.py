"""The finished student at the parties: how good it is on test rows that only they have."""

from __future__ import annotations

import base64
import hashlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from flwr.app import RecordDict

from fedkd.errors import QuorumError, rejected
from fedkd.models.model_card import WEIGHTS
from fedkd.models.received import structure_digest
from fedkd.protocol.messages import Figures, Scalar, metrics_figures

from ..protocol import collect_replies, describe_parties
from ..requests import Request, RequestDispatcher
from .protocol import own_measures

MOST_BYTES = 2**28  # in messages to all parties at once
LARGEST_BLOCK = 2**23


@dataclass(frozen=True)
class StudentAtParties:
    """What parties tell of the finished student.

    Attributes:
        told: its figures on their own test rows, by party; ``rows`` is 0 where there are none.
        kept: parties that have measured it and keep the figures.
        absent: parties that took no student.
    """

    told: Mapping[str, Figures]
    kept: tuple[str, ...]
    absent: tuple[str, ...]


def measure_at_parties(
    dispatcher: RequestDispatcher,
    student: Path,
    parties: Sequence[str],
    label_id: str,
    *,
    tells: bool,
) -> StudentAtParties:
    """Send a student to the parties, and ask what they found. None of them can end the run by this.

    Args:
        dispatcher: sends the requests.
        student: folder of the student.
        parties: names of all that take part.
        label_id: fingerprint of the label list.
        tells: whether parties may be asked for figures of their own.
    """
    if not dispatcher.nodes:  # the run was stopped, and nobody was asked anything since
        try:
            describe_parties(dispatcher, parties, 1, label_id)
        except QuorumError as error:
            dispatcher.folder.warn(f"no party measures the student: {error}")
    known = [party for party in parties if party in dispatcher.nodes]
    measured = _send_student(dispatcher, student, known)
    requests = [Request(party, "evaluate.student", f"student/{party}") for party in measured]
    told = collect_replies(
        dispatcher, requests if tells else [], own_measures, "figures of the student"
    )
    return StudentAtParties(
        told,
        tuple(party for party in measured if party not in told),
        tuple(party for party in parties if party not in measured),
    )


def student_blocks(student: Path, size: int) -> Iterator[dict[str, Scalar]]:
    """Yield a saved student's weights in blocks, as the fields of requests.

    Args:
        student: its folder.
        size: most bytes of a block.
    """
    weights = (student / WEIGHTS).read_bytes()
    whole: dict[str, Scalar] = {
        "size": len(weights),
        "sha256": hashlib.sha256(weights).hexdigest(),
        "structure": structure_digest(student),
    }
    for start in range(0, len(weights), size):
        block = base64.b64encode(weights[start : start + size]).decode("ascii")
        yield {**whole, "start": start, "block": block}


def _send_student(
    dispatcher: RequestDispatcher, student: Path, parties: Sequence[str]
) -> list[str]:
    """Send the student's weights in blocks; return the parties that have all of them."""
    active, step = list(parties), min(LARGEST_BLOCK, MOST_BYTES // max(len(parties), 1))

    def accept(request: Request, content: RecordDict) -> None:
        stored = metrics_figures(content).get("bytes")
        due = min(int(request.fields["start"]) + step, int(request.fields["size"]))
        if stored != due:
            raise rejected("bytes", stored, f"be {due}")

    for fields in student_blocks(student, step):
        start = fields["start"]
        requests = [
            Request(party, "query.student", f"send-student/{party}/{start}", fields)
            for party in active
        ]
        active = dispatcher.ask(requests, accept, "sending the student to parties")
    return active
