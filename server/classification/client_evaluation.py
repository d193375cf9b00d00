"""The finished student at the clients: how good it is on test rows that only they have."""

from __future__ import annotations

import base64
import hashlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from flwr.app import RecordDict

from fedkd.errors import QuorumError, rejected
from fedkd.models.safe_load import architecture_hash
from fedkd.models.serialization import WEIGHTS_FILE
from fedkd.protocol.messages import Metrics, Scalar, parse_metrics

from ..protocol import collect_replies, discover_clients
from ..requests import Request, RequestDispatcher
from .protocol import parse_local_metrics

MAX_BYTES = 2**28  # in messages to all clients at once
MAX_CHUNK_BYTES = 2**23


@dataclass(frozen=True)
class ClientEvaluation:
    """What clients tell of the finished student.

    Attributes:
        reported: its figures on their own test rows, by client; ``rows`` is 0 where there are none.
        withheld: clients that have measured it and keep the figures.
        absent: clients that took no student.
    """

    reported: Mapping[str, Metrics]
    withheld: tuple[str, ...]
    absent: tuple[str, ...]


def evaluate_on_clients(
    dispatcher: RequestDispatcher,
    student: Path,
    clients: Sequence[str],
    label_id: str,
    *,
    report_metrics: bool,
) -> ClientEvaluation:
    """Send a student to the clients, and ask what they found. None of them can end the run by this.

    Args:
        dispatcher: sends the requests.
        student: folder of the student.
        clients: names of all that take part.
        label_id: fingerprint of the label list.
        report_metrics: whether clients may be asked for figures of their own.
    """
    if not dispatcher.nodes:  # the run was stopped, and nobody was asked anything since
        try:
            discover_clients(dispatcher, clients, 1, label_id)
        except QuorumError as error:
            dispatcher.folder.warn(f"no client measures the student: {error}")
    known = [client for client in clients if client in dispatcher.nodes]
    measured = _send_student(dispatcher, student, known)
    requests = [Request(client, "evaluate.student", f"student/{client}") for client in measured]
    told = collect_replies(
        dispatcher,
        requests if report_metrics else [],
        parse_local_metrics,
        "figures of the student",
    )
    return ClientEvaluation(
        told,
        tuple(client for client in measured if client not in told),
        tuple(client for client in clients if client not in measured),
    )


def iter_student_chunks(student: Path, size: int) -> Iterator[dict[str, Scalar]]:
    """Yield a saved student's weights in blocks, as the fields of requests.

    Args:
        student: its folder.
        size: most bytes of a block.
    """
    weights = (student / WEIGHTS_FILE).read_bytes()
    whole: dict[str, Scalar] = {
        "size": len(weights),
        "sha256": hashlib.sha256(weights).hexdigest(),
        "structure": architecture_hash(student),
    }
    for start in range(0, len(weights), size):
        block = base64.b64encode(weights[start : start + size]).decode("ascii")
        yield {**whole, "start": start, "block": block}


def _send_student(
    dispatcher: RequestDispatcher, student: Path, clients: Sequence[str]
) -> list[str]:
    """Send the student's weights in blocks; return the clients that have all of them."""
    active, step = list(clients), min(MAX_CHUNK_BYTES, MAX_BYTES // max(len(clients), 1))

    def accept(request: Request, content: RecordDict) -> None:
        stored = parse_metrics(content).get("bytes")
        due = min(int(request.fields["start"]) + step, int(request.fields["size"]))
        if stored != due:
            raise rejected("bytes", stored, f"be {due}")

    for fields in iter_student_chunks(student, step):
        start = fields["start"]
        requests = [
            Request(client, "query.send_student", f"send-student/{client}/{start}", fields)
            for client in active
        ]
        active = dispatcher.send(requests, accept, "sending the student to clients")
    return active
