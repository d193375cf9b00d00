"""An allowlist of the settings that a model directory may pass to the libraries that load it.

``trust_remote_code=False`` is not enough. JSON files also select module classes, methods, Hub
kernels, other files and the loaders' own arguments, such as whether pickles are restricted.

The files of sentence-transformers may only have listed keys. Those of Transformers and PEFT cannot,
since each architecture and release adds hyperparameters. Their other keys may only hold data: such
a key must not be a loader's argument, nor name a file or a Python object on this machine. A Hub ID
leads nowhere, because models load offline (:mod:`fedkd.models.hf.offline`).
"""

import os
import re
import sys
from collections.abc import Iterator, Mapping
from functools import cache
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import torch

from fedkd._utils.files import read_json_or_none
from fedkd._utils.user_code import parameters_of
from fedkd.errors import ModelError
from fedkd.models.hf.hub import find_base_model, locate, model_load_error
from fedkd.models.serialization import METADATA_FILE

Options = Mapping[str, "str | Options"]
"""Maps a regular expression for keys to one for their values, or to the options of a table."""

MAX_COUNTS = {"layers?": 10**4, "labels|classes": 10**6}  # by the end of a key in config.json
MIN_TORCH_FOR_PICKLES = "2.10"  # Before, `weights_only=True` could run code (CVE-2026-24747).
_ADAPTER_FILE = "adapter_config.json"
_ANY = r"(?s).*"
_WORD = r"[\w.+-]*"  # or a number or a boolean, but no path or Hub ID
_UNSET = ""
_ACTIVATION = r"\w+|torch\.nn\.(modules\.(activation|linear)\.)?\w+"
_STUDENT_SUFFIXES = (
    *(".safetensors", ".json", ".txt", ".model", ".spm", ".codes", ".jinja"),
    *(".md", ".npy", ".npz", ".onnx", ".data", ".csv", ".jsonl", ".parquet", ".toml"),
    *(".html", ".png", ".svg", ".pdf", ".log", ""),
)

_LAYERS: Mapping[str, Options] = {
    "Pooling": {r"(word_)?embedding_dimension|pooling_mode\w*|include_prompt": _WORD},
    "Dense": {
        "(in|out)_features|bias|use_residual|module_(in|out)put_name": _WORD,
        "activation_function": _ACTIVATION,
    },
    "LayerNorm": {"dimension": _WORD},
    "Dropout": {"dropout": _WORD},
    "Normalize": {"module_(in|out)put_name": _WORD},
    "WeightedLayerPooling": {"(word_)?embedding_dimension|layer_start|num_hidden_layers": _WORD},
}
_MODULE: Options = {
    "idx|name": _WORD,
    "path": r"\.?|\w[\w.-]*(/\w[\w.-]*)*",
    "type": r"sentence_transformers\.(models|(base|sentence_transformer)\.modules)\.(\w+\.)?"
    f"(Transformer|StaticEmbedding|{'|'.join(_LAYERS)})",
    "kwargs": _UNSET,
}
_TOKENIZATION: Options = {
    "(model_)?max_length|(padding|truncation)(_side)?|do_lower_case": _WORD,
    "add_(special_tokens|eos_token|generation_prompt)": _WORD,
}
_TRANSFORMER: Options = {
    "(max_seq|query|document)_length|do_lower_case|unpad_inputs|module_output_name": _WORD,
    "transformer_task": "feature-extraction|sequence-classification|fill-mask",
    "modality_config": {
        "text|message": {"method": "forward", "method_output_name|format": r"[a-z\d-]\w*"}
    },
    "processing_kwargs": {"text|common|chat_template": _TOKENIZATION},
    "tokenizer_args|processor_kwargs": _TOKENIZATION,
    "(model|config)_(kw)?args": {"add_pooling_layer|(torch_)?dtype|use_cache": _WORD},
}
_ENCODER: Options = {
    "__version__|prompts": {_ANY: _ANY},
    "default_prompt_name": _ANY,
    "model_type|similarity_fn_name|truncate_dim|activation_fn": _WORD,
    "requirements": {"python|(py)?torch|tokenizers|peft|(sentence.)?transformers": _ANY},
}
_ADAPTER: Options = {
    "peft_type": "LORA|ADALORA|LOHA|LOKR|IA3|VERA|(PROMPT|PREFIX|P)_TUNING",
    "base_model_name_or_path|revision|peft_version|layers_pattern|target_parameters": _ANY,
    "(target|exclude|feedforward)_modules|modules_to_save": _ANY,
    r"task_type|bias|init_\w*weights|encoder_reparameterization_type": _WORD,
    "prompt_tuning_init": "RANDOM|SAMPLE_VOCAB",
    "(rank|alpha)_pattern|trainable_token_indices": {_ANY: _WORD},
    "auto_mapping|(loftq|eva)_config": {_ANY: _WORD},
    "megatron_core": r"megatron\.core",
    "megatron_config": _UNSET,
    _ANY: r"True|False|[\d.e-]+",  # Every PEFT release adds hyperparameters.
}
# Each architecture has its own hyperparameters. These keys, at any depth, instead steer a loader.
_LOADER: Options = {
    # FlashAttention and MXFP4 are missing: they download Hub kernels despite `USE_HUB_KERNELS=0`.
    r"_?(attn|experts)_implementation(_internal)?": "eager|sdpa|flex_attention|(group|batch)ed_mm",
    "quant_method": "bitsandbytes|gptq|awq|compressed-tensors|fp8",
    "tokenizer_class": r"\w+(Tokenizer(Fast)?|Backend)",
    "processor_class|(image_processor|feature_extractor)_type": r"\w+(Processor|Extractor)\w*",
    "activation_function": _ACTIVATION,
    "architecture|backbone": _WORD,  # timm would follow a prefix such as "hf-hub:".
    "model_args|backbone_kwargs": {r"(?!pretrained|checkpoint|cache)\w+": _WORD},
    "(configuration|fast_tokenizer)_files|transformers_weights|gguf_file|audio_tokenizer": _UNSET,
    "weights_only|kernel_config|allow_all_kernels": _UNSET,
    "attribute_map": _UNSET,  # It would give any of these keys another name.
}
# The arguments of `from_pretrained` that are harmless in a file. Tokenizers save some of them.
_HARMLESS_ARGUMENTS = (
    *("pretrained_model_name_or_path", "config", "cache_dir", "force_download", "token"),
    *("local_files_only", "revision", "trust_remote_code", "ignore_mismatched_sizes"),
    *("use_safetensors", "fusion_config", "disable_mmap"),
)
# These keys hold labels, tokens, layer names or a model's history, which may look like anything.
_FREE_TEXT = re.compile(
    r"_?name_or_path|id2label|label_(names|descriptions)|\w+_tokens?|added_tokens_decoder|content"
    r"|chat_template|auto_map|custom_pipelines|modules_\w+|\w+_modules|ignore|targets"
    r"|first_conv|classifier|(torch_)?dtype|\w*activation_(fn|function)"
)
# Tokenizers open these arguments as paths. Many checkpoints have stale ones, which are harmless.
_TOKENIZER_PATH = re.compile(r"vocab|merges|init_inputs|\w+_(file|spm|path|dir)")
_IGNORED_PATHS = ("name_or_path", "cache_dir", "tokenizer_file", "special_tokens_map_file")
_TOKENIZER_FILES = ("tokenizer.json", "tokenizer_config.json", "special_tokens_map.json")
# Pickled weights, and the file that every loader prefers to them.
_PICKLES = {
    "pytorch_model.bin": "model.safetensors",
    "pytorch_model.bin.index.json": "model.safetensors.index.json",
    "adapter_model.bin": "adapter_model.safetensors",
}
_CONFIG_FILE = re.compile(
    r"((tokenizer|processor|(video_)?preprocessor)_)?config\.json|special_tokens_map\.json"
)
_FILES: Mapping[str, Options] = {
    _ADAPTER_FILE: _ADAPTER,
    "model.safetensors.index.json": {
        "metadata": {_ANY: _ANY},
        "weight_map": {_ANY: rf"{_WORD}\.safetensors"},
    },
    "pytorch_model.bin.index.json": {"metadata": {_ANY: _ANY}, "weight_map": {_ANY: _WORD}},
}


def check_model_dir(folder: Path, name: str, *, as_encoder: bool = False) -> None:
    """Check every directory that loading a model reads, including an adapter's base model.

    Args:
        folder: The model's directory.
        name: The model's configured name, for error messages.
        as_encoder: Whether sentence-transformers will build the modules that it lists.

    Raises:
        ModelError: If a module type, an option or the type of a student's file is not listed.
    """
    is_student = any((place / METADATA_FILE).is_file() for place in (folder, *folder.parents))
    modules = _check_modules(folder, name) if as_encoder or is_student else []
    _check_directory(folder, name, is_student=is_student)

    roots = [folder]
    if base := find_base_model(folder):
        roots.append(base)
    if as_encoder and (folder / _ADAPTER_FILE).is_file():  # That library has its own lookup.
        adapter = _read(folder / _ADAPTER_FILE, name)
        roots.append(locate(str(adapter.get("base_model_name_or_path"))))
    nested = [
        part for root in roots for glob in ("[0-9]*_*/", "*_tokenizer/") for part in root.glob(glob)
    ]
    for part in sorted({*roots, *modules, *nested} - {folder}):
        if (part / _ADAPTER_FILE).exists():  # It would lead on to yet another model.
            raise _refusal(name, part / _ADAPTER_FILE, "is a nested adapter", "unlisted_file")
        is_own = is_student and part.is_relative_to(folder)
        _check_directory(part, name, is_student=is_own, is_nested=part not in roots)


def _check_modules(folder: Path, name: str) -> list[Path]:
    """Check the modules of a sentence-transformers model, and return their directories."""
    file = folder / "modules.json"
    if not file.is_file():
        return []
    _check_file(folder / "config_sentence_transformers.json", _ENCODER, name)
    _check_file(file, _MODULE, name)
    directories = []
    for module in _read(file, name):
        if not isinstance(module, dict):
            raise model_load_error(name, f"its {file.name} is malformed", code="unreadable_file")
        directory = folder / str(module.get("path"))
        kind = str(module.get("type")).rpartition(".")[2]
        if kind in _LAYERS:
            _check_file(directory / "config.json", _LAYERS[kind], name)
        for settings in _list_files(directory, name):
            if re.fullmatch(r"sentence_.*_config\.json", settings.name.casefold()):
                _check_file(settings, _TRANSFORMER, name)
        directories.append(directory)
    return directories


def _check_directory(folder: Path, name: str, *, is_student: bool, is_nested: bool = False) -> None:
    """Check the files of one directory. Other models than students may have any unused files."""
    # Composite tokenizers do not pass `trust_remote_code` on to their parts.
    options = {**_LOADER, "auto_map": _UNSET} if is_nested else _LOADER
    for file in _list_files(folder, name):
        file_name = file.name.casefold()  # Some file systems ignore case.
        is_hidden = file_name.startswith(".")
        if is_student and not is_hidden and file.suffix not in _STUDENT_SUFFIXES:
            raise _refusal(name, file, "has a type that a student may not contain", "unlisted_file")
        if file_name in _PICKLES:
            _check_pickle(file, name)
        if file_name in _TOKENIZER_FILES:
            _check_tokenizer_paths(file, name)
        if file_name in _FILES:
            _check_file(file, _FILES[file_name], name)
        elif _CONFIG_FILE.fullmatch(file_name):
            document = _read(file, name)
            _check_is_data(file, document, options, name)
            for key, value in _walk(document):
                _check_count(file, key, value, name)
                if any(re.fullmatch(pattern, key) for pattern in options):
                    _check_value(file, "", {key: value}, options, name)


def _check_is_data(file: Path, document: object, listed: Options, name: str) -> None:
    """Refuse an unlisted setting through which any release could reach other files or code."""
    pending = [("", document)]
    while pending:
        key, value = pending.pop()
        is_listed = _FREE_TEXT.fullmatch(key) or any(re.fullmatch(keys, key) for keys in listed)
        if is_listed or key in _IGNORED_PATHS or _is_class_index(key, value):
            continue
        if key in _unknown_arguments() or (isinstance(value, str) and _is_reference(key, value)):
            raise _unlisted_option(name, file, key, value)
        if isinstance(value, dict):
            pending += value.items()
        elif isinstance(value, list):
            pending += ((key, item) for item in value)


def _is_reference(key: str, text: str) -> bool:
    """Return whether a text is the path of a file or model, or a name in an importable package."""
    if "/" in text:
        path = os.path.expanduser(text)  # noqa: PTH111  # never raises
        return any(map(os.path.isfile, (path, f"{path}/config.json")))
    if _TOKENIZER_PATH.fullmatch(key) or not re.fullmatch(r"\w+([.:][A-Za-z_]\w*)+", text):
        return False
    package = re.split("[.:]", text)[0]
    spec = None if package in sys.modules else find_spec(package)
    return package in sys.modules or bool(spec and spec.origin)  # Any directory has a spec.


@cache
def _unknown_arguments() -> set[str]:
    """Return the arguments of the installed loaders, apart from those known to be harmless."""
    transformers = import_module("transformers")
    kinds = ("PreTrainedModel", "PreTrainedConfig", "PreTrainedTokenizerBase")
    loaders = (getattr(transformers, kind).from_pretrained for kind in kinds)
    found = (p for loader in loaders for p in parameters_of(loader).values())
    named = {p.name for p in found if p.kind in (p.POSITIONAL_OR_KEYWORD, p.KEYWORD_ONLY)}
    return named.difference(_HARMLESS_ARGUMENTS)


def _check_pickle(file: Path, name: str) -> None:
    """Refuse pickled weights that a loader would read with a vulnerable version of PyTorch."""
    is_unused = file.with_name(_PICKLES[file.name.casefold()]).is_file()
    if not is_unused and torch.__version__ < MIN_TORCH_FOR_PICKLES:  # compared as versions
        reason = f"is a pickle, which is only safe with PyTorch {MIN_TORCH_FOR_PICKLES} or later"
        error = _refusal(name, file, reason, "unsafe_pickle")
        error.hint = "Upgrade PyTorch, or use a copy of the model with safetensors weights."
        raise error


def _list_files(folder: Path, name: str) -> list[Path]:
    """List a directory's files. If that is forbidden, a loader could still open them by name."""
    try:
        return [file for file in folder.iterdir() if file.is_file()]
    except FileNotFoundError:  # A module without settings needs no directory.
        return []
    except OSError as error:
        reason = f"the directory {folder.name} cannot be listed ({error.strerror})"
        raise model_load_error(name, reason, code="unreadable_file") from error


def _check_tokenizer_paths(file: Path, name: str) -> None:
    """Refuse to read a local file as a vocabulary, since every student would contain a copy."""
    arguments = _read(file, name)
    if file.name.casefold() == "tokenizer.json":
        model = arguments.get("model")
        entries = model.items() if isinstance(model, dict) else ()
        arguments = {key: value for key, value in entries if isinstance(value, str)}
    elif file.name.casefold() == "tokenizer_config.json":
        arguments = {key: value for key, value in arguments.items() if key not in _IGNORED_PATHS}
    for key, value in _walk(arguments):
        if _TOKENIZER_PATH.fullmatch(key):
            is_positional = key == "init_inputs" and bool(value)
            if is_positional or (isinstance(value, str) and os.path.lexists(value)):
                raise _unlisted_option(name, file, key, value)


def _check_file(file: Path, options: Options, name: str) -> None:
    if file.is_file():
        _check_value(file, "", _read(file, name), options, name)


def _check_value(file: Path, key: str, value: Any, allowed: str | Options, name: str) -> None:
    """Refuse a JSON value unless it is null or ``allowed`` describes it, or each of its items."""
    if value is None or value == {}:
        return
    if isinstance(value, list):
        for item in value:
            _check_value(file, key, item, allowed, name)
    elif isinstance(value, dict) and not isinstance(allowed, str):
        for inner, item in value.items():
            path = f"{key}.{inner}".lstrip(".")
            rule = next((allowed[keys] for keys in allowed if re.fullmatch(keys, inner)), None)
            if rule is None:  # Even null can turn a safeguard off.
                raise _unlisted_option(name, file, path, item)
            _check_value(file, path, item, rule, name)
    elif not re.fullmatch(allowed if isinstance(allowed, str) else r"\d+", str(value)):
        raise _unlisted_option(name, file, key, value)


def _check_count(file: Path, key: str, value: object, name: str) -> None:
    """Refuse an absurd count, since Transformers builds a list of that length."""
    for ending, limit in MAX_COUNTS.items():
        if isinstance(value, int) and value > limit and re.search(f"_({ending})$", key):
            reason = f"its {file.name} sets {key[:50]} to more than {limit:,}"
            raise model_load_error(name, reason, code="unreadable_file")


def _walk(document: Any) -> Iterator[tuple[str, Any]]:
    """Yield the keys and values of a JSON document at any depth, except for class names."""
    pending = [document]
    while pending:
        node = pending.pop()
        if isinstance(node, list):
            pending += node
        elif isinstance(node, dict):
            yield from node.items()
            pending += (value for key, value in node.items() if not _is_class_index(key, value))


def _is_class_index(key: str, value: object) -> bool:
    if key != "label2id" or not isinstance(value, dict):
        return False
    return all(str(index).isdigit() for index in value.values())


def _read(file: Path, name: str) -> Any:
    """Read a JSON file. One that cannot be checked must not reach a more lenient parser."""
    document = read_json_or_none(file)
    if not isinstance(document, list if file.name == "modules.json" else dict):
        raise model_load_error(name, f"its {file.name} is unreadable", code="unreadable_file")
    return document


def _unlisted_option(name: str, file: Path, key: str, value: object) -> ModelError:
    reason = f"sets {key[:80]} to {value!r:.100}, which is not known to be safe"
    return _refusal(name, file, reason, "unlisted_option")


def _refusal(name: str, file: Path, reason: str, code: str) -> ModelError:
    error = model_load_error(name, f"{file.parent.name}/{file.name} {reason}", code=code)
    error.hint = "Remove it from a copy of the model, keep weights as safetensors, or use another."
    return error
