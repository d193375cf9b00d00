"""How label probabilities cross the boundary and lie in the intake, in one of four encodings.

=================  ============================  ===================  ==========================
``encoding``       in a release                  in the intake        loss
=================  ============================  ===================  ==========================
float32, float16   probs (n, C)                  the same             rounding
uint8              probs (n, C) uint8            the same             :func:`max_quantization_error`
top-k              probs (n, k) uint8,           (n,) of              the labels beyond the k
                   top (n, k) uint16             ``top_k_dtype(k)``     largest share what is left
=================  ============================  ===================  ==========================

Bytes hold round(255 √p): square roots lose least of what a byte can hold, where p is small. In
every encoding a row of zeros is one without an answer.
"""

from __future__ import annotations

import math
from collections.abc import Mapping

import numpy as np

from fedkd._utils.arrays import AnyArray, BoolArray, Float32Array, FloatArray, UInt8Array
from fedkd.errors import rejected
from fedkd.scenario.config import Encoding

QUANTIZATION_LEVELS = 255
FLOAT16_TOLERANCE = 5e-3  # how far the sum of a row may be off that was float16 before it was coded
_LOSSES = {
    "uint8": "coded as square roots in bytes: at most {error:.2g} off a label",
    "top-k": "cut to its {top} most likely labels, coded as square roots in bytes: what they lack "
    "is spread evenly",
}


def top_k_dtype(count: int) -> np.dtype[np.void]:
    """Return the dtype of a row that keeps its ``count`` most likely labels."""
    return np.dtype([("label", "<u2", (count,)), ("code", "u1", (count,))])


def probability_dtype(encoding: Encoding) -> str:
    """Return the dtype in which a client keeps its probabilities before they are encoded."""
    return "float16" if encoding == "float16" else "float32"


def value_dtype(encoding: Encoding) -> str:
    """Return the dtype of answers that are no probabilities, which bytes cannot hold."""
    return "float32" if encoding == "float32" else "float16"


def encode(probs: AnyArray, encoding: Encoding, top_k: int) -> dict[str, AnyArray]:
    """Return the arrays of a release that carry probabilities (rows, labels).

    ``top_k`` is how many labels of a row "top-k" keeps.
    """
    if encoding == "uint8":
        return {"probs": quantize_sqrt(probs)}
    if encoding == "top-k":
        rows = encode_top_k(probs, min(top_k, probs.shape[1]))
        return {"probs": rows["code"].copy(), "top": rows["label"].copy()}
    return {"probs": probs.astype(encoding)}


def quantize_sqrt(probs: FloatArray) -> UInt8Array:
    """Return round(255 √p), uint8, of ``probs`` (rows, labels)."""
    roots = np.sqrt(np.asarray(probs, np.float64))
    codes: UInt8Array = np.rint(QUANTIZATION_LEVELS * roots).astype(np.uint8)
    return codes


def encode_top_k(probs: FloatArray, count: int) -> AnyArray:
    """Return the ``count`` most likely labels of every row, (rows,) of ``top_k_dtype(count)``."""
    probs = np.asarray(probs, np.float64)
    top = np.argsort(-probs, axis=1, kind="stable")[:, :count]
    rows = np.empty(len(probs), top_k_dtype(count))
    rows["label"] = top
    rows["code"] = quantize_sqrt(np.take_along_axis(probs, top, axis=1))
    return rows


def max_quantization_error(num_classes: int) -> float:
    """Return how far a probability that was coded in a byte may be off, once its row sums to one.

    Each √p is off by at most h = ½/255, so p_i by e_i of at most 2h√p_i + h². With S the sum of the
    decoded row, label i is off by ((1 − p_i) e_i − p_i Σ_{j≠i} e_j) / S; (1 − p)√p and p√(1 − p)
    are at most 2/√27: rows of many labels lose more.
    """
    half, others = 0.5 / QUANTIZATION_LEVELS, math.sqrt(num_classes - 1)
    numerator = 4 / math.sqrt(27) * half * (1 + others) + num_classes * half**2
    return numerator / (1 - 2 * half * math.sqrt(num_classes) - num_classes * half**2)


def describe_encoding(mechanism: str, encoding: Encoding, top_k: int, num_classes: int) -> str:
    """Return what was done to the values in words, with what a lossy encoding does to them.

    Args:
        mechanism: what was done before.
        encoding: of the values.
        top_k: how many labels "top-k" keeps.
        num_classes: how many there are.
    """
    if encoding not in _LOSSES:
        return mechanism
    loss = _LOSSES[encoding].format(top=top_k, error=max_quantization_error(num_classes))
    return loss if mechanism == "none" else f"{mechanism}; {loss}"


def to_storage_format(arrays: Mapping[str, AnyArray]) -> AnyArray:
    """Return the probabilities of a checked release as the intake keeps them, row by row."""
    codes, top = arrays["probs"], arrays.get("top")
    if top is None:
        return codes
    rows = np.empty(len(codes), top_k_dtype(codes.shape[1]))
    rows["code"], rows["label"] = codes, top
    return rows


def decode(stored: AnyArray, num_classes: int) -> Float32Array:
    """Return the probabilities (rows, labels) of stored rows, not made to sum to one."""
    if stored.dtype.kind == "f":
        return np.asarray(stored, np.float32)
    if stored.dtype == np.uint8:
        roots = np.asarray(stored, np.float32) / np.float32(QUANTIZATION_LEVELS)
        return np.asarray(roots * roots, np.float32)
    top, codes = stored["label"], decode(stored["code"], num_classes)
    rest = np.maximum(1 - codes.sum(axis=1, keepdims=True), 0) / max(num_classes - top.shape[1], 1)
    probs = np.repeat(rest.astype(np.float32), num_classes, axis=1)
    np.put_along_axis(probs, top.astype(np.int64), codes, axis=1)
    return np.asarray(probs, np.float32)


def prediction_mask(stored: AnyArray) -> BoolArray:
    """Return which rows have an answer, (rows,), of probabilities or codes in any encoding."""
    codes = stored["code"] if stored.dtype.names else stored
    return np.asarray(codes.any(axis=1), np.bool_)


def is_quantized(arrays: Mapping[str, AnyArray]) -> bool:
    """Whether a release's probabilities are bytes."""
    return "top" in arrays or ("probs" in arrays and arrays["probs"].dtype == np.uint8)


def check_quantized(arrays: Mapping[str, AnyArray], num_samples: int, num_classes: int) -> None:
    """Raise :class:`~fedkd.errors.ReleaseError` unless the bytes encode ``num_samples`` distributions."""
    codes, top = arrays["probs"], arrays.get("top")
    width = num_classes if top is None else min(codes.shape[-1] if codes.ndim else 0, num_classes)
    for name, dtype in (("probs", "uint8"), ("top", "uint16")):
        array = arrays.get(name)
        if array is not None and (array.dtype.name, array.shape) != (dtype, (num_samples, width)):
            form = (array.dtype.name, array.shape)
            raise rejected(name, form, f"be {dtype} of shape {(num_samples, width)}")
    sums = (codes[prediction_mask(codes)].astype(np.float64) ** 2).sum(
        axis=1
    ) / QUANTIZATION_LEVELS**2
    # Each √p is off by at most h = ½/255, so Σp by 2hΣ√p + wh², where Σ√p ≤ √w.
    half = 0.5 / QUANTIZATION_LEVELS
    tolerance = 2 * half * np.sqrt(width) + width * half**2 + FLOAT16_TOLERANCE
    least = 1 - tolerance if top is None else 0.0
    if len(sums) and not (least <= sums.min() and sums.max() <= 1 + tolerance):
        extremes = (float(sums.min()), float(sums.max()))
        raise rejected(
            "probs: decoded sums", extremes, f"lie in [{least:.3f}, {1 + tolerance:.3f}]"
        )
    if top is not None and top.size:
        ordered = np.sort(top, axis=1)
        if int(ordered.max()) >= num_classes or bool((ordered[:, 1:] == ordered[:, :-1]).any()):
            raise rejected("top", int(ordered.max()), f"name labels below {num_classes}, each once")
