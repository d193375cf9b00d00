"""Sequence classifiers built on the Transformers library."""

from __future__ import annotations

import copy
import warnings
from collections.abc import Sequence
from dataclasses import dataclass, replace
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor, nn

from fedkd._utils.arrays import Int64Array
from fedkd._utils.files import write_json
from fedkd._utils.imports import import_optional
from fedkd.errors import ModelError
from fedkd.models.base import ExportSpec, Precision
from fedkd.models.determinism import fork_rng
from fedkd.models.head import output_layer
from fedkd.models.hf.hub import resolve_model_dir
from fedkd.models.hf.loading import (
    import_transformers,
    load_config,
    load_model,
    load_tokenizer,
    quiet_transformers,
    wrap_load_errors,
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

HEAD_DIRS = POOLING_DIR, _, _ = "1_Pooling", "2_LayerNorm", "3_Dense"
_STOCK = "sentence_transformers.sentence_transformer.modules"
AUTO_CLASS = "AutoModelForSequenceClassification"


def load_transformer(folder: Path) -> TransformerClassifier:
    """Load a saved transformer classifier."""
    metadata, name = read_metadata(folder), str(resolve_model_dir(str(folder)))
    config = load_config(folder, name)
    with fork_rng(0):
        if metadata.values.get("pooled"):
            module = PooledNetwork(folder, name, config, config.dtype, new=False)
        else:
            module = load_model(AUTO_CLASS, folder, name, config, config.dtype)
    return TransformerClassifier(
        len(metadata.class_names),
        load_tokenizer(folder, name),
        prepare_module(module, recompute=metadata.values.get("gradient_checkpointing", False)),
        metadata.get_int("max_length"),
        metadata.values.get("dtype"),
        metadata.get_int("eval_batch_size"),
        bool(metadata.values.get("pairs")),
    )


def prepare_module(module: Any, *, recompute: bool) -> Any:
    """Move a model to ``run.device``, and enable gradient checkpointing if ``recompute`` is set."""
    if recompute:
        backbone = getattr(module, "backbone", module)
        if not backbone.supports_gradient_checkpointing:
            raise ModelError(
                "This model does not support $key.", key="model.gradient_checkpointing"
            )
        module.config.use_cache = False
        backbone.activation_checkpointing_enable({"use_reentrant": False})
    with explain_out_of_memory("model.name"):
        return module.eval().to(default_device())


def add_lora_adapters(module: Any, rank: int, seed: int) -> Any:
    """Train only the output layer and LoRA adapters (Hu et al., 2022) on other linear layers."""
    peft, head = import_optional("peft", "lora"), output_layer(module)
    name = next(name for name, layer in module.named_modules() if layer is head)
    layers = {"target_modules": "all-linear", "exclude_modules": name}
    # PEFT warns when it detects the transposed weights of GPT-2.
    with quiet_transformers(), fork_rng(seed), warnings.catch_warnings(action="ignore"):
        model = peft.get_peft_model(module, peft.LoraConfig(r=rank, lora_alpha=2 * rank, **layers))
    module.get_submodule(name).requires_grad_()
    return model.eval()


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
    pairs: bool = False

    def featurize(self, texts: Sequence[str]) -> TokenInputs:
        """Tokenize texts."""
        config: Any = self.module.config
        tokens = tokenize(self.tokenizer, texts, self.max_tokens)
        return replace(tokens, pad_left=True) if config.model_type == "xlnet" else tokens

    def logits(self, inputs: TokenInputs, indices: Tensor | Int64Array) -> Tensor:
        """Return the logits of the samples at ``indices``, shape (batch_size, num_classes)."""
        device = next(self.module.parameters()).device
        batch = {name: x.to(device) for name, x in inputs.batch(as_indices(indices)).items()}
        logits: Tensor = self.module(**batch).logits
        return logits

    def export_spec(self) -> ExportSpec:
        """Return the ONNX export specification, with token IDs and attention mask as inputs."""
        module = LogitsWrapper(self.module.float())
        return token_export_spec(
            module, self.tokenizer, self.max_tokens, pairs="joint" if self.pairs else None
        )

    def save(self, folder: Path, class_names: Sequence[str]) -> None:
        """Save the model and tokenizer in the standard ``save_pretrained`` format."""
        names = check_class_names(class_names, self.num_classes)
        module: Any = self.module
        if hasattr(module, "merge_and_unload"):  # merge LoRA adapters into the weights
            on_cpu = {id(p): nn.Parameter(p.to("cpu", copy=True)) for p in module.parameters()}
            module = copy.deepcopy(module, on_cpu).merge_and_unload()  # no second copy on the GPU
        config, backbone = module.config, getattr(module, "backbone", module)
        config.id2label = dict(enumerate(names))
        config.label2id = {name: index for index, name in enumerate(names)}
        with quiet_transformers():
            module.save_pretrained(folder)
            self.tokenizer.save_pretrained(folder)
        values: dict[str, Any] = {"max_length": self.max_tokens, "pairs": self.pairs}
        values["eval_batch_size"] = self.eval_batch_size
        values["gradient_checkpointing"] = backbone.is_activation_checkpointing
        values["pooled"] = isinstance(module, PooledNetwork)
        if self.precision is not None:
            values["dtype"] = self.precision
        write_metadata(folder, ModelMetadata("transformer", names, values))


class PooledNetwork(nn.Module):
    """A trainable sentence encoder with its own pooling and a ``new`` or saved head.

    The heads of Transformers read the first token, which most sentence encoders were not tuned for.
    """

    def __init__(self, folder: Path, name: str, config: Any, dtype: Any, new: bool = True) -> None:
        super().__init__()
        stock, paths = import_module(_STOCK), [str(folder / path) for path in HEAD_DIRS]
        self.backbone = load_model("AutoModel", folder, name, config, dtype, new_head=new)
        with wrap_load_errors(name, "pooling or head"):
            dim = (pooling := stock.Pooling.load(paths[0])).get_embedding_dimension()
            layers = stock.LayerNorm(dim), stock.Dense(dim, config.num_labels, True, None)
            if not new:
                layers = stock.LayerNorm.load(paths[1]), stock.Dense.load(paths[2])
        self.head, self.config = nn.Sequential(pooling, *layers), self.backbone.config

    def forward(self, **batch: Tensor) -> SimpleNamespace:
        """Return an object with ``logits``, shape (batch_size, num_classes)."""
        features = batch | {"token_embeddings": self.backbone(**batch)[0].float()}
        return SimpleNamespace(logits=self.head(features)["sentence_embedding"])

    def save_pretrained(self, folder: Path) -> None:
        """Save a model whose ``SentenceTransformer.encode`` returns the logits."""
        self.backbone.save_pretrained(folder)
        entries = [{"name": "0", "path": "", "type": f"{_STOCK}.Transformer"}]
        for path, module in zip(HEAD_DIRS, list[Any](self.head), strict=True):
            (folder / path).mkdir(exist_ok=True)
            module.save(str(folder / path))
            entries.append({"name": path, "path": path, "type": f"{_STOCK}.{path[2:]}"})
        write_json(folder / "modules.json", entries)


class LogitsWrapper(torch.nn.Module):
    """Adapter that makes a Transformers classifier return a plain tensor of logits."""

    def __init__(self, module: torch.nn.Module) -> None:
        super().__init__()
        self.module = module

    def forward(
        self, input_ids: Tensor, attention_mask: Tensor, types: Tensor | None = None
    ) -> Tensor:
        """Return logits, shape (batch_size, num_classes)."""
        attention_mask = attention_mask + (attention_mask.sum(1, keepdim=True) == 0)  # empty texts
        pair = {} if types is None else {"token_type_ids": types}
        logits: Tensor = self.module(
            input_ids=input_ids, attention_mask=attention_mask, **pair
        ).logits
        return logits
