"""A minimal Llama-to-GGUF converter for tests."""

from __future__ import annotations

import json
from pathlib import Path

import gguf
import numpy as np
from transformers import AutoTokenizer, LlamaForCausalLM


def write_gguf(folder: str, file: Path, kind: str = "F32", pre_tokenizer: str = "gpt-2") -> str:
    """Write a model and its tokenizer to a GGUF file and return the path.

    Args:
        folder: Directory of a Llama model with a byte-level BPE tokenizer.
        file: Output path.
        kind: Quantization type of the weight matrices, such as Q8_0.
        pre_tokenizer: llama.cpp's name for the tokenizer's splitting rules.
    """
    model = LlamaForCausalLM.from_pretrained(folder, dtype="float32")
    config, writer = model.config, gguf.GGUFWriter(file, "llama")
    writer.add_name("tiny")
    writer.add_context_length(config.max_position_embeddings)
    writer.add_embedding_length(config.hidden_size)
    writer.add_block_count(config.num_hidden_layers)
    writer.add_feed_forward_length(config.intermediate_size)
    writer.add_head_count(config.num_attention_heads)
    writer.add_head_count_kv(config.num_key_value_heads)
    writer.add_layer_norm_rms_eps(config.rms_norm_eps)
    writer.add_rope_dimension_count(config.head_dim)
    writer.add_vocab_size(config.vocab_size)
    tokenizer = json.loads((Path(folder) / "tokenizer.json").read_text(encoding="utf-8"))
    vocabulary = tokenizer["model"]["vocab"]
    special = {token["content"] for token in tokenizer["added_tokens"]}
    writer.add_tokenizer_model("gpt2")
    writer.add_tokenizer_pre(pre_tokenizer)
    writer.add_rope_freq_base(config.rope_parameters["rope_theta"])
    loaded = AutoTokenizer.from_pretrained(folder)
    added = loaded.encode("")
    writer.add_add_bos_token(bool(added))
    writer.add_bos_token_id(added[0] if added else config.bos_token_id)
    writer.add_eos_token_id(config.eos_token_id)
    if loaded.chat_template:
        writer.add_chat_template(loaded.chat_template)
    writer.add_token_list(sorted(vocabulary, key=vocabulary.__getitem__))
    writer.add_token_types(
        [3 if t in special else 1 for t in sorted(vocabulary, key=vocabulary.__getitem__)]
    )
    merges = tokenizer["model"]["merges"]
    writer.add_token_merges([pair if isinstance(pair, str) else " ".join(pair) for pair in merges])
    names = gguf.get_tensor_name_map(gguf.MODEL_ARCH.LLAMA, config.num_hidden_layers)
    for name, tensor in model.state_dict().items():
        values = tensor.numpy()
        if ".q_proj." in name or ".k_proj." in name:  # llama.cpp interleaves RoPE dimensions.
            heads = config.num_attention_heads if ".q_proj." in name else config.num_key_value_heads
            halves = values.reshape(heads, 2, -1, values.shape[1])
            values = halves.swapaxes(1, 2).reshape(values.shape)
        stored = gguf.GGMLQuantizationType[kind if values.ndim > 1 else "F32"]
        writer.add_tensor(
            names.get_name(name, (".weight",)),
            gguf.quantize(np.ascontiguousarray(values), stored),
            raw_dtype=stored,
        )
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return str(file)
