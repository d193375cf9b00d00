"""Tiny configurations of Transformers model families."""

from typing import Any

BASE_CONFIG = {
    **{"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 2},
    **{"num_attention_heads": 2, "max_position_embeddings": 40},
}
GPT2 = {"n_embd": 32, "n_layer": 2, "n_head": 2, "n_positions": 40}
T5 = {
    **{"d_model": 32, "d_ff": 64, "d_kv": 16, "num_layers": 2, "num_heads": 2},
    "decoder_start_token_id": 0,
}
FAMILIES: dict[str, dict[str, Any]] = {
    "llama": BASE_CONFIG | {"num_key_value_heads": 2},
    "mistral": BASE_CONFIG | {"num_key_value_heads": 2},
    "qwen2": BASE_CONFIG | {"num_key_value_heads": 2},
    "gemma": BASE_CONFIG | {"num_key_value_heads": 2, "head_dim": 16},
    "phi": BASE_CONFIG,
    "gpt2": GPT2,
    "opt": BASE_CONFIG | {"ffn_dim": 64, "word_embed_proj_dim": 32},
    "falcon": BASE_CONFIG | {"num_kv_heads": 2},
    "bloom": {"hidden_size": 32, "n_layer": 2, "n_head": 2},
    "xlm-roberta": BASE_CONFIG,
    "camembert": BASE_CONFIG,
    "roberta": BASE_CONFIG,
    "xlnet": {"d_model": 32, "n_layer": 2, "n_head": 2, "d_inner": 64},
    "bert": BASE_CONFIG,
    "distilbert": {
        **{"dim": 32, "hidden_dim": 64, "n_layers": 2, "n_heads": 2},
        **{"max_position_embeddings": 40},
    },
    "t5": T5,
}
