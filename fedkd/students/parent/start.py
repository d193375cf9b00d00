"""Start a new student from its parent's weights, with further outputs for any new classes."""

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

import numpy as np
import torch
from torch import Tensor

from fedkd._utils.arrays import Int64Array
from fedkd.models import Classifier, parse_model
from fedkd.models.base import BIN_TENSORS
from fedkd.models.bow.classifier import BowClassifier
from fedkd.models.bow.network import BowNetwork
from fedkd.models.combined import CombinedClassifier
from fedkd.models.hf.checkpoint import checkpoint_fingerprint
from fedkd.models.hf.encoder import EncoderClassifier, EncoderModel
from fedkd.models.hf.hub import locate
from fedkd.models.saved_classifier import load_classifier
from fedkd.models.serialization import read_metadata
from fedkd.models.spec import ModelSpec
from fedkd.models.tabular.mlp_classifier import MLPClassifier
from fedkd.models.tabular.network import LINEAR_SCALE, TableNetwork
from fedkd.models.vision.backbone import BackboneModel, is_backbone
from fedkd.models.wrappers import unwrap
from fedkd.pipeline.fitting import StudentSetup

_SCALE = "hidden.1.scale"  # of the hidden layers of a table network


def inherit_weights(
    parent: Classifier, setup: StudentSetup, classes: Int64Array
) -> Classifier | None:
    """Return a new student with a parent's weights, or None if the architectures differ.

    Args:
        parent: The earlier student.
        setup: The new student's model and data.
        classes: The new index of each of the parent's classes, shape (num_old_classes,).
    """
    student = setup.build()
    parent = parent.words if isinstance(parent, CombinedClassifier) else parent
    size = setup.num_classes
    try:
        if isinstance(student, BowClassifier) and isinstance(parent, BowClassifier):
            if student.features.num_features != parent.features.num_features:
                return None
            module = BowNetwork(len(parent.features.buckets), student.module.hidden_size, size)
            like = module.state_dict()
            module.load_state_dict(_widen(parent.module.state_dict(), like, classes, size))
            texts = setup.transfer if setup.fit_inputs is None else setup.fit_inputs
            return replace(student, features=parent.features, network=module).extend_vocab(texts)
        if isinstance(student, MLPClassifier) and isinstance(parent.module, TableNetwork):
            return _inherit_network(parent.module, student, classes)
        like = student.module.state_dict()
        student.module.load_state_dict(_widen(parent.module.state_dict(), like, classes, size))
    except IndexError, RuntimeError, ValueError:
        return None
    return student


def _inherit_network(
    parent: TableNetwork, student: MLPClassifier, classes: Int64Array
) -> MLPClassifier | None:
    """Give a table's student the parent's network, or raise ``RuntimeError`` for other shapes."""
    size = student.num_classes
    if not isinstance(student.module, TableNetwork):
        return None
    # The parent keeps its own numeric embeddings, which were sized for other rows.
    like = student.module.saved_weights()
    if like[_SCALE] > 2 * parent.state_dict()[_SCALE]:
        return None  # Few rows have left the parent nearly linear, and it would stay so.
    like |= {name: like[name][:0] for name in BIN_TENSORS}  # Their number may differ.
    weights = _widen(parent.saved_weights(), like, classes, size)
    # Each new class reads its own unit of the linear path, without which it learns slowly.
    added = np.setdiff1d(np.arange(size), classes)
    if size <= student.module.hidden_sizes[-1]:
        weights["out.weight"][added, np.arange(len(classes), size)] = 1 / LINEAR_SCALE
    elif len(added):
        return None
    sizes = student.encoder, student.module.hidden_sizes, size
    return replace(student, module=parent.restore(*sizes, weights))


def shares_frozen_model(parent: Path, student: ModelSpec) -> bool:
    """Return whether a saved classifier is a head on the frozen model of a new ``student``."""
    model = parse_model(student, "student")
    metadata = read_metadata(parent)
    if metadata.kind != model.model:
        return False
    if isinstance(model, BackboneModel):
        is_frozen = not metadata.values["settings"].get("fine_tune")
        return is_frozen and is_backbone(metadata.values["fingerprint"], locate(model.name))
    if not isinstance(model, EncoderModel):
        return True  # A plugin's model is known only by its type.
    head = unwrap(model.adopt(load_classifier(parent)))
    own = checkpoint_fingerprint(model.name)
    return isinstance(head, EncoderClassifier) and head.encoder.info.fingerprint == own


def _widen(
    weights: Mapping[str, Tensor], like: Mapping[str, Tensor], classes: Int64Array, size: int
) -> dict[str, Tensor]:
    """Give new classes zero weights, along each axis that has grown by as many in ``like``."""
    widened = dict(weights)
    for name, tensor in weights.items():
        shapes = zip(tensor.shape, like.get(name, tensor).shape, strict=False)
        for axis, (old, new) in enumerate(shapes):
            if new - old == size - len(classes) > 0:
                # Any other axis than the outputs has one hidden unit per class, at its end.
                places = torch.from_numpy(classes) if old == len(classes) else torch.arange(old)
                zeros = tensor.new_zeros((*tensor.shape[:axis], new, *tensor.shape[axis + 1 :]))
                widened[name] = zeros.index_copy(axis, places, tensor)
    return widened
