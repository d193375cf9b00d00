"""A classification head on a frozen sentence encoder."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, Literal

import torch
from pydantic import Field, model_validator
from torch import Tensor, nn
from torch.nn import functional as F

from fedkd._utils.arrays import Float32Array
from fedkd._utils.imports import require
from fedkd._utils.remote_files import call_on_driver
from fedkd._utils.seeds import derive_seed
from fedkd.config import PositiveInt, automatic
from fedkd.data.types.base import Inputs
from fedkd.data.types.spec import InputSpec
from fedkd.errors import ModelError
from fedkd.models.allocation import restore_module
from fedkd.models.base import (
    Classifier,
    Epochs,
    ExportSpec,
    LearningRate,
    MaxLength,
    Precision,
    ValidationFraction,
    epochs_field,
)
from fedkd.models.determinism import fork_rng
from fedkd.models.frozen_features import FeatureClassifier, Head
from fedkd.models.hf.checkpoint import checkpoint_fingerprint, find_checkpoint, restore_advice
from fedkd.models.hf.hub import model_files
from fedkd.models.hf.old_fingerprints import (
    OLD_LIBRARIES,
    OLD_PREFIX,
    is_old_encoder,
    read_fingerprint,
)
from fedkd.models.hf.sentence_encoder import (
    SentenceEncoder,
    load_sentence_encoder,
    open_sentence_encoder,
)
from fedkd.models.hf.tokenization import token_export_spec
from fedkd.models.serialization import read_metadata, read_weights, save_classifier
from fedkd.models.shallow import ShallowModel

MODULES_DIR = "sentence_modules"  # a final student's own copy of its encoder

# Chosen on held-out training samples of banking77 and clinc150.
OPEN_SET_L2_STRENGTH = 2.5
_MAX_COPY_ERROR = 1e-5  # relative, between the embeddings of an encoder and of its saved copy


class EncoderModel(ShallowModel):
    """A classification head trained on the embeddings of a frozen sentence encoder."""

    input_types = ("text", "pair")
    relative_cost = 1
    cheap_training = True
    cosine_decay = True
    is_portable = True
    open_set_iterations = 20  # enough to learn rare classes, and chosen with the L2 strength
    default_epochs = 20

    model: Literal["encoder"] = "encoder"
    epochs: Epochs = epochs_field(default_epochs)
    learning_rate: LearningRate = automatic(
        0.002,
        "Initial learning rate of `sgd`. If unset, 0.002, or 0.005 with a hidden layer.",
    )
    validation_fraction: ValidationFraction = 0.05
    name: str = Field(
        description="Local directory or Hugging Face Hub ID of the sentence encoder, such as "
        "'sentence-transformers/all-MiniLM-L6-v2'. A Hub ID may end in '@revision'. "
        "Otherwise, each process asks the Hub for the newest commit, and uses the cache if that "
        "fails."
    )
    max_length: MaxLength = None
    dtype: Precision | None = Field(
        None, description="Floating-point precision of the encoder. The default is float32."
    )
    eval_batch_tokens: PositiveInt | None = Field(
        None,
        description="Tokens per batch of the encoder, including padding. The default is 256 on the "
        "CPU, 1024 on MPS and 4096 on CUDA, or a transformer's if embeddings are not cached. Raise "
        "it for large datasets on a large GPU.",
    )

    @model_validator(mode="before")
    @classmethod
    def _default_learning_rate(cls, settings: dict[str, Any]) -> dict[str, Any]:
        return {"learning_rate": 0.005} | settings if settings.get("hidden_size") else settings

    def files(self) -> tuple[Path, ...]:
        """Return the directory of the pretrained weights."""
        return model_files(self.name)

    def open_set_model(self) -> EncoderModel:
        """Return a linear head on the same encoder."""
        encoder = self.model_dump(include={"name", "max_length", "dtype", "eval_batch_tokens"})
        return EncoderModel(**encoder, l2_strength=OPEN_SET_L2_STRENGTH)

    def check_packages(self) -> None:
        """Require sentence-transformers."""
        require("sentence_transformers")

    def check_files(self) -> None:
        """Raise :class:`~fedkd.errors.ModelError` if the encoder cannot be loaded."""
        open_sentence_encoder(self.name, self.max_length)

    def build(
        self,
        num_classes: int,
        *,
        seed: int,
        public_inputs: Sequence[str],
        fit_inputs: Sequence[str],
        cache_dir: Path | None = None,
    ) -> EncoderClassifier:
        """Load the encoder and add an untrained classification head.

        Args:
            num_classes: Number of output logits.
            seed: Seed for weight initialization.
            public_inputs: Unused, because the encoder is frozen.
            fit_inputs: Training samples, which only determine whether the inputs are text pairs.
            cache_dir: Directory for caching sentence embeddings.

        Raises:
            ModelError: If the encoder cannot be loaded.
        """
        load = open_sentence_encoder if cache_dir else load_sentence_encoder
        encoder = load(self.name, self.max_length)
        encoder = replace(encoder.with_precision(self.dtype), batch_tokens=self.eval_batch_tokens)
        pairs = isinstance(fit_inputs, Inputs) and InputSpec.of(fit_inputs).input_type == "pair"
        dim = encoder.embedding_dim * (4 if pairs else 1)
        with fork_rng(derive_seed(seed, "", 0, "initial weights")):
            head = Head(dim, [self.hidden_size], num_classes)
        return EncoderClassifier(head, encoder, cache_dir, pairs)

    def adopt(self, classifier: Classifier) -> Classifier:
        """Put the head of a student that brings its own copy of this encoder on the original."""
        if not isinstance(classifier, EncoderClassifier):
            return classifier
        copy = classifier.encoder
        if copy.info.fingerprint == checkpoint_fingerprint(self.name):
            return classifier
        original = load_sentence_encoder(self.name, copy.max_tokens)
        original = replace(original, precision=copy.precision, batch_tokens=copy.batch_tokens)
        is_same = copy.is_close(original, _MAX_COPY_ERROR)
        return replace(classifier, encoder=original) if is_same else classifier

    @classmethod
    def load(cls, folder: Path, cache_dir: Path | None = None) -> EncoderClassifier:
        """Load a saved classification head and its sentence encoder, preferring a bundled one.

        Raises:
            ModelError: If the encoder is missing or differs from the one used in training.
        """
        metadata = read_metadata(folder)
        bundled = folder / "encoder"
        name = str(metadata.values.get("encoder"))
        if bundled.is_dir():
            name = call_on_driver(str, bundled)  # An embedding task may run on another node.
        if is_copy := metadata.values.get("encoder") == MODULES_DIR:
            # A warm start saves this name.
            name = call_on_driver(str, folder.resolve() / MODULES_DIR)
        max_tokens = metadata.get_int("max_length")
        if not is_copy:
            name = find_encoder(name, read_fingerprint(metadata.values), max_tokens)
        # The caller may delete the folder, so an encoder inside it is loaded at once.
        is_shared = cache_dir is not None and not (is_copy or bundled.is_dir())
        load = open_sentence_encoder if is_shared else load_sentence_encoder
        encoder = load(name, max_tokens).with_precision(metadata.values.get("dtype"))
        encoder = replace(encoder, batch_tokens=metadata.values.get("eval_batch_tokens"))
        num_classes = len(metadata.class_names)
        pairs = bool(metadata.values.get("pairs"))
        dim = encoder.embedding_dim * (4 if pairs else 1)
        build = partial(Head, dim, [metadata.get_int("hidden_size")], num_classes)
        module = restore_module(build, read_weights(folder))
        return EncoderClassifier(module, encoder, cache_dir, pairs)


def find_encoder(name: str, fingerprint: str, max_tokens: int | None = None) -> str:
    """Return the name under which the sentence encoder of a saved model loads.

    Args:
        name: The saved name, or the directory of a bundled encoder.
        fingerprint: The saved fingerprint, as :func:`read_fingerprint` returns it.
        max_tokens: The saved length limit, if any.

    Raises:
        ModelError: If the encoder is missing, or differs from the one used in training.
    """

    def is_original(folder: Path) -> bool:
        is_current = checkpoint_fingerprint(folder) == fingerprint
        return is_current or is_old_encoder(folder, fingerprint, max_tokens)

    if found := find_checkpoint(name, is_original):
        return found
    copy = "Copy the original encoder's files to `encoder/` in the model's directory."
    hint = restore_advice(name) or copy
    if fingerprint.startswith(OLD_PREFIX):
        hint += f" If the files are unchanged, load the model with {OLD_LIBRARIES} and save it."
    message = "The encoder $value differs from the one that the model was trained with."
    raise ModelError(message, key="encoder", value=name, hint=hint)


@dataclass(frozen=True)
class EncoderClassifier(FeatureClassifier):
    """A frozen, shared sentence encoder with a trainable head."""

    encoder: SentenceEncoder
    cache_dir: Path | None = None
    pairs: bool = False

    def __setstate__(self, state: dict[str, Any]) -> None:
        old = state["encoder"]
        if not hasattr(old, "saved_name"):  # pickled by 0.12
            info = replace(old.info, fingerprint=OLD_PREFIX + old.info.fingerprint)
            new = replace(old, saved_name=old.name, info=info)
            if old.loaded is None:
                name = find_encoder(old.name, info.fingerprint, old.max_tokens)
                new = load_sentence_encoder(name, old.max_tokens)
            state["encoder"] = replace(new, precision=old.precision, batch_tokens=old.batch_tokens)
        vars(self).update(state)

    def embed(self, samples: Sequence[Any]) -> Float32Array:
        """Embed texts or text pairs, reusing cached embeddings."""
        if not self.pairs:
            return self.encoder.encode(samples, self.cache_dir)
        texts = [text for pair in samples for text in pair]
        vectors = torch.tensor(self.encoder.encode(texts, self.cache_dir))
        return pair_features(vectors[::2], vectors[1::2]).numpy()

    def export_spec(self) -> ExportSpec:
        """Return the ONNX export specification of the combined encoder and head."""
        encoder = self.encoder
        module = EncoderWithHead(encoder, self.module)
        options = encoder.max_tokens, encoder.prompt, "separate" if self.pairs else None
        return token_export_spec(module, encoder.tokenizer, *options)

    def save(self, folder: Path, class_names: Sequence[str]) -> None:
        """Save the head, class names, a model card and the encoder's name and fingerprint."""
        values = {
            "encoder": self.encoder.saved_name,
            "fingerprint": self.encoder.info.fingerprint,
            "pairs": self.pairs,
            "max_length": self.encoder.max_tokens,
            "hidden_size": self.module.hidden_sizes[0],
            "dtype": self.encoder.precision,
            "eval_batch_tokens": self.encoder.batch_tokens,
        }
        save_classifier(self, folder, class_names, "encoder", self.module.state_dict(), **values)


class EncoderWithHead(nn.Module):
    """A sentence encoder and a classification head combined into one module for export."""

    def __init__(self, encoder: SentenceEncoder, head: Head) -> None:
        super().__init__()
        self.table = encoder.network[0].embedding.weight if encoder.is_static else None
        self.layers = nn.Sequential(*list(encoder.network)[encoder.is_static :])
        self.head = head
        features = encoder.preprocess(["a"]).items()
        self.constants = {key: value for key, value in features if not isinstance(value, Tensor)}

    def forward(self, input_ids: Tensor, attention_mask: Tensor, *second: Tensor) -> Any:
        """Return logits, shape (batch_size, num_classes).

        Args:
            input_ids: Token IDs, shape (batch_size, num_tokens).
            attention_mask: 1 for tokens and 0 for padding, shape (batch_size, num_tokens).
            *second: For pairs, the second text's IDs and mask, shape (batch_size, num_pair_tokens).
        """
        vectors = self._embed(input_ids, attention_mask)
        return self.head(pair_features(vectors, self._embed(*second)) if second else vectors)

    def _embed(self, input_ids: Tensor, attention_mask: Tensor) -> Any:
        features = self.constants | {"input_ids": input_ids, "attention_mask": attention_mask}
        if self.table is not None:  # The library's StaticEmbedding does not take padded batches.
            features["sentence_embedding"] = mean_embedding(self.table, input_ids, attention_mask)
        return self.layers(features)["sentence_embedding"]


def pair_features(u: Tensor, v: Tensor) -> Tensor:
    """Combine the embeddings of text pairs as (u, v, |u - v|, u * v) (Conneau et al., 2017).

    Args:
        u: Embeddings of the first texts, shape (batch_size, dim).
        v: Embeddings of the second texts, shape (batch_size, dim).

    Returns:
        Features of shape (batch_size, 4 * dim).
    """
    u, v = (F.layer_norm(x, x.shape[-1:]) for x in (u, v))  # or else the product would be tiny
    return torch.cat([u, v, (u - v).abs(), u * v], dim=1)


def mean_embedding(table: Tensor, input_ids: Tensor, attention_mask: Tensor) -> Tensor:
    """Average the embeddings of unmasked tokens, shape (batch_size, dim); zero without any.

    Args:
        table: Token embeddings, shape (vocab_size, dim).
        input_ids: Token IDs, shape (batch_size, num_tokens).
        attention_mask: 1 for tokens and 0 for padding, shape (batch_size, num_tokens).
    """
    present = attention_mask.unsqueeze(-1).to(table.dtype)
    return (F.embedding(input_ids, table) * present).sum(dim=1) / present.sum(dim=1).clamp(min=1)
