"""Loading of saved classifiers and their class names."""

from __future__ import annotations

from pathlib import Path

from fedkd.errors import ModelError, expected
from fedkd.models import MODELS, is_finished
from fedkd.models.base import Classifier, Model
from fedkd.models.model_card import CARD, read_metadata
from fedkd.models.subclass_head import MarginalisedClassifier, read_layout


def load(folder: Path, cache: Path | None = None) -> Classifier:
    """Return a saved classifier, ready to predict.

    One that was trained on subclasses answers for the labels that they belong to.

    Args:
        folder: what :meth:`Classifier.save` wrote; its ``fedkd.json`` names the kind of model.
        cache: folder for the embeddings of texts, for a model with a sentence encoder.

    Raises:
        ModelError: a file is missing or damaged, or the kind of model is unknown.
    """
    classifier, subclasses = _kind(folder).load(folder, cache), read_layout(folder)
    if subclasses is None:
        return classifier
    names, layout = subclasses
    return MarginalisedClassifier(len(names), classifier, layout)


def label_names(folder: Path) -> tuple[str, ...]:
    """Return the label names of a saved classifier, in the order of its probabilities."""
    metadata, subclasses = read_metadata(folder), read_layout(folder)
    return metadata.labels if subclasses is None else subclasses[0]


def _kind(folder: Path) -> type[Model]:
    name = read_metadata(folder).kind
    kind = MODELS.find(name)
    if kind is None or not issubclass(kind, Model):
        kinds = (other for other in MODELS.names() if not is_finished(other))
        relation = f"be one of {', '.join(kinds)}"
        raise ModelError(
            expected(f"{CARD}: kind", name, relation, "a newer fedkd, or --plugin FILE")
        )
    return kind
