"""Save and load topic models as a directory of metadata, vocabulary and safetensors weights."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path

from fedkd._utils.files import read_json, write_text
from fedkd._utils.format_version import FORMAT_VERSION, VERSION_KEY
from fedkd.errors import ModelError
from fedkd.models.serialization import (
    METADATA_FILE,
    ONNX_USAGE,
    check_model_format,
    read_weights,
    write_readme,
    write_weights,
)
from fedkd.topics.model.network import TopicNetwork, build_network
from fedkd.topics.model.settings import TopicArchitecture
from fedkd.topics.model.text_encoder import TextEncoder

KIND = "topics"
VOCABULARY_FILE = "vocabulary.txt"
_CARD_TEXT = """Texts are embedded with the encoder `{encoder}`.{fitted}
Run `fedkd predict` on this directory to infer the topics of new texts."""
_CARD_EXAMPLE = """import fedkd

student = fedkd.load_student("path/to/student")
student.classes_  # top words of each topic
proportions = student.predict_proba(["a text"])  # shape (num_texts, num_topics)"""
_LSA_NOTE = " It was fitted on the public documents and is included in this directory."


def save_topic_model(
    network: TopicNetwork,
    folder: Path,
    vocabulary: Sequence[str],
    encoder: TextEncoder | str,
) -> None:
    """Save a topic model. ``fedkd.json`` is written last and marks the directory as complete.

    Args:
        network: Trained topic model.
        folder: Output directory, created if needed.
        vocabulary: Words in column order.
        encoder: Text encoder to save for inference on raw texts, or only its name if embeddings
            will always be precomputed.
    """
    config = network.config
    folder.mkdir(parents=True, exist_ok=True)
    name = encoder if isinstance(encoder, str) else encoder.name
    metadata = {
        VERSION_KEY: FORMAT_VERSION,
        "kind": KIND,
        "encoder": name,
        "architecture": asdict(config),
    }
    fitted = ""
    if isinstance(encoder, TextEncoder):
        metadata |= encoder.save(folder)
        fitted = _LSA_NOTE * (encoder.lsa is not None)
    write_weights(folder, network.state_dict())
    write_text(folder / VOCABULARY_FILE, "".join(f"{word}\n" for word in vocabulary))
    title = f"Topic model ({config.num_topics} topics, {config.vocab_size} words)"
    public_name = Path(name).name if Path(name).is_absolute() else name  # Do not publish paths.
    about = _CARD_TEXT.format(encoder=public_name, fitted=fitted)
    write_readme(
        folder, title, f"{about}\n\n{ONNX_USAGE}", _CARD_EXAMPLE, task="feature-extraction"
    )
    write_text(folder / METADATA_FILE, json.dumps(metadata, indent=2) + "\n")


def load_topic_model(folder: Path) -> tuple[TopicNetwork, tuple[str, ...]]:
    """Load a saved topic model and return the network in eval mode and its vocabulary."""
    check_model_format(folder)
    try:
        metadata = read_json(folder / METADATA_FILE)
        words = tuple((folder / VOCABULARY_FILE).read_text(encoding="utf-8").splitlines())
        if metadata["kind"] != KIND:
            raise ValueError(f"unexpected model type {metadata['kind']!r}")
        config = metadata["architecture"]
        config["hidden_sizes"] = tuple(config["hidden_sizes"])
        network = build_network(TopicArchitecture(**config), 0)
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise ModelError(
            f"Cannot load a topic model from $value ({error}).", key="folder", value=str(folder)
        ) from error
    if len(words) != network.config.vocab_size:
        raise ModelError(
            f"{VOCABULARY_FILE} has {len(words)} words instead of {network.config.vocab_size}.",
            code="vocabulary_mismatch",
            hint="Save the model again.",
        )
    network.load_state_dict(read_weights(folder))
    network.restrict_vocabulary(network.support.clone())
    return network.eval(), words
