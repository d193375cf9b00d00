"""A transformer with a classification head, in the layout of transformers."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Any, Literal, Self

from pydantic import Field, model_validator

from fedkd._utils.seeds import derive_seed
from fedkd.errors import expected
from fedkd.models.base import (
    BatchSize,
    Epochs,
    LearningRate,
    Patience,
    Precision,
    StepConfig,
    TrainableModel,
)
from fedkd.models.hf import transformer_network
from fedkd.models.hf.loading import resolve_model_dir
from fedkd.scenario.base import PositiveFloat, PositiveInt


class Transformer(TrainableModel):
    """A transformer that is trained whole: one with a name from its weights, else a new BERT.

    A new one learns nothing for its first epochs on few rows, hence its patience.
    """

    relative_cost = 2

    model: Literal["transformer"] = "transformer"
    epochs: Epochs = Field(30, description="most passes over the training rows; 10 with a name")
    learning_rate: LearningRate = Field(5e-4, description="AdamW step size; 5e-5 with a name")
    batch_size: BatchSize = 32
    patience: Patience = Field(5, description="epochs without gain before stopping; 2 with a name")
    name: str | None = Field(None, description="transformers model name or local folder")
    num_layers: PositiveInt = Field(2, description="layers of a transformer without a name")
    hidden_size: PositiveInt = Field(128, description="width of a transformer without a name")
    num_heads: PositiveInt = Field(2, description="attention heads of a transformer without a name")
    vocab_size: PositiveInt = Field(4096, description="tokens of a tokenizer trained here")
    max_length: PositiveInt = Field(128, description="longest input in tokens")
    lora_rank: PositiveInt | None = Field(
        None, description="rank of the changes that are trained in place of all weights (LoRA)"
    )
    num_microbatches: PositiveInt = Field(
        1, description="parts in which a batch is read, so that less memory is enough"
    )
    dtype: Precision | None = Field(
        None, description="numbers that it computes with; bfloat16 on GPUs that can, else float32"
    )
    max_grad_norm: PositiveFloat | None = Field(
        None, description="largest norm of a step's gradient"
    )
    warmup_ratio: Annotated[float, Field(ge=0, lt=1)] | None = Field(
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
        if self.name is None and self.hidden_size % self.num_heads:
            multiple = self.num_heads * max(1, round(self.hidden_size / self.num_heads))
            relation = f"be a multiple of num_heads={self.num_heads}"
            raise ValueError(
                expected("hidden_size", self.hidden_size, relation, f"hidden_size = {multiple}")
            )
        return self

    @property
    def step_config(self) -> StepConfig:
        """How it takes its steps."""
        return StepConfig(self.num_microbatches, self.max_grad_norm, self.warmup_ratio)

    @property
    def feature_dim(self) -> int | None:
        """Width of a transformer without a name; else only its files tell."""
        return self.hidden_size if self.name is None else None

    def check_files(self) -> None:
        """Raise :class:`~fedkd.errors.ModelError` where a file of a named one is missing."""
        if self.name is not None:
            resolve_model_dir(self.name)

    def build(
        self,
        num_classes: int,
        *,
        seed: int,
        public_texts: Sequence[str],
        fit_texts: Sequence[str],
        cache_dir: Path | None = None,
    ) -> transformer_network.TransformerClassifier:
        """Return an untrained classifier: a named model with a new head, or a BERT drawn by seed.

        The tokenizer of a model without a name is trained on ``public_texts``, never on private
        rows.
        """
        seed = derive_seed(seed, "", 0, "initial weights")
        if self.name is not None:
            new = transformer_network.load_pretrained(
                self.name, num_classes, seed=seed, max_tokens=self.max_length
            )
        else:
            new = transformer_network.build_bert(
                public_texts,
                num_classes,
                seed=seed,
                vocab_size=self.vocab_size,
                max_tokens=self.max_length,
                num_hidden_layers=self.num_layers,
                hidden_size=self.hidden_size,
                num_attention_heads=self.num_heads,
                intermediate_size=4 * self.hidden_size,
            )
        return new.prepare_for_training(self.dtype, self.lora_rank, seed)

    @classmethod
    def load(
        cls, folder: Path, cache_dir: Path | None = None
    ) -> transformer_network.TransformerClassifier:
        """Return the classifier that :meth:`TransformerClassifier.save` wrote."""
        return transformer_network.load_transformer(folder)
