"""Tokenization with dynamic padding, and tokenizer training."""

from __future__ import annotations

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
from fedkd.errors import ModelError
from fedkd.inputs.text import TextPairs
from fedkd.models.base import MAX_TOKENS_KEY, PROMPT_KEY, ExportSpec
from fedkd.models.hf.loading import import_transformers
from fedkd.models.inputs import RaggedIndex

SPECIAL_TOKENS = ("[PAD]", "[CLS]", "[SEP]")
_SNIPPET = """from tokenizers import Tokenizer

tokenizer = Tokenizer.from_file("tokenizer.json")
tokenizer.enable_truncation({max_tokens})
tokenizer.enable_padding(pad_id={pad})
rows = tokenizer.encode_batch({texts})
inputs = {{
{arrays}}}"""


@dataclass(frozen=True)
class TokenInputs:
    """Concatenated token IDs of a dataset, which are padded when a batch is built.

    Set ``pad_left`` for models that classify from the last position, such as XLNet. ``type_ids``
    tell the texts of a pair apart, if the tokenizer uses them.
    """

    ragged: RaggedIndex
    ids: Int32Array
    pad_token_id: int
    pad_left: bool = False
    type_ids: Int32Array | None = None

    def __len__(self) -> int:
        return len(self.ragged)

    @property
    def lengths(self) -> Int64Array:
        """Number of tokens in each sample."""
        return self.ragged.sizes

    def batch(self, indices: Int64Array, width: int | None = None) -> dict[str, Tensor]:
        """Return ``input_ids`` and ``attention_mask``, padded to ``width`` or the longest text."""
        sizes = self.lengths[indices]
        positions = np.arange(width or max(int(sizes.max(initial=0)), 1))
        ids = np.full((len(indices), len(positions)), self.pad_token_id, np.int64)
        flat, _ = self.ragged.gather(indices)
        if self.pad_left:
            positions = positions[::-1]
        ids[positions < sizes[:, None]] = self.ids[flat]
        # Unmask one padding token of an empty text, because fully masked attention gives NaN.
        mask = positions < np.maximum(sizes, 1)[:, None]
        batch = {"input_ids": ids, "attention_mask": mask.astype(np.int64)}
        if self.type_ids is not None:
            batch["token_type_ids"] = np.zeros_like(ids)
            batch["token_type_ids"][positions < sizes[:, None]] = self.type_ids[flat]
        return {name: torch.from_numpy(values) for name, values in batch.items()}


def tokenize(tokenizer: Any, texts: Sequence[str], max_tokens: int) -> TokenInputs:
    """Tokenize texts or text pairs, truncating each sample to ``max_tokens``."""
    options = {"truncation": True, "max_length": max_tokens, "return_attention_mask": False}
    encoded = tokenizer(list(texts), **options) if texts else {}
    rows, types = encoded.get("input_ids", []), None
    if isinstance(texts, TextPairs) and "token_type_ids" in encoded:
        types = np.concatenate(encoded["token_type_ids"]).astype(np.int32)
    offsets = np.zeros(len(rows) + 1, np.int64)
    np.cumsum([len(row) for row in rows], out=offsets[1:])
    ids = np.fromiter((token for row in rows for token in row), np.int32, count=int(offsets[-1]))
    return TokenInputs(RaggedIndex(offsets), ids, tokenizer.pad_token_id or 0, type_ids=types)


def unpadded_batches(
    tokenizer: Any, texts: Sequence[str], batch_size: int, **options: Any
) -> Iterator[tuple[list[int], dict[str, Int64Array]]]:
    """Yield sample indices and all tokenizer outputs for batches of equally long texts.

    Without padding, which not every architecture ignores, each text is processed as if alone.
    ``options`` are passed to the tokenizer. A text without tokens becomes one masked token.
    """
    encoded, groups = tokenizer(list(texts), truncation=True, **options), dict[Any, list[int]]()
    for index, ids in enumerate(encoded["input_ids"]):  # BART and T5 need equally many EOS tokens
        groups.setdefault((len(ids), ids.count(tokenizer.eos_token_id)), []).append(index)
    batches = [g[i : i + batch_size] for g in groups.values() for i in range(0, len(g), batch_size)]
    empty = {key: [(key == "input_ids" and tokenizer.pad_token_id) or 0] for key in encoded}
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
    module: nn.Module, tokenizer: Any, max_tokens: int, prompt: str = "", pairs: str | None = None
) -> ExportSpec:
    """Return the ONNX export specification of a module that takes token IDs and their mask.

    With ``pairs``, the two texts of a sample are one "joint" sequence or two "separate" ones.
    """
    fields, texts = {"input_ids": "ids", "attention_mask": "attention_mask"}, '["a text"]'
    sides = {"": "rows"}
    if pairs == "separate":
        texts, sides = '["a text", "its pair"]', {"": "rows[::2]", "pair_": "rows[1::2]"}
    elif pairs:
        texts = '[("a text", "its pair")]'
        fields |= {"token_type_ids": "type_ids"} if "token_type_ids" in tokenizer("a", "b") else {}
    texts = f"[{prompt!r} + text for text in {texts}]" if prompt else texts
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
        snippet=_SNIPPET.format(
            texts=texts, arrays=arrays, max_tokens=max_tokens, pad=tokenizer.pad_token_id or 0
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
