"""A transformer with a classification head, in the layout of transformers."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Any, Literal, Self

from pydantic import Field, model_validator

from fedkd.errors import expected
from fedkd.models.base import (
    BatchSize,
    Epochs,
    LearningRate,
    Model,
    Patience,
    Precision,
    Stepping,
)
from fedkd.models.networks import transformer as networks
from fedkd.models.pretrained import local_folder
from fedkd.scenario.base import Count, Positive
from fedkd.seeds import seed_for


class Transformer(Model):
    """A transformer that is trained whole: one with a name from its weights, else a new BERT.

    A new one learns nothing for its first epochs on few rows, hence its patience.
    """

    cost = 2

    model: Literal["transformer"] = "transformer"
    epochs: Epochs = Field(30, description="most passes over the training rows; 10 with a name")
    learning_rate: LearningRate = Field(5e-4, description="AdamW step size; 5e-5 with a name")
    batch_size: BatchSize = 32
    patience: Patience = Field(5, description="epochs without gain before stopping; 2 with a name")
    name: str | None = Field(None, description="transformers model name or local folder")
    layers: Count = Field(2, description="layers of a transformer without a name")
    width: Count = Field(128, description="width of a transformer without a name")
    heads: Count = Field(2, description="attention heads of a transformer without a name")
    vocabulary: Count = Field(4096, description="tokens of a tokenizer trained here")
    max_tokens: Count = Field(128, description="longest input in tokens")
    lora: Count | None = Field(
        None, description="rank of the changes that are trained in place of all weights (LoRA)"
    )
    parts: Count = Field(
        1, description="parts in which a batch is read, so that less memory is enough"
    )
    precision: Precision | None = Field(
        None, description="numbers that it computes with; bfloat16 on GPUs that can, else float32"
    )
    clip: Positive | None = Field(None, description="largest norm of a step's gradient")
    warm_up: Annotated[float, Field(ge=0, lt=1)] | None = Field(
        None,
        description="share of the steps over which the step size rises, to fall in a line to 0",
    )

    @model_validator(mode="before")
    @classmethod
    def _train_a_pretrained_one_less(cls, settings: dict[str, Any]) -> dict[str, Any]:
        less = {"epochs": 10, "learning_rate": 5e-5, "patience": 2}
        return less | settings if settings.get("name") is not None else settings

    @model_validator(mode="after")
    def _heads_share_the_width(self) -> Self:
        if self.name is None and self.width % self.heads:
            multiple = self.heads * max(1, round(self.width / self.heads))
            relation = f"be a multiple of heads={self.heads}"
            raise ValueError(expected("width", self.width, relation, f"width = {multiple}"))
        return self

    @property
    def stepping(self) -> Stepping:
        """How it takes its steps."""
        return Stepping(self.parts, self.clip, self.warm_up)

    @property
    def embedding_width(self) -> int | None:
        """Width of a transformer without a name; else only its files tell."""
        return self.width if self.name is None else None

    def check_files(self) -> None:
        """Raise :class:`~fedkd.errors.ModelError` where a file of a named one is missing."""
        if self.name is not None:
            local_folder(self.name)

    def build(
        self,
        labels: int,
        *,
        seed: int,
        public_text: Sequence[str],
        fit_text: Sequence[str],
        cache: Path | None = None,
    ) -> networks.TransformerClassifier:
        """Return an untrained classifier: a named model with a new head, or a BERT drawn by seed.

        The tokenizer of a model without a name is trained on ``public_text``, never on private
        rows.
        """
        seed = seed_for(seed, "", 0, "initial weights")
        if self.name is not None:
            new = networks.open_pretrained(self.name, labels, seed=seed, max_tokens=self.max_tokens)
        else:
            new = networks.new_bert(
                public_text,
                labels,
                seed=seed,
                vocabulary=self.vocabulary,
                max_tokens=self.max_tokens,
                num_hidden_layers=self.layers,
                hidden_size=self.width,
                num_attention_heads=self.heads,
                intermediate_size=4 * self.width,
            )
        return new.ready(self.precision, self.lora, seed)

    @classmethod
    def load(cls, folder: Path, cache: Path | None = None) -> networks.TransformerClassifier:
        """Return the classifier that :meth:`TransformerClassifier.save` wrote."""
        return networks.load_transformer(folder)
