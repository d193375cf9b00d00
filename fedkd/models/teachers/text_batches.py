"""Batches for a trained Transformers classifier, in which no text affects another one."""

from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np

from fedkd._utils.arrays import Int64Array
from fedkd._utils.progress import track
from fedkd.models.featurized import token_batches
from fedkd.models.hf.tokenization import unpadded_batches

TOKENS_PER_TEXT = 128  # A batch of longer texts has fewer than `batch_size`.
# These ignore masked tokens. Others mix them in (FNet, ConvBERT), or count their end tokens (BART).
ENCODERS = (
    *("albert", "bert", "camembert", "deberta-v2", "distilbert", "electra", "modernbert"),
    *("mpnet", "roberta", "xlm-roberta"),
)
DECODERS = ("gemma", "gemma2", "gpt2", "gpt_neox", "llama", "mistral", "qwen2", "qwen3")
Batch = tuple[Sequence[int], dict[str, Int64Array]]


def text_batches(
    module: Any, tokenizer: Any, texts: Sequence[Any], batch_size: int, **options: Any
) -> Iterator[Batch]:
    """Yield the positions of each batch's texts, and the model's arguments for them.

    Texts of similar length share a batch if the architecture is known to ignore padding, and
    otherwise only those of equal length.

    Args:
        module: A ``*ForSequenceClassification`` model, perhaps with a PEFT adapter.
        tokenizer: Its tokenizer.
        texts: Texts or text pairs, which are truncated.
        batch_size: Maximum number of texts per batch.
        **options: Further arguments of the tokenizer, such as ``max_length``.
    """
    if not (len(texts) and _ignores_padding(module)):
        yield from unpadded_batches(tokenizer, texts, batch_size, **options)
        return
    encoded = dict(tokenizer(list(texts), truncation=True, **options))
    lengths = np.array(list(map(len, encoded["input_ids"])))
    if (empty := np.flatnonzero(lengths == 0)).size:
        blank = [texts[index] for index in empty.tolist()]
        for rows, batch in unpadded_batches(tokenizer, blank, batch_size, **options):
            yield empty[rows].tolist(), batch
    similar = token_batches(np.flatnonzero(lengths), lengths, batch_size * TOKENS_PER_TEXT)
    batches = [g[i : i + batch_size] for g in similar for i in range(0, len(g), batch_size)]
    for indices in track(batches, "Classifying texts"):
        fields = {key: [values[index] for index in indices] for key, values in encoded.items()}
        yield indices.tolist(), _pad(fields, module.config)


def _ignores_padding(module: Any) -> bool:
    network = module.get_base_model() if hasattr(module, "get_base_model") else module
    config = module.config
    is_stock = type(network).__module__.startswith("transformers.")  # A subclass may pool its way.
    is_decoder = config.model_type in DECODERS and config.pad_token_id is not None
    return is_stock and (config.model_type in ENCODERS or is_decoder)


def _pad(fields: dict[str, list[list[int]]], config: Any) -> dict[str, Int64Array]:
    """Return a tokenizer's outputs as arrays of shape (batch_size, num_tokens)."""
    lengths = np.array(list(map(len, fields["input_ids"])))
    mask = np.arange(lengths.max()) < lengths[:, None]
    has_padding_token = config.pad_token_id is not None and config.pad_token_id >= 0
    batch = {}
    # A decoder reads its last token that is not the padding token. Without one, that is the last.
    if config.model_type in DECODERS and not has_padding_token:
        mask = mask[:, ::-1]
        batch["position_ids"] = np.maximum(mask.cumsum(axis=1) - 1, 0)
    for key, rows in fields.items():
        filler = config.pad_token_id if key == "input_ids" and has_padding_token else 0
        batch[key] = np.full(mask.shape, filler, np.int64)
        batch[key][mask] = np.concatenate(rows)
    return {"attention_mask": mask.astype(np.int64)} | batch
