"""Tokenizers and models in the layout of transformers, from a local folder or the hub."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module
from pathlib import Path
from typing import Any

import psutil
import torch
from safetensors import safe_open

from fedkd._utils.files import read_json_or_none
from fedkd.errors import ModelError, expected
from fedkd.models.hf.hub import (
    CONFIG_FILES,
    SAFETENSORS_FILES,
    TOKENIZER_FILES,
    WEIGHTS,
    download_model,
    local_copy_hint,
)

GGUF_SUFFIX = ".gguf"
STATIC_EMBEDDING_DIR = (
    "0_StaticEmbedding"  # the sentence-transformers subfolder of static embeddings
)


def import_transformers() -> Any:
    """Return the package transformers; it takes seconds to import, so nobody else pays for it."""
    return import_module("transformers")


def resolve_model_dir(name: str) -> Path:
    """Return the folder that holds the model's config, tokenizer and weights.

    A name that is no folder is looked up on the Hugging Face hub, or in its cache when offline.
    Raises :class:`ModelError` naming the file that is missing and how to use a local copy.
    """
    path = Path(name).expanduser()
    if path.is_dir():
        folder = path
    elif path.is_absolute() or name.startswith((".", "~")) or name.count("/") > 1:
        raise ModelError(
            expected("model.name", name, "be a folder that exists", local_copy_hint(name))
        )
    else:
        folder = download_model(name)
    if (folder / STATIC_EMBEDDING_DIR).is_dir():
        folder /= STATIC_EMBEDDING_DIR
    for files in (
        (TOKENIZER_FILES, WEIGHTS)
        if folder.name == STATIC_EMBEDDING_DIR
        else (CONFIG_FILES, TOKENIZER_FILES, WEIGHTS)
    ):
        if not any((folder / file).is_file() for file in files):
            names = f"{files[0]} (or {' or '.join(files[1:])})" if files[1:] else files[0]
            raise ModelError(expected("model.name", name, f"hold {names}", local_copy_hint(name)))
    return folder


def is_static(folder: Path) -> bool:
    """Whether a model's folder holds static embeddings: a vector for each token and no layers."""
    config = read_json_or_none(folder / CONFIG_FILES[0])
    return folder.name == STATIC_EMBEDDING_DIR or (
        isinstance(config, dict) and config.get("model_type") == "model2vec"
    )


def load_tokenizer(folder: Path, name: str) -> Any:
    """Return the tokenizer in ``folder``; one without a padding token pads with its end token."""
    with quiet_transformers(), wrap_load_errors(name, TOKENIZER_FILES[0]):
        tokenizer = import_transformers().AutoTokenizer.from_pretrained(**_place(folder))
    if tokenizer.pad_token is None:
        tokenizer.pad_token = tokenizer.eos_token or tokenizer.unk_token
    return tokenizer


def load_config(folder: Path, name: str, **values: Any) -> Any:
    """Return the model's configuration with ``values`` laid over it."""
    with quiet_transformers(), wrap_load_errors(name, CONFIG_FILES[0]):
        return import_transformers().AutoConfig.from_pretrained(**_place(folder), **values)


def load_model(auto_class: str, folder: Path, name: str, config: Any) -> Any:
    """Return a model of transformers in float32 and evaluation mode.

    Args:
        auto_class: the class that reads it, such as ``"AutoModel"``.
        folder: holds its files, or is a GGUF file that holds everything.
        name: what messages call it.
        config: from :func:`load_config`.
    """
    check_memory(folder, name)
    reader = getattr(import_transformers(), auto_class)
    with quiet_transformers(), wrap_load_errors(name, SAFETENSORS_FILES[0]):
        return reader.from_pretrained(
            **_place(folder), config=config, dtype=torch.float32, ignore_mismatched_sizes=True
        ).eval()


def check_memory(folder: Path, name: str) -> None:
    """Raise :class:`ModelError` for weights that no memory of this machine can hold as float32."""
    files = [folder] if folder.suffix == GGUF_SUFFIX else list(folder.glob("*.safetensors"))
    with wrap_load_errors(name, SAFETENSORS_FILES[0]):
        needed = 4 * sum(map(_count_weights, files))
    memory = psutil.virtual_memory().total
    if needed > memory:
        relation = f"fit into {memory / 1e9:.1f} GB of memory (its weights take {needed / 1e9:.1f})"
        raise ModelError(expected("model.name", name, relation, "a smaller model"))


def _count_weights(file: Path) -> int:
    """Return how many numbers the tensors of a safetensors or GGUF file hold."""
    if file.suffix == GGUF_SUFFIX:
        reader = import_module("gguf").GGUFReader(file)
        return sum(int(tensor.n_elements) for tensor in reader.tensors)
    with safe_open(file, "pt") as tensors:
        return sum(math.prod(tensors.get_slice(key).get_shape()) for key in tensors.keys())  # noqa: SIM118


def _place(folder: Path) -> dict[str, str]:
    """Return how transformers is told of a folder, or of a GGUF file."""
    if folder.suffix != GGUF_SUFFIX:
        return {"pretrained_model_name_or_path": str(folder)}
    return {"pretrained_model_name_or_path": str(folder.parent), "gguf_file": folder.name}


# RoBERTa and its kin count positions from the number after that of the padding token.
_POSITIONS_AFTER_PAD = (
    *("camembert", "data2vec-text", "ibert", "longformer", "luke", "mpnet", "roberta"),
    *("roberta-prelayernorm", "xlm-roberta", "xlm-roberta-xl", "xmod"),
)


def token_limit(tokenizer: Any, config: Any, max_tokens: int) -> int:
    """Return ``max_tokens``, or what tokenizer and positions allow where that is less."""
    positions = getattr(config, "max_position_embeddings", None) or max_tokens
    if positions < 0:  # XLNet knows no limit
        return int(min(max_tokens, tokenizer.model_max_length))
    if config.model_type in _POSITIONS_AFTER_PAD:
        positions -= config.pad_token_id + 1
    return int(min(max_tokens, tokenizer.model_max_length, positions))


@contextmanager
def quiet_transformers() -> Iterator[None]:
    """Keep transformers from drawing bars and printing load reports inside the block."""
    logging = import_transformers().utils.logging
    verbosity = logging.get_verbosity()
    bars = logging.is_progress_bar_enabled()
    logging.set_verbosity_error()
    logging.disable_progress_bar()
    try:
        yield
    finally:
        logging.set_verbosity(verbosity)
        if bars:
            logging.enable_progress_bar()


@contextmanager
def wrap_load_errors(name: str, file: str) -> Iterator[None]:
    """Turn whatever goes wrong while a file is read into a :class:`ModelError` that names it."""
    try:
        yield
    except Exception as error:
        reason = " ".join(str(error).split())[:160]
        raise ModelError(
            expected(
                "model.name", name, f"hold a readable {file} ({reason})", local_copy_hint(name)
            )
        ) from error
