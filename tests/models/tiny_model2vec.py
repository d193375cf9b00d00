"""A tiny Model2Vec checkpoint with random vectors."""

from pathlib import Path

import numpy as np
from safetensors.numpy import save_file
from tokenizers import Tokenizer, models, pre_tokenizers, processors

from fedkd._utils.files import write_json

from .conftest import sentences

TEXTS, Y_TRUE = sentences(60)
WORDS = ["[UNK]", "[CLS]", *sorted({word for text in TEXTS for word in text.split()})]
VECTORS = np.random.default_rng(0).normal(size=(len(WORDS), 32)).astype(np.float32)


def write_tokenizer(folder: Path) -> None:
    """Write a word-level tokenizer that prepends [CLS]."""
    vocabulary = {word: index for index, word in enumerate(WORDS)}
    tokenizer = Tokenizer(models.WordLevel(vocabulary, unk_token="[UNK]"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    tokenizer.post_processor = processors.TemplateProcessing("[CLS] $A", None, [("[CLS]", 1)])
    tokenizer.save(str(folder / "tokenizer.json"))


def save_model2vec(folder: Path) -> str:
    write_json(folder / "config.json", {"model_type": "model2vec", "normalize": True})
    write_tokenizer(folder)
    save_file({"embeddings": VECTORS}, folder / "model.safetensors")
    return str(folder)
