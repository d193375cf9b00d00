"""Conversion of torch Datasets, tensors and arrays to the DataFrames that a run saves."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any

import numpy as np

from fedkd.data.types.array import encode_cell
from fedkd.errors import ArgumentError

if TYPE_CHECKING:
    import pandas as pd

INPUT_TYPE = "fedkd.input_type"  # in the `attrs` of a converted DataFrame


def is_torch_dataset(value: object) -> bool:
    """Return whether a value is a torch Dataset, without importing PyTorch."""
    module = sys.modules.get("torch.utils.data")
    return (
        module is not None and isinstance(value, module.Dataset) and not hasattr(value, "features")
    )


def is_batch(value: Any) -> bool:
    """Return whether a value is a numeric array or tensor of shape (num_samples, ...)."""
    is_numeric = isinstance(value, np.ndarray) and value.dtype.kind in "biuf"
    return (is_numeric or _is_tensor(value)) and value.ndim > 1


def has_tensors(value: Any) -> bool:
    """Return whether a value is a torch Dataset, or an ``(X, y)`` pair with a numeric array."""
    is_pair = isinstance(value, tuple) and len(value) == 2
    return is_torch_dataset(value) or (is_pair and is_batch(value[0]))


def read_dataset(dataset: Any, key: str) -> tuple[list[Any], list[Any] | None]:
    """Read a torch Dataset once, and return its inputs and any labels.

    Raises:
        ValueError: If it is empty, or its items are neither ``x`` nor ``(x, y)``.
    """
    if not hasattr(dataset, "__iter__"):  # Not every Dataset raises IndexError at its end.
        dataset = map(dataset.__getitem__, range(len(dataset)))
    items = [item if isinstance(item, tuple | list) else (item,) for item in dataset]
    if set(map(len, items)) not in ({1}, {2}) or isinstance(items[0][0], dict):
        message = "$key must have at least one item, and each must be `(x, y)` or an unlabeled `x`."
        raise ArgumentError(message, key=key, code="bad_dataset")
    inputs, *labels = map(list, zip(*items, strict=True))
    return inputs, labels[0] if labels else None


def to_frame(data: Any, key: str, label: str = "label") -> pd.DataFrame:
    """Convert samples to a DataFrame that has their input type in ``attrs``.

    Vectors become table rows, except for integer tensors, which are usually token IDs.

    Args:
        data: A torch Dataset, an array of shape (num_samples, ...), or that and its labels.
        key: The name of ``data`` in errors.
        label: The name of the label column.

    Raises:
        ValueError: If there are no samples, or not one label for each.
    """
    import pandas as pd  # noqa: PLC0415  # slow import

    if is_torch_dataset(data):
        data = read_dataset(data, key)
    inputs, labels = data if isinstance(data, tuple) else (data, None)
    if not len(inputs):
        raise ArgumentError("$key has no rows.", key=key, code="empty_site", hint="Leave it out.")
    first = inputs[0]
    has_ids = _is_tensor(first) and not first.is_floating_point()
    if isinstance(first, str):
        kind = "text"
        frame = pd.DataFrame({"text": inputs})
    elif np.ndim(first) == 1 and not has_ids and len(set(map(len, inputs))) == 1:
        kind = "table"
        frame = pd.DataFrame(np.stack(list(map(_to_numpy, inputs)))).add_prefix("x")
    else:
        kind = "image" if hasattr(first, "getbands") else "array"
        frame = pd.DataFrame({"x": [encode_cell(_to_numpy(sample)) for sample in inputs]})
    if labels is not None:
        y = (
            np.asarray(list(map(_to_numpy, labels)))
            if isinstance(labels, list)
            else _to_numpy(labels)
        )
        if y.shape not in ((len(frame),), (len(frame), 1)):
            message = f"$key has {len(frame)} samples, but its labels have shape $value."
            raise ArgumentError(message, key=key, value=y.shape, hint="Pass one label per sample.")
        frame[label] = y.ravel()
    frame.attrs[INPUT_TYPE] = kind
    return frame


def converted_type(source: Any) -> str | None:
    """Return the input type of the first result of :func:`to_frame` in nested lists and dicts."""
    if isinstance(source, dict | list):
        parts = source.values() if isinstance(source, dict) else source
        return next(filter(None, map(converted_type, parts)), None)
    kind: str | None = getattr(source, "attrs", {}).get(INPUT_TYPE)
    return kind


def _is_tensor(value: object) -> bool:
    return hasattr(type(value), "detach")


def _to_numpy(value: Any) -> Any:
    if hasattr(value, "getbands"):  # A PIL image may have a palette.
        from fedkd.data.types.pixels import standardize  # noqa: PLC0415  # imports Pillow

        value = standardize(value)
    return np.asarray(value.detach().cpu() if _is_tensor(value) else value)
