"""Download helpers for tests that need a real model from the Hugging Face Hub."""

from functools import cache

import huggingface_hub.constants
import pytest
from huggingface_hub import HfApi, hf_hub_download
from huggingface_hub.utils import httpx

from fedkd.errors import ModelError
from fedkd.models.hf.hub import resolve_model_dir

DISTILBERT = "distilbert/distilbert-base-uncased"
MINILM = "sentence-transformers/all-MiniLM-L6-v2"
SMOLLM2 = "HuggingFaceTB/SmolLM2-135M-Instruct"
SST2 = "distilbert/distilbert-base-uncased-finetuned-sst-2-english"
TIMEOUT_SECONDS = 5.0
FILES = {
    *("config.json", "model.safetensors", "modules.json", "1_Pooling/config.json"),
    *("tokenizer.json", "tokenizer_config.json", "special_tokens_map.json", "vocab.txt"),
    *("vocab.json", "merges.txt", "sentence_bert_config.json"),
}


def from_hub(name: str) -> str:
    """Ensure that a model is cached and return its name, or skip the test if it is unavailable."""
    error = _fetch(name)
    if error:
        pytest.skip(f"{name} is unavailable: {error}")
    return name


@cache
def _fetch(name: str) -> str:
    """Download a model, temporarily disabling offline mode; return an error message or ""."""
    try:
        resolve_model_dir(name)
    except ModelError:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(huggingface_hub.constants, "HF_HUB_OFFLINE", False)
            try:
                files = HfApi().model_info(name, timeout=TIMEOUT_SECONDS).siblings or []
                # Download files individually, since a mirror may not support tree listings.
                for file in FILES.intersection(file.rfilename for file in files):
                    hf_hub_download(name, file)
                resolve_model_dir(name)
            except (OSError, httpx.HTTPError, ModelError) as error:
                return " ".join(str(error).split())[:160]
    return ""
