"""Configuration of the bag-of-words model."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Any, ClassVar, Literal

from pydantic import Field, model_validator

from fedkd._utils.seeds import derive_seed
from fedkd.inputs.text import TextPairs
from fedkd.models.base import (
    Epochs,
    LearningRate,
    Patience,
    TrainableModel,
    ValidationFraction,
    WeightDecay,
)
from fedkd.models.bow import network
from fedkd.models.bow.tfidf import TfIdf
from fedkd.models.determinism import fork_rng
from fedkd.scenario.base import PositiveInt


class BagOfWords(TrainableModel):
    """A linear or one-hidden-layer classifier on hashed TF-IDF of tokens, prefixes and bigrams.

    The defaults were tuned on training subsets of ag_news, amazon_domains, meld, snips, clinc150,
    m10, goemotions and an emotion corpus, and the features also on banking77 and sst5. See
    docs/performance.md for results on other datasets.
    """

    input_types = ("text", "pair")
    cpu_only = cheap_queries = True
    cosine_decay: ClassVar[bool] = True
    needs_smoke_test: ClassVar[bool] = False
    is_portable: ClassVar[bool] = True
    vocab_weight_names: ClassVar[tuple[str, ...]] = ("weight", "features.buckets", "features.idf")

    model: Literal["bow"] = "bow"
    epochs: Epochs = 8
    learning_rate: LearningRate = Field(
        0.015, description="Initial learning rate. The default is 0.0025 with a hidden layer."
    )
    weight_decay: WeightDecay = 0.0
    patience: Patience = 3
    validation_fraction: ValidationFraction = 0.05
    num_features: PositiveInt = Field(2**18, description="Number of hash buckets for word n-grams.")
    hidden_size: Annotated[int, Field(ge=0)] = Field(
        0, description="Size of the hidden layer, or 0 for a linear model."
    )

    @model_validator(mode="before")
    @classmethod
    def _default_learning_rate(cls, settings: dict[str, Any]) -> dict[str, Any]:
        return {"learning_rate": 0.0025} | settings if settings.get("hidden_size") else settings

    @property
    def feature_dim(self) -> int | None:
        """Size of the hidden layer, or None for a linear model."""
        return self.hidden_size or None

    def open_set_model(self) -> None:
        """Use the default settings, since a hidden layer would memorize the background."""

    def build(
        self,
        num_classes: int,
        *,
        seed: int,
        public_inputs: Sequence[str],
        fit_inputs: Sequence[str],
        cache_dir: Path | None = None,
    ) -> network.BowClassifier:
        """Build an untrained classifier with IDF weights fit on ``fit_inputs``."""
        tfidf = TfIdf.fit(fit_inputs, self.num_features)
        with fork_rng(derive_seed(seed, "", 0, "initial weights")):
            module = network.BowNetwork(len(tfidf.buckets), self.hidden_size, num_classes)
        return network.BowClassifier(num_classes, tfidf, module, isinstance(fit_inputs, TextPairs))

    @classmethod
    def load(cls, folder: Path, cache_dir: Path | None = None) -> network.BowClassifier:
        """Load a saved bag-of-words classifier."""
        return network.load_bow(folder)
