"""Keep a text at its size when its rare words are dropped.

A bag of words normalizes each text, so it would scale up what a small client's texts have left.
The student would then look surer to that client than it is on whole texts.
"""

from collections.abc import Sequence
from typing import Any

from fedkd.models.base import Classifier, ModelConfig
from fedkd.models.bow.classifier import BowClassifier
from fedkd.models.bow.model import BagOfWords
from fedkd.models.bow.ngrams import count_ngrams
from fedkd.models.bow.tfidf import SparseInputs
from fedkd.models.featurized import ModelInputs

# It would be 1/2 if rare n-grams had ordinary weights. This fits seven corpora to about a tenth.
EXPONENT = 2 / 3
NUM_LEVELS = 20


def common_norm(model: ModelConfig, texts: Sequence[Any], common: Sequence[Any]) -> float:
    """Estimate the fraction of the norm that a client's ``texts`` keep in their ``common`` n-grams.

    The exact one depends on the student's vocabulary, which a hostile server could choose so that
    it reveals a rare word. This only counts the n-grams of all texts, and is rounded.
    """
    if not isinstance(model, BagOfWords):
        return 1.0
    total, kept = (
        sum(int(block.offsets[-1]) for block in count_ngrams(samples, model.num_features))
        for samples in (texts, common)
    )
    fraction: float = min(kept / total, 1) ** EXPONENT if total else 1
    return round(NUM_LEVELS * fraction) / NUM_LEVELS


def featurize_common(model: Classifier, common: Sequence[Any], norm: float) -> ModelInputs:
    """Featurize samples without their rare features, at the :func:`common_norm` of texts."""
    if isinstance(model, BowClassifier):
        return SparseInputs(norm * model.featurize(common).matrix)
    inputs: ModelInputs = model.featurize(common)
    return inputs
