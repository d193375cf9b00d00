"""Models of the Hugging Face hub, for the tests that need a real one."""

from __future__ import annotations

from functools import cache

import huggingface_hub.constants
import pytest
from httpx import HTTPError
from huggingface_hub import HfApi, hf_hub_download

from fedkd.errors import ModelError
from fedkd.models.hf.loading import resolve_model_dir

MINILM = "sentence-transformers/all-MiniLM-L6-v2"
SMOLLM2 = "HuggingFaceTB/SmolLM2-135M-Instruct"
SST2 = "distilbert/distilbert-base-uncased-finetuned-sst-2-english"
PATIENCE = 5.0  # seconds that a hub has to answer
FILES = {
    *("config.json", "model.safetensors", "modules.json", "1_Pooling/config.json"),
    *("tokenizer.json", "tokenizer_config.json", "special_tokens_map.json", "vocab.txt"),
    *("vocab.json", "merges.txt", "sentence_bert_config.json"),
}


def from_hub(name: str) -> str:
    """Return a model's name once its files are on this machine; skip the test without them."""
    obstacle = _fetch(name)
    if obstacle:
        pytest.skip(f"{name} is not to be had: {obstacle}")
    return name


@cache
def _fetch(name: str) -> str:
    """Return what hinders; "" where the model is there. Other tests never ask the hub."""
    try:
        resolve_model_dir(name)
    except ModelError:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(huggingface_hub.constants, "HF_HUB_OFFLINE", False)
            try:
                files = HfApi().model_info(name, timeout=PATIENCE).siblings or []
                # One by one, as transformers does it: a mirror may not list what it has.
                for file in FILES.intersection(file.rfilename for file in files):
                    hf_hub_download(name, file)
                resolve_model_dir(name)
            except (OSError, HTTPError, ModelError) as error:
                return " ".join(str(error).split())[:160]
    return ""
