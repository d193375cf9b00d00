"""Frozen sentence encoders with batch-invariant, bitwise reproducible embeddings."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import nn

from fedkd._utils.arrays import Float32Array, Float64Array, Int64Array
from fedkd._utils.files import modification_stamp
from fedkd._utils.progress import track
from fedkd.cache.texts import cached_embeddings
from fedkd.models.base import Precision
from fedkd.models.determinism import fork_rng
from fedkd.models.hf.loading import (
    STATIC_EMBEDDING_DIR,
    check_memory,
    is_static,
    load_config,
    load_tokenizer,
    quiet_transformers,
    resolve_model_dir,
    token_limit,
    wrap_load_errors,
)
from fedkd.models.hf.static_embeddings import (
    StaticBackbone,
    load_static_backbone,
    load_static_tokenizer,
)
from fedkd.models.hf.tokenization import TokenInputs, tokenize
from fedkd.models.inputs import eval_batches
from fedkd.models.runtime import current_runtime, default_device, use_hardware

EVAL_BATCH_SIZE = 64
# Incomplete batches are filled with repeated texts, so a larger token budget would make small
# inputs up to twice as slow while barely speeding up large ones.
BATCH_TOKENS = {"cpu": 256, "cuda": 1024, "mps": 1024}
MAX_LABEL_TOKENS = 128


@dataclass(frozen=True)
class SentenceEncoder:
    """A frozen model that maps each text to one embedding.

    Attributes:
        name: Hugging Face Hub ID or local directory.
        backbone: The transformer or static embedding table.
        max_tokens: Length to which texts are truncated.
        fingerprint: Hash of the weights, tokenizer and settings.
        network: The sentence-transformers modules, the first of which contains ``backbone``.
        precision: Floating-point precision; None means float32.
    """

    name: str
    tokenizer: Any
    backbone: torch.nn.Module
    max_tokens: int
    fingerprint: str
    network: nn.Sequential
    embedding_dim: int
    precision: Precision | None = None

    def with_precision(self, precision: Precision | None) -> SentenceEncoder:
        """Return an encoder that runs in the given floating-point precision."""
        if precision in (None, "float32"):
            return self
        return replace(self, precision=precision, fingerprint=f"{self.fingerprint}-{precision}")

    def encode(self, texts: Sequence[str], cache_dir: Path | None = None) -> Float32Array:
        """Return float32 embeddings, shape (num_texts, embedding_dim).

        With ``cache_dir``, each distinct text is embedded once and the result is batch-invariant.
        Without it, rounding depends on the batch, but a single text is about ten times faster.
        """
        if cache_dir is None:
            tokens = tokenize(self.tokenizer, texts, self.max_tokens)
            batches = eval_batches(np.arange(len(texts)), tokens.lengths, EVAL_BATCH_SIZE)
            return self._embed(tokens, [(indices, None) for indices in batches])
        threads = current_runtime().numerics.threads  # like the device, they affect rounding
        key = hashlib.sha256(f"{self.fingerprint} {self._device} {threads}".encode()).hexdigest()
        return cached_embeddings(
            cache_dir, key, texts, self.embedding_dim, self.embed_batch_invariant
        )

    def embed_batch_invariant(self, texts: Sequence[str]) -> Float32Array:
        """Embed texts so that each result is bitwise independent of the other texts.

        The summation order of a matrix product depends on its shape, so both the padded length and
        the batch size are derived only from the length of the text.
        """
        tokens = tokenize(self.tokenizer, texts, self.max_tokens)
        lengths = np.minimum(padded_lengths(tokens.lengths), self.max_tokens)
        batches = fixed_shape_batches(lengths, BATCH_TOKENS[self._device.type])
        return self._embed(tokens, [(indices, int(lengths[indices[0]])) for indices in batches])

    @property
    def _device(self) -> torch.device:
        return (
            torch.device("cpu") if isinstance(self.backbone, StaticBackbone) else default_device()
        )

    def _embed(
        self, tokens: TokenInputs, batches: Sequence[tuple[Int64Array, int | None]]
    ) -> Float32Array:
        """Embed batches given as pairs of sample indices and padded length."""
        vectors = np.empty((len(tokens), self.embedding_dim), np.float32)
        device, dtype = self._device, getattr(torch, self.precision or "bfloat16")
        autocast = torch.autocast(device.type, dtype, self.precision is not None)
        with use_hardware(self.network, "model.max_length"), torch.no_grad(), autocast:
            self.network.to(device)
            for indices, length in track(batches, "Embedding texts"):
                inputs = tokens.batch(indices, length)
                batch = {name: value.to(device) for name, value in inputs.items()}
                vectors[indices] = self.network(batch)["sentence_embedding"].float().cpu().numpy()
        return vectors


def padded_lengths(lengths: Int64Array) -> Int64Array:
    """Round sequence lengths up to a multiple of 2 (up to 16), 4 (up to 64) or 8."""
    step = np.select([lengths <= 16, lengths <= 64], [2, 4], 8)
    padded: Int64Array = np.maximum(-(-lengths // step), 1) * step
    return padded


def fixed_shape_batches(lengths: Int64Array, tokens: int) -> Iterator[Int64Array]:
    """Yield batches of indices of equally long samples, longest first.

    Each batch has ``max(1, tokens // length)`` entries; incomplete batches repeat their samples.
    """
    for length in np.unique(lengths)[::-1]:
        indices, size = np.flatnonzero(lengths == length), max(1, tokens // int(length))
        for start in range(0, len(indices), size):
            yield np.resize(indices[start : start + size], size)


def load_sentence_encoder(name: str, max_tokens: int) -> SentenceEncoder:
    """Load a sentence encoder by Hub ID or local path, or raise :class:`ModelError`."""
    return _load_encoder(name, max_tokens, modification_stamp(Path(name).expanduser()))


@lru_cache(maxsize=2)
def _load_encoder(name: str, max_tokens: int, mtime: int) -> SentenceEncoder:
    tokenizer, backbone, network, dim = _load(name)
    limit = token_limit(tokenizer, backbone.config, max_tokens)
    fingerprint = _fingerprint(tokenizer, backbone, limit, network)
    return SentenceEncoder(name, tokenizer, backbone, limit, fingerprint, network, dim)


def check_encoder_files(name: str) -> None:
    """Raise :class:`ModelError` if a sentence encoder cannot be loaded."""
    _load(name)


def _load(name: str) -> tuple[Any, Any, nn.Sequential, int]:
    """Return an encoder's tokenizer, backbone, frozen modules and embedding dimension."""
    # Imported here because it takes seconds, and validating a scenario imports this module.
    from sentence_transformers.sentence_transformer.modules import Normalize, Pooling  # noqa: PLC0415

    folder = resolve_model_dir(name)
    if is_static(folder):
        # The library's StaticEmbedding does not take padded batches, which ONNX export needs.
        tokenizer = load_static_tokenizer(folder, name)
        backbone: Any = load_static_backbone(folder, name, tokenizer)
        modules = [backbone, Pooling(backbone.config.hidden_size)]
        if folder.name == STATIC_EMBEDDING_DIR:
            modules += _load_modules(folder.parent, name)[1:]
    else:
        load_config(folder, name)  # reports a corrupt config before the tokenizer fails on it
        tokenizer, modules = load_tokenizer(folder, name), _load_modules(folder, name)
        backbone = modules[0].auto_model
    while isinstance(modules[-1], Normalize):  # callers apply their own normalization
        modules.pop()
    network = nn.Sequential(*modules).eval().requires_grad_(False)
    with wrap_load_errors(name, "sentence encoder"):
        features = network(tokenize(tokenizer, ["a"], 8).batch(np.arange(1)))
        return tokenizer, backbone, network, features["sentence_embedding"].shape[1]


def _load_modules(folder: Path, name: str) -> list[Any]:
    from sentence_transformers import SentenceTransformer  # noqa: PLC0415

    check_memory(folder, name)
    with quiet_transformers(), fork_rng(0), wrap_load_errors(name, "sentence encoder"):
        model = SentenceTransformer(
            str(folder), device="cpu", local_files_only=True, model_kwargs={"dtype": torch.float32}
        )
    return list(model)


def embed_texts(name: str, texts: Sequence[str], cache_dir: Path | None = None) -> Float64Array:
    """Embed short texts such as class names in float64, shape (num_texts, embedding_dim)."""
    return load_sentence_encoder(name, MAX_LABEL_TOKENS).encode(texts, cache_dir).astype(np.float64)


def _fingerprint(
    tokenizer: Any, backbone: torch.nn.Module, max_tokens: int, network: nn.Sequential
) -> str:
    hasher = hashlib.sha256(f"{network[1:]}/{max_tokens}/".encode())
    config: Any = backbone.config
    hasher.update(config.to_json_string().encode())
    backend = getattr(tokenizer, "backend_tokenizer", None)
    vocabulary = str(sorted(tokenizer.get_vocab().items())) if backend is None else backend.to_str()
    hasher.update(vocabulary.encode())
    for name, tensor in sorted(network.state_dict().items()):
        hasher.update(name.encode())
        hasher.update(tensor.cpu().contiguous().view(-1).view(torch.uint8).numpy().data)
    return hasher.hexdigest()
