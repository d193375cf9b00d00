"""Loading of saved classifiers and their class names."""

from __future__ import annotations

from pathlib import Path

from fedkd.errors import ModelError, expected
from fedkd.models import MODELS, is_pretrained
from fedkd.models.base import Classifier, TrainableModel
from fedkd.models.serialization import METADATA_FILE, read_metadata
from fedkd.models.subclass_head import MarginalizedClassifier, read_layout


def load_classifier(folder: Path, cache_dir: Path | None = None) -> Classifier:
    """Return a saved classifier, ready to predict.

    One that was trained on subclasses answers for the labels that they belong to.

    Args:
        folder: what :meth:`Classifier.save` wrote; its ``fedkd.json`` names the kind of model.
        cache_dir: folder for the embeddings of texts, for a model with a sentence encoder.

    Raises:
        ModelError: a file is missing or damaged, or the kind of model is unknown.
    """
    classifier, subclasses = _kind(folder).load(folder, cache_dir), read_layout(folder)
    if subclasses is None:
        return classifier
    names, layout = subclasses
    return MarginalizedClassifier(len(names), classifier, layout)


def load_class_names(folder: Path) -> tuple[str, ...]:
    """Return the label names of a saved classifier, in the order of its probabilities."""
    metadata, subclasses = read_metadata(folder), read_layout(folder)
    return metadata.class_names if subclasses is None else subclasses[0]


def _kind(folder: Path) -> type[TrainableModel]:
    name = read_metadata(folder).kind
    kind = MODELS.find(name)
    if kind is None or not issubclass(kind, TrainableModel):
        kinds = (other for other in MODELS.names() if not is_pretrained(other))
        relation = f"be one of {', '.join(kinds)}"
        raise ModelError(
            expected(f"{METADATA_FILE}: kind", name, relation, "a newer fedkd, or --plugin FILE")
        )
    return kind
