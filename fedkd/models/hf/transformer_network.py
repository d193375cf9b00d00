"""Sequence classifiers built on the Transformers library."""

from __future__ import annotations

import copy
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from fedkd._utils.arrays import Int64Array
from fedkd._utils.imports import import_optional
from fedkd.errors import ModelError
from fedkd.models.base import ExportSpec, Precision
from fedkd.models.determinism import fork_rng
from fedkd.models.hf.hub import resolve_model_dir
from fedkd.models.hf.loading import (
    import_transformers,
    load_config,
    load_model,
    load_tokenizer,
    quiet_transformers,
)
from fedkd.models.hf.tokenization import TokenInputs, token_export_spec, tokenize
from fedkd.models.inputs import as_indices
from fedkd.models.runtime import default_device, explain_out_of_memory
from fedkd.models.serialization import (
    ModelMetadata,
    check_class_names,
    read_metadata,
    write_metadata,
)

AUTO_CLASS = "AutoModelForSequenceClassification"


def load_transformer(folder: Path) -> TransformerClassifier:
    """Load a saved transformer classifier."""
    metadata, name = read_metadata(folder), str(resolve_model_dir(str(folder)))
    config = load_config(folder, name)
    with fork_rng(0):
        module = load_model(AUTO_CLASS, folder, name, config, config.dtype)
    return TransformerClassifier(
        len(metadata.class_names),
        load_tokenizer(folder, name),
        prepare_module(module, recompute=metadata.values.get("gradient_checkpointing", False)),
        metadata.get_int("max_length"),
        metadata.values.get("dtype"),
        metadata.get_int("eval_batch_size"),
    )


def prepare_module(module: Any, *, recompute: bool) -> Any:
    """Move a model to ``run.device``, and enable gradient checkpointing if ``recompute`` is set."""
    if recompute:
        if not module.supports_gradient_checkpointing:
            raise ModelError(
                "This model does not support $key.", key="model.gradient_checkpointing"
            )
        module.config.use_cache = False
        module.activation_checkpointing_enable({"use_reentrant": False})
    with explain_out_of_memory("model.name"):
        return module.eval().to(default_device())


def add_lora_adapters(module: Any, rank: int, seed: int) -> Any:
    """Add LoRA adapters (Hu et al., ICLR 2022) and freeze all other weights except the head."""
    peft = import_optional("peft", "lora")
    settings = peft.LoraConfig(task_type="SEQ_CLS", r=rank, lora_alpha=2 * rank)
    with quiet_transformers(), fork_rng(seed):
        return peft.get_peft_model(module, settings).eval()


def load_with_new_head(folder: Path, name: str, config: Any, dtype: torch.dtype) -> Any:
    """Load a checkpoint with a randomly initialized classification head.

    An existing head is discarded, because its classes or their order may differ.
    """
    if not str((config.architectures or [""])[0]).endswith("ForSequenceClassification"):
        return load_model(AUTO_CLASS, folder, name, config, dtype, new_head=True)
    module = getattr(import_transformers(), AUTO_CLASS).from_config(config, dtype=dtype).eval()
    saved = load_model(AUTO_CLASS, folder, name, load_config(folder, name), dtype, new_head=True)
    module.base_model.load_state_dict(saved.base_model.state_dict())
    return module


@dataclass(frozen=True)
class TransformerClassifier:
    """A Transformers sequence classifier and its tokenizer, run on the GPU if available."""

    num_classes: int
    tokenizer: Any
    module: torch.nn.Module
    max_tokens: int
    precision: Precision | None = None
    eval_batch_size: int = 32

    def featurize(self, texts: Sequence[str]) -> TokenInputs:
        """Tokenize texts."""
        config: Any = self.module.config
        tokens = tokenize(self.tokenizer, texts, self.max_tokens)
        return replace(tokens, pad_left=True) if config.model_type == "xlnet" else tokens

    def logits(self, inputs: TokenInputs, indices: Tensor | Int64Array) -> Tensor:
        """Return the logits of the samples at ``indices``, shape (batch_size, num_classes)."""
        device = next(self.module.parameters()).device
        batch = {
            name: value.to(device) for name, value in inputs.batch(as_indices(indices)).items()
        }
        logits: Tensor = self.module(**batch).logits
        return logits

    def export_spec(self) -> ExportSpec:
        """Return the ONNX export specification, with token IDs and attention mask as inputs."""
        return token_export_spec(
            LogitsWrapper(self.module.float()), self.tokenizer, self.max_tokens
        )

    def save(self, folder: Path, class_names: Sequence[str]) -> None:
        """Save the model and tokenizer in the standard ``save_pretrained`` format."""
        names = check_class_names(class_names, self.num_classes)
        module: Any = self.module
        if hasattr(module, "merge_and_unload"):  # merge LoRA adapters into the weights
            on_cpu = {
                id(p): torch.nn.Parameter(p.to("cpu", copy=True)) for p in module.parameters()
            }
            module = copy.deepcopy(module, on_cpu).merge_and_unload()  # no second copy on the GPU
        config = module.config
        config.id2label = dict(enumerate(names))
        config.label2id = {name: index for index, name in enumerate(names)}
        with quiet_transformers():
            module.save_pretrained(folder)
            self.tokenizer.save_pretrained(folder)
        values: dict[str, Any] = {"max_length": self.max_tokens}
        values["eval_batch_size"] = self.eval_batch_size
        values["gradient_checkpointing"] = module.is_activation_checkpointing
        if self.precision is not None:
            values["dtype"] = self.precision
        metadata = ModelMetadata("transformer", names, values)
        write_metadata(folder, metadata)


class LogitsWrapper(torch.nn.Module):
    """Adapter that makes a Transformers classifier return a plain tensor of logits."""

    def __init__(self, module: torch.nn.Module) -> None:
        super().__init__()
        self.module = module

    def forward(self, input_ids: Tensor, attention_mask: Tensor) -> Tensor:
        """Return logits, shape (batch_size, num_classes)."""
        attention_mask = attention_mask + (attention_mask.sum(1, keepdim=True) == 0)  # empty texts
        logits: Tensor = self.module(input_ids=input_ids, attention_mask=attention_mask).logits
        return logits
