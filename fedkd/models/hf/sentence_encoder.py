"""Frozen sentence encoders: one vector for each text, with the same bits in any company."""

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
from fedkd._utils.progress import track
from fedkd.models.base import Precision
from fedkd.models.determinism import default_device, fork_rng
from fedkd.models.hf.embedding_cache import get_or_compute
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

EVAL_BATCH_SIZE = 64
# The last batch of each length is filled up with repeats: with more tokens, few short texts cost up
# to twice as much, and many are hardly faster.
BATCH_TOKENS = {"cpu": 256, "cuda": 16384}
MAX_LABEL_TOKENS = 128


@dataclass(frozen=True)
class SentenceEncoder:
    """One vector of a transformer's last hidden states for each text; never trained.

    Attributes:
        name: of the hub, or a local folder.
        tokenizer: that of transformers.
        backbone: the transformer, on the GPU where there is one.
        max_tokens: where texts are cut.
        fingerprint: hash of everything that embeddings depend on.
        network: The sentence-transformers modules, starting with the one that holds ``backbone``.
        embedding_dim: Embedding dimension.
        precision: numbers that it computes with; None is float32.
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
        """Return the encoder as it computes with these numbers; None is float32."""
        if precision != "bfloat16":
            return self
        return replace(self, precision=precision, fingerprint=f"{self.fingerprint}-{precision}")

    def encode(self, texts: Sequence[str], cache_dir: Path | None = None) -> Float32Array:
        """Return embeddings (texts, D) float32 in the order given.

        With a ``cache_dir`` folder (:mod:`fedkd.models.hf.embedding_cache`) each distinct text is embedded
        once, with bits that depend on nothing but the text. Without one the last bits depend on the
        others, and a single text takes a tenth of the time.
        """
        if cache_dir is None:
            tokens = tokenize(self.tokenizer, texts, self.max_tokens)
            batches = eval_batches(np.arange(len(texts)), tokens.lengths, EVAL_BATCH_SIZE)
            return self._read(tokens, [(rows, None) for rows in batches])
        distinct = list(dict.fromkeys(texts))
        vectors = get_or_compute(
            cache_dir, self.fingerprint, distinct, self.embedding_dim, self.embed_batch_invariant
        )
        if len(distinct) == len(texts):
            return vectors
        row_of = {text: row for row, text in enumerate(distinct)}
        return vectors[[row_of[text] for text in texts]]

    def embed_batch_invariant(self, texts: Sequence[str]) -> Float32Array:
        """Return embeddings (texts, D) float32, each the same in any company.

        The order in which a matrix product adds up depends on its shape. So a text is padded to a
        length that follows from its own tokens, in a batch whose size follows from that length.
        """
        tokens = tokenize(self.tokenizer, texts, self.max_tokens)
        lengths = np.minimum(padded_lengths(tokens.lengths), self.max_tokens)
        batches = fixed_shape_batches(lengths, BATCH_TOKENS[self._device.type])
        return self._read(tokens, [(rows, int(lengths[rows[0]])) for rows in batches])

    @property
    def _device(self) -> torch.device:
        return next(self.backbone.parameters()).device

    def _read(
        self, tokens: TokenInputs, batches: Sequence[tuple[Int64Array, int | None]]
    ) -> Float32Array:
        """Return embeddings, read in batches of rows and the length to pad them to."""
        vectors = np.empty((len(tokens), self.embedding_dim), np.float32)
        low = torch.autocast(self._device.type, torch.bfloat16, self.precision == "bfloat16")
        with torch.inference_mode(), low:
            for rows, length in track(batches, "Embedding texts"):
                inputs = tokens.batch(rows, length)
                batch = {name: value.to(self._device) for name, value in inputs.items()}
                vectors[rows] = self.network(batch)["sentence_embedding"].float().cpu().numpy()
        return vectors


def padded_lengths(lengths: Int64Array) -> Int64Array:
    """Return the next multiple of 2, from 16 on of 4, from 64 on of 8: few shapes, little waste."""
    step = np.select([lengths <= 16, lengths <= 64], [2, 4], 8)
    padded: Int64Array = np.maximum(-(-lengths // step), 1) * step
    return padded


def fixed_shape_batches(lengths: Int64Array, tokens: int) -> Iterator[Int64Array]:
    """Yield rows of one length in batches of one size, longest first.

    A batch that is not full repeats its rows.

    Args:
        lengths: tokens of each row with its padding, (rows,).
        tokens: most of a batch, unless a single row has more.
    """
    for length in np.unique(lengths)[::-1]:
        rows, size = np.flatnonzero(lengths == length), max(1, tokens // int(length))
        for start in range(0, len(rows), size):
            yield np.resize(rows[start : start + size], size)


@lru_cache(maxsize=2)
def load_sentence_encoder(name: str, max_tokens: int) -> SentenceEncoder:
    """Return an encoder by hub name or local folder; the last two are kept for the next client.

    Raises :class:`ModelError` naming the missing file.
    """
    tokenizer, body, network, width = _load(name)
    limit = token_limit(tokenizer, body.config, max_tokens)
    identity = _identity(tokenizer, body, limit, network)
    network.to("cpu" if isinstance(body, StaticBackbone) else default_device())
    return SentenceEncoder(name, tokenizer, body, limit, identity, network, width)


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
        body: Any = load_static_backbone(folder, name, tokenizer)
        modules = [body, Pooling(body.config.hidden_size)]
        if folder.name == STATIC_EMBEDDING_DIR:
            modules += _load_modules(folder.parent, name)[1:]
    else:
        load_config(folder, name)  # reports a corrupt config before the tokenizer fails on it
        tokenizer, modules = load_tokenizer(folder, name), _load_modules(folder, name)
        body = modules[0].auto_model
    while isinstance(modules[-1], Normalize):  # callers apply their own normalization
        modules.pop()
    network = nn.Sequential(*modules).eval().requires_grad_(False)
    with wrap_load_errors(name, "sentence encoder"):
        features = network(tokenize(tokenizer, ["a"], 8).batch(np.arange(1)))
        return tokenizer, body, network, features["sentence_embedding"].shape[1]


def _load_modules(folder: Path, name: str) -> list[Any]:
    from sentence_transformers import SentenceTransformer  # noqa: PLC0415

    check_memory(folder, name)
    with quiet_transformers(), fork_rng(0), wrap_load_errors(name, "sentence encoder"):
        model = SentenceTransformer(
            str(folder), device="cpu", local_files_only=True, model_kwargs={"dtype": torch.float32}
        )
    return list(model)


def embed_texts(name: str, texts: Sequence[str], cache_dir: Path | None = None) -> Float64Array:
    """Return embeddings (texts, D) float64, such as those of label names, by a named encoder."""
    return load_sentence_encoder(name, MAX_LABEL_TOKENS).encode(texts, cache_dir).astype(np.float64)


def _identity(
    tokenizer: Any, body: torch.nn.Module, max_tokens: int, network: nn.Sequential
) -> str:
    digest = hashlib.sha256(f"{network[1:]}/{max_tokens}/".encode())
    config: Any = body.config
    digest.update(config.to_json_string().encode())
    backend = getattr(tokenizer, "backend_tokenizer", None)
    vocabulary = str(sorted(tokenizer.get_vocab().items())) if backend is None else backend.to_str()
    digest.update(vocabulary.encode())
    for name, tensor in sorted(network.state_dict().items()):
        digest.update(name.encode())
        digest.update(tensor.cpu().contiguous().view(-1).view(torch.uint8).numpy().data)
    return digest.hexdigest()
