"""Query a simulated client directly for privacy audits, bypassing its release cache and ledger.

``fedkd audit`` attacks a finished run, and needs the outputs that a client would release for
samples of the attack's choice. :mod:`fedkd.app.audit.probes` loads this module by name. No request
from a server reaches it.
"""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from fedkd._utils.arrays import Float64Array, GenericArray, Int64Array
from fedkd.data.samples import Samples, concat_datasets
from fedkd.federation.privacy.config import get_mechanism
from fedkd.federation.protocol.encoding import encode, to_storage_format, value_dtype
from fedkd.losses.subclass.assignment import SubclassConfig
from fedkd.methods.subclass_query import FollowUpKind, FollowUpQuery
from fedkd.models.base import ModelConfig
from fedkd.models.determinism import single_thread
from fedkd.models.training.embeddings import embed
from fedkd.pipeline.follow_up import compute_follow_up

from ..client import load_latest_client
from .classifier_client import ClassifierClient
from .instance_odds import has_open_set, open_set_odds


def probe(folder: Path, inputs: Sequence[Any]) -> GenericArray:
    """Return the encoded probabilities that a client would release, with one row per sample."""
    client = load_latest_client(folder)
    mechanism = get_mechanism(client.policy)
    dtype = value_dtype(client.config.encoding)
    probs = ClassifierClient(client).predict(inputs).astype(dtype)
    if mechanism.perturbs_predictions:
        stream = client.noise_key.stream("audit", mechanism.name)
        probs = mechanism.apply(probs.astype(np.float64), stream).astype(dtype)
    return to_storage_format(encode(probs, client.config.encoding, client.config.top_k))


def probe_odds(folder: Path, inputs: Sequence[Any]) -> Float64Array:
    """Return the open-set odds that a client would release, or ones if it releases none."""
    client = load_latest_client(folder)
    return open_set_odds(client, inputs) if has_open_set(client) else np.ones(len(inputs))


def validation_indices(folder: Path) -> Int64Array:
    """Return the indices of a client's private samples that no teacher was fitted to."""
    client = load_latest_client(folder)
    data = client.load_private_data("private")
    setup = replace(client.teacher_setup, groups=client.split_keys())
    early_stopping = get_mechanism(client.policy).validation_indices(setup, data.inputs)
    if not client.schedule.holds_out:
        return early_stopping
    train, held_out = client.local_data().split
    return np.union1d(held_out, train[early_stopping])


def pooled_data(folders: Sequence[Path], model: ModelConfig) -> Samples:
    """Return the samples on which these clients would train a model."""
    return concat_datasets(load_latest_client(folder).training_data(model) for folder in folders)


def probe_embeddings(folder: Path, inputs: Sequence[Any]) -> Float64Array:
    """Return the embeddings that a client would release, shape (num_samples, embedding_dim)."""
    with single_thread():
        teacher = ClassifierClient(load_latest_client(folder)).teacher()
        return embed(teacher, inputs).astype(np.float64)


def probe_follow_up(
    folder: Path, inputs: Sequence[Any], kind: FollowUpKind, split: SubclassConfig
) -> Float64Array:
    """Return the embeddings or subclass probabilities that a client would release.

    Args:
        folder: The client's directory.
        inputs: The transfer set.
        kind: Which of the two to return.
        split: The query's settings. The teacher's own predictions serve as the soft labels.

    Returns:
        Shape (num_samples, embedding_dim) or (num_samples, num_classes, num_subclasses).
    """
    client = ClassifierClient(load_latest_client(folder))
    query = FollowUpQuery(kind, split, client.predict(inputs).astype(np.float16))
    config = client.client.config
    with single_thread():
        return compute_follow_up(client.teacher(), inputs, query, config.name, config.seed)
