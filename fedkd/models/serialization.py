"""Files of a saved model: ``fedkd.json`` metadata, safetensors weights and the model card."""

import re
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from importlib.metadata import version
from pathlib import Path
from typing import TYPE_CHECKING, Any

from safetensors import SafetensorError, safe_open

from fedkd._utils.arrays import AnyArray
from fedkd._utils.files import CHECKSUM_FILE, read_json_or_none, write_json, write_text
from fedkd._utils.format_version import FORMAT_VERSION, VERSION_KEY, check_version
from fedkd._utils.model_records import corrupt_model_error, read_record
from fedkd._utils.user_code import short_name
from fedkd.calibration import Calibration, DecisionRule
from fedkd.errors import ModelError
from fedkd.models.base import Classifier
from fedkd.models.upgrade import upgrade_metadata
from fedkd.text import markdown_code

if TYPE_CHECKING:
    from torch import Tensor

METADATA_FILE = "fedkd.json"
_FRONT_MATTER = re.compile(r"\s*---\n(.*?)\n---[ \t]*(?:\n|$)", re.DOTALL)
WEIGHTS_FILE = "model.safetensors"
CONFIG_FILE = "config.json"
CHECKPOINT_DIR = "backbone"  # for a Transformers checkpoint that is not the whole classifier
ADAPTER_DIR = "adapter"  # for LoRA adapters, which the checkpoint also has in merged form
COMBINED_KIND = "combined"  # the model type of a bag of words with an encoder
HEAD_DIR = "encoder_head"  # for the head that a combined student has beside its bag of words
COPY_DIR = "pretrained_copy"  # for a frozen backbone or topic encoder from a local directory
ESTIMATOR_FILE = "estimator.skops"
HISTORY_FILE = "history.json"  # summarized in the model card, and not needed for inference
README_FILE = "README.md"
EXPERIENCE_FILE = "experience.json"  # of a student with a parent: the samples behind each class
SETTINGS_FILE = "settings.json"  # of a run's student: the settings that an update inherits
REPLAY_FILE = "replay.json"  # of a student with DP: synthetic samples for an update to replay
LOST_KEY = "lost_classes"  # in the front matter of a model card
BATCH_SIZE_KEY = "max_batch_size"  # in the metadata of a user's module
CARD = tomllib.loads(Path(__file__).with_name("model_card.toml").read_text("utf-8"))
ONNX_USAGE: str = CARD["onnx_usage"]


def check_library_version(
    key: str, path: Path, library: str, saved: object, *, is_installable: bool = False
) -> None:
    """Refuse a model that another major or minor version of a library has saved.

    Args:
        key: The component of the model that the library reads.
        path: Its file or directory.
        library: The name under which pip installs the library.
        saved: The version in the untrusted file. Anything but a version number is ignored.
        is_installable: Whether fedkd's requirements allow that version, so that the hint names it.

    Raises:
        ModelError: With both versions, unless they differ only in the patch level.
    """
    installed = version(library)
    is_version = re.fullmatch(r"[0-9]{1,4}\.[0-9][0-9a-z.]{0,20}", str(saved))
    if is_version and str(saved).split(".")[:2] != installed.split(".")[:2]:
        remedy = "Use it in the environment that saved it"
        if is_installable:
            remedy = f"Run `pip install {library}=={saved}`"
        raise ModelError(
            f"The model at $value was saved with {library} {saved}, and cannot be loaded with the "
            f"installed version {installed}.",
            key=key,
            value=str(path),
            code="library_version",
            hint=f"{remedy}, or train the model again here.",
        )


def checkpoint_dir(folder: Path) -> Path:
    """Return the directory of a saved model's Transformers checkpoint, or else ``folder``.

    Raises:
        ModelError: If there are two, or a PEFT adapter, since Transformers would then load another
            model than the saved one.
    """
    if (folder / "adapter_config.json").exists():
        raise corrupt_model_error("adapter_config.json", folder, "it belongs to another model")
    if not (folder / CHECKPOINT_DIR / CONFIG_FILE).is_file():
        return folder
    if (folder / CONFIG_FILE).is_file():
        raise corrupt_model_error(CONFIG_FILE, folder, "it belongs to another model")
    return folder / CHECKPOINT_DIR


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


def save_classifier(
    model: Classifier,
    folder: Path,
    class_names: Sequence[str],
    kind: str,
    weights: Mapping[str, Tensor] | None = None,
    **values: Any,
) -> None:
    """Write a model card, any ``weights``, and ``fedkd.json`` with the model type and ``values``.

    Args:
        model: The classifier to describe.
        folder: The output directory.
        class_names: One name per output, in order.
        kind: The registered model type whose ``load`` method reads the directory.
        weights: Tensors of any shapes by name, or None if the caller saves them itself.
        **values: JSON values that ``load`` needs to rebuild the classifier.

    Raises:
        ModelError: If the number of class names is wrong.
    """
    names = list(class_names)
    if len(names) != model.num_classes:
        message = f"$key must name each of the {model.num_classes} outputs, got $value."
        raise ModelError(message, key="class_names", value=names)
    write_classifier_metadata(folder, names, kind, values)
    write_classifier_readme(folder, names)
    if weights is not None:
        write_weights(folder, weights)


def write_classifier_metadata(
    folder: Path, class_names: Sequence[str], kind: str, values: Mapping[str, Any]
) -> None:
    """Write only the ``fedkd.json`` of :func:`save_classifier`.

    Args:
        folder: The output directory.
        class_names: One name per output, in order.
        kind: The registered model type.
        values: JSON values that its ``load`` method needs.
    """
    header = {VERSION_KEY: FORMAT_VERSION, "kind": kind, "labels": list(class_names)}
    write_json(folder / METADATA_FILE, {**header, **values})


def write_classifier_readme(folder: Path, class_names: Sequence[str]) -> None:
    """Write a classifier's model card, with its class names and a usage example."""
    metadata = read_metadata(folder)
    kind = metadata.kind
    if kind == "personalized":  # A blend reads the same inputs as the student inside it.
        metadata = read_metadata(folder / "student")
    about = _list_classes(class_names)
    texts = '[("a text", "its pair")]' if metadata.values.get("pairs") else '["a text"]'
    input_type = metadata.values.get("format", {}).get("input_type")  # of a user's module
    modality, example = CARD["inputs"].get(input_type or metadata.kind, ("text", texts))
    title = f"{modality.title()} classifier ({kind})"
    code = CARD["classifier_usage"]
    if name := short_name(metadata.values.get("factory", "")):
        call = markdown_code(f"fedkd.register(factory, {name!r})")
        about += f"\n\nThe module's code is not included. Before loading it, call {call}."
    write_readme(folder, title, about, code.format(example), task=f"{modality}-classification")


def _list_classes(class_names: Sequence[str], lost: Sequence[str] = ()) -> str:
    outputs = ("(unused)" if name in lost else markdown_code(name) for name in class_names)
    return f"Classes, in output order: {', '.join(outputs)}."


def drop_lost_classes(folder: Path, class_names: Sequence[str], lost: Sequence[str]) -> None:
    """Take the classes that a student has not learned off its card's list. Their outputs stay."""
    file = folder / README_FILE
    listed = _list_classes(class_names), _list_classes(class_names, lost)
    write_text(file, file.read_text(encoding="utf-8").replace(*listed))
    text = f"No teacher taught it {', '.join(map(markdown_code, lost))}. It gives such samples "
    update_readme(folder, {"Lost classes": f"{text}another class."}, {LOST_KEY: list(lost)})


def read_lost_classes(folder: Path) -> list[str]:
    """Return the classes that :func:`drop_lost_classes` has recorded in a card, if any."""
    try:
        return [name for name in read_card(folder)[0][LOST_KEY] if isinstance(name, str)]
    except Exception:  # Users edit cards, down to their encoding and their YAML.
        return []


def write_readme(
    folder: Path,
    title: str,
    description: str,
    code: str,
    *,
    task: str = "text-classification",
) -> None:
    """Write a Hugging Face model card.

    Args:
        folder: The model's directory.
        title: The card's heading.
        description: Markdown text that describes the model.
        code: Python code of the usage example.
        task: The ``pipeline_tag`` in the front matter.
    """
    text = CARD["template"].format(title=title, about=description, code=code, task=task)
    write_text(folder / README_FILE, text)


def read_card(folder: Path) -> tuple[dict[str, Any], str]:
    """Return a model card's YAML front matter, and the text after it."""
    import yaml  # noqa: PLC0415  # The Hub's `ModelCard` would take 0.3 s to import.

    text = (folder / README_FILE).read_text(encoding="utf-8")
    header = _FRONT_MATTER.match(text)
    return (dict(yaml.safe_load(header[1]) or {}), text[header.end() :]) if header else ({}, text)


def update_readme(
    folder: Path, sections: Mapping[str, str], front_matter: Mapping[str, Any]
) -> None:
    """Update a model card's sections and YAML front matter, preserving all other content.

    ``sections`` maps titles to text. Existing sections are replaced; new ones precede the license.
    """
    import yaml  # noqa: PLC0415

    file = folder / README_FILE
    data, body = read_card(folder)
    data = {key: value for key, value in {**data, **front_matter}.items() if value is not None}
    for entry in front_matter.get("model-index", ()):
        entry["results"][0]["task"] = {"type": data.get("pipeline_tag")}
    intro, *parts = body.split("\n## ")
    present = {title: text for title, _, text in (part.partition("\n") for part in parts)}
    license = {title: present.pop(title) for title in ("License",) if title in present}
    merged = present | {title: f"\n{text.strip()}\n" for title, text in sections.items()} | license
    body = intro + "".join(f"\n## {title}\n{text}" for title, text in merged.items())
    write_text(file, f"---\n{yaml.dump(data, sort_keys=False, allow_unicode=True)}---\n{body}")


def save_calibration(
    folder: Path,
    class_names: Sequence[str],
    calibration: Calibration,
    rule: DecisionRule,
    note: str = "",
) -> None:
    """Write both records beside a model, and describe them in its model card if it has one.

    Args:
        folder: The model's directory.
        class_names: Its classes, in output order.
        calibration: The calibration that its weights include.
        rule: Its decision rules.
        note: Further sentences about the calibration.
    """
    calibration.save(folder)
    rule.save(folder)
    if (folder / README_FILE).is_file():
        text = CARD["calibration"].format(f"{calibration.describe()} {note}".strip(), rule.name)
        if rule.name == "abstain":
            text += "\n\n" + CARD["abstain"].format(rule.threshold)
        if len(class_names) == 2:
            positive = markdown_code(class_names[rule.positive])
            text += "\n\n" + CARD["positive_class"].format(positive)
        update_readme(folder, {"Calibration": text}, {})


def check_model_format(folder: Path) -> None:
    """Raise :class:`ModelError` if an incompatible version of fedkd saved this model."""
    content = read_json_or_none(folder / METADATA_FILE)
    if isinstance(content, dict):  # the loader reports a missing or corrupt file
        hint = "Retrain the model, or use the version of fedkd that saved it."
        check_version(content.get(VERSION_KEY), folder, ModelError, hint)


def read_metadata_file(folder: Path) -> dict[str, Any]:
    """Read the ``fedkd.json`` of any type of model, and upgrade that of an earlier release.

    Raises:
        ModelError: If it is missing or invalid, or has an unknown format version.
    """
    check_model_format(folder)
    values = read_record(folder / METADATA_FILE, upgrade_metadata)
    if values is None:
        message = f"$key must be a model saved by fedkd, but $value contains no {METADATA_FILE}."
        raise ModelError(message, key="folder", value=str(folder))
    return values


def read_metadata(folder: Path) -> ModelMetadata:
    """Read a classifier's ``fedkd.json``. Raise :class:`ModelError` if it is missing or invalid."""
    content = read_metadata_file(folder)
    del content[VERSION_KEY]
    kind = content.pop("kind")
    try:
        class_names = tuple(str(label) for label in content.pop("labels"))
    except (KeyError, TypeError) as error:
        raise corrupt_model_error(METADATA_FILE, folder / METADATA_FILE, repr(error)) from error
    return ModelMetadata(str(kind), class_names, content)


def write_weights(
    folder: Path, tensors: Mapping[str, Tensor], header: dict[str, str] | None = None
) -> None:
    """Write named tensors of any shapes, and any ``header`` texts, to ``model.safetensors``."""
    from safetensors.torch import save_file  # noqa: PLC0415

    plain = {name: tensor.detach().cpu().contiguous() for name, tensor in tensors.items()}
    (folder / CHECKSUM_FILE).unlink(missing_ok=True)  # of any shared file that this one replaces
    save_file(plain, folder / WEIGHTS_FILE, header)


def read_weights_header(folder: Path) -> dict[str, str]:
    """Return the ``header`` of ``model.safetensors``, or raise :class:`ModelError`."""
    with _open_weights(folder, "numpy") as file:
        return dict(file.metadata() or {})


def read_weights(folder: Path) -> dict[str, Tensor]:
    """Read ``model.safetensors``, or raise :class:`ModelError`."""
    with _open_weights(folder, "pt") as file:
        return {name: file.get_tensor(name) for name in file.offset_keys()}


def read_weight_arrays(folder: Path) -> dict[str, AnyArray]:
    """Like :func:`read_weights`, without PyTorch."""
    with _open_weights(folder, "numpy") as file:
        return {name: file.get_tensor(name) for name in file.offset_keys()}


@contextmanager
def _open_weights(folder: Path, framework: str) -> Iterator[Any]:
    try:
        with safe_open(folder / WEIGHTS_FILE, framework) as file:
            yield file
    except (OSError, SafetensorError) as error:
        raise corrupt_model_error("weights", folder / WEIGHTS_FILE, str(error)) from error
