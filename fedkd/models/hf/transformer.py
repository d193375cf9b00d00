"""Configuration of a Transformers sequence classifier."""

from __future__ import annotations

import math
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Any, Literal, Self

import torch
from pydantic import Field, model_validator

from fedkd._utils.seeds import derive_seed
from fedkd.errors import ModelError, ScenarioError
from fedkd.inputs.text import TextPairs
from fedkd.models.base import (
    BatchSize,
    Epochs,
    LearningRate,
    MaxLength,
    Patience,
    Precision,
    StepConfig,
    TrainableModel,
)
from fedkd.models.determinism import fork_rng
from fedkd.models.head import output_layer
from fedkd.models.hf import transformer_network
from fedkd.models.hf.hub import model_files, resolve_model_dir
from fedkd.models.hf.loading import import_transformers, load_config, load_tokenizer, token_limit
from fedkd.models.hf.tokenization import train_tokenizer
from fedkd.scenario.base import PositiveFloat, PositiveInt


class Transformer(TrainableModel):
    """A transformer, fine-tuned from the checkpoint ``name`` or else a BERT trained from scratch.

    Training from scratch has a higher default patience, since it starts slowly on small datasets.
    """

    input_types = ("text", "pair")
    relative_cost = 2

    model: Literal["transformer"] = "transformer"
    epochs: Epochs = Field(30, description="Maximum training epochs (default 4 if fine-tuning).")
    learning_rate: LearningRate = Field(
        5e-4, description="Learning rate of the body or LoRA (default 5e-5 for full fine-tuning)."
    )
    head_learning_rate: PositiveFloat | None = Field(
        None, description="Separate rate of the output layer (default 5e-4 if fine-tuning)."
    )
    min_steps: int = Field(
        0, ge=0, description="Minimum training steps (default 100 if fine-tuning without `epochs`)."
    )
    batch_size: BatchSize = Field(32, description="Samples per step (default 16 if fine-tuning).")
    patience: Patience = Field(
        5, description="Early stopping patience in epochs (default 2 if fine-tuning)."
    )
    name: str | None = Field(
        None,
        description="Hugging Face Hub ID or local directory of the model to fine-tune. If unset, "
        "a small BERT is trained from scratch.",
    )
    num_layers: PositiveInt = Field(2, description="Number of layers when training from scratch.")
    hidden_size: PositiveInt = Field(
        128,
        description="Hidden size when training from scratch. A teacher override does not inherit "
        "it between 'transformer' and 'bow' or 'encoder'.",
    )
    num_heads: PositiveInt = Field(2, description="Attention heads when training from scratch.")
    vocab_size: PositiveInt = Field(4096, description="Vocabulary size when training from scratch.")
    max_length: MaxLength = None
    lora_rank: PositiveInt | None = Field(
        None, description="Train LoRA adapters of this rank instead of all weights."
    )
    num_microbatches: PositiveInt = Field(
        1, description="Split each batch into this many gradient accumulation steps to save memory."
    )
    dtype: Precision | None = Field(
        None,
        description="Precision of computation and of the weights that LoRA freezes. By default, "
        "weights are float32, and GPUs that support bfloat16 compute in it.",
    )
    gradient_checkpointing: bool = Field(False, description="Recompute activations to save memory.")
    eval_batch_size: PositiveInt | None = Field(
        None, description="Batch size of inference. Defaults to one device's training microbatch."
    )
    num_devices: PositiveInt = Field(
        1, description="GPUs, or else CPU processes, of one machine that share each training batch."
    )
    max_grad_norm: PositiveFloat | None = Field(
        None, description="Clip the gradient to this L2 norm. By default it is not clipped."
    )
    warmup_ratio: Annotated[float, Field(ge=0, lt=1)] | None = Field(
        None, description="Fraction of warmup steps before linear decay (0.1 if fine-tuning)."
    )

    @model_validator(mode="before")
    @classmethod
    def _fine_tuning_defaults(cls, settings: dict[str, Any]) -> dict[str, Any]:
        defaults = {"epochs": 4, "batch_size": 16, "patience": 2, "validation_fraction": 0.05}
        defaults |= {"head_learning_rate": 5e-4, "warmup_ratio": 0.1}
        defaults["learning_rate"] = 5e-4 if settings.get("lora_rank") else 5e-5
        defaults["min_steps"] = 0 if "epochs" in settings else 100
        return defaults | settings if settings.get("name") is not None else settings

    @model_validator(mode="after")
    def _check_hidden_size(self) -> Self:
        if self.name is None and self.hidden_size % self.num_heads:
            multiple = self.num_heads * max(1, round(self.hidden_size / self.num_heads))
            raise ScenarioError(
                f"$key must be a multiple of `num_heads` ({self.num_heads}), but it is $value.",
                key="hidden_size",
                value=self.hidden_size,
                suggestion=str(multiple),
            )
        return self

    @property
    def step_config(self) -> StepConfig:
        """Gradient accumulation, clipping and warmup settings."""
        return StepConfig(**self.model_dump(include=set(vars(StepConfig()))))

    @property
    def feature_dim(self) -> int | None:
        """The hidden size, or None if a pretrained checkpoint determines it."""
        return self.hidden_size if self.name is None else None

    def files(self) -> tuple[Path, ...]:
        """Return the directory of the pretrained weights."""
        return () if self.name is None else model_files(self.name)

    def check_files(self) -> None:
        """Raise :class:`~fedkd.errors.ModelError` if a file of the checkpoint is missing."""
        if self.name is not None:
            resolve_model_dir(self.name)

    def open_set_model(self) -> None:
        """Use a bag of words, since a transformer would memorize the background."""

    def build(
        self,
        num_classes: int,
        *,
        seed: int,
        public_inputs: Sequence[str],
        fit_inputs: Sequence[str],
        cache_dir: Path | None = None,
    ) -> transformer_network.TransformerClassifier:
        """Load the checkpoint with a new classification head, or initialize a BERT randomly.

        A new tokenizer is trained on ``public_inputs``, never on private data.
        """
        seed = derive_seed(seed, "", 0, "initial weights")
        pairs = isinstance(fit_inputs, TextPairs)
        head = {"num_labels": num_classes, "problem_type": "single_label_classification"}
        if self.name is not None:
            folder = resolve_model_dir(self.name)
            config = load_config(folder, self.name, **head)
            tokenizer = load_tokenizer(folder, self.name)
            config.pad_token_id = tokenizer.pad_token_id
            tokenizer.model_max_length = token_limit(tokenizer, config, self.max_length)
            dtype = getattr(torch, self.dtype if self.lora_rank and self.dtype else "float32")
            load: Any = transformer_network.load_with_new_head
            # sentence-transformers would apply a chat template, and use only the encoder of a T5.
            is_generative = tokenizer.chat_template or config.is_encoder_decoder
            if (folder / transformer_network.POOLING_DIR).is_dir() and not is_generative:
                load = transformer_network.PooledNetwork
            with fork_rng(seed):
                module = load(folder, self.name, config, dtype)
            vars(output_layer(module))["needs_probe"] = True  # see trainer.fit
        else:
            tokenizer = train_tokenizer(public_inputs, self.vocab_size, self.max_length or 128)
            config = import_transformers().BertConfig(
                vocab_size=len(tokenizer),
                pad_token_id=tokenizer.pad_token_id,
                max_position_embeddings=tokenizer.model_max_length,
                type_vocab_size=2 if pairs else 1,
                num_hidden_layers=self.num_layers,
                hidden_size=self.hidden_size,
                num_attention_heads=self.num_heads,
                intermediate_size=4 * self.hidden_size,
                **head,
            )
            with fork_rng(seed):
                module = import_transformers().BertForSequenceClassification(config)
        module = transformer_network.prepare_module(module, recompute=self.gradient_checkpointing)
        kind, count = next(module.parameters()).device.type, self.num_devices
        if kind in ("cuda", "mps") and count > getattr(torch, kind).device_count():
            message = "$key is $value, but fewer GPUs are visible. Lower it."
            raise ModelError(message, key="model.num_devices", value=count)
        if self.lora_rank is not None:
            module = transformer_network.add_lora_adapters(module, self.lora_rank, seed)
        microbatch = math.ceil(self.batch_size / self.num_microbatches / self.num_devices)
        options = self.dtype, self.eval_batch_size or microbatch, pairs
        return transformer_network.TransformerClassifier(
            num_classes, tokenizer, module, tokenizer.model_max_length, *options
        )

    @classmethod
    def load(
        cls, folder: Path, cache_dir: Path | None = None
    ) -> transformer_network.TransformerClassifier:
        """Load a saved transformer classifier."""
        return transformer_network.load_transformer(folder)
