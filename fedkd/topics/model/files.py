"""Save and load topic models as a directory of metadata, vocabulary and safetensors weights."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

import torch

from fedkd._utils.files import read_json, write_text
from fedkd._utils.format_version import FORMAT_VERSION, VERSION_KEY
from fedkd.errors import ModelError
from fedkd.models.allocation import restore_module
from fedkd.models.serialization import (
    METADATA_FILE,
    check_model_format,
    read_weights,
    write_readme,
    write_weights,
)
from fedkd.topics.model.inference import TopicModel
from fedkd.topics.model.lda import LDA
from fedkd.topics.model.network import TopicNetwork, build_network
from fedkd.topics.model.settings import TopicArchitecture
from fedkd.topics.model.text_encoder import TextEncoder

KIND = "topics"
VOCABULARY_FILE = "vocabulary.txt"
_CARD_TEXT = "Run `fedkd predict` on this directory to infer the topics of new texts."
_CARD_EXAMPLE = """import fedkd

student = fedkd.load_student("path/to/student")
student.classes_  # top words of each topic
proportions = student.predict_proba(["a text"])  # shape (num_texts, num_topics)"""
_LSA_NOTE = " It was fitted on the public documents and is included in this directory."


def save_topic_model(
    model: TopicModel,
    folder: Path,
    vocabulary: Sequence[str],
    encoder: TextEncoder | str,
) -> None:
    """Save a topic model. ``fedkd.json`` is written last and marks the directory as complete.

    Args:
        model: Trained topic model.
        folder: Output directory, created if needed.
        vocabulary: Words in column order.
        encoder: Text encoder to save for inference on raw texts, or only its name if embeddings
            will always be precomputed. LDA has none, and ignores it.
    """
    folder.mkdir(parents=True, exist_ok=True)
    metadata: dict[str, Any] = {VERSION_KEY: FORMAT_VERSION, "kind": KIND}
    if isinstance(model, LDA):
        metadata["model"] = "lda"
        weights = {name: torch.from_numpy(values) for name, values in asdict(model).items()}
        num_topics = len(model.topics)
        about = "Latent Dirichlet allocation on word counts."
    else:
        name = encoder if isinstance(encoder, str) else encoder.name
        metadata |= {"encoder": name, "architecture": asdict(model.config)}
        weights = model.state_dict()
        num_topics = model.config.num_topics
        about = f"Texts are embedded with the encoder `{name}`."
        if Path(name).exists():  # Never publish paths.
            about = "Texts are embedded with a local encoder."
        if model.config.inputs == "bow":
            about = "ProdLDA on word counts."
        if isinstance(encoder, TextEncoder):
            metadata |= encoder.save(folder)
            about += _LSA_NOTE * (encoder.lsa is not None)
    write_weights(folder, weights)
    write_text(folder / VOCABULARY_FILE, "".join(f"{word}\n" for word in vocabulary))
    title = f"Topic model ({num_topics} topics, {len(vocabulary)} words)"
    text = f"{about}\n{_CARD_TEXT}"
    write_readme(folder, title, text, _CARD_EXAMPLE, task="feature-extraction")
    write_text(folder / METADATA_FILE, json.dumps(metadata, indent=2) + "\n")


def load_topic_model(folder: Path) -> tuple[TopicModel, tuple[str, ...]]:
    """Load a saved LDA model, or a network in eval mode, and its vocabulary.

    Raises:
        ModelError: If the directory does not contain a valid topic model.
    """
    check_model_format(folder)
    try:
        metadata = read_json(folder / METADATA_FILE)
        words = tuple((folder / VOCABULARY_FILE).read_text(encoding="utf-8").splitlines())
        if metadata["kind"] != KIND:
            raise ValueError(f"unexpected model type {metadata['kind']!r}")
        is_lda = metadata.get("model") == "lda"
        model = _read_lda(folder) if is_lda else _read_network(folder, metadata)
    except (OSError, ValueError, LookupError, TypeError, RuntimeError, ArithmeticError) as error:
        raise ModelError(
            f"Cannot load a topic model from $value ({error}).", key="folder", value=str(folder)
        ) from error
    vocab_size = model.topics.shape[1] if isinstance(model, LDA) else model.config.vocab_size
    if len(words) != vocab_size:
        raise ModelError(
            f"{VOCABULARY_FILE} has {len(words)} words instead of {vocab_size}.",
            code="vocabulary_mismatch",
            hint="Save the model again.",
        )
    return model, words


def load_topic_network(folder: Path) -> TopicNetwork:
    """Load a saved model that is known to be a network."""
    model, _ = load_topic_model(folder)
    assert isinstance(model, TopicNetwork), "document queries rule out LDA"
    return model


def _read_network(folder: Path, metadata: dict[str, Any]) -> TopicNetwork:
    config = metadata["architecture"]
    config["hidden_sizes"] = tuple(config["hidden_sizes"])
    architecture = TopicArchitecture(**config)
    network = restore_module(lambda: build_network(architecture, 0), read_weights(folder))
    network.restrict_vocabulary(network.support.clone())
    return network


def _read_lda(folder: Path) -> LDA:
    lda = LDA(**{name: values.double().numpy() for name, values in read_weights(folder).items()})
    if lda.topics.ndim != 2 or lda.alpha.shape != lda.topics.shape[:1]:
        raise ValueError("the shapes of its topics and prior do not match")
    return lda
