"""Bag of words: hashed word uni- and bigrams, TF-IDF, and a linear or one-hidden-layer network."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Any, ClassVar, Literal

from pydantic import Field, model_validator

from fedkd.models.base import Epochs, LearningRate, Patience, TrainableModel
from fedkd.models.bow import network
from fedkd.scenario.base import Fraction, PositiveInt


class BagOfWords(TrainableModel):
    """Hashed word uni- and bigrams, TF-IDF, and a linear or one-hidden-layer network.

    The defaults were chosen on parts of the training rows of ag_news, amazon_domains, meld, snips,
    clinc150, m10, goemotions and a corpus of moods; docs/performance.md has figures on others.
    """

    cosine_decay: ClassVar[bool] = True
    needs_smoke_test: ClassVar[bool] = False
    is_portable: ClassVar[bool] = True
    vocab_weight_names: ClassVar[tuple[str, ...]] = ("weight", "features.buckets", "features.idf")

    model: Literal["bow"] = "bow"
    epochs: Epochs = 8
    learning_rate: LearningRate = Field(
        0.015, description="AdamW step size; 0.0025 where there is a hidden layer"
    )
    weight_decay: Annotated[float, Field(ge=0)] = Field(0.0, description="AdamW decay")
    patience: Patience = 3
    validation_fraction: Fraction = Field(
        0.05, description="share of rows that decides when to stop"
    )
    num_features: PositiveInt = Field(2**18, description="hash buckets of n-grams")
    hidden_size: Annotated[int, Field(ge=0)] = Field(
        0, description="width of the hidden layer; 0 is a linear model"
    )

    @model_validator(mode="before")
    @classmethod
    def _smaller_steps_with_a_hidden_layer(cls, settings: dict[str, Any]) -> dict[str, Any]:
        return {"learning_rate": 0.0025} | settings if settings.get("hidden_size") else settings

    @property
    def feature_dim(self) -> int | None:
        """Width of the hidden layer."""
        return self.hidden_size or None

    def build(
        self,
        num_classes: int,
        *,
        seed: int,
        public_texts: Sequence[str],
        fit_texts: Sequence[str],
        cache_dir: Path | None = None,
    ) -> network.BowClassifier:
        """Return an untrained bag of words whose idf is that of ``fit_texts``."""
        return network.build_bow(
            num_classes,
            fit_texts,
            seed=seed,
            num_features=self.num_features,
            hidden_size=self.hidden_size,
        )

    @classmethod
    def load(cls, folder: Path, cache_dir: Path | None = None) -> network.BowClassifier:
        """Return the bag of words that :meth:`BowClassifier.save` wrote."""
        return network.load_bow(folder)
