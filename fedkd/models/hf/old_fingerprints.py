"""Verify the fingerprints in models that fedkd 0.12 saved, which are all read here.

An encoder's fingerprint was one hash over its weights, its tokenizer and the configuration *as
Transformers presented it*, with that release's version and defaults. The parts cannot be checked
separately, and the release was not recorded. But 0.12 only ran with a few releases, so their views
of a checkpoint can be rebuilt: ``old_defaults.json`` has each architecture's top-level defaults in
those releases, with lists and tables left empty.

A match proves that the checkpoint is the original. Without one it is refused, although the cause
could also be a library that renames the weights or rewrites the tokenizer.
"""

import hashlib
import json
from collections.abc import Iterator, Mapping
from functools import lru_cache
from itertools import product
from pathlib import Path
from typing import Any

import torch

from fedkd._utils.file_hashes import hash_directory, modification_stamp
from fedkd._utils.files import read_json, read_json_or_none
from fedkd.models.hf.hub import CONFIG_FILES, find_dir_with, model_files
from fedkd.models.hf.lora import adapter_weights
from fedkd.models.hf.sentence_encoder import SentenceEncoder, load_sentence_encoder

OLD_PREFIX = "0.12:"
OLD_KEYS = ("encoder_fingerprint", "base_fingerprint")
OLD_LIBRARIES = "Transformers 5.27 and sentence-transformers 6.3"
# The releases of Transformers that 0.12 allowed, the most likely ones first.
_VERSIONS = (
    *("5.27.1", "5.24.1", "5.27.0", "5.26.0", "5.25.1", "5.25.0", "5.24.0", "5.23.0"),
    *("5.27.2", "5.27.3", "5.27.4", "5.26.1"),
)
# Only the later of those releases have these defaults.
_LATER_KEYS = {"falcon": "num_key_value_heads", "umt5": "scale_decoder_outputs"}
# Loaders derive these from other keys, and every architecture has them.
_DERIVED_KEYS = ("dtype", "id2label", "label2id")
_OVERRIDDEN_KEYS = ("use_cache", "is_encoder_decoder")  # by sentence-transformers


def read_fingerprint(values: Mapping[str, Any]) -> str:
    """Return the fingerprint in a model's metadata, with :data:`OLD_PREFIX` if 0.12 wrote it."""
    old = next((f"{OLD_PREFIX}{values[key]}" for key in OLD_KEYS if key in values), "")
    return str(values.get("fingerprint", old))


def is_old_encoder(folder: Path, fingerprint: str, max_tokens: int | None) -> bool:
    """Return whether 0.12 gave this fingerprint to the sentence encoder in a directory."""
    if not fingerprint.startswith(OLD_PREFIX):
        return False
    digest = fingerprint.removeprefix(OLD_PREFIX).partition("-")[0]  # A precision may follow.
    stamps = tuple(map(modification_stamp, model_files(str(folder))))
    return _has_digest(folder, digest, max_tokens, stamps)


def is_old_base(model: Any, fingerprint: str) -> bool:
    """Return whether 0.12 gave this fingerprint to the frozen weights of a PEFT model."""
    if not fingerprint.startswith(OLD_PREFIX):
        return False
    adapter = adapter_weights(model)
    hasher = hashlib.sha256()
    for name, weight in model.get_base_model().named_parameters():
        if name not in adapter:
            hasher.update(_raw_bytes(weight))
    return fingerprint == OLD_PREFIX + hasher.hexdigest()


def is_old_backbone(folder: Path, fingerprint: str) -> bool:
    """Return whether 0.12 gave this fingerprint to a backbone. For most, it is today's too."""
    weights = list(folder.glob("*.safetensors")) or folder.glob("*.bin")
    files = (*weights, *folder.glob("*config.json"))
    return fingerprint == hash_directory(folder, *(file.name for file in files))


@lru_cache(maxsize=64)
def _has_digest(folder: Path, digest: str, max_tokens: int | None, version: object) -> bool:
    """Try each view that 0.12 could have had. ``version`` only invalidates the cache."""
    encoder = load_sentence_encoder(str(folder), max_tokens)
    network = encoder.network
    tokenizer = encoder.tokenizer
    settings = [(type(module).__name__, module.get_config_dict()) for module in network]
    text = encoder.prompt, encoder.max_tokens, tokenizer.chat_template, tokenizer.truncation_side
    backend = getattr(tokenizer, "backend_tokenizer", None)
    vocabulary = str(sorted(tokenizer.get_vocab().items())) if backend is None else backend.to_str()
    weights = sorted(torch.nn.Sequential(*network).state_dict().items())
    for config in [True] if encoder.is_static else _old_configs(encoder, folder):
        hasher = hashlib.sha256(repr((settings, text, config)).encode())
        hasher.update(vocabulary.encode())
        for name, tensor in weights:
            hasher.update(name.encode())
            hasher.update(_raw_bytes(tensor))
        if hasher.hexdigest() == digest:
            return True
    return False


def _old_configs(encoder: SentenceEncoder, folder: Path) -> Iterator[str]:
    """Yield each text that ``config.to_json_string()`` could have returned under 0.12."""
    view = json.loads(encoder.network[0].config.to_json_string())
    own = read_json_or_none((find_dir_with(folder, CONFIG_FILES[:1]) or folder) / "config.json")
    own = own or {}
    kind = view["model_type"]
    defaults = read_json(Path(__file__).with_name("old_defaults.json")).get(kind, {})
    known = {*own, *defaults, *_DERIVED_KEYS}
    without_new_keys = {key: value for key, value in view.items() if key in known}
    plain = {key: value for key, value in defaults.items() if not isinstance(value, list | dict)}
    chosen = {*own, *_OVERRIDDEN_KEYS} & view.keys()
    restored = {key: own.get(key, value) for key, value in plain.items() if key not in chosen}
    configs = [without_new_keys, without_new_keys | restored, view]
    configs.append({k: x for k, x in without_new_keys.items() if k != _LATER_KEYS.get(kind)})
    distinct = [config for index, config in enumerate(configs) if config not in configs[:index]]
    for config, version in product(distinct, _VERSIONS):
        items = sorted((config | {"transformers_version": version}).items())
        yield json.dumps(dict(items), indent=2) + "\n"


def _raw_bytes(tensor: torch.Tensor) -> memoryview:
    return tensor.detach().cpu().contiguous().view(-1).view(torch.uint8).numpy().data
