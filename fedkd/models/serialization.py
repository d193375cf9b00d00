"""Files of a saved model: ``fedkd.json`` metadata, safetensors weights and the model card."""

from __future__ import annotations

import json
import tomllib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path
from typing import Any

from safetensors import SafetensorError
from safetensors.torch import load_file, save_file
from torch import Tensor

from fedkd._utils.files import read_json_or_none
from fedkd.errors import ModelError
from fedkd.format_version import FORMAT_VERSION, VERSION_KEY, check_version

METADATA_FILE = "fedkd.json"
WEIGHTS_FILE = "model.safetensors"
# Training artifacts, which are summarized in the model card and not needed for inference.
HISTORY_FILE = "history.json"
RUN_ARTIFACTS = (HISTORY_FILE, "predictions.npz")
README_FILE = "README.md"
ONNX_USAGE = """`fedkd export DIRECTORY model.onnx --onnx` converts this model for ONNX Runtime.
It also writes `model.md`, with example code that does not need fedkd."""

_CARD = tomllib.loads(Path(__file__).with_name("model_card.toml").read_text("utf-8"))


def corrupt_model_error(key: str, path: Path, reason: str) -> ModelError:
    """Return the error for a saved model whose component ``key`` is invalid."""
    message = f"Cannot read $key of the saved model at $value: {reason}."
    return ModelError(message, key=key, value=str(path), hint="Restore or retrain the model.")


@dataclass(frozen=True)
class ModelMetadata:
    """Contents of ``fedkd.json``: model type, ordered class names and model-specific settings."""

    kind: str
    class_names: tuple[str, ...]
    values: Mapping[str, Any]

    def get_int(self, name: str) -> int:
        """Return an integer setting, or raise :class:`ModelError` if it is missing or invalid."""
        value = self.values.get(name)
        if not isinstance(value, int):
            message = f"$key in {METADATA_FILE} must be an integer, but it is $value."
            raise ModelError(message, key=name, value=value, hint="Restore or retrain the model.")
        return value


def write_metadata(folder: Path, metadata: ModelMetadata) -> None:
    """Write ``fedkd.json`` and a model card."""
    folder.mkdir(parents=True, exist_ok=True)
    content = {
        VERSION_KEY: FORMAT_VERSION,
        "kind": metadata.kind,
        "labels": metadata.class_names,
        **metadata.values,
    }
    (folder / METADATA_FILE).write_text(
        json.dumps(content, indent=2, ensure_ascii=False) + "\n", encoding="utf-8"
    )
    write_classifier_readme(folder, metadata, metadata.class_names)


def write_classifier_readme(
    folder: Path, metadata: ModelMetadata, class_names: Sequence[str]
) -> None:
    """Write a classifier's model card, with its class names and a usage example."""
    about = f"Classes, in output order: {', '.join(class_names)}."
    texts = '[("a text", "its pair")]' if metadata.values.get("pairs") else '["a text"]'
    modality, example = _CARD["inputs"].get(kind := metadata.kind, ("text", texts))
    title, code = f"{modality.title()} classifier ({kind})", _CARD["classifier_usage"]
    write_readme(folder, title, about, code.format(example), task=f"{modality}-classification")


def write_readme(
    folder: Path,
    title: str,
    description: str,
    code: str,
    *,
    task: str = "text-classification",
) -> None:
    """Write a Hugging Face model card with ``code`` as its usage example.

    ``task`` becomes ``pipeline_tag`` in the front matter.
    """
    text = _CARD["template"].format(title=title, about=description, code=code, task=task)
    (folder / README_FILE).write_text(text, encoding="utf-8")


def update_readme(
    folder: Path, sections: Mapping[str, str], front_matter: Mapping[str, Any]
) -> None:
    """Update a model card's sections and YAML front matter, preserving all other content.

    ``sections`` maps titles to text. Existing sections are replaced; new ones precede the license.
    """
    hub = import_module("huggingface_hub")
    file = folder / README_FILE
    card = hub.ModelCard(file.read_text(encoding="utf-8"), ignore_metadata_errors=True)
    for key, value in front_matter.items():
        card.data[key] = value
    for entry in front_matter.get("model-index", ()):
        entry["results"][0]["task"] = {"type": card.data.pipeline_tag}
    intro, *parts = card.text.split("\n## ")
    present = {title: text for title, _, text in (part.partition("\n") for part in parts)}
    license = {title: present.pop(title) for title in ("License",) if title in present}
    merged = present | {title: f"\n{text.strip()}\n" for title, text in sections.items()} | license
    card.text = intro + "".join(f"\n## {title}\n{text}" for title, text in merged.items())
    file.write_text(str(card), encoding="utf-8")


def check_model_format(folder: Path) -> None:
    """Raise :class:`ModelError` if an incompatible version of fedkd saved this model."""
    content = read_json_or_none(folder / METADATA_FILE)
    if isinstance(content, dict):  # the loader reports a missing or corrupt file
        hint = "Retrain the model, or use the version of fedkd that saved it."
        check_version(content.get(VERSION_KEY), folder, ModelError, hint)


def read_metadata(folder: Path) -> ModelMetadata:
    """Read ``fedkd.json``, or raise :class:`ModelError` if it is missing or invalid."""
    file = folder / METADATA_FILE
    if not file.is_file():
        message = f"$key must be a model saved by fedkd, but $value contains no {METADATA_FILE}."
        raise ModelError(message, key="folder", value=str(folder))
    check_model_format(folder)
    try:
        content = json.loads(file.read_text(encoding="utf-8"))
        del content[VERSION_KEY]
        kind = content.pop("kind")
        class_names = tuple(str(label) for label in content.pop("labels"))
    except (ValueError, KeyError, AttributeError, TypeError) as error:
        raise corrupt_model_error(METADATA_FILE, file, repr(error)) from error
    return ModelMetadata(str(kind), class_names, content)


def check_class_names(class_names: Sequence[str], num_classes: int) -> tuple[str, ...]:
    """Return the class names as a tuple, or raise :class:`ModelError` if their count is wrong."""
    if len(class_names) != num_classes:
        message = f"$key must have one name for each of the {num_classes} classes, got $value."
        raise ModelError(message, key="class_names", value=list(class_names))
    return tuple(class_names)


def write_weights(folder: Path, tensors: Mapping[str, Tensor]) -> None:
    """Write tensors to ``model.safetensors``."""
    plain = {name: tensor.detach().cpu().contiguous() for name, tensor in tensors.items()}
    save_file(plain, folder / WEIGHTS_FILE)


def read_weights(folder: Path) -> dict[str, Tensor]:
    """Read ``model.safetensors``, or raise :class:`ModelError`."""
    file = folder / WEIGHTS_FILE
    try:
        return dict(load_file(file))
    except (OSError, SafetensorError) as error:
        raise corrupt_model_error("weights", file, str(error)) from error
