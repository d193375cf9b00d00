"""The folder of a saved model: ``fedkd.json`` says what it is, safetensors hold the weights."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path
from typing import Any

from safetensors import SafetensorError
from safetensors.torch import load_file, save_file
from torch import Tensor

from fedkd._utils.files import read_json_or_none
from fedkd.errors import ModelError, expected
from fedkd.format_version import FORMAT_VERSION, VERSION_KEY, check_version

METADATA_FILE = "fedkd.json"
WEIGHTS_FILE = "model.safetensors"
# Figures of the run that made a student. Its card sums them up, and nobody needs them to use it.
HISTORY_FILE = "history.json"
RUN_ARTIFACTS = (HISTORY_FILE, "predictions.npz")
README_FILE = "README.md"

_README = """---
license: unknown
library_name: {library}
pipeline_tag: {task}
tags:
- fedkd
- knowledge-distillation
- federated-learning
---
# {title}

{about}

Made by fedkd. To use it:

```python
{code}
```

## License

To be filled in by whoever publishes this model, here and as `license` above. It depends on that of
the data, and of the model that this one began with.
"""
_CODE = """import fedkd

prediction = fedkd.load_student("this folder").predict(["a text"])
print(prediction.labels)  # the most probable label of each text
print(prediction.probabilities)  # (texts, labels)"""


@dataclass(frozen=True)
class ModelMetadata:
    """What ``fedkd.json`` holds: the kind, the label names in order and the kind's own values."""

    kind: str
    class_names: tuple[str, ...]
    values: Mapping[str, Any]

    def get_int(self, name: str) -> int:
        """Return one of the kind's own values, or raise :class:`ModelError` if it is no integer."""
        value = self.values.get(name)
        if not isinstance(value, int):
            raise ModelError(
                expected(f"{METADATA_FILE}: {name}", value, "be a count", "saving it anew")
            )
        return value


def write_metadata(
    folder: Path, metadata: ModelMetadata, code: str = _CODE, library: str = "fedkd"
) -> None:
    """Write ``fedkd.json`` and ``README.md`` into the folder, which is made where absent.

    Args:
        folder: of the model.
        metadata: what it is.
        code: shows in the README how the model is used.
        library: what that code needs.
    """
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
    write_classifier_readme(folder, metadata.kind, metadata.class_names, code, library)


def write_classifier_readme(
    folder: Path, kind: str, class_names: Sequence[str], code: str = _CODE, library: str = "fedkd"
) -> None:
    """Write the model card of a classifier; the arguments are those of :func:`write_metadata`."""
    about = f"Labels, in order: {', '.join(class_names)}."
    write_readme(folder, f"Text classifier ({kind})", about, code, library=library)


def write_readme(
    folder: Path,
    title: str,
    description: str,
    code: str,
    *,
    library: str = "fedkd",
    task: str = "text-classification",
) -> None:
    """Write the model card of any saved model, with the head that the Hugging Face hub reads.

    :func:`update_readme` adds what is known once the model is measured.

    Args:
        folder: of the model.
        title: what it is.
        description: what to know before it is used.
        code: shows how that is done.
        library: what the code needs.
        task: the hub's name for what the model does.
    """
    text = _README.format(title=title, about=description, code=code, library=library, task=task)
    (folder / README_FILE).write_text(text, encoding="utf-8")


def update_readme(
    folder: Path, sections: Mapping[str, str], front_matter: Mapping[str, Any]
) -> None:
    """Add sections, and keys of the head, to a model card; what people wrote into it stays.

    Args:
        folder: of the model.
        sections: text by title; one of the same title is replaced, new ones stand before the
            license.
        front_matter: what the hub shall know, as plain values.
    """
    hub = import_module("huggingface_hub")  # reads and writes the YAML of heads
    file = folder / README_FILE
    card = hub.ModelCard(file.read_text(encoding="utf-8"), ignore_metadata_errors=True)
    for key, value in front_matter.items():
        card.data[key] = value
    begin, *parts = card.text.split("\n## ")
    present = {title: text for title, _, text in (part.partition("\n") for part in parts)}
    license = {title: present.pop(title) for title in ("License",) if title in present}
    whole = present | {title: f"\n{text.strip()}\n" for title, text in sections.items()} | license
    card.text = begin + "".join(f"\n## {title}\n{text}" for title, text in whole.items())
    file.write_text(str(card), encoding="utf-8")


def check_model_format(folder: Path) -> None:
    """Raise :class:`ModelError` if an incompatible version of fedkd saved this model."""
    content = read_json_or_none(folder / METADATA_FILE)
    if isinstance(content, dict):  # the loader reports a missing or corrupt file
        hint = "training it again, or the fedkd that saved it"
        check_version(content.get(VERSION_KEY), folder, ModelError, hint)


def read_metadata(folder: Path) -> ModelMetadata:
    """Read ``fedkd.json``, or raise :class:`ModelError` saying what is wrong with it."""
    file = folder / METADATA_FILE
    if not file.is_file():
        raise ModelError(
            expected(
                "folder", str(folder), f"hold {METADATA_FILE}", "a folder that a fedkd model saved"
            )
        )
    check_model_format(folder)
    try:
        content = json.loads(file.read_text(encoding="utf-8"))
        del content[VERSION_KEY]
        kind = content.pop("kind")
        labels = tuple(str(label) for label in content.pop("labels"))
    except (ValueError, KeyError, AttributeError, TypeError) as error:
        raise ModelError(
            expected(
                METADATA_FILE, str(file), f"describe a model ({error!r})", "saving the model anew"
            )
        ) from error
    return ModelMetadata(str(kind), labels, content)


def check_class_names(class_names: Sequence[str], num_classes: int) -> tuple[str, ...]:
    """Return the label names, or raise :class:`ModelError` unless there is one per label."""
    if len(class_names) != num_classes:
        raise ModelError(
            expected("class_names", list(class_names), f"hold {num_classes} names", "one per label")
        )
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
        raise ModelError(
            expected("weights", str(file), f"be a safetensors file ({error})", "saving it anew")
        ) from error
