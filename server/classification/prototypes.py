"""Collect noisy class sums and turn them into one linear teacher, the pseudo-client ``sum``."""

from __future__ import annotations

import base64
from collections.abc import Mapping
from dataclasses import replace
from functools import partial

import numpy as np
import torch
from flwr.app import RecordDict
from scipy.special import softmax

from fedkd._utils.arrays import Float64Array
from fedkd._utils.files import write_array
from fedkd.app.tasks.classification.prototypes import (
    NUM_REFERENCES,
    expected_snr,
    frozen_features,
    secure_noise_share,
)
from fedkd.data.types.storage import fingerprint
from fedkd.federation.privacy.mechanisms.prototypes import Prototypes
from fedkd.federation.privacy.prototypes import fit_head, fit_projection, projection_dim
from fedkd.federation.privacy.secure_aggregation.masking import AGGREGATE_NAME
from fedkd.federation.protocol.messages import Fields, parse_release
from fedkd.federation.protocol.predictions import TeacherPredictions
from fedkd.federation.protocol.release import check_field, check_header
from fedkd.models.head import output_layer
from fedkd.models.training.trainer import predict_proba

from ..protocol import discover_clients
from ..requests import Request, require_quorum
from ..secure_aggregation import SecureAggregationServer
from ..store import FRAMING_BYTES
from ..task import RunContext
from .distill import StudentTrainer
from .protocol import ClientReplies, ProtocolSettings
from .secure_aggregation import eligible_members, store_aggregate

HEAD_FILE = f"{AGGREGATE_NAME}/head.npy"  # weights, with the biases in the last column


def run_prototype_protocol(context: RunContext, settings: ProtocolSettings) -> ClientReplies:
    """Fit the prototype classifier and store its predictions on both public sets.

    Raises:
        QuorumError: If too few clients deliver their sums.
    """
    scenario, dispatcher, inputs = context.scenario, context.dispatcher, settings.transfer.inputs
    sizes = discover_clients(dispatcher, settings.clients, settings.quorum, context.label_id)
    teacher = scenario.teacher.for_client(-1, "")
    embed = partial(frozen_features, teacher, inputs, cache_dir=context.folder.cache.root)
    public, num_classes = embed(inputs), len(settings.class_names)
    noise = float(np.median(list(dispatcher.noise_multipliers.values())))
    dim = projection_dim(expected_snr(scenario, sizes.values(), num_classes, noise))
    projection = fit_projection(public, dim)
    rows = np.vstack([public[:NUM_REFERENCES], projection.mean, projection.matrix.T], dtype="<f4")
    fields: Fields = {
        "transfer_id": settings.transfer.id,
        "num_features": rows.shape[1],
        "projection": base64.b64encode(rows.tobytes()).decode(),
    }
    shape = num_classes, 1 + projection.matrix.shape[1]
    secure = scenario.privacy and scenario.privacy.secure_aggregation
    collect = _collect_masked_sums if secure else _collect_sums
    total, stddev, members = collect(context, sizes, fields, shape)
    weight, bias = fit_head(total, stddev, public, projection)
    transfer, test = settings.stores(dispatcher.folder)
    for store in (transfer, test) if settings.evaluate else (transfer,):
        features = public if store is transfer else embed(store.public.inputs)
        store_aggregate(store, softmax(features @ weight.T + bias, axis=1).astype(np.float32))
    write_array(transfer.folder / HEAD_FILE, np.column_stack([weight, bias]).astype(np.float32))
    sizes = {AGGREGATE_NAME: sum(sizes[client] for client in members)}
    return ClientReplies.read(transfer, test, sizes=sizes, teacher_metrics={})


def _collect_masked_sums(
    context: RunContext, sizes: Mapping[str, int], fields: Fields, shape: tuple[int, int]
) -> tuple[Float64Array, float, list[str]]:
    """Like :func:`_collect_sums`, but the clients share the noise that the strictest one needs."""
    dispatcher, privacy = context.dispatcher, context.scenario.privacy
    assert privacy is not None
    members = eligible_members(dispatcher.folder, sizes)
    settings: Fields = {
        "noise_multiplier": max(dispatcher.noise_multipliers[client] for client in members),
        "projection": fingerprint([str(fields["projection"])]),
    }
    row = replace(context.transfer, query_range=(0, 1))
    server = SecureAggregationServer(
        dispatcher, row, members, settings, privacy, context.quorum, fields
    )
    noise, tolerance = float(server.terms.settings["noise_multiplier"]), server.terms.tolerance
    stddev = secure_noise_share(privacy, noise, tolerance, members.values()).stddev
    total, survivors = server.run(context.label_id, shape[0] * shape[1])
    signed = total.view(np.int32).reshape(shape).astype(np.float64)
    return signed, stddev * len(survivors) ** 0.5, survivors


def _collect_sums(
    context: RunContext, sizes: Mapping[str, int], fields: Fields, shape: tuple[int, int]
) -> tuple[Float64Array, float, list[str]]:
    """Return the total of individually noised sums, its noise level and the contributors."""
    sums, stddevs = {}, {}

    def accept(request: Request, content: RecordDict) -> None:
        release, name = parse_release(content, request.request_id), request.client
        ids = {"transfer_id": context.transfer.id, "label_id": context.label_id}
        check_header(release, kind="class_sums", row_range=(0, 1), arrays={"sums"}, **ids)
        check_field("sums.dtype", release.arrays["sums"].dtype.name, "int64")
        noise = Prototypes.model_validate(release.privacy_cost.parameters).noise_share()
        # A replay from an earlier job may have more or fewer of the same components.
        values = release.arrays["sums"].reshape(shape[0], -1)[:, : shape[1]].astype(np.float64)
        # Limit a dishonest client to about the influence that its size allows.
        limit = 2 * (sizes[name] * noise.sensitivity + noise.stddev * values.size**0.5)
        values /= max(1, float(np.linalg.norm(values)) / limit)
        sums[name] = np.pad(values, ((0, 0), (0, shape[1] - values.shape[1])))
        stddevs[name] = noise.stddev

    size = FRAMING_BYTES + 8 * shape[0] * (1 + int(fields["num_features"]))
    requests = [Request(c, "query.class_sums", f"sums/{c}", dict(fields), size) for c in sizes]
    members = context.dispatcher.send(requests, accept, "class sums")
    require_quorum("class sums", len(members), context.quorum)
    noise = np.array([stddevs[client] for client in members]).clip(max=1e100)
    weights = np.minimum(1, np.median(noise) / noise)  # One tiny budget must not drown the rest.
    total = np.tensordot(weights, [sums[client] for client in members], 1)
    return total, float(np.linalg.norm(weights * noise)), members


def start_from_prototypes(trainer: StudentTrainer, teacher: TeacherPredictions) -> StudentTrainer:
    """Initialize the students with the prototype head, if they are linear on the same features."""
    head, student = torch.from_numpy(np.load(teacher.folder / HEAD_FILE)), trainer.setup.build()
    layer = output_layer(student.module)
    if layer is None or layer.bias is None or layer.in_features != head.shape[1] - 1:
        return trainer
    layer.load_state_dict({"weight": head[:, :-1], "bias": head[:, -1]})
    probs = predict_proba(student, trainer.transfer[:NUM_REFERENCES])
    if not np.allclose(probs, teacher.read(0, slice(0, len(probs))), atol=1e-3):
        return trainer
    student.save(folder := trainer.folder.root / "prototypes", trainer.class_names)
    return replace(trainer, init_from=folder)
