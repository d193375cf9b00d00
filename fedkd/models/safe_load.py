"""A classifier whose weights come from another machine, which may be hostile.

Only numbers are taken. Kind, settings and label names are the receiver's own: it builds the same
classifier untrained, and each array must have the name, dtype and shape of one that it has itself.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping, Sequence
from pathlib import Path

import safetensors.torch
from safetensors import SafetensorError
from torch import Tensor

from fedkd._utils.files import read_json_or_none
from fedkd.errors import ModelError, ScenarioError, expected, rejected
from fedkd.models import MODELS, classifier
from fedkd.models.base import TrainableModel
from fedkd.models.serialization import read_metadata, read_weights, write_weights

_FAULTS = (SafetensorError, ValueError, TypeError, KeyError, RuntimeError, OverflowError)
_PLACE = "encoder"  # where each machine has its own copy; what lies there is told by a digest


def check_portable(student: TrainableModel) -> None:
    """Raise :class:`ScenarioError` for a student that clients cannot build from its weights."""
    if not student.is_portable:
        kinds = MODELS.classes().items()
        names = (
            name for name, kind in kinds if issubclass(kind, TrainableModel) and kind.is_portable
        )
        relation = "be a kind that clients can build from its weights, to be measured there"
        remedy = f"one of {', '.join(names)}, or clients.evaluate_student = false"
        raise ScenarioError(expected("student.model", student.model, relation, remedy))


def architecture_hash(folder: Path) -> str:
    """Return the digest of all that a saved classifier is beside its weights, on any machine."""
    metadata = read_metadata(folder)
    values = {key: value for key, value in metadata.values.items() if key != _PLACE}
    tokenizer = read_json_or_none(folder / "tokenizer.json") or {}
    tokenizer |= {"truncation": None}  # that of the texts it read last
    structure = [metadata.kind, metadata.class_names, values, tokenizer]
    return hashlib.sha256(json.dumps(structure, sort_keys=True).encode()).hexdigest()


def load_untrusted_weights(folder: Path, data: bytes, vocab_weight_names: Sequence[str]) -> None:
    """Give a classifier that was saved here the weights that another machine has sent.

    Args:
        folder: of the classifier as the receiver builds it; after an error it is of no use.
        data: what ``model.safetensors`` holds there.
        vocab_weight_names: as its kind names them.

    Raises:
        ReleaseError: the data are no weights of such a classifier.
    """
    try:
        weights: dict[str, Tensor] = safetensors.torch.load(data)
    except _FAULTS as error:
        raise rejected("weights", type(error).__name__, "be a safetensors file") from error
    _check_weights(weights, read_weights(folder), vocab_weight_names)
    write_weights(folder, weights)
    try:
        classifier.load_classifier(folder)
    except (ModelError, *_FAULTS) as error:
        raise rejected("weights", type(error).__name__, "make up a classifier") from error


def _check_weights(
    weights: Mapping[str, Tensor], own: Mapping[str, Tensor], vocab_weight_names: Sequence[str]
) -> None:
    """Raise :class:`ReleaseError` unless weights have the form of one's own, and are finite."""
    if weights.keys() != own.keys():
        names = sorted(name[:100] for name in weights)[:20]
        raise rejected("names of weights", names, f"be {', '.join(sorted(own))}")
    words = {weights[name].shape[:1] for name in vocab_weight_names}
    for name, due in own.items():
        given, shape = weights[name], tuple(due.shape)
        if name in vocab_weight_names and len(words) == 1:  # other texts have other words
            shape = (*next(iter(words)), *shape[1:])
        if (given.dtype, tuple(given.shape)) != (due.dtype, shape):
            form = f"{given.dtype} {tuple(given.shape)}"
            raise rejected(f"dtype and shape of {name}", form, f"be {due.dtype} {shape}")
        if given.is_floating_point() and not given.isfinite().all():
            raise rejected(name, "other numbers", "be finite")
