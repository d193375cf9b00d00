"""The main memory that one model takes while it is trained or queried."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from fedkd._utils.files import read_json_or_none
from fedkd._utils.runtime import default_device
from fedkd.app.forecast import sizes
from fedkd.app.forecast.sizes import FEATURE_BYTES, FLOAT_BYTES, WEIGHT_BYTES, Demand
from fedkd.data.types.base import Inputs
from fedkd.errors import FedkdError
from fedkd.models import ModelConfig, TrainableModel
from fedkd.models.training.linear import MAX_PARAMETERS

TRANSFORMERS_BYTES = 200e6  # importing that library
LBFGS_WEIGHT_BYTES = 20 * FLOAT_BYTES  # with its history and line search
CHARACTERS_PER_TOKEN = 4
MAX_TOKENS = 512
# Per layer of a transformer with the hidden size h (Korthikanti et al., 2022, section 4.1).
WEIGHTS_PER_LAYER = 12  # times h²
ACTIVATIONS_PER_TOKEN = 17  # times h
_HUB_MODELS = ("backbone", "encoder", "frozen", "nli", "prompt", "transformer")
_VIT_BASE = {"hidden_size": 768, "num_layers": 12}  # stands in for unknown architectures
_VIT_TOKENS = 197


class Workload(NamedTuple):
    """What a model is trained on. ``width`` counts a sample's features, or its characters."""

    inputs: Inputs
    width: float
    num_samples: int
    num_classes: int


def model_demands(model: ModelConfig, work: Workload) -> Iterator[Demand]:
    """Yield the memory of the weights and of a batch, under keys within the model's table."""
    values = model.model_dump()
    is_deep = isinstance(model, TrainableModel) and model.is_deep
    is_on_cpu = default_device().type == "cpu"
    if model.model in _HUB_MODELS:
        stored = _stored_bytes(model) if is_on_cpu and not values.get("quantization") else 0
        copies = WEIGHT_BYTES / FLOAT_BYTES if is_deep and not values.get("lora_rank") else 1
        yield Demand("a pretrained model", "name", TRANSFORMERS_BYTES + copies * stored)
    if not isinstance(model, TrainableModel) or (is_deep and not is_on_cpu):
        return
    network = _network(model, work)
    uses_lbfgs = values.get("solver") == "lbfgs" and network.weights <= MAX_PARAMETERS
    weight_bytes = LBFGS_WEIGHT_BYTES if uses_lbfgs else WEIGHT_BYTES
    cause = f"a model with {network.weights:,.0f} weights"
    yield Demand(cause, _size_key(model), weight_bytes * network.weights)

    size = min(model.batch_size, work.num_samples) / model.step_config.num_microbatches
    cause = f"a batch of {size:,.0f} samples"
    yield Demand(cause, "batch_size", FEATURE_BYTES * size * network.activations)


def embedding_dim(model: ModelConfig) -> int:
    """Return the hidden size of a pretrained model."""
    return int(_architecture(model)["hidden_size"])


def _network(model: TrainableModel, work: Workload) -> sizes.Network:
    """Return the size of the new weights, and the activations of all trained layers."""
    values = model.model_dump()
    if model.model in _HUB_MODELS and model.is_deep:
        return _transformer(model, work)
    if model.model == "bow":  # Only n-grams that occur get weights, about one new one per token.
        num_tokens = work.num_samples * work.width / CHARACTERS_PER_TOKEN
        values["num_features"] = min(values["num_features"], num_tokens)
    width = embedding_dim(model) if model.model in _HUB_MODELS else work.width
    return sizes.network_size(values, work.inputs, width, work.num_classes)


def _transformer(model: TrainableModel, work: Workload) -> sizes.Network:
    values = model.model_dump()
    shape = _architecture(model) if model.is_fine_tuned else values
    hidden = shape["hidden_size"]
    layers = shape["num_layers"]
    weights = hidden * work.num_classes
    if not model.is_fine_tuned:
        weights += hidden * (values["vocab_size"] + WEIGHTS_PER_LAYER * layers * hidden)
    tokens = min(work.width / CHARACTERS_PER_TOKEN, values.get("max_length") or MAX_TOKENS)
    if model.model == "backbone":
        tokens = _VIT_TOKENS
    kept_layers = 1 if values.get("gradient_checkpointing") else layers
    activations = ACTIVATIONS_PER_TOKEN * hidden * tokens * kept_layers
    return sizes.Network(weights, weights * tokens, activations)


def _size_key(model: TrainableModel) -> str:
    """Return the setting that decides the number of weights, preferably one that was changed."""
    names = ("hidden_sizes", "hidden_size", "channels", "num_layers", "vocab_size", "num_features")
    keys = [name for name in names if getattr(model, name, None)]
    return next(iter(model.changed_keys(keys) or keys), "model")


def _paths(model: ModelConfig) -> list[Path]:
    with suppress(FedkdError):  # Checking the model explains it.
        return list(model.files())
    return []


def _stored_bytes(model: ModelConfig) -> int:
    """Return the size of a model's weights on disk, in one format."""
    files = []
    for path in _paths(model):
        files += [*path.glob("*.safetensors")] or [*path.glob("*.bin")] or [path]
    return sum(file.stat().st_size for file in files if file.is_file())


def _architecture(model: ModelConfig) -> Mapping[str, Any]:
    for path in _paths(model):
        config = read_json_or_none(path / "config.json") or {}
        hidden = config.get("hidden_size") or config.get("dim")
        layers = config.get("num_hidden_layers") or config.get("n_layers")
        if isinstance(hidden, int) and isinstance(layers, int):
            return {"hidden_size": hidden, "num_layers": layers}
    return _VIT_BASE
