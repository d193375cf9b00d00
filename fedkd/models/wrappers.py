"""Access to the classifier inside a wrapper, such as the one that merges LELP's subclasses."""

from typing import Any

from fedkd.models.base import Classifier


def unwrap(classifier: Classifier) -> Classifier:
    """Return the classifier inside any wrappers."""
    while hasattr(classifier, "inner"):
        classifier = classifier.inner
    return classifier


def classifier_option(classifier: Classifier, name: str) -> Any:
    """Return an attribute that the ``Classifier`` protocol does not require, or None."""
    return getattr(unwrap(classifier), name, None)
