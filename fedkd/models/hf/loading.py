"""Loading of Transformers models and tokenizers from a directory or the Hugging Face Hub."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module
from pathlib import Path
from typing import Any, Literal

import psutil
import torch
from pydantic import Field
from safetensors import safe_open

from fedkd._utils.files import read_json_or_none
from fedkd._utils.imports import import_optional
from fedkd._utils.remote_files import fetch_input
from fedkd.errors import ModelError
from fedkd.models.base import Precision
from fedkd.models.hf.hub import (
    CONFIG_FILES,
    SAFETENSORS_FILES,
    TOKENIZER_FILES,
    WEIGHTS,
    download_model,
    model_load_error,
)
from fedkd.models.runtime import default_device, explain_out_of_memory
from fedkd.scenario.base import BaseConfig, PositiveInt

NO_TOKEN_LIMIT = 2**30
GGUF_SUFFIX = ".gguf"
STATIC_EMBEDDING_DIR = "0_StaticEmbedding"  # subdirectory used by sentence-transformers


def import_transformers() -> Any:
    """Import ``transformers`` lazily, because the import takes seconds."""
    return import_module("transformers")


def resolve_model_dir(name: str) -> Path:
    """Resolve a local path or Hub ID to the directory with the config, tokenizer and weights.

    Raises:
        ModelError: If the model or one of its files is missing.
    """
    path = fetch_input(name)
    if path.is_dir():
        folder = path
    elif path.is_absolute() or name.startswith((".", "~")) or name.count("/") > 1:
        raise model_load_error(name, "the directory does not exist", code="missing_directory")
    else:
        folder = download_model(name)
    if (folder / STATIC_EMBEDDING_DIR).is_dir():
        folder /= STATIC_EMBEDDING_DIR
    config = () if folder.name == STATIC_EMBEDDING_DIR else (CONFIG_FILES,)
    for files in (*config, TOKENIZER_FILES, WEIGHTS):
        if not any((folder / file).is_file() for file in files):
            names = f"{files[0]} (or {' or '.join(files[1:])})" if files[1:] else files[0]
            raise model_load_error(name, f"{names} is missing", code="missing_file")
    return folder


def is_static(folder: Path) -> bool:
    """Return whether a model directory contains static token embeddings, such as model2vec's."""
    config = read_json_or_none(folder / CONFIG_FILES[0])
    return folder.name == STATIC_EMBEDDING_DIR or (
        isinstance(config, dict) and config.get("model_type") == "model2vec"
    )


def load_tokenizer(folder: Path, name: str) -> Any:
    """Load a tokenizer. If it has no padding token, use its EOS or unknown token instead."""
    with quiet_transformers(), wrap_load_errors(name, TOKENIZER_FILES[0]):
        tokenizer = import_transformers().AutoTokenizer.from_pretrained(**_path_kwargs(folder))
    if tokenizer.pad_token is None:
        tokenizer.pad_token = tokenizer.eos_token or tokenizer.unk_token
    return tokenizer


def load_config(folder: Path, name: str, **values: Any) -> Any:
    """Load a Transformers model configuration, with ``values`` as overrides."""
    with quiet_transformers(), wrap_load_errors(name, CONFIG_FILES[0]):
        return import_transformers().AutoConfig.from_pretrained(**_path_kwargs(folder), **values)


def load_model(
    auto_class: str,
    folder: Path,
    name: str,
    config: Any,
    dtype: torch.dtype = torch.float32,
    **options: Any,
) -> Any:
    """Load a Transformers model in evaluation mode.

    Args:
        auto_class: Name of the loading class, such as ``"AutoModel"``.
        folder: Model directory or GGUF file.
        name: Model name for error messages.
        config: The result of :func:`load_config`.
        dtype: Type of the weights.
        **options: Further arguments of ``from_pretrained``.
    """
    if not options.get("device_map"):
        check_memory(folder, name, dtype)
    reader = getattr(import_transformers(), auto_class)
    with quiet_transformers(), wrap_load_errors(name, SAFETENSORS_FILES[0]):
        return reader.from_pretrained(
            **_path_kwargs(folder),
            config=config,
            dtype=dtype,
            ignore_mismatched_sizes=True,
            **options,
        ).eval()


class InferenceConfig(BaseConfig):
    """Memory settings of a pretrained teacher."""

    batch_size: PositiveInt = Field(16, description="Number of texts per forward pass.")
    dtype: Precision = Field("float32", description="Precision of a Transformers model's weights.")
    quantization: Literal["8bit", "4bit"] | None = Field(
        None, description="Quantize a Transformers model's weights with bitsandbytes."
    )
    device_map: Literal["auto"] | None = Field(
        None, description="Split a Transformers model over all visible GPUs and the CPU."
    )

    @property
    def inference(self) -> InferenceConfig:
        """Only the memory settings, which are hashable."""
        return InferenceConfig(**self.model_dump(include=set(InferenceConfig.model_fields)))

    def load_on_device(self, auto_class: str, folder: Path, name: str, config: Any) -> Any:
        """Call :func:`load_model` with these settings, loading directly onto ``run.device``."""
        device, dtype = default_device().type, getattr(torch, self.dtype)
        options: dict[str, Any] = {}
        if device != "cpu" or self.quantization:
            options["device_map"] = (device != "cpu" and self.device_map) or device
        if self.quantization:
            import_optional("bitsandbytes", "quantization")
            bits = {f"load_in_{self.quantization}": True, "bnb_4bit_compute_dtype": dtype}
            options["quantization_config"] = import_transformers().BitsAndBytesConfig(**bits)
        return load_model(auto_class, folder, name, config, dtype, **options)


def check_memory(folder: Path, name: str, dtype: torch.dtype = torch.float32) -> None:
    """Raise :class:`ModelError` if the model's weights exceed the machine's total RAM."""
    files = [folder] if folder.suffix == GGUF_SUFFIX else list(folder.glob("*.safetensors"))
    with wrap_load_errors(name, SAFETENSORS_FILES[0]):
        needed = dtype.itemsize * sum(map(_count_weights, files))
    memory = psutil.virtual_memory().total
    if needed > memory:
        raise ModelError(
            f"The model $value needs {needed / 1e9:.1f} GB of memory, but this machine has "
            f"{memory / 1e9:.1f} GB. Set $key to a smaller model.",
            key="model.name",
            value=name,
            code="insufficient_memory",
        )


def _count_weights(file: Path) -> int:
    if file.suffix == GGUF_SUFFIX:
        reader = import_module("gguf").GGUFReader(file)
        return sum(int(tensor.n_elements) for tensor in reader.tensors)
    with safe_open(file, "pt") as tensors:
        return sum(math.prod(tensors.get_slice(key).get_shape()) for key in tensors.keys())  # noqa: SIM118


def _path_kwargs(folder: Path) -> dict[str, str]:
    if folder.suffix != GGUF_SUFFIX:
        return {"pretrained_model_name_or_path": str(folder)}
    return {"pretrained_model_name_or_path": str(folder.parent), "gguf_file": folder.name}


# RoBERTa-style models start their position IDs at pad_token_id + 1.
_POSITIONS_AFTER_PAD = (
    *("camembert", "data2vec-text", "ibert", "longformer", "luke", "mpnet", "roberta"),
    *("roberta-prelayernorm", "xlm-roberta", "xlm-roberta-xl", "xmod"),
)


def token_limit(tokenizer: Any, config: Any, max_tokens: int | None) -> int:
    """Cap ``max_tokens`` at the maximum sequence length of the tokenizer and the model."""
    max_tokens = max_tokens or NO_TOKEN_LIMIT
    positions = getattr(config, "max_position_embeddings", None) or max_tokens
    if positions < 0:  # XLNet has no length limit
        return int(min(max_tokens, tokenizer.model_max_length))
    if config.model_type in _POSITIONS_AFTER_PAD:
        positions -= config.pad_token_id + 1
    return int(min(max_tokens, tokenizer.model_max_length, positions))


@contextmanager
def quiet_transformers() -> Iterator[None]:
    """Temporarily silence the progress bars and warnings of Transformers."""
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
    """Convert any exception raised while loading ``file`` to a :class:`ModelError`."""
    try:
        with explain_out_of_memory("model.name"):
            yield
    except Exception as error:
        if isinstance(error, ModelError) and error.code == "out_of_memory":
            raise
        reason = " ".join(str(error).split())[:160]
        raise model_load_error(
            name, f"its {file} is unreadable ({reason})", code="unreadable_file"
        ) from error
