"""Federated evaluation of the trained student on the clients' local test sets.

With ``clients.evaluate_student``, the server sends the final student to the clients. Each returns
sums over its test samples, from whose total the metrics follow. These sums are an ordinary
statistic, so differential privacy (DP) and secure aggregation apply to them.
"""

from collections.abc import Mapping, Sequence
from copy import copy
from dataclasses import dataclass, field, replace
from pathlib import Path

import numpy as np

from fedkd._utils.arrays import Int64Array
from fedkd.calibration.decisions import DecisionRule
from fedkd.errors import Notice, PolicyError, QuorumError, ReleaseError
from fedkd.federation.protocol.fields import Fields, Scalar
from fedkd.federation.releases import EVALUATION
from fedkd.federation.releases.evaluation import StudentEvaluation
from fedkd.federation.releases.metric_noise import could_be_honest, scores_with_noise
from fedkd.federation.requests import SEND
from fedkd.federation.statistic_steps import (
    FINAL_STUDENT,
)
from fedkd.models.safe_load import architecture_hash, pack_weights, weights_hash

from ..context import RunContext
from ..protocol import discover_clients, send_values
from ..requests import Request, RequestDispatcher
from ..steps.prediction_sums import eligible_members
from ..steps.statistic_collector import StatisticTotal, sum_statistic

MAX_TEST_SAMPLES = 10**6  # per client, since clients do not declare the size of their test sets


@dataclass(frozen=True)
class ClientEvaluation:
    """Outcome of evaluating the student on the clients.

    Attributes:
        withheld: Clients that evaluated the student but are not part of ``scores``.
        absent: Clients that did not receive the student.
        scores: Metrics over all other clients' test samples. Empty if there are no such clients.
        noise_errors: The 95% half-width of the noise in each metric.
        reported: Metrics by client, if they sent sums without DP or masks.
    """

    withheld: tuple[str, ...]
    absent: tuple[str, ...]
    scores: Mapping[str, float] = field(default_factory=dict)
    noise_errors: Mapping[str, float] = field(default_factory=dict)
    reported: Mapping[str, Mapping[str, float]] = field(default_factory=dict)

    def describe(self, method: str) -> dict[str, object]:
        """Return the ``client_evaluation`` field of a result for this method's student."""
        return {
            "method": method,
            "withheld": self.withheld,
            "absent": self.absent,
            "scores": self.scores,
            "noise_errors": self.noise_errors,
        }


def evaluate_on_clients(
    context: RunContext, student: Path, generator: Fields | None = None
) -> ClientEvaluation:
    """Send a saved student to the clients, and compute its metrics from the sum of their replies.

    Client failures at this stage never abort a deployment. A simulation raises ``ModelError`` if
    all clients unexpectedly refuse the student.

    Args:
        context: The run.
        student: Directory of the saved student.
        generator: Request fields with a generator that some clients may still lack. They build
            the student's preprocessing from its samples.
    """
    dispatcher = context.dispatcher
    try:
        context.find_clients()
    except QuorumError as error:
        message = f"No site is available to evaluate the student. {error}"
        dispatcher.folder.warn(Notice(message, code="client_evaluation_skipped"))
    connected = [client for client in context.clients if client in dispatcher.nodes]
    rows = context.folder.read_nesting()
    nesting = {} if rows is None else dict(zip(context.manifest.clients, rows, strict=True))
    received = _send_student(dispatcher, student, connected, generator or {}, nesting)
    dispatcher.check_student_is_accepted(connected)
    absent = tuple(client for client in context.clients if client not in received)
    total = _collect_sums(context, student, _covered_clients(context, received))
    lacking = set(context.clients).difference(total.clients if total else ())
    context.warn_of_absent("The student's evaluation", dispatcher.absent(lacking))
    if total is None:
        return ClientEvaluation(tuple(received), absent)
    positive = DecisionRule.load(student).positive
    scores, errors = scores_with_noise(total.arrays, total.stddev, positive)
    if context.plan.privacy.protected_unit == "client":
        # Under client-level DP, each client scales its sums, so their total is no sample count.
        scores.pop("num_samples")
    parts = {} if total.stddev else total.parts
    return ClientEvaluation(
        withheld=tuple(client for client in received if client not in total.clients),
        absent=absent,
        scores=scores,
        noise_errors=errors,
        reported={
            client: scores_with_noise(sums, 0, positive)[0] for client, sums in parts.items()
        },
    )


def _covered_clients(context: RunContext, clients: Sequence[str]) -> list[str]:
    """Return the clients whose privacy settings cover the statistic, and warn about the rest."""
    privacy = context.plan.privacy
    policies = {name: privacy.for_client(context.clients.index(name), name) for name in clients}
    uncovered = [name for name in clients if EVALUATION not in policies[name].served_statistics]
    if uncovered:
        text = (
            f"{len(uncovered)} sites keep the student's test metrics to themselves, because no "
            "privacy budget is left for them. To reserve a share, use the 'gaussian' mechanism "
            "with `privacy.statistics = [{ name = 'evaluation' }]`."
        )
        context.folder.warn(Notice(text, code="no_evaluation_budget", clients=uncovered))
    return [name for name in clients if name not in uncovered]


def _collect_sums(
    context: RunContext, student: Path, clients: Sequence[str]
) -> StatisticTotal | None:
    """Sum the evaluation statistic over some clients, or warn and return None if that fails."""
    if not clients:
        return None
    plan = context.plan
    secure = plan.privacy.secure_aggregation
    context = copy(context)
    context.quorum = 1  # Secure aggregation has its own minimum.
    parameters = {"sha256": weights_hash(student)}
    sizes = dict.fromkeys(clients, MAX_TEST_SAMPLES)
    try:
        if secure:
            declared = discover_clients(context.dispatcher, context.clients, 1, context.label_id)
            sizes = eligible_members(
                context.folder, {c: declared[c] for c in clients if c in declared}
            )
        total = sum_statistic(context, StudentEvaluation(), parameters, sizes, with_parts=True)
    except (PolicyError, QuorumError, ReleaseError) as error:
        text = f"The student has no federated test metrics. {error}"
        context.folder.warn(Notice(text, code="client_evaluation_skipped"))
        return None
    return total if secure or total.stddev else _without_impossible_sums(total)


def _without_impossible_sums(total: StatisticTotal) -> StatisticTotal | None:
    """Drop the clients whose sums no test set could produce. This assumes no DP noise."""
    parts = {client: sums for client, sums in total.parts.items() if could_be_honest(sums)}
    if not parts:
        return None
    arrays = {
        name: np.sum([sums[name] for sums in parts.values()], axis=0) for name in total.arrays
    }
    return replace(total, arrays=arrays, clients=list(parts), parts=parts)


def _send_student(
    dispatcher: RequestDispatcher,
    student: Path,
    clients: Sequence[str],
    first_fields: Fields,
    nesting: Mapping[str, Int64Array],
) -> list[str]:
    """Send the student's weights in chunks; return the clients that received all of them."""
    fields: dict[str, Scalar] = {
        "input": FINAL_STUDENT.name,
        "input_round": FINAL_STUDENT.round,
        "structure": architecture_hash(student),
    }
    own = {client: {"nesting": row.astype("<i4").tobytes()} for client, row in nesting.items()}
    requests = [Request(c, SEND, f"send-student/{c}", fields | own.get(c, {})) for c in clients]
    values = dict.fromkeys(clients, pack_weights(student))
    title = "sending the student to clients"
    return send_values(dispatcher, requests, values, title, first_fields, student)
