"""A tiny randomly initialized BERT for offline tests."""

from collections.abc import Sequence
from pathlib import Path

from transformers import BertConfig, BertModel

from fedkd.models.determinism import fork_rng
from fedkd.models.hf.tokenization import train_tokenizer


def write_tiny_bert(folder: Path, texts: Sequence[str], initializer_range: float = 0.02) -> str:
    """Save a BERT with hidden size 32 and a tokenizer trained on ``texts``; return the path."""
    tokenizer = train_tokenizer(texts, 300, 64)
    config = BertConfig(
        vocab_size=len(tokenizer),
        hidden_size=32,
        num_hidden_layers=1,
        num_attention_heads=2,
        intermediate_size=64,
        max_position_embeddings=64,
        initializer_range=initializer_range,
        pad_token_id=tokenizer.pad_token_id,
    )
    with fork_rng(7):
        BertModel(config).save_pretrained(folder)
    tokenizer.save_pretrained(folder)
    return str(folder)
