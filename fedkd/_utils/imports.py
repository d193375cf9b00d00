"""Optional dependencies, and the extras that install them."""

from importlib import import_module
from importlib.util import find_spec
from typing import Any

from fedkd.errors import ModelError

# Each optional package, its extra in pyproject.toml, and the feature that needs it.
EXTRAS = {
    "bitsandbytes": ("quantization", "Quantization"),
    "datasets": ("datasets", "Reading a Hugging Face dataset"),
    "onnx": ("export", "ONNX export"),
    "onnxruntime": ("export", "ONNX export"),
    "onnxscript": ("export", "ONNX export"),
    "peft": ("lora", "LoRA, like any PEFT adapter,"),
    "sentence_transformers": ("encoders", "A pretrained text encoder"),
    "timm": ("images", "A timm backbone"),
}


def require(package: str) -> None:
    """Check that an optional package is installed, without the cost of importing it.

    Raises:
        ModelError: If it is not.
    """
    spec = find_spec(package)
    # A user's directory, such as ./datasets, is found as a namespace package, without an origin.
    if spec is None or spec.origin is None:
        extra, feature = EXTRAS[package]
        raise ModelError(
            f"{feature} needs {package}, from fedkd's extra $value.",
            value=extra,
            code="missing_package",
            hint=f'In your clone of fedkd, run `pip install ".[{extra}]"`. If you have a wheel '
            "instead, put its path in place of the dot.",
        )


def import_optional(name: str) -> Any:
    """Import an optional package or one of its modules.

    Raises:
        ModelError: If the package is not installed.
    """
    require(name.partition(".")[0])
    return import_module(name)
