"""A tiny randomly initialized Llama for offline tests."""

from collections.abc import Sequence
from pathlib import Path

from transformers import LlamaConfig, LlamaForCausalLM

from fedkd.models.determinism import fork_rng
from fedkd.models.hf.tokenization import train_tokenizer


def write_tiny_llama(folder: Path, texts: Sequence[str], positions: int = 256) -> str:
    """Save a Llama with context length ``positions`` and a tokenizer; return the path."""
    tokenizer = train_tokenizer(texts, 400, positions)
    config = LlamaConfig(
        vocab_size=len(tokenizer),
        hidden_size=32,
        intermediate_size=64,
        num_hidden_layers=2,
        num_attention_heads=2,
        max_position_embeddings=positions,
    )
    with fork_rng(5):
        LlamaForCausalLM(config).save_pretrained(folder)
    tokenizer.save_pretrained(folder)
    return str(folder)
