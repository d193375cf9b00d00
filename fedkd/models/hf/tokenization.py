"""Tokenization with dynamic padding, and tokenizer training."""

import json
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from tokenizers import (
    Tokenizer,
    decoders,
    models,
    normalizers,
    pre_tokenizers,
    processors,
    trainers,
)
from torch import Tensor, nn

from fedkd._utils.arrays import Int32Array, Int64Array
from fedkd._utils.progress import track
from fedkd.data.types.text import TextPairs
from fedkd.errors import ModelError
from fedkd.models.base import MAX_TOKENS_KEY, PROMPT_KEY, ExportSpec
from fedkd.models.hf.loading import import_transformers
from fedkd.models.serialization import CARD

SPECIAL_TOKENS = ("[PAD]", "[CLS]", "[SEP]")


@dataclass(frozen=True)
class TokenInputs:
    """The tokenizer's outputs for each sample, which are padded when a batch is built.

    ``padding_side`` is "left" for models that classify from the last position, such as XLNet.
    """

    fields: dict[str, list[Int32Array]]
    lengths: Int64Array
    pad_token_id: int
    padding_side: str = "right"

    def __len__(self) -> int:
        return len(self.lengths)

    def batch(self, indices: Int64Array, length: int | None = None) -> dict[str, Tensor]:
        """Return the fields and their ``attention_mask``, padded to one length.

        Args:
            indices: Sample indices, shape (batch_size,).
            length: Number of tokens, by default that of the longest text.

        Returns:
            Int64 tensors of shape (batch_size, num_tokens), by field name.
        """
        rows = {name: [field[i] for i in indices] for name, field in self.fields.items()}
        lengths = np.array([len(ids) for ids in rows["input_ids"]])
        mask = np.arange(length or lengths.max()) < lengths[:, None]
        if self.padding_side == "left":
            mask = mask[:, ::-1]
        batch = {}
        for name, values in rows.items():
            padded = np.full(mask.shape, self.pad_token_id if name == "input_ids" else 0, np.int64)
            padded[mask] = np.concatenate(values)
            batch[name] = torch.from_numpy(padded)
        return batch | {"attention_mask": torch.from_numpy(mask.astype(np.int64))}


def tokenize(tokenizer: Any, texts: Sequence[str], max_tokens: int) -> TokenInputs:
    """Tokenize texts or text pairs, truncating each sample to ``max_tokens``."""
    options = {"truncation": True, "max_length": max_tokens, "return_attention_mask": False}
    encoded = tokenizer(list(texts), **options) if texts else {"input_ids": []}
    ids = encoded["input_ids"]
    pad = tokenizer.pad_token_id or 0
    # An empty text gets one unmasked padding token, because fully masked attention gives NaN.
    fields = {"input_ids": [np.array(row or [pad], np.int32) for row in ids]}
    types = encoded.get("token_type_ids")
    if types and isinstance(texts, TextPairs):
        fields["token_type_ids"] = [np.array(row or [0], np.int32) for row in types]
    return TokenInputs(fields, np.array(list(map(len, ids)), np.int64), pad)


def unpadded_batches(
    tokenizer: Any, texts: Sequence[str], batch_size: int, **options: Any
) -> Iterator[tuple[list[int], dict[str, Int64Array]]]:
    """Yield sample indices and all tokenizer outputs for batches of equally long texts.

    Without padding, which not every architecture ignores, each text is processed as if alone. A
    text without tokens becomes one masked token.

    Args:
        tokenizer: A Transformers tokenizer.
        texts: Texts or text pairs, which are truncated.
        batch_size: Maximum number of texts per batch.
        **options: Further arguments of the tokenizer, such as ``max_length``.

    Yields:
        The batch's indices into ``texts``, and arrays of shape (len(indices), num_tokens) by name.
    """
    encoded = tokenizer(list(texts), truncation=True, **options)
    groups: dict[Any, list[int]] = {}
    for index, ids in enumerate(encoded["input_ids"]):  # BART and T5 need equally many EOS tokens
        groups.setdefault((len(ids), ids.count(tokenizer.eos_token_id)), []).append(index)
    batches = [g[i : i + batch_size] for g in groups.values() for i in range(0, len(g), batch_size)]
    empty = {key: [0] for key in encoded}
    empty["input_ids"] = [tokenizer.pad_token_id or 0]
    for rows in track(batches, "Classifying texts"):
        yield rows, {k: np.array([v[i] or empty[k] for i in rows]) for k, v in encoded.items()}


def static_tokenizer(definition: str) -> Any:
    """Build a tokenizer from its JSON definition, without adding special tokens or padding."""
    config = json.loads(definition) | {"post_processor": None, "padding": None, "truncation": None}
    return import_transformers().PreTrainedTokenizerFast(
        tokenizer_object=Tokenizer.from_str(json.dumps(config)),
        unk_token=config["model"].get("unk_token"),
    )


def token_export_spec(
    module: nn.Module,
    tokenizer: Any,
    max_tokens: int,
    prompt: str = "",
    pairs: str | None = None,
    *,
    padding_side: str = "right",
) -> ExportSpec:
    """Return the ONNX export specification of a module that takes token IDs and their mask.

    Args:
        module: Maps the token tensors to logits.
        tokenizer: The Transformers tokenizer to export with it.
        max_tokens: Texts are truncated to this many tokens.
        prompt: Prefix of each text.
        pairs: Whether the two texts of a sample are one "joint" sequence or two "separate" ones.
            None for single texts.
        padding_side: The side on which ``module`` expects padding, "left" or "right".
    """
    fields = {"input_ids": "ids", "attention_mask": "attention_mask"}
    texts = '["a text"]'
    sides = {"": "rows"}
    if pairs == "separate":
        texts = '["a text", "its pair"]'
        sides = {"": "rows[::2]", "pair_": "rows[1::2]"}
    elif pairs:
        texts = '[("a text", "its pair")]'
        if "token_type_ids" in tokenizer("a", "b"):
            fields["token_type_ids"] = "type_ids"
    if prompt:
        texts = f"[{prompt!r} + text for text in {texts}]"
    code = {
        prefix + name: f"np.array([row.{field} for row in {rows}], np.int64)"
        for prefix, rows in sides.items()
        for name, field in fields.items()
    }
    arrays = "".join(f'    "{name}": {line},\n' for name, line in code.items())
    return ExportSpec(
        module=module,
        example_inputs={name: torch.full((2, 3), int("mask" in name)) for name in code},
        input_description=f"up to {max_tokens} token IDs per text",
        snippet=CARD["snippets"]["onnx-tokens"].format(
            texts=texts,
            arrays=arrays,
            tokenizer=tokenizer,
            max_tokens=max_tokens,
            pad=tokenizer.pad_token_id or 0,
            padding_side=padding_side,
        ),
        num_dynamic_axes=2,
        tokenizer=tokenizer,
        metadata={MAX_TOKENS_KEY: str(max_tokens), PROMPT_KEY: prompt},
    )


def train_tokenizer(texts: Sequence[str], vocab_size: int, max_tokens: int) -> Any:
    """Train a lowercasing byte-level BPE tokenizer on public texts.

    Byte-level BPE has no unknown tokens and trains deterministically, whereas the WordPiece
    trainer orders its alphabet differently in every process.
    """
    if pairs := isinstance(texts, TextPairs):
        texts = [text for pair in texts for text in pair]
    if not any(text.strip() for text in texts):
        raise ModelError(
            "There are no public texts to train a tokenizer on.",
            key="public_inputs",
            hint="Provide a transfer set, or set `name` to a pretrained model.",
        )
    alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
    tokenizer = Tokenizer(models.BPE())
    tokenizer.normalizer = normalizers.Sequence([normalizers.NFKC(), normalizers.Lowercase()])
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=True)
    tokenizer.decoder = decoders.ByteLevel()
    tokenizer.train_from_iterator(
        texts,
        trainers.BpeTrainer(
            vocab_size=max(vocab_size, len(alphabet) + len(SPECIAL_TOKENS)),
            special_tokens=list(SPECIAL_TOKENS),
            initial_alphabet=alphabet,
            show_progress=False,
        ),
    )
    pad, first, last = SPECIAL_TOKENS
    tokenizer.post_processor = processors.TemplateProcessing(
        single=f"{first} $A {last}",
        pair=f"{first} $A {last} $B:1 {last}:1",
        special_tokens=[(token, tokenizer.token_to_id(token)) for token in (first, last)],
    )
    return import_transformers().PreTrainedTokenizerFast(
        tokenizer_object=tokenizer,
        pad_token=pad,
        cls_token=first,
        sep_token=last,
        model_max_length=max_tokens,
        model_input_names=["input_ids", "attention_mask", *(["token_type_ids"] if pairs else [])],
    )
