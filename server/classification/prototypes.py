"""Collect a scenario's statistics. Class sums become one linear teacher, the client ``sum``."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
import scipy
import torch

from fedkd._utils.arrays import Float64Array
from fedkd._utils.files import write_array, write_arrays
from fedkd.app.tasks.classification.prototypes import expected_snr
from fedkd.federation.privacy.config import CLASS_SUMS, PrivacyConfig
from fedkd.federation.privacy.public_features import frozen_features
from fedkd.federation.privacy.secure_aggregation.masking import AGGREGATE_NAME
from fedkd.federation.protocol.predictions import TeacherPredictions
from fedkd.federation.releases import EVALUATION
from fedkd.federation.releases.class_sums import NUM_REFERENCES, ClassSums, projection_parameters
from fedkd.federation.releases.statistic import Query
from fedkd.federation.run_directory import RunDirectory
from fedkd.generators.prototypes import estimate_prior, fit_head, fit_projection, projection_dim
from fedkd.models.head import output_layer
from fedkd.models.training.trainer import predict_proba

from ..statistics import collect, discover_contributors, planned_noise
from ..task import RunContext
from .distill import StudentTrainer
from .protocol import ClientReplies, ProtocolSettings
from .secure_aggregation import eligible_members, store_aggregate

HEAD_FILE = f"{AGGREGATE_NAME}/head.npy"  # weights, with the biases in the last column
PRIOR_FILE = f"{AGGREGATE_NAME}/pooled_prior.npy"  # class frequencies, then their noise variance


def save_statistics(context: RunContext) -> None:
    """Collect the statistics that no model needs, and save each in ``statistics/NAME.npz``.

    A file has the statistic's arrays, and the standard deviation of their noise as ``_stddev``.
    """
    privacy = context.scenario.privacy or PrivacyConfig()
    folder = context.folder
    statistics = {
        folder.statistic(name): statistic
        for name, statistic in privacy.released_statistics.items()
        if name not in (CLASS_SUMS, EVALUATION)
    }
    missing = [file for file in statistics if not file.is_file()]
    if not missing:
        return
    sizes = discover_contributors(context)
    secure = privacy.secure_aggregation
    query = Query(len(context.manifest.class_names), context.transfer.inputs)
    for file in missing:
        members = eligible_members(folder, sizes) if secure else sizes
        total = collect(context, statistics[file], query, members, secure=secure)
        write_arrays(file, {**total.arrays, "_stddev": np.array(total.stddev)})


def run_prototype_protocol(context: RunContext, settings: ProtocolSettings) -> ClientReplies:
    """Fit the prototype classifier and store its predictions on both public sets.

    Raises:
        QuorumError: If too few clients deliver their sums.
    """
    scenario = context.scenario
    dispatcher = context.dispatcher
    inputs = settings.transfer.inputs
    sizes = discover_contributors(context)
    teacher = scenario.teacher.for_client(-1, "")
    embed = partial(frozen_features, teacher, inputs, cache_dir=context.folder.cache.root)
    public = embed(inputs)
    num_classes = len(settings.class_names)
    noise = planned_noise(context, sizes)
    dim = projection_dim(expected_snr(scenario, sizes.values(), num_classes, noise))
    projection = fit_projection(public, dim) if noise else None
    query = Query(num_classes, inputs, projection_parameters(public, projection))
    secure = scenario.privacy is not None and scenario.privacy.secure_aggregation
    members = eligible_members(dispatcher.folder, sizes) if secure else sizes
    total = collect(context, ClassSums(), query, members, secure=secure)
    weight, bias = fit_head(total.arrays["sums"], total.noise, public, projection)

    def predict(samples: Sequence[Any]) -> Float64Array:
        features = public if samples is inputs else embed(samples)
        return np.asarray(scipy.special.softmax(features @ weight.T + bias, axis=1))

    num_samples = sum(sizes[client] for client in total.clients)
    replies = store_classifier(dispatcher.folder, settings, predict, num_samples)
    head = np.column_stack([weight, bias]).astype(np.float32)
    write_array(replies.transfer.folder / HEAD_FILE, head)
    prior, variance = estimate_prior(total.arrays["sums"], total.noise)
    write_array(replies.transfer.folder / PRIOR_FILE, np.append(prior, variance))
    return replies


def store_classifier(
    folder: RunDirectory,
    settings: ProtocolSettings,
    predict: Callable[[Sequence[Any]], Float64Array],
    num_samples: int,
) -> ClientReplies:
    """Store the predictions of a classifier from statistics as those of the only teacher.

    Args:
        folder: The run directory.
        settings: The public sets to predict.
        predict: Returns class probabilities, shape (num_samples, num_classes).
        num_samples: Total training set size of the clients that sent statistics.
    """
    transfer, test = settings.stores(folder)
    for store in [transfer, test] if settings.evaluate else [transfer]:
        store_aggregate(store, predict(store.public.inputs).astype(np.float32))
    sizes = {AGGREGATE_NAME: num_samples}
    return ClientReplies.read(transfer, test, sizes=sizes, teacher_metrics={})


def start_from_prototypes(trainer: StudentTrainer, teacher: TeacherPredictions) -> StudentTrainer:
    """Initialize the students with the prototype head, if they are linear on the same features."""
    head = torch.from_numpy(np.load(teacher.folder / HEAD_FILE))
    student = trainer.setup.build()
    layer = output_layer(student.module)
    if layer is None or layer.bias is None or layer.in_features != head.shape[1] - 1:
        return trainer
    layer.load_state_dict({"weight": head[:, :-1], "bias": head[:, -1]})
    probs = predict_proba(student, trainer.transfer[:NUM_REFERENCES])
    if not np.allclose(probs, teacher.read(0, slice(0, len(probs))), atol=1e-3):
        return trainer
    folder = trainer.folder.root / "prototypes"
    student.save(folder, trainer.class_names)
    return replace(trainer, init_from=folder)
