"""A trained sequence classifier of the Transformers library."""

import copy
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from fedkd._utils.arrays import Int64Array
from fedkd.cache.memory import are_caches_bypassed
from fedkd.models.base import (
    ExportSpec,
    Precision,
)
from fedkd.models.device import module_device
from fedkd.models.featurized import EVAL_BATCH_TOKENS, ModelInputs, token_batches
from fedkd.models.hardware import autocast, explain_out_of_memory
from fedkd.models.head import capture_inputs, output_layer
from fedkd.models.hf.frozen_layers import FrozenLayers, skip_frozen_layers
from fedkd.models.hf.loading import (
    quiet_transformers,
)
from fedkd.models.hf.lora import adapter_weights
from fedkd.models.hf.pooled import PooledNetwork
from fedkd.models.hf.tokenization import TokenInputs, token_export_spec, tokenize
from fedkd.models.prefetch import to_device
from fedkd.models.serialization import (
    ADAPTER_DIR,
    CHECKPOINT_DIR,
    save_classifier,
    write_weights,
)
from fedkd.models.subclass_head import LAYOUT_FILE

MAX_EVAL_MICROBATCHES = 4  # see `token_budget`
# Casting takes time in proportion to the width, and a matrix product to its square. This is the
# narrowest network that was measured to gain.
MIN_BFLOAT16_WIDTH = 384


def head_dropouts(module: Any) -> list[nn.Dropout]:
    """Return the dropout layers outside the pretrained body."""
    body = set(getattr(module, "backbone", module).base_model.modules())
    return [x for x in module.modules() if isinstance(x, nn.Dropout) and x not in body]


@dataclass(frozen=True)
class TransformerClassifier:
    """A Transformers sequence classifier and its tokenizer, run on the GPU if available.

    Attributes:
        eval_batch_size: Texts per batch of a validation loss, which is the training microbatch.
        lora_rank: The rank of its adapters on a checkpoint, unless they have been merged.
        eval_batch_tokens: Tokens per batch of inference, or None for the default.
        fingerprint: That of the checkpoint from which it started, if any. It covers the weights
            only if they stay frozen below adapters.
    """

    uses_device = True

    num_classes: int
    tokenizer: Any
    module: torch.nn.Module
    max_tokens: int
    precision: Precision | None = None
    eval_batch_size: int = 32
    pairs: bool = False
    lora_rank: int | None = None
    eval_batch_tokens: int | None = None
    fingerprint: str | None = None

    def __post_init__(self) -> None:
        """Give the tokenizer the settings that our batches assume, since it is saved with them."""
        config: Any = self.module.config
        has_types = self.pairs and "token_type_ids" in self.tokenizer.model_input_names
        settings: dict[str, Any] = {
            # XLNet classifies from the last position. Left padding would shift other models' input.
            "padding_side": "left" if config.model_type == "xlnet" else "right",
            "model_input_names": ["input_ids", "attention_mask"] + ["token_type_ids"] * has_types,
        }
        if config.is_encoder_decoder:
            # BART refuses a batch in which "</s>" adds an end token to one text.
            settings["split_special_tokens"] = True
        vars(self.tokenizer).update(settings)
        self.tokenizer.init_kwargs.update(settings)  # Only these are saved.

    @property
    def gains_from_bfloat16(self) -> bool:
        """Whether a CPU with instructions for bfloat16 should train in it."""
        config: Any = self.module.config
        width = getattr(config.get_text_config(), "hidden_size", 0)
        return self.precision is None and width >= MIN_BFLOAT16_WIDTH

    def featurize(self, texts: Sequence[str]) -> TokenInputs:
        """Tokenize texts."""
        tokens = tokenize(self.tokenizer, texts, self.max_tokens)
        return replace(tokens, padding_side=self.tokenizer.padding_side)

    def memory_remedies(self, key: str) -> list[str]:
        """List the other settings that would save memory, without those that are in use already.

        Args:
            key: What the error blames: "model" for the weights, "model.batch_size" for training,
                or "model.eval_batch_tokens" for inference.
        """
        body: Any = getattr(self.module, "backbone", self.module)
        remedies = []
        if key == "model.batch_size":
            if self.eval_batch_size > 1:
                remedies.append("a higher `num_microbatches`")
            if not body.is_activation_checkpointing:
                remedies.append("`gradient_checkpointing = true`")
            remedies.append("a `max_length` that truncates the longest texts")
        # Only frozen weights can be stored in half precision, so `dtype` alone saves nothing.
        if all(weight.dtype == torch.float32 for weight in self.module.parameters()):
            lora = "" if self.lora_rank else " together with `lora_rank`, for a pretrained model"
            remedies.append(f"`dtype = 'bfloat16'`{lora}")
        return remedies

    def token_budget(self, longest: int, device: torch.device) -> int:
        """Return the tokens per batch of inference on texts of up to ``longest`` tokens.

        The default stays within the memory of training on those texts. Inference holds the
        activations of one layer at a time, and training those of all layers, unless it recomputes
        them. A batch may therefore be as large as one microbatch per layer. Only a few layers
        count, since the texts may be longer than those that the model was trained on.
        """
        body: Any = getattr(self.module, "backbone", self.module)
        depth = (
            1 if body.is_activation_checkpointing else getattr(body.config, "num_hidden_layers", 1)
        )
        limit = min(depth, MAX_EVAL_MICROBATCHES) * self.eval_batch_size * longest
        return self.eval_batch_tokens or min(EVAL_BATCH_TOKENS.get(device.type, limit), limit)

    def logits(self, inputs: TokenInputs, indices: Int64Array) -> Tensor:
        """Return the logits of the samples at ``indices``, shape (batch_size, num_classes).

        Args:
            inputs: Output of :meth:`featurize`.
            indices: The batch, as indices into ``inputs``, shape (batch_size,).
        """
        device = next(self.module.parameters()).device
        config: Any = self.module.config
        batch = inputs.batch(indices)
        if config.is_encoder_decoder:
            num_end_tokens = (batch["input_ids"] == config.eos_token_id).sum(dim=1)
            if len(num_end_tokens.unique()) > 1:
                return self._logits_one_by_one(inputs, indices)
        with skip_frozen_layers(self.module, batch):
            outputs = self.module(**{k: to_device(x, device) for k, x in batch.items()})
        logits: Tensor = outputs.logits
        return logits

    @contextmanager
    def freeze_layers(self, count: int, inputs: ModelInputs | None) -> Iterator[None]:
        """Keep the embeddings and the lowest layers as they are until the block ends.

        Args:
            count: The number of frozen layers, at least 1.
            inputs: The texts that will be read repeatedly, whose frozen outputs are cached.
        """
        if self.precision:  # as training does to the other weights
            self.module.float()
        frozen = FrozenLayers(self.module, count, partial(autocast, self))
        with frozen.freeze():
            if inputs is not None and inputs.lengths is not None and not are_caches_bypassed():
                longest = int(inputs.lengths.max(initial=1))
                tokens = self.token_budget(longest, module_device(self.module))
                batches = token_batches(np.arange(len(inputs)), inputs.lengths, tokens)
                with explain_out_of_memory("model.eval_batch_tokens"):
                    frozen.fill_cache(map(inputs.batch, batches))
            yield

    def _logits_one_by_one(self, inputs: TokenInputs, indices: Int64Array) -> Tensor:
        """Compute a batch that T5 refuses, since its vocabulary finds "</s>" even in plain text.

        The output layer is called once more on the whole batch, for the hooks that read features.
        """
        layer: Any = output_layer(self.module)
        with capture_inputs(layer) as features:
            for index in indices[:, None]:
                self.logits(inputs, index)
        return torch.as_tensor(layer(torch.cat(features)))

    def export_spec(self) -> ExportSpec:
        """Return the ONNX export specification, with token IDs and attention mask as inputs."""
        module = LogitsWrapper(self.module.float())
        return token_export_spec(
            module,
            self.tokenizer,
            self.max_tokens,
            pairs="joint" if self.pairs else None,
            padding_side=self.tokenizer.padding_side,
        )

    def save(self, folder: Path, class_names: Sequence[str], *, merge: bool = True) -> None:
        """Save the model and tokenizer as a checkpoint for ``pipeline``, if it can be one.

        Transformers would give a sentence encoder without a stock form a random head, and would
        present LELP's subclasses as classes. Such a network goes into the subdirectory
        ``backbone``, so that Transformers refuses to load ``folder``.

        LoRA adapters are merged into the checkpoint, and also saved by themselves. If ``merge`` is
        false, no checkpoint is written, and only :meth:`Transformer.load_adapter` reads the result.
        """
        module: Any = self.module
        values: dict[str, Any] = {"max_length": self.max_tokens, "pairs": self.pairs}
        if self.fingerprint:
            values["fingerprint"] = self.fingerprint
        if self.lora_rank:
            values["lora_rank"] = self.lora_rank
            (folder / ADAPTER_DIR).mkdir(parents=True, exist_ok=True)
            write_weights(folder / ADAPTER_DIR, adapter_weights(module))
        if not merge:
            module = module.get_base_model()
        elif hasattr(module, "merge_and_unload"):  # merge LoRA adapters into the weights
            on_cpu = {id(p): nn.Parameter(p.to("cpu", copy=True)) for p in module.parameters()}
            module = copy.deepcopy(module, on_cpu).merge_and_unload()  # no second copy on the GPU
        config = module.config
        backbone = getattr(module, "backbone", module)
        values["eval_batch_size"] = self.eval_batch_size
        if self.eval_batch_tokens:  # Clients hash these values to check a saved student.
            values["eval_batch_tokens"] = self.eval_batch_tokens
        values["gradient_checkpointing"] = backbone.is_activation_checkpointing
        values["head_dropout"] = any(layer.p for layer in head_dropouts(module))
        values["pooled"] = isinstance(module, PooledNetwork)
        save_classifier(self, folder, class_names, "transformer", dtype=self.precision, **values)
        config.id2label = dict(enumerate(class_names))
        config.label2id = {name: index for index, name in enumerate(class_names)}
        is_headless = isinstance(module, PooledNetwork) and not module.has_stock_form
        is_nested = is_headless or (folder / LAYOUT_FILE).is_file()
        network = folder / CHECKPOINT_DIR if merge and is_nested else folder
        with quiet_transformers():
            if merge and is_headless:
                module.save_modules(folder)
            elif merge:
                module.save_pretrained(network)
            self.tokenizer.save_pretrained(network)


class LogitsWrapper(torch.nn.Module):
    """Adapter that makes a Transformers classifier return a plain tensor of logits."""

    def __init__(self, module: torch.nn.Module) -> None:
        super().__init__()
        self.module = module

    def forward(
        self, input_ids: Tensor, attention_mask: Tensor, types: Tensor | None = None
    ) -> Tensor:
        """Return logits, shape (batch_size, num_classes).

        Args:
            input_ids: Token IDs, shape (batch_size, num_tokens).
            attention_mask: 1 for tokens and 0 for padding, shape (batch_size, num_tokens).
            types: For text pairs, the token type IDs, shape (batch_size, num_tokens).
        """
        attention_mask = attention_mask + (attention_mask.sum(1, keepdim=True) == 0)  # empty texts
        pair = {} if types is None else {"token_type_ids": types}
        logits: Tensor = self.module(
            input_ids=input_ids, attention_mask=attention_mask, **pair
        ).logits
        return logits
