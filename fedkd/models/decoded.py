"""Decode a student once for all simulated clients of a process.

Only students with frozen features are kept. For a table network, a bag of words or the head on an
encoder, loading takes longer than a small client's step, and a copy of the weights is cheap.
"""

from collections.abc import Callable
from copy import deepcopy
from pathlib import Path

from fedkd._utils.arrays import Float64Array
from fedkd._utils.file_hashes import hash_file
from fedkd.cache.memory import SizedCache
from fedkd.data.types.base import Inputs
from fedkd.models.base import Classifier, TrainableModel
from fedkd.models.bow.model import BagOfWords
from fedkd.models.bow.tfidf import TfIdf
from fedkd.models.hf.encoder import EncoderModel
from fedkd.models.hf.sentence_encoder import SentenceEncoder
from fedkd.models.saved_classifier import load_for_training
from fedkd.models.serialization import METADATA_FILE, WEIGHTS_FILE
from fedkd.models.tabular.mlp import MLP
from fedkd.models.tabular.preprocessing import TableEncoder
from fedkd.models.training.trainer import predict_logits

MAX_DECODED_BYTES = 2**26  # of weights. The latest student is kept even if it has more.
MAX_STUDENTS = 4  # A round reads one student, but the rounds of several seeds can overlap.
MAX_REMEMBERED_INPUTS = 3  # The queries outlast any two sets that only one client has.
_FEATURIZERS = (TableEncoder, TfIdf, SentenceEncoder)  # They are frozen, so copies share them.


def has_frozen_features(settings: TrainableModel) -> bool:
    """Return whether this is such a student. A plugin's subclass may train more than its module."""
    return type(settings) in (MLP, BagOfWords, EncoderModel)


class DecodedStudent:
    """A loaded student that nobody can change, since it hands out only copies.

    Attributes:
        size: What it counts toward ``MAX_DECODED_BYTES``.
    """

    def __init__(
        self, folder: Path, sha256: str, settings: TrainableModel, cache_dir: Path | None
    ) -> None:
        self._classifier = load_for_training(folder, settings, cache_dir)
        num_bytes = sum(file.stat().st_size for file in folder.rglob(WEIGHTS_FILE))
        self.size = max(num_bytes, MAX_DECODED_BYTES // MAX_STUDENTS)
        self._predict = SizedCache(_predict, lambda _: 1, MAX_REMEMBERED_INPUTS, key=_identity)

    def copy(self) -> Classifier:
        """Return a classifier with weights of its own."""
        classifier = self._classifier
        copies = {id(p): p for p in vars(classifier).values() if isinstance(p, _FEATURIZERS)}
        # Most of the time would go to each layer's dozen empty dictionaries of hooks.
        values = (value for layer in classifier.module.modules() for value in vars(layer).values())
        hooks = {id(v): v.copy() for v in values if isinstance(v, dict | set) and not v}
        return deepcopy(classifier, copies | hooks)

    def logits(self, inputs: Inputs) -> Float64Array:
        """Return new logits, shape (num_samples, num_classes), computed once for one object."""
        _, logits = self._predict(inputs, self._classifier)
        return logits.copy()


def _predict(inputs: Inputs, classifier: Classifier) -> tuple[Inputs, Float64Array]:
    """Return the inputs too, so that no other object can get their ID while it is a key."""
    return inputs, predict_logits(classifier, inputs)


def _identity(inputs: Inputs, _: Classifier) -> int:
    return id(inputs)


def _contents(
    folder: Path, sha256: str, settings: TrainableModel, cache_dir: Path | None
) -> tuple[object, ...]:
    """Identify a student in any client's directory. Its hash covers only the weights."""
    return sha256, hash_file(folder / METADATA_FILE), repr(settings), cache_dir


decode_student: Callable[[Path, str, TrainableModel, Path | None], DecodedStudent] = SizedCache(
    DecodedStudent, lambda student: student.size, MAX_DECODED_BYTES, key=_contents
)
