"""Configuration of a classifier on static token embeddings.

The embeddings are initialized from a model2vec model (Tulkens and van Dongen, 2024), or from any
encoder's input embeddings with model2vec's PCA and frequency weighting.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Literal

import numpy as np
import torch
from pydantic import Field

from fedkd._utils.seeds import derive_seed
from fedkd.models.base import Epochs, LearningRate, TrainableModel, WeightDecay
from fedkd.models.determinism import fork_rng
from fedkd.models.hf import sentence_encoder, static_network
from fedkd.models.hf.hub import model_files
from fedkd.models.hf.tokenization import static_tokenizer
from fedkd.scenario.base import PositiveInt


class StaticEmbeddingModel(TrainableModel):
    """Trainable static token embeddings with mean pooling and a classification head."""

    cosine_decay = True
    cpu_only = True
    is_portable = True

    model: Literal["static"] = "static"
    epochs: Epochs = 20
    learning_rate: LearningRate = 0.002
    # Weight decay would update the whole embedding table at every step and dominate the run time.
    weight_decay: WeightDecay = 0.0
    name: str = Field(
        description="Hugging Face Hub ID or local directory of the model2vec model or sentence "
        "encoder that provides the initial token embeddings."
    )
    embedding_dim: PositiveInt = Field(
        256, description="Number of PCA components kept of a sentence encoder's token embeddings."
    )
    hidden_size: Annotated[int, Field(ge=0)] = Field(
        0, description="Hidden layer size of the classification head, or 0 for a linear head."
    )
    max_length: PositiveInt = Field(512, description="Token limit of a text, as in model2vec.")

    @property
    def feature_dim(self) -> int | None:
        """Size of the head's hidden layer, or None for a linear head."""
        return self.hidden_size or None

    def files(self) -> tuple[Path, ...]:
        """Return the directory of the pretrained weights."""
        return model_files(self.name)

    def check_files(self) -> None:
        """Raise :class:`~fedkd.errors.ModelError` if the embeddings cannot be loaded."""
        sentence_encoder.load_sentence_encoder(self.name, self.max_length)

    def build(
        self,
        num_classes: int,
        *,
        seed: int,
        public_inputs: Sequence[str],
        fit_inputs: Sequence[str],
        cache_dir: Path | None = None,
    ) -> static_network.StaticClassifier:
        """Build a classifier with pretrained token embeddings and an untrained head."""
        encoder = sentence_encoder.load_sentence_encoder(self.name, self.max_length)
        first = encoder.network[0]
        table = first.embedding if encoder.is_static else first.model.get_input_embeddings()
        vectors = table.weight.detach().cpu().numpy()
        if not encoder.is_static:
            vectors = static_network.sif_weighted_pca(vectors, self.embedding_dim)
        with fork_rng(derive_seed(seed, "", 0, "initial weights")):
            module = static_network.StaticNetwork(
                len(vectors), vectors.shape[1], self.hidden_size, num_classes
            )
        # The head is scale-invariant, but the learning rate is tuned for unit-RMS embeddings.
        scale = np.sqrt(np.square(vectors, dtype=np.float64).mean()) or 1.0
        with torch.no_grad():
            module.table.weight.copy_(torch.from_numpy(vectors / np.float32(scale)))
        tokenizer = static_tokenizer(encoder.tokenizer.backend_tokenizer.to_str())
        return static_network.StaticClassifier(num_classes, tokenizer, module, self.max_length)

    @classmethod
    def load(cls, folder: Path, cache_dir: Path | None = None) -> static_network.StaticClassifier:
        """Load a saved static embedding classifier."""
        return static_network.load_static(folder)
