"""Token ids of texts, padded only to the longest text of a batch, and a tokenizer trained here."""

from __future__ import annotations

from collections.abc import Sequence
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
from fedkd.errors import ModelError, expected
from fedkd.models.base import MAX_TOKENS_KEY, ExportSpec
from fedkd.models.hf.loading import import_transformers
from fedkd.models.inputs import RaggedIndex

SPECIAL_TOKENS = ("[PAD]", "[CLS]", "[SEP]")
_SNIPPET = """from tokenizers import Tokenizer

tokenizer = Tokenizer.from_file("tokenizer.json")
tokenizer.enable_truncation({max_tokens})
tokenizer.enable_padding(pad_id={pad})
rows = tokenizer.encode_batch(["a text"])
inputs = {{
    "input_ids": np.array([row.ids for row in rows], np.int64),
    "attention_mask": np.array([row.attention_mask for row in rows], np.int64),
}}"""


@dataclass(frozen=True)
class TokenInputs:
    """Token ids of all rows end to end (tokens,) int32; ``pad_token_id`` fills up a batch.

    It does so on the right, unless the model reads its answer off the last place (``pad_left``).
    """

    ragged: RaggedIndex
    ids: Int32Array
    pad_token_id: int
    pad_left: bool = False

    def __len__(self) -> int:
        return len(self.ragged)

    @property
    def lengths(self) -> Int64Array:
        """Tokens of each row (n,)."""
        return self.ragged.sizes

    def batch(self, indices: Int64Array, width: int | None = None) -> dict[str, Tensor]:
        """Return ``input_ids`` and ``attention_mask``, both (batch, width) int64.

        The width is that of the longest row where none is given.
        """
        sizes = self.lengths[indices]
        place = np.arange(width or max(int(sizes.max(initial=0)), 1))
        ids = np.full((len(indices), len(place)), self.pad_token_id, np.int64)
        flat, _ = self.ragged.gather(indices)
        if self.pad_left:
            place = place[::-1]
        ids[place < sizes[:, None]] = self.ids[flat]
        # A row of no tokens shows its padding, as attention over nothing is not a number.
        present = place < np.maximum(sizes, 1)[:, None]
        return {
            "input_ids": torch.from_numpy(ids),
            "attention_mask": torch.from_numpy(present.astype(np.int64)),
        }


def tokenize(tokenizer: Any, texts: Sequence[str], max_tokens: int) -> TokenInputs:
    """Return the texts' token ids, each cut to ``max_tokens``."""
    rows: list[list[int]] = []
    if texts:
        rows = tokenizer(
            list(texts),
            truncation=True,
            max_length=max_tokens,
            return_attention_mask=False,
            return_token_type_ids=False,
        )["input_ids"]
    start = np.zeros(len(rows) + 1, np.int64)
    np.cumsum([len(row) for row in rows], out=start[1:])
    ids = np.fromiter((token for row in rows for token in row), np.int32, count=int(start[-1]))
    return TokenInputs(RaggedIndex(start), ids, tokenizer.pad_token_id or 0)


def token_export_spec(module: nn.Module, tokenizer: Any, max_tokens: int) -> ExportSpec:
    """Return a network on tokens for an export.

    Args:
        module: gives logits of ``input_ids`` and ``attention_mask``, both (rows, tokens) int64.
        tokenizer: makes them.
        max_tokens: where texts are cut.
    """
    ids = torch.full((2, 3), tokenizer.pad_token_id or 0)
    return ExportSpec(
        module=module,
        example_inputs={"input_ids": ids, "attention_mask": torch.ones_like(ids)},
        input_description=f"up to {max_tokens} tokens of a text",
        snippet=_SNIPPET.format(max_tokens=max_tokens, pad=tokenizer.pad_token_id or 0),
        num_dynamic_axes=2,
        tokenizer=tokenizer,
        metadata={MAX_TOKENS_KEY: str(max_tokens)},
    )


def train_tokenizer(texts: Sequence[str], vocab_size: int, max_tokens: int) -> Any:
    """Return a lower-casing byte-level BPE tokenizer trained on public texts.

    Byte-level BPE rather than WordPiece: no text is unknown to it, and the same texts give the
    same ids, where WordPiece's trainer orders its alphabet differently in every process.
    """
    if not any(text.strip() for text in texts):
        raise ModelError(
            expected(
                "public_texts",
                list(texts)[:3],
                "hold text to train a tokenizer on",
                "a transfer set, or name = a local folder with a tokenizer",
            )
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
        special_tokens=[(token, tokenizer.token_to_id(token)) for token in (first, last)],
    )
    return import_transformers().PreTrainedTokenizerFast(
        tokenizer_object=tokenizer,
        pad_token=pad,
        cls_token=first,
        sep_token=last,
        model_max_length=max_tokens,
    )
