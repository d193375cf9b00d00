"""Wait for the only teacher of a class, or else record that the student lacks the class.

The server does not know which classes an absent client has. It only sees that those who have
replied lack one. A secure sum shows that too late, since nobody can join it once it is unmasked.
"""

from collections.abc import Collection, Sequence
from itertools import compress
from pathlib import Path
from typing import Any

import numpy as np

from fedkd._utils.arrays import BoolArray
from fedkd.aggregation.ensemble import Ensemble
from fedkd.data.samples import format_truncated
from fedkd.data.split.server_data import ServerDataset
from fedkd.errors import QuorumError
from fedkd.models.saved_classifier import load_classifier
from fedkd.models.serialization import drop_lost_classes, read_lost_classes, read_metadata
from fedkd.pipeline.lost_classes import check_lost_classes, find_declared
from fedkd.results.seed_warnings import warning_code

from .context import RunContext

_OPERATOR_CODES = ("not_approved", "too_many_refusals")
_ABSENCE_CODES = ("missing_statistics", "missing_teachers", "missing_replies", "secagg_dropout")


def awaited_clients(context: RunContext, replied: Collection[str]) -> list[str]:
    """Return the other clients that have failed or are away, if the job could wait for them."""
    dispatcher = context.dispatcher
    is_queued = dispatcher.availability is not None and dispatcher.availability.minimum > 0
    if not is_queued or dispatcher.is_secure:
        return []
    # A policy will decline again, but an operator may still approve the job or end a pause.
    declined = dispatcher.declined_by_policy()
    refusals = dispatcher.refusals.items()
    failed = {c for c, refusal in refusals if c not in declined or refusal.code in _OPERATOR_CODES}
    unable = dispatcher.absent(context.clients) | failed
    return [client for client in context.clients if client in unable and client not in replied]


def require_classes(context: RunContext, is_taught: BoolArray, awaited: Collection[str]) -> None:
    """Raise :class:`QuorumError` if a class could only come from the ``awaited`` clients."""
    is_missing = ~(is_taught | _server_classes(context))
    if names := list(compress(context.manifest.class_names, is_missing)):
        raise QuorumError(
            f"No client that has replied has {format_truncated(names)}, so the job waits for "
            f"{format_truncated(list(awaited))}.",
            value=names,
            code="lost_classes",
            hint="`fedkd deploy resume --finish` goes on with a student that may lack that.",
        )


def _server_classes(context: RunContext) -> BoolArray:
    """Mark the classes that the student learns from a parent, or from the server's own data."""
    folder = context.folder
    names = context.manifest.class_names
    has_class = np.zeros(len(names), bool)
    if (server := context.plan.server) and server.model_path:
        has_class[:] = True
    elif server:
        has_class[ServerDataset.read(folder.server).samples.label] = True
    if (parent := folder.parent_student).is_dir():
        kept = set(read_metadata(parent).class_names).difference(read_lost_classes(parent))
        has_class |= [name in kept for name in names]
    return has_class


def _has_absence(context: RunContext) -> bool:
    """Return whether some client has missed a step, or has released nothing at all."""
    folder = context.folder
    if any(warning_code(text) in _ABSENCE_CODES for text in folder.warnings()):
        return True
    senders = {entry["client"] for entry in folder.records("ledger") if entry["arrays"]}
    return not senders.issuperset(context.clients)


def report_lost_classes(
    context: RunContext,
    students: Sequence[Path],
    queries: Sequence[Any],
    teachers: Ensemble,
    is_counted: BoolArray,
) -> None:
    """Record any lost classes as a shortfall of the run, and drop them from the model cards.

    Args:
        context: The run.
        students: The directories of its students, the main one first.
        queries: The transfer set.
        teachers: The first round's predictions.
        is_counted: Marks the classes that stand out in the statistics, shape (num_classes,).
    """
    is_taught = find_declared(teachers, abstentions=0.5)  # The others may have taught nothing.
    if is_taught is None:
        # With two classes, a student that never predicts the rare one may still rank its risk.
        is_taught = is_counted | (len(is_counted) == 2 or not _has_absence(context))
    if not is_taught.all():
        is_taught |= _server_classes(context)
    if is_taught.all():
        return
    names = context.manifest.class_names
    main = load_classifier(students[0], context.folder.cache.root)
    if notice := check_lost_classes(main, queries, names, ~is_taught):
        context.folder.warn(notice)
        for student in students:
            drop_lost_classes(student, names, notice.details["classes"])
