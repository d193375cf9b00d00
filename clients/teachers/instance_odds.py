"""A client's open-set model, which is trained once and weights its teacher in every round.

A teacher predicts something even for samples unlike any that it has seen. The *open-set model*
learns to tell the client's data from the transfer set, and its *odds* say how typical a sample is
of the client. :mod:`fedkd.aggregation.instance_weights` turns the odds and class frequencies into
*instance weights*, one per teacher and sample. That happens on the server, except under secure
aggregation, where each client weights its own predictions.
"""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from fedkd._utils.arrays import Float32Array, Float64Array
from fedkd._utils.files import write_array
from fedkd.aggregation.ensemble import ArrayEnsemble
from fedkd.aggregation.instance_weights import apply_class_scales, fit_instance_weights
from fedkd.federation.protocol.encoding import prediction_mask
from fedkd.federation.protocol.release import Release
from fedkd.generators.perturbation import noisy_frequencies, typical_rows_per_person
from fedkd.models import parse_teacher
from fedkd.models.determinism import single_thread
from fedkd.models.open_set_model import fit_open_set, open_set_config, predict_odds
from fedkd.models.saved_classifier import load_classifier
from fedkd.models.serialization import README_FILE

from ..client import Client

_ROWS_PER_PERSON_FILE = "rows_per_person.npy"  # only if the data has groups


def train_open_set(client: Client) -> None:
    """Train and save the open-set model, if the client sends instance weights and has data."""
    if not client.sends_instance_weights or not (client.folder / "private.jsonl").is_file():
        return
    public = client.public_inputs("transfer")
    if client.config.num_augmented:
        public = public[: -client.config.num_augmented]
    config = open_set_config(parse_teacher(client.config.teacher, "teacher"), public)
    data = client.load_private_data("private")
    if not data:
        return
    label = data.label
    with single_thread():
        model = fit_open_set(
            config,
            data.inputs,
            label,
            public,
            min_document_frequency=client.min_document_frequency,
            groups=data.group,
            seed=client.teacher_setup.seed,
            cache_dir=client.cache_dir,
            progress=f"{client.config.name}, open-set model",
        )
    model.save(_folder(client), [str(index) for index in range(model.num_classes)])
    (_folder(client) / README_FILE).unlink(missing_ok=True)
    # Every chunk of predictions includes the class prior, so keep the labels at hand.
    write_array(_folder(client) / "labels.npy", label)
    if data.group:
        rows = typical_rows_per_person(label, data.group, len(client.config.class_names))
        write_array(_folder(client) / _ROWS_PER_PERSON_FILE, rows)


def has_open_set(client: Client) -> bool:
    """Return whether the client has an open-set model that its current policy lets it use."""
    return client.sends_instance_weights and _folder(client).is_dir()


def open_set_odds(client: Client, inputs: Sequence[Any]) -> Float64Array:
    """Return the odds that each sample is from the client's data rather than the transfer set."""
    with single_thread():
        return predict_odds(load_classifier(_folder(client), client.public_cache_dir), inputs)


def class_prior(client: Client, num_classes: int) -> Float32Array:
    """Return the client's noisy class frequencies, which sum to 1, shape (num_classes,)."""
    perturbation = client.perturbation
    assert perturbation is not None, "a client with DP sends no instance weights"
    counts = np.bincount(np.load(_folder(client) / "labels.npy"), minlength=num_classes)
    file = _folder(client) / _ROWS_PER_PERSON_FILE
    rows_per_person = np.load(file) if file.is_file() else 1.0
    return noisy_frequencies(counts, perturbation, rows_per_person).astype(np.float32)


def fit_class_scales(transfer: Release) -> Float64Array:
    """Return a teacher's class scales, shape (num_classes,), as the server would fit them."""
    scales = fit_instance_weights(_as_ensemble(transfer)).class_scales
    assert scales is not None
    return scales.ravel()


def weigh_locally(chunk: Release, scales: Float64Array) -> Float32Array:
    """Return a chunk's instance weights, shape (num_samples,), clipped as on the server.

    The server's other limits on a weight do not apply, because they need the other clients'
    predictions, which secure aggregation hides.
    """
    weights = apply_class_scales(_as_ensemble(chunk), scales[None]).instance_weights
    assert weights is not None
    return weights.ravel()


def _folder(client: Client) -> Path:
    return replace(client, round=0).round_dir / "teacher" / "open_set"


def _as_ensemble(release: Release) -> ArrayEnsemble:
    arrays = {name: np.asarray(array, np.float64)[None] for name, array in release.arrays.items()}
    (probs,) = arrays["probs"]
    return ArrayEnsemble(
        len(probs),
        probs.shape[1],
        np.ones(1),
        odds=np.exp(arrays["log_odds"]),
        class_counts=arrays.get("class_prior"),
        mask=prediction_mask(probs)[None],
        probs=probs[:, None],
    )
