"""A student that averages the logits of a bag of words and of a head on a frozen encoder.

``student.encoder`` selects it. The bag of words trains as it does alone. The head is the linear
discriminant of the clients' summed embeddings, and only joins the final student. It must stay out
of the rounds and of validation: an encoder reads the rare words that clients drop, so a server
could craft a head that reacts to one whole text. Nothing can then tune the two weights, which are
therefore equal. The only exception is a text that the encoder's tokenizer cannot read.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

import numpy as np
import torch
from torch import Tensor, nn

from fedkd._utils.arrays import Float32Array, Float64Array, Int64Array
from fedkd._utils.model_records import corrupt_model_error
from fedkd.data.types.text import Texts
from fedkd.models.base import Classifier, ModelConfig
from fedkd.models.bow.classifier import BowClassifier
from fedkd.models.bow.encoder_part import encoder_part
from fedkd.models.bow.model import BagOfWords
from fedkd.models.bow.tfidf import SparseInputs
from fedkd.models.featurized import VectorInputs
from fedkd.models.hf.encoder import EncoderClassifier, EncoderModel
from fedkd.models.hf.readability import readable_fractions
from fedkd.models.hf.sentence_encoder import SentenceEncoder
from fedkd.models.serialization import (
    COMBINED_KIND,
    HEAD_DIR,
    README_FILE,
    read_metadata,
    save_classifier,
)

HEAD_WEIGHT = 0.5
# Between these fractions of readable tokens, the head's weight rises from 0. In a foreign language,
# the head sees only a few of the characters that the bag of words has too. At full weight, counting
# those twice cost an English encoder seven points on Chinese. English is mostly above 0.75.
READABLE_RANGE = (0.25, 0.75)


@dataclass(frozen=True)
class CombinedInputs:
    """The TF-IDF features and embeddings of texts, and their head weights, shape (num_texts,)."""

    words: SparseInputs
    embeddings: VectorInputs
    head_weights: Float32Array
    lengths: None = None

    def __len__(self) -> int:
        return len(self.embeddings)

    def batch(self, indices: Int64Array) -> dict[str, Tensor]:
        """Return both kinds of feature of the samples at ``indices``, shape (batch_size,)."""
        return self.words.batch(indices) | self.embeddings.batch(indices)


@dataclass(frozen=True)
class CombinedClassifier:
    """The mean of the logits of a bag of words and of an encoder's head, for inference.

    It is saved as the bag of words, with the head in a subdirectory.
    """

    min_own_weight: ClassVar[float] = BowClassifier.min_own_weight

    words: BowClassifier
    head: EncoderClassifier

    @property
    def num_classes(self) -> int:
        """Number of output logits."""
        return self.words.num_classes

    @property
    def module(self) -> nn.Module:
        """The networks of both parts, without the frozen encoder."""
        return nn.ModuleList([self.words.module, self.head.module])

    @property
    def encoder(self) -> SentenceEncoder:
        """The frozen encoder, whose tokenizer the coverage check reads."""
        return self.head.encoder

    def featurize(self, texts: Sequence[str], /) -> CombinedInputs:
        """Compute the features of both parts."""
        readable = readable_fractions(self.encoder.info.tokenizer, texts)
        weights = np.interp(readable, READABLE_RANGE, (0, HEAD_WEIGHT)).astype(np.float32)
        return CombinedInputs(self.words.featurize(texts), self.head.featurize(texts), weights)

    def logits(self, inputs: CombinedInputs, indices: Int64Array) -> Tensor:
        """Return the logits of the samples at ``indices``, shape (batch_size, num_classes).

        Args:
            inputs: Output of :meth:`featurize`.
            indices: The batch, as indices into ``inputs``, shape (batch_size,).
        """
        words = self.words.logits(inputs.words, indices)
        head = self.head.logits(inputs.embeddings, indices)
        return words.lerp(head, torch.from_numpy(inputs.head_weights[indices, None]))

    def save(self, folder: Path, class_names: Sequence[str]) -> None:
        """Save both parts, the class names and a model card."""
        self.head.save(folder / HEAD_DIR, class_names)
        (folder / HEAD_DIR / README_FILE).unlink()
        self.words.save(folder, class_names)
        # A client compares these values with its own, before it evaluates the student.
        values = {**read_metadata(folder).values, "fingerprint": self.encoder.info.fingerprint}
        save_classifier(self, folder, class_names, COMBINED_KIND, None, **values)

    @classmethod
    def load(cls, folder: Path, cache_dir: Path | None = None) -> CombinedClassifier:
        """Load both parts.

        Raises:
            ModelError: If a part is missing or has other classes, or the encoder has changed.
        """
        if read_metadata(folder / HEAD_DIR).class_names != read_metadata(folder).class_names:
            raise corrupt_model_error(HEAD_DIR, folder, "it has other classes")
        return cls(BagOfWords.load(folder), EncoderModel.load(folder / HEAD_DIR, cache_dir))


def add_encoder_head(
    words: Classifier,
    model: ModelConfig,
    discriminant: Mapping[str, Float64Array] | None,
    cache_dir: Path | None = None,
) -> Classifier:
    """Return the final student: ``words``, combined with any encoder that its settings name.

    Args:
        words: The student that the rounds have trained.
        model: Its settings.
        discriminant: The "weight", shape (num_classes, dim), and "bias", shape (num_classes,), of a
            classifier on unit embeddings. None leaves the head at zero, to receive weights.
        cache_dir: Directory for caching sentence embeddings.

    Raises:
        ModelError: If the encoder cannot be loaded.
    """
    settings = encoder_part(model)
    if settings is None:
        return words
    assert isinstance(words, BowClassifier), "a rule refuses methods with further outputs"
    empty: Any = Texts()
    head = settings.build(
        words.num_classes, seed=0, public_inputs=empty, fit_inputs=empty, cache_dir=cache_dir
    )
    if discriminant is not None:
        # The head's layer normalization gives vectors of length √dim.
        weight = discriminant["weight"] / head.encoder.embedding_dim**0.5
        weights = {"weight": torch.tensor(weight), "bias": torch.tensor(discriminant["bias"])}
        head.module.out.load_state_dict(weights)
    return CombinedClassifier(words, head)
