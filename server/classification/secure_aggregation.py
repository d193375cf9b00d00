"""Collect the weighted mean of the clients' predictions by secure aggregation."""

from __future__ import annotations

import shutil
from collections.abc import Mapping
from contextlib import suppress

import numpy as np

from fedkd._utils.arrays import Float32Array
from fedkd._utils.files import append_jsonl, read_json, write_array
from fedkd.aggregation.ensemble import PROB_FLOOR
from fedkd.errors import QuorumError, ReleaseError
from fedkd.federation.privacy.secure_aggregation.fixed_point import weighted_mean
from fedkd.federation.privacy.secure_aggregation.masking import AGGREGATE_NAME
from fedkd.federation.privacy.secure_aggregation.plan import SecureAggregationPlan
from fedkd.federation.protocol.messages import Fields
from fedkd.federation.run_directory import RunDirectory

from ..requests import RequestDispatcher
from ..secure_aggregation import SecureAggregationServer
from .protocol import ClientReplies, ProtocolSettings, train_clients
from .store import PredictionStore


def run_secure_protocol(
    dispatcher: RequestDispatcher, settings: ProtocolSettings, plan: SecureAggregationPlan
) -> ClientReplies:
    """Train the teachers and securely aggregate their predictions into a pseudo-client ``sum``.

    Raises:
        QuorumError: If too few clients remain to unmask the aggregate on the transfer set.
    """
    sizes = train_clients(dispatcher, settings)
    if AGGREGATE_NAME in sizes:
        message = "Secure aggregation reserves the client name $value. Rename that client."
        raise ReleaseError(message, key="client", value=AGGREGATE_NAME)
    transfer, test = settings.stores(dispatcher.folder)

    def aggregate(store: PredictionStore, members: dict[str, int], weights: str) -> dict[str, int]:
        inputs: Fields = {
            "weights": weights,
            "total_samples": sum(members.values()),
            "prior_strength": plan.prior_strength,
        }
        total, survivors = SecureAggregationServer(
            dispatcher, store.public, members, inputs, plan.policy, settings.quorum
        ).run(store.label_id, store.num_classes + 1)
        # Undo the clients' smoothing, since it is applied again when predictions are read.
        probs = weighted_mean(total) * (1 + store.num_classes * PROB_FLOOR) - PROB_FLOOR
        store_aggregate(store, np.maximum(probs, 0).astype(np.float32))
        return {client: members[client] for client in survivors}

    members = aggregate(transfer, eligible_members(dispatcher.folder, sizes), plan.weights)
    sizes = {AGGREGATE_NAME: sum(members.values())}
    with suppress(QuorumError):
        # The test aggregate is optional: only a baseline needs it, and policies may forbid it.
        # Clients only unmask it if it has the same members as the transfer aggregate.
        if settings.test.inputs:
            aggregate(test, members, "uniform")
    return ClientReplies.read(transfer, test, sizes=sizes, teacher_metrics={})


def eligible_members(folder: RunDirectory, sizes: Mapping[str, int]) -> dict[str, int]:
    """Return the dataset sizes of the clients that may take part in secure aggregation.

    In a deployment, all seeds of a configuration must aggregate the same clients. Otherwise, the
    difference between two aggregates would reveal individual predictions.

    Raises:
        QuorumError: If a member of the first seed's aggregate is missing.
    """
    files = folder.root.parent.glob("*/secure/*/opened.json")
    first = next(files, None) if folder.deployment.is_file() else None
    members = list(sizes) if first is None else read_json(first)["clients"]
    if missing := sorted(set(members) - set(sizes)):
        raise QuorumError(
            "Secure aggregation needs the same clients for every seed, but $value are missing.",
            code="secagg_members_missing",
            value=missing,
            hint="Start them or use a new configuration.",
        )
    return {client: sizes[client] for client in members}


def store_aggregate(store: PredictionStore, probs: Float32Array) -> None:
    """Store probabilities (num_samples, num_classes) as those of the pseudo-client ``sum``."""
    folder = store.folder / AGGREGATE_NAME
    shutil.rmtree(folder, ignore_errors=True)
    write_array(folder / "probs.npy", probs)
    for chunk in store.chunks:
        append_jsonl(folder / store.log_name, {"row_range": list(chunk)})
    store.received_chunks(AGGREGATE_NAME).update(store.chunks)
