"""Build and train topic models from resolved settings."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import numpy as np
import torch

from fedkd._utils.arrays import BoolArray, FloatArray
from fedkd._utils.imports import require
from fedkd.errors import DataError, ModelError
from fedkd.topics.model.inference import TopicModel
from fedkd.topics.model.inputs import DocumentInputs
from fedkd.topics.model.lda import LDA, fit_lda
from fedkd.topics.model.network import TopicNetwork, build_network
from fedkd.topics.model.settings import (
    TopicModelSettings,
    check_num_topics,
    embeddings_filename,
)
from fedkd.topics.model.text_encoder import count_encoder_parameters, embed_documents, parse_lsa_dim
from fedkd.topics.model.training import (
    Objective,
    TrainingHistory,
    negative_elbo,
    train_network,
)


def load_embeddings(
    settings: TopicModelSettings,
    folder: Path,
    name: str,
    texts: Sequence[str],
    public: Sequence[str],
) -> FloatArray | None:
    """Load precomputed document embeddings, or compute and cache them.

    Args:
        settings: Settings of the topic model that consumes the embeddings.
        folder: Directory of the precomputed embeddings and the cache.
        name: Name of the split, such as ``"private"``.
        texts: Documents to embed.
        public: Documents to fit an LSA encoder on.

    Returns:
        Embeddings of shape (num_docs, embedding_dim), or None for a bag-of-words model.

    Raises:
        DataError: If the file does not have one embedding per document.
    """
    if settings.inputs == "bow":
        return None
    file = folder / embeddings_filename(name, settings.encoder)
    if not file.is_file():
        return embed_documents(texts, settings.encoder, folder / "cache", fit_inputs=public)
    vectors: FloatArray = np.load(file, mmap_mode="r", allow_pickle=False)
    if len(vectors) != len(texts):
        raise DataError(
            f"{file.name} has {len(vectors)} embeddings, but there are {len(texts)} documents.",
            code="stale_embeddings",
            hint="Delete the file to recompute them.",
        )
    return vectors


def count_parameters(
    settings: TopicModelSettings, model: TopicModel, public: Sequence[str]
) -> dict[str, int]:
    """Count a topic model's parameters without and, if available, with its text encoder."""
    if isinstance(model, LDA):
        return dict.fromkeys(("built", "with_encoder"), model.num_parameters)
    counts = {"built": sum(weights.numel() for weights in model.parameters())}
    try:
        encoder = (
            0 if settings.inputs == "bow" else count_encoder_parameters(settings.encoder, public)
        )
    except ModelError:
        return counts
    return counts | {"with_encoder": counts["built"] + encoder}


def fit_topic_model(
    settings: TopicModelSettings,
    documents: DocumentInputs,
    *,
    seed: int,
    progress: str | None = None,
) -> TopicModel:
    """Fit LDA or a network to documents alone, without any soft labels.

    Args:
        settings: Type, architecture and training settings.
        documents: Training documents.
        seed: Random seed for initialization and training.
        progress: Title of a network's progress bar.
    """
    if settings.is_lda:
        sweeps = settings.training.epochs
        return fit_lda(documents.bags, settings.num_topics, seed=seed, iterations=sweeps)
    support = np.asarray(documents.bags.sum(axis=0)) > 0
    return train_model(settings, documents, seed=seed, support=support, progress=progress)[0]


def train_model(
    settings: TopicModelSettings,
    documents: DocumentInputs,
    *,
    seed: int,
    support: BoolArray | None = None,
    beta: FloatArray | None = None,
    objective: Objective = negative_elbo,
    progress: str | None = None,
) -> tuple[TopicNetwork, TrainingHistory]:
    """Build and train a topic network.

    Args:
        settings: Architecture and training settings.
        documents: Training documents.
        seed: Random seed for initialization and training.
        support: Mask of the words that the model may predict, shape (vocab_size,). Defaults to all.
        beta: Initial topic-word weights, shape (num_topics, vocab_size).
        objective: Loss function. With the default, empty documents are skipped.
        progress: Title of the progress bar.

    Returns:
        The network in eval mode and the loss terms of each epoch.

    Raises:
        DataError: If there are fewer non-empty documents or allowed words than topics.
    """
    bags = documents.bags
    vectors = documents.embeddings
    non_empty = np.flatnonzero(np.diff(bags.indptr))
    words = bags.shape[1] if support is None else int(support.sum())
    sizes = {"non-empty documents": len(non_empty), "distinct in-vocabulary words": words}
    check_num_topics(settings.num_topics, sizes)
    if objective is negative_elbo:
        documents = documents.select(non_empty)
    dim = 0 if vectors is None else int(vectors.shape[1])
    network = build_network(settings.architecture(int(bags.shape[1]), dim), seed)
    if support is not None:
        network.restrict_vocabulary(torch.from_numpy(support))
    if beta is not None:
        count = min(len(beta), settings.num_topics)
        with torch.no_grad():
            network.beta[:count] = torch.from_numpy(np.asarray(beta[:count], np.float32))
    history = train_network(
        network,
        documents,
        settings.training,
        seed=seed,
        objective=objective,
        progress=progress,
    )
    return network, history


def check_topic_packages(settings: TopicModelSettings) -> None:
    """Raise :class:`ModelError` if training this model needs an extra that is not installed."""
    if settings.is_lda:
        require("tomotopy")
    elif settings.inputs != "bow" and parse_lsa_dim(settings.encoder) is None:
        require("sentence_transformers")
