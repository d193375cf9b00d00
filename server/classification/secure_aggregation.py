"""Collect the weighted mean of the clients' predictions by secure aggregation."""

from __future__ import annotations

import shutil
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

import numpy as np

from fedkd._utils.arrays import Float32Array
from fedkd._utils.files import (
    append_jsonl,
    read_arrays,
    read_json,
    read_json_or_none,
    write_array,
    write_arrays,
    write_json,
)
from fedkd.aggregation.ensemble import PROB_FLOOR
from fedkd.aggregation.open_set import MAX_WEIGHT
from fedkd.aggregation.weights import WeightingScheme
from fedkd.errors import QuorumError, ReleaseError
from fedkd.federation.privacy.secure_aggregation.fixed_point import (
    fixed_point_scale,
    weighted_mean,
)
from fedkd.federation.privacy.secure_aggregation.masking import AGGREGATE_NAME
from fedkd.federation.privacy.secure_aggregation.plan import SecureAggregationPlan
from fedkd.federation.privacy.secure_aggregation.sizes import size_settings
from fedkd.federation.privacy.secure_aggregation.terms import consensus_digest, session_name
from fedkd.federation.protocol.predictions import TeacherPredictions
from fedkd.federation.run_directory import RunDirectory
from fedkd.pipeline.targets import SecureSum

from ..requests import RequestDispatcher
from ..secure_aggregation import SecureAggregationServer, unmasked_sums
from .consensus import Consensus
from .protocol import ClientReplies, ProtocolSettings, train_clients
from .store import PredictionStore

WEIGHTS_FILE = f"{AGGREGATE_NAME}/weights.npz"


def run_secure_protocol(
    dispatcher: RequestDispatcher,
    settings: ProtocolSettings,
    plan: SecureAggregationPlan,
    *,
    instance_weights: bool,
    server_size: int | None,
) -> ClientReplies:
    """Train the teachers and securely aggregate their predictions into a pseudo-client ``sum``.

    Args:
        dispatcher: Sends the requests.
        settings: The round's clients, public sets and consensus.
        plan: The weighting and the tolerance for dropout.
        instance_weights: Whether the clients scale their weights to leave room for open-set odds.
        server_size: Training set size of the server teacher, or None if there is none.

    Raises:
        QuorumError: If too few clients remain to unmask the aggregate on the transfer set.
    """
    folder = dispatcher.folder
    weighting = plan.weighting
    first = _first_sum(folder)
    if first is not None and settings.consensus is not None:
        trained = frozenset(read_json(first / "opened.json")["clients"])
        settings = replace(settings, trained=trained, absent=frozenset(settings.clients) - trained)
    session = session_name("transfer", settings.transfer.id, folder.round or 0)
    is_unmasked = folder.root / "secure" / session in unmasked_sums(folder)
    select = partial(eligible_members, folder, allows_absentees=weighting.allows_absentees)
    sizes = train_clients(dispatcher, settings, dict if is_unmasked else select)
    if AGGREGATE_NAME in sizes:
        message = "Secure aggregation reserves the client name $value. Rename that client."
        raise ReleaseError(message, key="client", value=AGGREGATE_NAME)
    known = _remember_sizes(folder, sizes)
    members = select(known if is_unmasked else sizes)
    inputs = size_settings(weighting, members, server_size or 0)
    if first is not None:  # Another total would reweight the capped clients, which they refuse.
        earlier = read_json(first / "terms.json")["settings"]
        inputs = {key: earlier[key] for key in inputs}
    inputs["prior_strength"] = weighting.prior_strength
    if settings.transfer.sampled_id:
        inputs["transfer_id"] = settings.transfer.id
    if settings.consensus is not None:
        inputs["consensus"] = _consensus_history(folder, settings.transfer.id, settings.consensus)

    def aggregate(store: PredictionStore, clients: list[str], scheme: WeightingScheme) -> list[str]:
        server = SecureAggregationServer(
            dispatcher,
            store.public,
            clients,
            {"weights": scheme, **inputs},
            plan.policy,
            settings.quorum,
            allows_absentees=weighting.allows_absentees and store.public.name == "transfer",
            message_type="query.secagg_masked",
        )
        total, survivors = server.run(store.label_id, store.num_classes + 1)
        # Undo the clients' smoothing, since it is applied again when predictions are read.
        probs = weighted_mean(total) * (1 + store.num_classes * PROB_FLOOR) - PROB_FLOOR
        store_aggregate(store, np.maximum(probs, 0).astype(np.float32))
        unit = float(fixed_point_scale(len(server.terms.members), scheme))
        agreed = float(server.terms.settings.get("total_samples", 1))
        largest = max(server_size or 0, *(known[client] for client in survivors))
        summary = {
            "weights": total[:, -1] / unit * (MAX_WEIGHT if instance_weights else 1),
            "server_share": np.array(weighting.size_weight(server_size or 0, agreed)),
            "is_capped": np.array(
                scheme == "size" and largest > weighting.max_client_weight * agreed
            ),
        }
        write_arrays(store.folder / WEIGHTS_FILE, summary)
        return survivors

    transfer, test = settings.stores(folder)
    survivors = aggregate(transfer, list(members), weighting.weights)
    with suppress(QuorumError):
        # The test aggregate is optional: only a baseline needs it, and policies may forbid it.
        # Clients only unmask it if it has the same members as the transfer aggregate.
        if settings.test.inputs and settings.shares_test_set:
            aggregate(test, survivors, "uniform")
    sizes = {AGGREGATE_NAME: sum(known[client] for client in survivors)}
    return ClientReplies.read(transfer, test, sizes=sizes, teacher_metrics={})


def read_secure_sum(
    predictions: TeacherPredictions, scheme: WeightingScheme, prior_strength: float
) -> SecureSum | None:
    """Return the weights behind a stored sum, or None if no sum of this set was unmasked.

    Args:
        predictions: The sum, as the only teacher.
        scheme: Its weighting scheme.
        prior_strength: Strength of the prior correction that the clients applied.
    """
    if not predictions.clients:
        return None
    summary = read_arrays(predictions.folder / WEIGHTS_FILE)
    weights = summary["weights"].astype(np.float64)
    share = float(summary["server_share"])
    return SecureSum(weights, scheme, prior_strength, share, bool(summary["is_capped"]))


def eligible_members(
    folder: RunDirectory, sizes: Mapping[str, int], *, allows_absentees: bool = False
) -> dict[str, int]:
    """Return the dataset sizes of the clients that may take part in secure aggregation.

    All exact statistics and rounds, and in a deployment all seeds, must sum the same clients.
    Otherwise, the difference between two aggregates would reveal individual predictions. If DP
    protects these, the job ``allows_absentees``. Nobody can join later, as the weights are fixed.

    Raises:
        QuorumError: If a member of the first aggregate is missing and the job needs it.
    """
    first = _first_sum(folder) or _first_statistic(folder)
    members = list(sizes) if first is None else read_json(first / "opened.json")["clients"]
    missing = sorted(set(members) - set(sizes))
    if missing and not allows_absentees:
        raise QuorumError(
            "$value are missing, but were in this job's first secure sum. A sum without them could "
            "be subtracted from it, which would reveal their contribution.",
            code="secagg_members_missing",
            value=missing,
            hint="Start them to resume, or submit a new job without them.",
        )
    return {client: sizes[client] for client in members if client in sizes}


def _first_sum(folder: RunDirectory) -> Path | None:
    """Return the directory of an unmasked sum whose clients and weights this one must keep."""
    if folder.deployment.is_file():
        files = folder.root.parent.glob("*/secure/transfer-*/opened.json")
    elif folder.round:
        files = folder.root.glob("secure/transfer-*/opened.json")
    else:
        return None
    return min((file.parent for file in files), default=None)


def _first_statistic(folder: RunDirectory) -> Path | None:
    """Return the directory of an unmasked statistic whose clients this sum must keep."""
    sums = (path for path, summary in unmasked_sums(folder).items() if not summary.get("noisy"))
    return min((s for s in sums if not s.name.startswith(("transfer-", "test-"))), default=None)


def _remember_sizes(folder: RunDirectory, sizes: Mapping[str, int]) -> dict[str, int]:
    """Add the sizes from before a restart, since a sum can include clients that have left."""
    file = folder.root / "secure" / "sizes.json"
    known: dict[str, int] = (read_json_or_none(file) or {}) | dict(sizes)
    write_json(file, known)
    return known


def _consensus_history(folder: RunDirectory, transfer_id: str, consensus: Consensus) -> str:
    """Return the digest of the soft labels sent in this round and all earlier ones."""
    index = folder.round or 0
    last = folder.root / "secure" / session_name("transfer", transfer_id, index - 1)
    previous = read_json(last / "terms.json")["settings"].get("consensus", "")
    return consensus_digest(previous, index, consensus.row_range[0], consensus.probs)


def store_aggregate(store: PredictionStore, probs: Float32Array) -> None:
    """Store probabilities as those of the pseudo-client ``sum``.

    Args:
        store: The store of one public dataset.
        probs: Aggregated probabilities, shape (num_samples, num_classes).
    """
    folder = store.folder / AGGREGATE_NAME
    shutil.rmtree(folder, ignore_errors=True)
    write_array(folder / "probs.npy", probs)
    for chunk in store.chunks:
        append_jsonl(folder / store.log_name, {"row_range": list(chunk)})
    store.received_chunks(AGGREGATE_NAME).update(store.chunks)
