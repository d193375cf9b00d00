"""Federated evaluation of the trained student on the clients' local test sets."""

from __future__ import annotations

import base64
import hashlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from flwr.app import RecordDict

from fedkd.errors import Notice, QuorumError
from fedkd.federation.protocol.fields import Fields, Scalar
from fedkd.federation.protocol.messages import Metrics, parse_metrics
from fedkd.federation.protocol.release import check_field
from fedkd.models.safe_load import architecture_hash
from fedkd.models.serialization import WEIGHTS_FILE

from ..protocol import collect_replies, discover_clients
from ..requests import Request, RequestDispatcher
from .protocol import parse_local_metrics

MAX_BYTES_IN_FLIGHT = 2**28  # summed over all clients
MAX_CHUNK_BYTES = 2**23


@dataclass(frozen=True)
class ClientEvaluation:
    """Outcome of evaluating the student on the clients.

    Attributes:
        reported: Local test metrics by client. ``num_samples`` is 0 for an empty test set.
        withheld: Clients that evaluated the student but did not report their metrics.
        absent: Clients that did not receive the student.
    """

    reported: Mapping[str, Metrics]
    withheld: tuple[str, ...]
    absent: tuple[str, ...]

    def describe(self, method: str) -> dict[str, object]:
        """Return the ``client_evaluation`` field of a result for this method's student."""
        return {"method": method, "withheld": self.withheld, "absent": self.absent}


def evaluate_on_clients(
    dispatcher: RequestDispatcher,
    student: Path,
    clients: Sequence[str],
    label_id: str,
    *,
    report_metrics: bool,
    generator: Fields | None = None,
) -> ClientEvaluation:
    """Send a saved student to the clients and, if ``report_metrics``, collect their metrics.

    Client failures at this stage never abort the run.

    Args:
        dispatcher: Sends the requests.
        student: Directory of the saved student.
        clients: Names of the clients to ask.
        label_id: Fingerprint of the class names.
        report_metrics: Whether to ask for the metrics, which otherwise stay on the clients.
        generator: Request fields with a generator that some clients may still lack. They build
            the student's preprocessing from its samples.
    """
    if not dispatcher.nodes:  # a resumed run may not have contacted any client yet
        try:
            discover_clients(dispatcher, clients, 1, label_id)
        except QuorumError as error:
            message = f"No client is available to evaluate the student. {error}"
            dispatcher.folder.warn(Notice(message, code="client_evaluation_skipped"))
    connected = [client for client in clients if client in dispatcher.nodes]
    received = _send_student(dispatcher, student, connected, generator or {})
    requests = [Request(client, "evaluate.student", f"student/{client}") for client in received]
    reported = collect_replies(
        dispatcher, requests if report_metrics else [], parse_local_metrics, "student metrics"
    )
    return ClientEvaluation(
        reported,
        tuple(client for client in received if client not in reported),
        tuple(client for client in clients if client not in received),
    )


def iter_student_chunks(student: Path, size: int) -> Iterator[dict[str, Scalar]]:
    """Yield request fields that carry a student's weights in chunks of at most ``size`` bytes."""
    weights = (student / WEIGHTS_FILE).read_bytes()
    metadata: dict[str, Scalar] = {
        "size": len(weights),
        "sha256": hashlib.sha256(weights).hexdigest(),
        "structure": architecture_hash(student),
    }
    for start in range(0, len(weights), size):
        chunk = base64.b64encode(weights[start : start + size]).decode("ascii")
        yield {**metadata, "start": start, "block": chunk}


def _send_student(
    dispatcher: RequestDispatcher, student: Path, clients: Sequence[str], first_fields: Fields
) -> list[str]:
    """Send the student's weights in chunks; return the clients that received all of them."""
    active = list(clients)
    step = min(MAX_CHUNK_BYTES, MAX_BYTES_IN_FLIGHT // max(len(clients), 1))

    def accept(request: Request, content: RecordDict) -> None:
        sent = min(int(request.fields["start"]) + step, int(request.fields["size"]))
        check_field("bytes", parse_metrics(content).get("bytes"), sent)

    for fields in iter_student_chunks(student, step):
        start = fields["start"]
        if not start:
            fields.update(first_fields)
        requests = [
            Request(client, "query.send_student", f"send-student/{client}/{start}", fields)
            for client in active
        ]
        active = dispatcher.send(requests, accept, "sending the student to clients")
    return active
