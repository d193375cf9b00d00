"""Topic models as a scenario describes them: their settings resolved, built and trained."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import numpy as np
import torch
from scipy.sparse import csr_array

from fedkd._utils.arrays import BoolArray, FloatArray
from fedkd.errors import DataError, ModelError, expected
from fedkd.topics.model.inputs import DocumentInputs
from fedkd.topics.model.network import TopicNetwork, build_network, parameter_counts
from fedkd.topics.model.settings import (
    TopicArchitecture,
    TopicModelSettings,
    embeddings_filename,
)
from fedkd.topics.model.text_encoder import count_encoder_parameters, embed_documents
from fedkd.topics.model.training import (
    EpochCallback,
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
    """Return text embeddings for a topic model, read from ``folder`` or computed there once.

    Args:
        settings: of the model that reads them.
        folder: holds the :func:`embeddings_filename` where embeddings were computed ahead.
        name: of the set of texts, such as ``"private"``.
        texts: the documents.
        public: what latent semantic analysis is fitted on.

    Returns:
        (documents, width), or None for ProdLDA, which reads bags alone.

    Raises:
        DataError: the file belongs to another number of texts.
    """
    if settings.inputs == "bow":
        return None
    file = folder / embeddings_filename(name, settings.encoder)
    if not file.is_file():
        return embed_documents(texts, settings.encoder, folder / "cache", fit_texts=public)
    vectors: FloatArray = np.load(file, mmap_mode="r", allow_pickle=False)
    if len(vectors) != len(texts):
        raise DataError(
            expected(file.name, len(vectors), f"hold {len(texts)} vectors", "deleting it")
        )
    return vectors


def count_parameters(
    settings: TopicModelSettings, shape: TopicArchitecture, public: Sequence[str]
) -> dict[str, int]:
    """Return a model's :func:`parameter_counts`, and ``with_encoder`` where that is at hand."""
    counts = parameter_counts(shape)
    try:
        encoder = (
            0 if settings.inputs == "bow" else count_encoder_parameters(settings.encoder, public)
        )
    except ModelError:
        return counts
    return counts | {"with_encoder": counts["built"] + encoder}


def train_model(
    settings: TopicModelSettings,
    bags: csr_array,
    vectors: FloatArray | None,
    *,
    seed: int,
    support: BoolArray | None = None,
    beta: FloatArray | None = None,
    network_class: type[TopicNetwork] = TopicNetwork,
    objective: Objective = negative_elbo,
    on_epoch_start: EpochCallback | None = None,
    progress: str | None = None,
) -> tuple[TopicNetwork, TrainingHistory]:
    """Build and train a topic network.

    Args:
        settings: architecture and training.
        bags: word counts, (documents, words) CSR float32.
        vectors: text embeddings, (documents, width), or None for ProdLDA.
        seed: of initial weights and training.
        support: words that may receive mass, (words,); all of them where None.
        beta: initial topic-word weights, (topics, words).
        network_class: of network.
        objective: the loss; without a teacher, documents without a word are left out.
        on_epoch_start: called with the epoch's number and the network before every epoch.
        progress: title of a progress bar.

    Returns:
        The network in eval mode, and its loss terms of each epoch.

    Raises:
        DataError: fewer documents with words, or supported words, than topics.
    """
    with_words = np.flatnonzero(np.diff(bags.indptr))
    words = bags.shape[1] if support is None else int(support.sum())
    for name, value in (("documents with words", len(with_words)), ("words of its own", words)):
        if value < settings.num_topics:
            raise DataError(
                expected(
                    name, value, f"be at least num_topics={settings.num_topics}", "fewer topics"
                )
            )
    if objective is negative_elbo:
        bags, vectors = bags[with_words], None if vectors is None else vectors[with_words]
    width = 0 if vectors is None or settings.inputs == "bow" else int(vectors.shape[1])
    network = build_network(settings.architecture(int(bags.shape[1]), width), seed, network_class)
    if support is not None:
        network.restrict_vocabulary(torch.from_numpy(support))
    if beta is not None:
        count = min(len(beta), settings.num_topics)
        with torch.no_grad():
            network.beta[:count] = torch.from_numpy(np.asarray(beta[:count], np.float32))
    history = train_network(
        network,
        DocumentInputs(bags, vectors if settings.inputs != "bow" else None),
        settings.training,
        seed=seed,
        objective=objective,
        on_epoch_start=on_epoch_start,
        progress=progress,
    )
    return network, history
