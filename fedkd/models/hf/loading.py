"""Loading of Transformers models and tokenizers from a directory or the Hugging Face Hub."""

import math
import re
from collections.abc import Container, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from importlib import import_module
from pathlib import Path
from typing import Any

import torch
from safetensors import safe_open

from fedkd._utils.files import read_json_or_none
from fedkd._utils.imports import import_optional, require
from fedkd._utils.resource_limits import memory_limit
from fedkd.errors import ModelError
from fedkd.models.allocation import AllocationLimit
from fedkd.models.hardware import explain_out_of_memory
from fedkd.models.hf.allow_list import check_model_dir
from fedkd.models.hf.hub import (
    CONFIG_FILES,
    SAFETENSORS_FILES,
    TOKENIZER_FILES,
    WEIGHTS,
    find_base_model,
    find_dir_with,
    model_load_error,
)
from fedkd.models.hf.offline import without_hub
from fedkd.models.serialization import check_library_version

NO_TOKEN_LIMIT = 2**30
MAX_VALUES_PER_WEIGHT = 16  # in a network, per saved one. Weights can be tied or packed.
_UNWRAP = "Remove wrappers (Opacus, torch.compile, DDP) before `save_pretrained`."
# An adapter does not save its model's configuration, so these sizes are read from its weights.
_ADAPTER_SIZES = {
    "num_labels": r"(classifier|score|logits_proj|classifi\w+\.out_proj)\.weight",
    "vocab_size": r".*(word_embeddings|embed_tokens|wte|shared)\.weight",
}


def import_transformers() -> Any:
    """Import ``transformers`` lazily, because the import takes seconds."""
    return import_module("transformers")


def load_tokenizer(folder: Path, name: str) -> Any:
    """Load a tokenizer. If it has no padding token, use its EOS or unknown token instead."""
    check_model_dir(folder, name)
    path = _path_kwargs(folder, TOKENIZER_FILES)
    with quiet_transformers(), wrap_load_errors(name, TOKENIZER_FILES[0]):
        tokenizer = import_transformers().AutoTokenizer.from_pretrained(**path)
    if tokenizer.pad_token is None:
        tokenizer.pad_token = tokenizer.eos_token or tokenizer.unk_token
    return tokenizer


def load_config(folder: Path, name: str, **values: Any) -> Any:
    """Load the configuration of a model or PEFT adapter, with ``values`` as overrides."""
    check_model_dir(folder, name)
    sizes: dict[str, Any] = {}
    for key, weight in _adapter_weights(folder, name).items():
        sizes |= {size: len(weight) for size, p in _ADAPTER_SIZES.items() if re.fullmatch(p, key)}
    if "num_labels" in sizes:
        sizes["architectures"] = ["PeftModelForSequenceClassification"]
    path = _path_kwargs(folder, CONFIG_FILES[:1])
    with quiet_transformers(), wrap_load_errors(name, CONFIG_FILES[0]):
        try:
            return import_transformers().AutoConfig.from_pretrained(**path, **sizes | values)
        except Exception:
            _refuse_newer_checkpoint(folder)
            raise


def _refuse_newer_checkpoint(folder: Path) -> None:
    """Name both versions if a later Transformers saved a model. Earlier formats stay readable."""
    saved = (read_json_or_none(folder / CONFIG_FILES[0]) or {}).get("transformers_version")
    saved_release, installed_release = (
        [int(number) for number in re.findall(r"\d+", str(version))]
        for version in (saved, import_transformers().__version__)
    )
    if saved_release > installed_release:
        check_library_version("model.name", folder, "transformers", saved, is_installable=True)


def load_vision_config(folder: Path, name: str) -> tuple[Any, Any]:
    """Return a vision model's configuration and image processor, or raise :class:`ModelError`."""
    if "pretrained_cfg" in (read_json_or_none(folder / "config.json") or {}):
        require("timm")
    config = load_config(folder, name)
    with quiet_transformers(), wrap_load_errors(name, "image processor"):
        auto = import_transformers().AutoImageProcessor
        return config, auto.from_pretrained(folder, trust_remote_code=False)


def load_model(
    auto_class: str,
    folder: Path,
    name: str,
    config: Any,
    dtype: torch.dtype = torch.float32,
    *,
    new_head: bool = False,
    **options: Any,
) -> Any:
    """Load a Transformers model, or a PEFT adapter on its base model, in evaluation mode.

    Args:
        auto_class: Name of the loading class, such as ``"AutoModel"``.
        folder: Model directory.
        name: Model name for error messages.
        config: The result of :func:`load_config`.
        dtype: Type of the weights.
        new_head: Whether only the backbone's weights are required. An adapter is merged into it.
        **options: Further arguments of ``from_pretrained``.

    Raises:
        ModelError: If a file is unreadable, or the weights do not match the configuration.
    """
    limit: AbstractContextManager[object] = nullcontext()
    if not options.get("device_map"):
        limit = limit_memory(folder, name, dtype)
    # The library would only log missing weights, so all mismatches are taken from its report.
    options |= {"output_loading_info": True, "ignore_mismatched_sizes": True}
    with quiet_transformers(), wrap_load_errors(name, SAFETENSORS_FILES[0]), limit:
        model, report = getattr(import_transformers(), auto_class).from_pretrained(
            **_path_kwargs(folder, WEIGHTS), config=config, dtype=dtype, **options
        )
    _check_weights(model, report, name, _adapter_weights(folder, name), new_head)
    if find_base_model(folder):
        with quiet_transformers(), wrap_load_errors(name, "adapter"):
            load = import_optional("peft").PeftModel.from_pretrained
            model = load(model, str(folder), strict_adapter_check="error")
            model = model.merge_and_unload().requires_grad_() if new_head else model
    return model.eval()


def _adapter_weights(folder: Path, name: str) -> dict[str, torch.Tensor]:
    """Return a PEFT adapter's weights under the base model's names, or {} for other models."""
    if not find_base_model(folder):
        return {}
    peft = import_optional("peft")
    with wrap_load_errors(name, "adapter_model.safetensors"):
        weights = peft.load_peft_weights(str(folder.absolute()), "cpu")
    if any(key.startswith(("_orig_mod.", "_module.", "module.")) for key in weights):
        message = f"The adapter $value given by $key was saved through a wrapper. {_UNWRAP}"
        raise ModelError(message, key="model.name", value=name, code="weights_mismatch")
    return {re.sub(r"^base_model\.(model\.)?|\.base_layer", "", k): v for k, v in weights.items()}


def _check_weights(
    model: Any, report: Any, name: str, adapter: Container[str], new_head: bool
) -> None:
    """Reject a model with randomly initialized weights, or fewer layers than its checkpoint."""
    prefix = f"{model.base_model_prefix}."
    unused = sorted(report["unexpected_keys"])
    keys = [*report["missing_keys"], *(key for key, *_ in report["mismatched_keys"])]
    if new_head:  # Masked language models are saved without a pooler.
        body = "" if model.base_model is model else prefix
        keys = [key for key in keys if key.startswith(body) and "pooler" not in key]
    layers = {re.sub(r"\d+", "", key.removeprefix(prefix)) for key in model.state_dict()}
    keys += [key for key in unused if re.sub(r"\d+", "", key.removeprefix(prefix)) in layers]
    if keys := sorted(key for key in keys if key not in adapter):
        found = f" The checkpoint has unused weights such as {unused[0]}." if unused else ""
        raise ModelError(
            f"The model $value given by $key has {len(keys)} weights that are missing or do not "
            f"match its config.json, such as {', '.join(keys[:3])}.{found}",
            key="model.name",
            value=name,
            code="weights_mismatch",
            hint=f"{_UNWRAP} An adapter must list all new layers in `modules_to_save`.",
        )


def limit_memory(folder: Path, name: str, dtype: torch.dtype = torch.float32) -> AllocationLimit:
    """Return a context that refuses to build a network much larger than the saved weights.

    Raises:
        ModelError: If the weights exceed the machine's total RAM.
    """
    folder = find_dir_with(folder, WEIGHTS) or folder
    files = list(folder.glob("*.safetensors"))
    with wrap_load_errors(name, SAFETENSORS_FILES[0]):
        num_weights = sum(map(_count_weights, files))
    needed = dtype.itemsize * num_weights
    memory = memory_limit()
    if needed > memory:
        raise ModelError(
            f"The model $value needs {needed / 1e9:.1f} GB of memory, but this machine has "
            f"{memory / 1e9:.1f} GB. Set $key to a smaller model.",
            key="model.name",
            value=name,
            code="insufficient_memory",
        )
    return AllocationLimit(MAX_VALUES_PER_WEIGHT * num_weights)


def _count_weights(file: Path) -> int:
    with safe_open(file, "pt") as tensors:
        return sum(math.prod(tensors.get_slice(key).get_shape()) for key in tensors.keys())  # noqa: SIM118


def _path_kwargs(folder: Path, files: tuple[str, ...]) -> dict[str, Any]:
    """Return the arguments of ``from_pretrained`` that read a checkpoint, but never its code."""
    return {
        "pretrained_model_name_or_path": str(find_dir_with(folder, files) or folder),
        "trust_remote_code": False,  # By default, Transformers offers to run it.
    }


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
    """Load ``file`` without the Hub, and convert any exception to a :class:`ModelError`."""
    try:
        with explain_out_of_memory("model.name"), without_hub():
            yield
    except Exception as error:
        if isinstance(error, ModelError):
            raise
        reason = " ".join(str(error).split())[:160]
        raise model_load_error(
            name, f"its {file} is unreadable ({reason})", code="unreadable_file"
        ) from error
