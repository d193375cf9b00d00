"""Safe loading of classifier weights received from an untrusted peer.

Only tensor values are accepted. The receiver builds the classifier from its local settings and
class names, and every received tensor must match a local one in name, dtype and shape.

Of a LoRA classifier, only the adapters and the head are sent. The receiver merges them into its own
copy of the checkpoint, whose fingerprint is part of the architecture.
"""

import hashlib
import json
from collections.abc import Mapping, Sequence
from pathlib import Path

import safetensors.torch
from safetensors import SafetensorError
from torch import Tensor

from fedkd._utils.file_hashes import hash_file
from fedkd._utils.files import read_json_or_none
from fedkd.errors import ModelError, ReleaseError
from fedkd.models import saved_classifier
from fedkd.models.base import TrainableModel
from fedkd.models.hf.pooled import HEAD_DIRS
from fedkd.models.serialization import (
    ADAPTER_DIR,
    BATCH_SIZE_KEY,
    CHECKPOINT_DIR,
    HEAD_DIR,
    METADATA_FILE,
    README_FILE,
    WEIGHTS_FILE,
    checkpoint_dir,
    read_metadata,
    read_weights,
    read_weights_header,
    write_weights,
)

MAX_STUDENT_BYTES = 2**29  # besides those of a pretrained model
_LOAD_ERRORS = (SafetensorError, ValueError, TypeError, KeyError, RuntimeError, OverflowError)
# These can differ between machines. An encoder is identified by its fingerprint, not by its path.
_LOCAL_KEYS = ("encoder", BATCH_SIZE_KEY)
WEIGHT_DIRS = (*HEAD_DIRS, CHECKPOINT_DIR, ADAPTER_DIR, HEAD_DIR)


def architecture_hash(folder: Path) -> str:
    """Return a machine-independent hash of a saved classifier's settings, classes and tokenizer."""
    metadata = read_metadata(folder)
    values = {key: value for key, value in metadata.values.items() if key not in _LOCAL_KEYS}
    if metadata.kind == "backbone":  # Its name can be a local path too.
        values["settings"] = values["settings"] | {"name": None}
    # A scaling that is fitted to generated rows differs between machines in its last bits.
    values = json.loads(json.dumps(values), parse_float=lambda text: f"{float(text):.9g}")
    # A checkpoint's fingerprint covers its tokenizer, which each library saves in its own way.
    is_trained = "fingerprint" not in values
    file = checkpoint_dir(folder) / "tokenizer.json"
    tokenizer = (read_json_or_none(file) if is_trained else None) or {}
    # Each call of a tokenizer overwrites these, so a used one differs from a freshly loaded one.
    tokenizer |= {"truncation": None, "padding": None}
    structure = [metadata.kind, metadata.class_names, values, tokenizer]
    return hashlib.sha256(json.dumps(structure, sort_keys=True).encode()).hexdigest()


def check_architecture(folder: Path, structure: object) -> None:
    """Raise ``ReleaseError`` unless a peer's :func:`architecture_hash` is that of ``folder``."""
    if architecture_hash(folder) != structure:
        message = "The student's architecture was not approved by the client."
        hint = "With a pretrained model, both sides need the same revision of the checkpoint."
        raise ReleaseError(message, key="structure", hint=hint)


def pack_weights(folder: Path) -> bytes:
    """Return a saved classifier's weights, or only its adapters, as one safetensors file."""
    if _weight_prefixes(folder) == [""]:
        return (folder / WEIGHTS_FILE).read_bytes()
    return safetensors.torch.save(_flatten(_read_weights_by_prefix(folder)))


def weights_hash(folder: Path) -> str:
    """Return the SHA-256 of :func:`pack_weights`, by which requests name a student."""
    if _weight_prefixes(folder) == [""]:
        return hash_file(folder / WEIGHTS_FILE)
    return hashlib.sha256(pack_weights(folder)).hexdigest()


def load_untrusted_weights(
    folder: Path,
    data: bytes,
    vocab_weight_names: Sequence[str],
    cache_dir: Path | None = None,
) -> None:
    """Validate received weights and write them into a locally saved classifier.

    Args:
        folder: Directory of the locally built classifier. Discard it after an error.
        data: The peer's result of :func:`pack_weights`.
        vocab_weight_names: Tensors whose first dimension may differ from the local one.
        cache_dir: Directory for the features of frozen encoders, which then need not be loaded.

    Raises:
        ReleaseError: If the data are malformed, or a name, dtype, shape or value is invalid.
    """
    local = _read_weights_by_prefix(folder)
    try:
        weights: dict[str, Tensor] = safetensors.torch.load(data)
    except _LOAD_ERRORS as error:
        message = "The received weights are not a valid safetensors file ($value)."
        raise ReleaseError(
            message, key="weights", value=type(error).__name__, code="invalid_safetensors"
        ) from error
    _check_weights(weights, _flatten(local), vocab_weight_names)
    for prefix, names in local.items():  # No path comes from the peer.
        _store_weights(folder / prefix, {name: weights[prefix + name] for name in names})
    if read_metadata(folder).kind == "transformer":
        return  # It loads with any values of these shapes, unlike a model with a vocabulary.
    try:
        saved_classifier.load_classifier(folder, cache_dir)
    except (ModelError, *_LOAD_ERRORS) as error:
        message = "The received weights do not form a valid classifier ($value)."
        raise ReleaseError(
            message, key="weights", value=type(error).__name__, code="invalid_classifier"
        ) from error


def _store_weights(folder: Path, weights: Mapping[str, Tensor]) -> None:
    """Replace a directory's weights."""
    # The peer's header is never kept. With Transformers' own, the file equals an honest peer's.
    header = {key: text for key, text in read_weights_header(folder).items() if key == "format"}
    write_weights(folder, weights, header or None)


def merge_adapter(folder: Path, settings: TrainableModel) -> None:
    """Write the checkpoint of a LoRA classifier from its adapters and the local base model.

    This does nothing if ``settings`` have no LoRA.

    Raises:
        ModelError: If the adapters are for another checkpoint, revision or rank.
    """
    if classifier := settings.load_adapter(folder):
        # Saving would replace these with the local ones, and so hide them from later checks.
        files = (folder / README_FILE, folder / METADATA_FILE)
        contents = {file: file.read_bytes() for file in files if file.is_file()}
        classifier.save(folder, read_metadata(folder).class_names)
        for file, content in contents.items():
            file.write_bytes(content)


def _weight_prefixes(folder: Path) -> list[str]:
    """List the directories with the weights to send, of which "" is ``folder`` itself."""
    if (folder / ADAPTER_DIR / WEIGHTS_FILE).is_file():
        return [f"{ADAPTER_DIR}/"]
    nested = [f"{name}/" for name in WEIGHT_DIRS if (folder / name / WEIGHTS_FILE).is_file()]
    return nested if nested and not (folder / WEIGHTS_FILE).is_file() else ["", *nested]


def _read_weights_by_prefix(folder: Path) -> dict[str, dict[str, Tensor]]:
    return {prefix: read_weights(folder / prefix) for prefix in _weight_prefixes(folder)}


def _flatten(weights: Mapping[str, Mapping[str, Tensor]]) -> dict[str, Tensor]:
    return {
        prefix + name: tensor for prefix, part in weights.items() for name, tensor in part.items()
    }


def _check_weights(
    weights: Mapping[str, Tensor], local: Mapping[str, Tensor], vocab_weight_names: Sequence[str]
) -> None:
    if weights.keys() != local.keys():
        names = sorted(name[:100] for name in weights)[:20]
        message = f"The received tensors must be {', '.join(sorted(local))}, but they are $value."
        raise ReleaseError(message, key="weights", value=names, code="tensor_names")
    vocab_sizes = {weights[name].shape[:1] for name in vocab_weight_names if name in weights}
    for name, reference in local.items():
        tensor = weights[name]
        shape = tuple(reference.shape)
        if name in vocab_weight_names and len(vocab_sizes) == 1:  # the size depends on the data
            shape = (*next(iter(vocab_sizes)), *shape[1:])
        if (tensor.dtype, tuple(tensor.shape)) != (reference.dtype, shape):
            actual = f"{tensor.dtype} {tuple(tensor.shape)}"
            message = f"The received tensor $key must be {reference.dtype} {shape}, but is $value."
            raise ReleaseError(message, key=name, value=actual, code="tensor_shape")
        # A finite sum has only finite terms, and is far cheaper to check than each of them.
        if tensor.is_floating_point() and not (tensor.sum().isfinite() or tensor.isfinite().all()):
            raise ReleaseError(
                "The received tensor $key contains NaN or infinity.", key=name, code="not_finite"
            )
