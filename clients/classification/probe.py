"""What a client would release if it were asked: for the audit of a simulation alone.

Nothing here answers a message, is cached with the client's answers or enters its ledger.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import numpy as np

from fedkd._utils.arrays import Float64Array, GenericArray, Int64Array
from fedkd.errors import PolicyError
from fedkd.models.determinism import single_thread
from fedkd.privacy.mechanisms import get_mechanism
from fedkd.protocol.encoding import value_dtype
from fedkd.subclass.assignment import SubclassConfig, project_embeddings
from fedkd.training.embeddings import embed, head_weights

from ..client import load_latest_client
from .client import ClassifierClient
from .pretrained import few_shot_examples, get_pretrained_teacher


def probe(folder: Path, texts: Sequence[str]) -> GenericArray:
    """Return the probabilities (n, labels) that the client in ``folder`` would release for texts."""
    client = load_latest_client(folder)
    mechanism = get_mechanism(client.policy)
    dtype = value_dtype(client.config.encoding)
    probs = ClassifierClient(client).predict(texts).astype(dtype)
    if not mechanism.perturbs_predictions:
        return probs
    stream = client.noise_key.stream("audit", mechanism.name)
    return mechanism.apply(probs.astype(np.float64), stream).astype(dtype)


def validation_indices(folder: Path) -> Int64Array:
    """Return the private rows that only decided when the teacher's training stopped, by number."""
    client = load_latest_client(folder)
    texts = client.load_private_data("private")["text"]
    return get_mechanism(client.policy).validation_indices(client.teacher_setup, texts)


def few_shot_indices(folder: Path) -> Int64Array:
    """Return the private rows that a finished teacher reads with each text, by number."""
    client = load_latest_client(folder)
    try:
        teacher = get_pretrained_teacher(client)
    except PolicyError:  # so it took no part
        teacher = None
    rows = () if teacher is None else few_shot_examples(client, teacher)
    return np.array([row for row, _, _ in rows], np.int64)


def probe_embeddings(folder: Path, texts: Sequence[str], split: SubclassConfig) -> Float64Array:
    """Return texts (n, D) in the space in which the client releases embeddings."""
    with single_thread():
        teacher = ClassifierClient(load_latest_client(folder)).teacher()
        return project_embeddings(embed(teacher, texts), head_weights(teacher), split)
