"""Files and model card instructions for running a saved student without fedkd."""

import shutil
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import torch
from torch import nn

from fedkd._utils.files import read_json, write_json
from fedkd._utils.imports import import_optional
from fedkd._utils.remote_files import fetch_input
from fedkd.cache.stages import StageCache
from fedkd.models.determinism import fork_rng
from fedkd.models.frozen_features import Head
from fedkd.models.hf.allow_list import check_model_dir
from fedkd.models.hf.checkpoint import module_dirs
from fedkd.models.hf.encoder import MODULES_DIR, EncoderModel, find_encoder
from fedkd.models.hf.hub import locate
from fedkd.models.hf.loading import quiet_transformers
from fedkd.models.hf.offline import without_hub
from fedkd.models.hf.old_fingerprints import read_fingerprint
from fedkd.models.hf.pooled import MODULES_FILE, POOLING_DIR
from fedkd.models.hf.sentence_encoder import SentenceEncoder, load_sentence_encoder
from fedkd.models.output_layout import DEFAULT_LAYOUT
from fedkd.models.saved_classifier import load_classifier
from fedkd.models.serialization import (
    CARD,
    CHECKPOINT_DIR,
    COPY_DIR,
    METADATA_FILE,
    ONNX_USAGE,
    read_metadata,
    update_readme,
    write_weights,
)
from fedkd.models.subclass_head import read_layout
from fedkd.models.wrappers import unwrap

_PROMPTS_FILE = "config_sentence_transformers.json"
STANDALONE_PARTS = (MODULES_DIR, MODULES_FILE, _PROMPTS_FILE)
_PROBE_TEXTS = ["DÉJÀ VU: the café is closed!", "a very long text " * 200]


def make_standalone(folder: Path, cache: StageCache | None = None) -> None:
    """Make a saved classifier loadable without fedkd, and show how in its model card.

    This copies any sentence encoder or local backbone, so it is only meant for final students.

    Args:
        folder: The classifier's directory.
        cache: Keeps the verified copy of an encoder, so that later students need not load it.
    """
    metadata = read_metadata(folder)
    title = "Usage without fedkd"
    has_copy = metadata.values.get("encoder") == MODULES_DIR
    has_pooling = (folder / POOLING_DIR).is_dir()
    if (folder / MODULES_DIR).is_dir() and not has_copy:  # of a student that was saved here before
        (folder / _PROMPTS_FILE).unlink(missing_ok=True)
        if not has_pooling:
            (folder / MODULES_FILE).unlink(missing_ok=True)
        shutil.rmtree(folder / MODULES_DIR)
    is_text = not metadata.values.get("pairs")
    if is_text and metadata.kind == "transformer":
        library = "sentence-transformers" if has_pooling else "transformers"
    elif is_text and metadata.kind == "encoder" and _add_modules(folder, has_copy, cache):
        library = "sentence-transformers"
    else:
        copy_local_checkpoints(folder)
        if metadata.kind in ("bow", "mlp", "encoder", "cnn", "backbone", "transformer"):
            update_readme(folder, {title: ONNX_USAGE}, {"library_name": "fedkd"})
        return
    names, layout = read_layout(folder) or (metadata.class_names, DEFAULT_LAYOUT)
    path = "this folder" if layout == DEFAULT_LAYOUT else f"this folder/{CHECKPOINT_DIR}"
    lines = ["```python", CARD["snippets"][library].format(path), f"labels = {list(names)!r}"]
    if layout != DEFAULT_LAYOUT:
        heads = layout.num_heads
        subclasses = layout.num_subclasses
        lines += [
            f"logits = logits.reshape(-1, {heads}, len(labels), {subclasses})",
            f"tau = {layout.temperature}",
            "logits = tau * (logits / tau).logsumexp(dim=3).mean(dim=1)  # merge the subclasses",
        ]
    lines += ["probabilities = logits.softmax(dim=1)", "print(labels[probabilities[0].argmax()])"]
    update_readme(folder, {title: "\n".join([*lines, "```"])}, {"library_name": library})


def copy_local_checkpoints(folder: Path) -> None:
    """Give a saved model its own copy of any frozen model that it names by a local path.

    The model then loads wherever it is moved, and does not disclose the path. A Hub ID is kept.

    Raises:
        ModelError: If the frozen model is missing, or has changed since training.
    """
    metadata = read_json(folder / METADATA_FILE)
    kind = metadata["kind"]
    settings = metadata["settings"] if kind == "backbone" else {}
    if kind in ("personalized", "combined"):
        for file in folder.glob(f"*/{METADATA_FILE}"):
            copy_local_checkpoints(file.parent)
    elif _is_local(settings.get("name")) and not settings.get("fine_tune"):
        classifier: Any = unwrap(load_classifier(folder))
        classifier.backbone.copy_to(folder / COPY_DIR)
        write_json(folder / METADATA_FILE, metadata | {"settings": settings | {"name": COPY_DIR}})
    elif kind == "encoder" and _is_local(metadata["encoder"]):
        _save_encoder(EncoderModel.load(folder).encoder, folder / MODULES_DIR)
        write_json(folder / METADATA_FILE, metadata | {"encoder": MODULES_DIR})
    elif kind == "topics" and _is_local(metadata.get("encoder")):
        name = find_encoder(metadata["encoder"], read_fingerprint(metadata))
        _save_encoder(load_sentence_encoder(name), folder / COPY_DIR)
        write_json(folder / METADATA_FILE, metadata | {"encoder": COPY_DIR})


def _is_local(name: str | None) -> bool:
    """Return whether a frozen model's name is a path, rather than a Hub ID or a bundled copy."""
    if name is None or name in (COPY_DIR, MODULES_DIR):
        return False
    return Path(name).is_absolute() or fetch_input(name).is_dir()


def _save_encoder(encoder: SentenceEncoder, root: Path) -> None:
    """Save a sentence encoder as a sentence-transformers model."""
    source = locate(encoder.name)
    if source.name in (COPY_DIR, MODULES_DIR) and source.with_name(METADATA_FILE).is_file():
        # A model that is saved in place keeps using its copy, so the fingerprint must not change.
        for file in (file for part in module_dirs(source) for file in part.glob("[!.]*")):
            if file.is_file():
                target = root / file.relative_to(source)
                target.parent.mkdir(parents=True, exist_ok=True)
                shutil.copyfile(file, target)
        return
    write_json(root / MODULES_FILE, _save_modules(list(encoder.network), root))
    # The modules do not save the default prompt and the lowercasing themselves.
    if encoder.prompt:
        prompts = {"prompts": {"text": encoder.prompt}, "default_prompt_name": "text"}
        write_json(root / _PROMPTS_FILE, prompts)
    if getattr(encoder.network[0], "do_lower_case", False):
        file = root / "sentence_bert_config.json"
        write_json(file, read_json(file) | {"do_lower_case": True})


def _save_modules(modules: list[Any], root: Path, start: int = 0) -> list[dict[str, Any]]:
    """Save modules, numbered from ``start``, and return their entries for ``modules.json``."""
    entries = []
    for index, module in enumerate(modules, start):
        name = type(module).__name__
        kind = f"{module.__module__}.{name}"
        path = "" if name == "Transformer" else f"{index}_{name}"
        (root / path).mkdir(parents=True, exist_ok=True)
        with quiet_transformers():
            module.save(str(root / path))
        entries.append({"idx": index, "name": str(index), "path": path, "type": kind})
    return entries


def _add_modules(folder: Path, has_copy: bool, cache: StageCache | None) -> bool:
    """Add sentence-transformers modules, and return whether that library reproduces the student."""
    if has_copy or cache is None or not cache.shares_stages:
        return _save_sentence_transformer(folder, has_copy)
    student = EncoderModel.load(folder, cache.root)
    metadata = read_json(folder / METADATA_FILE)
    weights = student.module.state_dict()
    cache.root.mkdir(parents=True, exist_ok=True)
    with TemporaryDirectory(dir=cache.root) as name:
        scratch = Path(name)

        def save_template() -> bool:
            # A random head tests the copy equally well for every student of this shape.
            with fork_rng(0):
                random = {
                    key: torch.randn_like(w) / w.shape[-1] ** 0.5 for key, w in weights.items()
                }
            write_weights(scratch, random)
            source = folder / "encoder" if (folder / "encoder").is_dir() else metadata["encoder"]
            write_json(scratch / METADATA_FILE, metadata | {"encoder": str(source)})
            return _save_sentence_transformer(scratch, has_copy=False)

        inputs = student.encoder.fingerprint, [tuple(w.shape) for w in weights.values()]
        is_equal = cache.run("encoders", inputs, scratch, STANDALONE_PARTS, save_template)
        _write_head_weights(scratch / MODULES_DIR, student.module)
        for output in STANDALONE_PARTS:
            (folder / output).unlink(missing_ok=True)
            if (scratch / output).exists():
                shutil.move(scratch / output, folder / output)
    write_json(folder / METADATA_FILE, metadata | {"encoder": MODULES_DIR})
    return is_equal


def _write_head_weights(root: Path, head: Head) -> None:
    """Replace the weights of the ``Dense`` modules that :func:`_to_modules` made for a head."""
    layers = [layer for layer in (*head.hidden, head.out) if isinstance(layer, nn.Linear)]
    first = len(read_json(root / MODULES_FILE)) + 1  # after the encoder and the normalization
    for index, layer in enumerate(layers, first):
        write_weights(root / f"{index}_Dense", layer.state_dict(prefix="linear."))


@torch.no_grad()
def _save_sentence_transformer(folder: Path, has_copy: bool) -> bool:
    """Save sentence-transformers modules, and return whether they reproduce the student."""
    root = folder / MODULES_DIR
    metadata = read_json(folder / METADATA_FILE)
    student = EncoderModel.load(folder)
    with quiet_transformers(), fork_rng(0), without_hub():
        # SentenceTransformer.save would overwrite the student's own model.safetensors.
        if not has_copy:  # An interrupted write would lose the only copy.
            _save_encoder(student.encoder, root)
        if student.encoder.prompt:
            shutil.copy(root / _PROMPTS_FILE, folder)
        entries = read_json(root / MODULES_FILE)
        entries += _save_modules(_to_modules(student.module), root, len(entries))
        _write_head_weights(root, student.module)  # verify the way that later students are saved
        write_json(folder / METADATA_FILE, metadata | {"encoder": MODULES_DIR})  # fedkd uses it too
        student = replace(student, encoder=replace(student.encoder, precision=None))
        entries = [e | {"path": f"{MODULES_DIR}/{e['path']}".rstrip("/")} for e in entries]
        write_json(folder / MODULES_FILE, entries)
        if has_copy:  # Someone else may have written it.
            check_model_dir(folder, str(folder), as_encoder=True)
        model = import_optional("sentence_transformers").SentenceTransformer(
            str(folder), device="cpu"
        )
        actual = model.encode(_PROBE_TEXTS, convert_to_tensor=True, show_progress_bar=False)
    expected = student.logits(student.featurize(_PROBE_TEXTS), np.arange(len(_PROBE_TEXTS)))
    if torch.allclose(actual.softmax(dim=1), expected.softmax(dim=1), atol=1e-4):
        return True
    (folder / MODULES_FILE).unlink()
    return False


def _to_modules(head: Head) -> list[Any]:
    """Convert a classification head to stock sentence-transformers modules."""
    stock = import_optional("sentence_transformers.sentence_transformer.modules")

    def dense(weight: torch.Tensor, bias: torch.Tensor, activation: nn.Module | None = None) -> Any:
        return stock.Dense(weight.shape[1], len(weight), True, activation, weight, bias)

    hidden = [layer for layer in head.hidden if isinstance(layer, nn.Linear)]
    layers = [stock.LayerNorm((hidden or [head.out])[0].in_features)]
    layers += [dense(layer.weight, layer.bias, nn.ReLU()) for layer in hidden]
    return [*layers, dense(head.out.weight, head.out.bias)]
