"""A topic model's folder: ``fedkd.json``, the vocabulary, and the weights as safetensors."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path

from fedkd._utils.files import read_json, write_text
from fedkd.errors import ModelError, expected
from fedkd.format_version import FORMAT_VERSION, VERSION_KEY
from fedkd.models.serialization import (
    METADATA_FILE,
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
_ABOUT = """Texts are embedded by the encoder `{encoder}`.{fitted}
`fedkd predict` on this folder prints the topics of texts."""
_CODE = """import fedkd

prediction = fedkd.load_student("this folder").predict(["a text"])
prediction.classes  # every topic by its first words
prediction.probabilities  # (texts, topics): how much of a text each topic makes up"""
_FITTED = " It is fitted on the public documents and lies in this folder."


def save_topic_model(
    network: TopicNetwork,
    folder: Path,
    vocabulary: Sequence[str],
    encoder: TextEncoder | str,
) -> None:
    """Write a network that :func:`load_topic_model` reads; ``fedkd.json`` comes last.

    Args:
        network: the trained topic model.
        folder: is made where absent.
        vocabulary: its words, in the order of its columns.
        encoder: what embeds texts for it, so that the folder is enough to ask it about raw texts;
            or the name alone, where it will only be asked about embedded documents.
    """
    shape = network.shape
    folder.mkdir(parents=True, exist_ok=True)
    name = encoder if isinstance(encoder, str) else encoder.name
    metadata = {
        VERSION_KEY: FORMAT_VERSION,
        "kind": KIND,
        "encoder": name,
        "architecture": asdict(shape),
    }
    fitted = ""
    if isinstance(encoder, TextEncoder):
        metadata |= encoder.save(folder)
        fitted = _FITTED * (encoder.lsa is not None)
    write_weights(folder, network.state_dict())
    write_text(folder / VOCABULARY_FILE, "".join(f"{word}\n" for word in vocabulary))
    title = f"Topic model ({shape.num_topics} topics, {shape.vocab_size} words)"
    shown = Path(name).name if Path(name).is_absolute() else name  # a card may be published
    about = _ABOUT.format(encoder=shown, fitted=fitted)
    write_readme(folder, title, about, _CODE, task="feature-extraction")
    write_text(folder / METADATA_FILE, json.dumps(metadata, indent=2) + "\n")


def load_topic_model(folder: Path) -> tuple[TopicNetwork, tuple[str, ...]]:
    """Return the network in eval mode, and its vocabulary.

    Raises :class:`ModelError` where the folder holds no topic model.
    """
    check_model_format(folder)
    try:
        metadata = read_json(folder / METADATA_FILE)
        words = tuple((folder / VOCABULARY_FILE).read_text(encoding="utf-8").splitlines())
        if metadata["kind"] != KIND:
            raise ValueError(f"kind {metadata['kind']!r}")
        shape = metadata["architecture"] | {
            "hidden_sizes": tuple(metadata["architecture"]["hidden_sizes"])
        }
        network = build_network(TopicArchitecture(**shape), 0)
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise ModelError(
            expected("folder", str(folder), f"hold a topic model ({error})", "another folder")
        ) from error
    if len(words) != network.shape.vocab_size:
        raise ModelError(
            expected(
                VOCABULARY_FILE,
                len(words),
                f"hold {network.shape.vocab_size} words",
                "saving it anew",
            )
        )
    network.load_state_dict(read_weights(folder))
    network.restrict_vocabulary(network.support.clone())
    return network.eval(), words
