"""Check that a saved student or topic model has all the files that its predictions depend on.

The loaders of a model's parts cannot tell: each has a default for a file that is not there, such as
the most probable class, or a tokenizer's standard settings. A model that ``save`` wrote lists its
files. One from a run or a download has no list, so its other files must say what it had.
"""

import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from fedkd._utils.files import read_json_or_none
from fedkd._utils.model_records import read_record
from fedkd.errors import ModelError
from fedkd.models.model_directory import HASHES_FILE, MANIFEST_FILE, model_files, read_manifest
from fedkd.models.serialization import (
    ADAPTER_DIR,
    CHECKPOINT_DIR,
    CONFIG_FILE,
    COPY_DIR,
    HEAD_DIR,
    METADATA_FILE,
    README_FILE,
    WEIGHTS_FILE,
    read_metadata_file,
    read_weights_header,
)

# Predictions do not depend on these, which only a final student has.
_REPORTS = ("calibration.json", "coverage.json", "personalization.json")
_RECORDS = ("decision_rule.json", "inputs.json", "label_spec.json")
_TOKENIZER_CONFIG = "tokenizer_config.json"
_PROMPTS_FILE = "config_sentence_transformers.json"
# What each module of sentence-transformers saves, besides a tokenizer's vocabulary.
_MODULE_FILES = {
    "Transformer": (CONFIG_FILE, _TOKENIZER_CONFIG, "sentence_bert_config.json"),
    "StaticEmbedding": (WEIGHTS_FILE, "tokenizer.json"),
    **dict.fromkeys(("Pooling", "Dropout"), (CONFIG_FILE,)),
    **dict.fromkeys(("Dense", "LayerNorm", "WeightedLayerPooling"), (CONFIG_FILE, WEIGHTS_FILE)),
}
_COPY_AGAIN = "Copy the whole directory again."
_SUBCLASS_NAME = re.compile(r".*/\d+\.\d+", re.DOTALL)


def is_model_dir(folder: Path) -> bool:
    """Return whether a directory holds a saved model, or what is left of one."""
    return any((folder / name).is_file() for name in (METADATA_FILE, WEIGHTS_FILE, *_RECORDS))


def check_complete(folder: Path) -> None:
    """Raise :class:`ModelError` for a missing or unreadable file of a saved model, and name it."""
    kind = read_metadata_file(folder)["kind"]  # Another format is refused before anything else.
    files = model_files(folder.resolve())
    if read_manifest(folder) is not None:
        hint = f"{_COPY_AGAIN} If it holds another model now, delete its {MANIFEST_FILE}."
        for name in sorted(filter(_affects_predictions, files)):
            _require(folder, folder / name, hint)
    elif _has_records(folder, kind):
        for record in _RECORDS:
            _require(folder, folder / record)
    for file in _implied_files(folder):
        _require(folder, file)
    for name in sorted(filter(_affects_predictions, files)):
        _check_readable(folder / name)


def _has_records(folder: Path, kind: str) -> bool:
    """Return whether a classifier is a final one. Teachers and a round's student have no rule."""
    signs = (read_json_or_none(folder / name) for name in (*_REPORTS, HASHES_FILE))
    is_final = kind == "personalized" or any(isinstance(sign, dict) for sign in signs)
    return is_final and kind != "topics"


def _affects_predictions(name: Path) -> bool:
    """Return whether fedkd predicts from a model's file. LoRA's adapters are also merged."""
    is_description = name.name.startswith(".") or name.name in (README_FILE, *_REPORTS)
    return not is_description and name.parent.name != ADAPTER_DIR


def _require(folder: Path, file: Path, hint: str = _COPY_AGAIN) -> None:
    if not file.is_file():
        raise ModelError(
            "The saved model at $value lacks $key, which its predictions depend on.",
            key=file.relative_to(folder).as_posix(),
            value=str(folder),
            code="missing_file",
            hint=hint,
        )


def _implied_files(folder: Path) -> Iterator[Path]:
    """Yield the files that a model's metadata implies, and whose absence a loader would accept."""
    metadata = read_metadata_file(folder)
    kind = metadata["kind"]
    if _has_subclasses(metadata):
        yield folder / "subclasses.json"
    if "text_column" in metadata:
        yield folder / "inputs.json"
    if kind == "personalized":
        for part in ("student", "own") if metadata.get("weight") else ("student",):
            yield from _implied_files(folder / part)
    elif kind == "combined":
        yield from _implied_files(folder / HEAD_DIR)
    elif kind == "transformer":
        is_nested = (folder / CHECKPOINT_DIR).is_dir() and not (folder / CONFIG_FILE).is_file()
        network = folder / CHECKPOINT_DIR if is_nested else folder
        yield from (network / CONFIG_FILE, network / _TOKENIZER_CONFIG)
        yield from (file for file in _module_files(folder) if file.parent != network)
    elif kind == "backbone":
        yield from _backbone_files(folder, metadata.get("settings"))
    elif metadata.get("encoder") in (COPY_DIR, "sentence_modules"):
        copy = folder / metadata["encoder"]
        yield copy / "modules.json"
        yield from _module_files(copy)
        if (folder / _PROMPTS_FILE).is_file():
            yield copy / _PROMPTS_FILE


def _backbone_files(folder: Path, settings: object) -> Iterator[Path]:
    """Yield the files of a vision student's own checkpoint, unless it only names one."""
    if isinstance(settings, dict) and settings.get("name") in (None, COPY_DIR):
        checkpoint = folder / (COPY_DIR if settings.get("name") else CHECKPOINT_DIR)
        yield from (checkpoint / CONFIG_FILE, checkpoint / WEIGHTS_FILE)
        is_timm = "pretrained_cfg" in (read_record(checkpoint / CONFIG_FILE, dict) or {})
        if not (is_timm or (checkpoint / "processor_config.json").is_file()):
            yield checkpoint / "preprocessor_config.json"


def _has_subclasses(metadata: Mapping[str, Any]) -> bool:
    """Return whether a network's outputs are named like LELP's pseudo-subclasses."""
    labels = metadata.get("labels")
    if not (isinstance(labels, list) and labels and str(labels[0]).endswith("/0.0")):
        return False
    return all(_SUBCLASS_NAME.fullmatch(str(label)) for label in labels)


def _module_files(folder: Path) -> list[Path]:
    """Return the files of the sentence-transformers modules that a directory lists, if any."""

    def parse(modules: list[dict[str, str]]) -> list[Path]:
        return [
            folder / module["path"] / name
            for module in modules
            for name in _MODULE_FILES.get(module["type"].rpartition(".")[2], ())
        ]

    files = read_record(folder / "modules.json", parse) or []
    # The loader refuses a path that leads out of the directory.
    inside = (file for file in files if file.is_relative_to(folder))
    return [file for file in inside if ".." not in file.relative_to(folder).parts]


def _check_readable(file: Path) -> None:
    """Parse a file if it exists, since libraries ignore a damaged one, or do not name it."""
    if file.suffix == ".json":
        read_record(file, lambda content: content)
    elif file.name == WEIGHTS_FILE and file.is_file():
        read_weights_header(file.parent)
