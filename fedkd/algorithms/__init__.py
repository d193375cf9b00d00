"""Federated algorithms, one per file: client steps, a server function and a schedule of releases.

Import their interface from here, as ``docs/algorithms.md`` does. The runtime finds them by name.
"""

from __future__ import annotations

import json
from functools import lru_cache
from importlib import import_module
from typing import TYPE_CHECKING

from fedkd._utils.registry import Registry, parse_config
from fedkd.federation.algorithm import Algorithm, Federation, ReceivedStudent, Record, Site, Total
from fedkd.federation.privacy.config import PrivacyPolicy
from fedkd.federation.protocol.client_config import ClientConfig, Facts
from fedkd.federation.releases.steps import ClippedSums, Predictions, Sums
from fedkd.federation.schedule import Admission, Input, Schedule, Step
from fedkd.federation.statistic_steps import full_schedule
from fedkd.federation.teachers import Students

if TYPE_CHECKING:
    from fedkd.models.prediction_head import nearest_prototype
    from fedkd.pipeline.batches import Batch, InputBatch
    from fedkd.pipeline.client_model import ClientModel

__all__ = [
    "Algorithm",
    "Batch",
    "ClientModel",
    "ClippedSums",
    "Facts",
    "Federation",
    "Input",
    "InputBatch",
    "Predictions",
    "ReceivedStudent",
    "Record",
    "Site",
    "Step",
    "Students",
    "Sums",
    "Total",
    "nearest_prototype",
]
_NEEDS_TORCH = {
    "Batch": "fedkd.pipeline.batches",
    "ClientModel": "fedkd.pipeline.client_model",
    "InputBatch": "fedkd.pipeline.batches",
    "nearest_prototype": "fedkd.models.prediction_head",
}

ALGORITHMS = Registry(
    "fedkd.algorithms",
    Algorithm,
    {
        "anchored": "fedkd.algorithms.anchored:AnchoredRounds",
        "votes": "fedkd.algorithms.votes:PrivateVotes",
        "consensus": "fedkd.algorithms.consensus:ConsensusRounds",
        "document-queries": "fedkd.algorithms.topic_documents:DocumentQueries",
        "word-queries": "fedkd.algorithms.topic_words:WordQueries",
        "fd": "fedkd.algorithms.fd:FD",
        "fedproto": "fedkd.algorithms.fedproto:FedProto",
        "one-shot": "fedkd.algorithms.one_shot:OneShot",
    },
)


def __getattr__(name: str) -> object:
    """Import the names that need PyTorch on demand."""
    if name not in _NEEDS_TORCH:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(_NEEDS_TORCH[name]), name)


def job_schedule(config: ClientConfig) -> Schedule:
    """Derive the schedule of a client's job with the algorithm that is installed here.

    Raises:
        ScenarioError: If there is no such algorithm, or its settings or steps are invalid.
    """
    job = config.algorithm
    if job is None:
        return Schedule()
    kind = ALGORITHMS.require(job.settings["name"], "algorithm.name")
    return _build_schedule(kind, json.dumps(job.settings), job.facts)


def full_job_schedule(config: ClientConfig, policy: PrivacyPolicy) -> Schedule:
    """Add the client's statistics and the student's evaluation to :func:`job_schedule`."""
    return full_schedule(
        job_schedule(config),
        policy,
        evaluates_student=config.student is not None,
    )


def client_admission(config: ClientConfig, policy: PrivacyPolicy) -> Admission:
    """Return the rule by which a client with these settings accepts steps."""
    secure = config.secure_aggregation
    return Admission(policy, config.teacher, deployed=config.deployed, secure=secure)


def client_schedule(config: ClientConfig, policy: PrivacyPolicy) -> Schedule:
    """Return the steps of :func:`job_schedule` that the client takes."""
    return job_schedule(config).admitted(client_admission(config, policy))


@lru_cache(maxsize=8)  # A client needs it several times per request.
def _build_schedule(kind: type[Algorithm], settings: str, facts: Facts) -> Schedule:
    return parse_config(kind, json.loads(settings), "algorithm").checked_schedule(facts)
