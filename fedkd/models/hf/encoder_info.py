"""Remember what a sentence encoder is, so that a run whose embeddings are cached need not load it.

Importing Transformers and loading a model takes longer than training heads on cached embeddings.
"""

from __future__ import annotations

import os
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Self

from pydantic import TypeAdapter

from fedkd._utils.cache.keys import digest, environment_key
from fedkd._utils.cache.stages import CACHE_VARIABLE
from fedkd._utils.files import hash_directory, write_json
from fedkd.models.hf.hub import model_files

SOURCES = (  # all of fedkd's code that can change an embedding or a description
    "models/hf/allow_list.py",
    "models/hf/encoder_info.py",
    "models/hf/loading.py",
    "models/hf/sentence_encoder.py",
    "models/hf/tokenization.py",
    "models/pipeline.py",
)


@dataclass(frozen=True)
class TokenizerInfo:
    """The tokenizer metadata needed to count truncated and unknown tokens without Transformers.

    Attributes:
        definition: The tokenizer in the JSON format of the ``tokenizers`` library.
        unk_token_id: ID of the unknown token, if there is one.
        num_special_tokens: Number of tokens that are added to each text.
    """

    definition: str = field(repr=False)
    unk_token_id: int | None
    num_special_tokens: int

    @classmethod
    def of(cls, tokenizer: Any) -> Self | None:
        """Describe a Transformers tokenizer, or return None if it has no JSON definition."""
        backend = getattr(tokenizer, "backend_tokenizer", None)
        if backend is None:
            return None
        return cls(backend.to_str(), tokenizer.unk_token_id, tokenizer.num_special_tokens_to_add())


@dataclass(frozen=True)
class EncoderInfo:
    """The properties of an encoder that has been loaded successfully.

    Attributes:
        fingerprint: Hash of the weights, tokenizer and settings.
        max_tokens: Length to which texts are truncated.
        embedding_dim: Size of one embedding.
        is_static: Whether it averages static token embeddings instead of running a transformer.
        tokenizer: Its tokenizer, unless only Transformers can run it.
    """

    fingerprint: str
    max_tokens: int
    embedding_dim: int
    is_static: bool
    tokenizer: TokenizerInfo | None


def info_file(name: str, max_tokens: int | None) -> Path | None:
    """Return the cache path of an encoder's description, or None if ``FEDKD_CACHE`` is "off".

    Like the Hub's files, it belongs to no run, so the default is the user's cache directory. The
    file name covers the content of the model's files, the code that loads them and its libraries.
    """
    setting = os.environ.get(CACHE_VARIABLE)
    if setting == "off":
        return None
    root = setting or Path(os.environ.get("XDG_CACHE_HOME") or "~/.cache", "fedkd")
    contents = [hash_directory(folder, "") for folder in model_files(name)]
    key = digest([environment_key(SOURCES), contents, max_tokens])
    return Path(os.path.expanduser(root), "encoders", f"{key}.json")  # noqa: PTH111  # never raises


def read_info(file: Path) -> EncoderInfo | None:
    """Return a stored description, or None if it is missing or corrupt."""
    try:
        return _ADAPTER.validate_json(file.read_bytes())
    except (OSError, ValueError):
        return None


def write_info(file: Path, info: EncoderInfo) -> None:
    """Store a description, unless the directory is read-only."""
    with suppress(OSError):
        write_json(file, asdict(info))


_ADAPTER = TypeAdapter(EncoderInfo)
