"""Tiny checkpoints of the model families, with or without a sentence encoder's pooling."""

from pathlib import Path

import transformers as hf

from fedkd._utils.files import read_json, write_json
from fedkd.models.determinism import fork_rng
from fedkd.models.hf.tokenization import train_tokenizer

from .conftest import sentences
from .families import BASE_CONFIG, FAMILIES

TEXTS, _ = sentences(60)
CONFIGS = FAMILIES | {
    "mpnet": BASE_CONFIG,
    "bart": {
        "d_model": 32,
        "encoder_layers": 1,
        "decoder_layers": 1,
        "max_position_embeddings": 40,
    },
}


def write_base(folder: Path, family: str, pooling: str | None = None) -> str:
    """Save a tiny checkpoint, whose tokenizer has none of the settings that training assumes."""
    tokenizer = train_tokenizer(TEXTS, 300, 10**6)
    tokens = {"pad_token_id": tokenizer.pad_token_id, "eos_token_id": tokenizer.sep_token_id}
    config = hf.AutoConfig.for_model(family, vocab_size=len(tokenizer), **tokens, **CONFIGS[family])
    with fork_rng(3):
        hf.AutoModel.from_config(config).save_pretrained(folder)
    tokenizer.save_pretrained(folder)
    settings = read_json(folder / "tokenizer_config.json")
    settings["padding_side"] = "right" if family == "xlnet" else "left"
    settings["truncation_side"] = "left"
    settings["model_input_names"] = ["input_ids", "token_type_ids", "attention_mask"]
    write_json(folder / "tokenizer_config.json", settings)
    if pooling:
        settings = {"embedding_dimension": 32, "pooling_mode": pooling}
        write_json(folder / "1_Pooling/config.json", settings)
    return str(folder)
