"""Encode class probabilities for transmission and storage (n samples, C classes).

================  ===================  ==================  ==============================
``encoding``      sent as              stored as           information loss
================  ===================  ==================  ==============================
float32, float16  probs (n, C)         the same            rounding
uint8             probs (n, C) uint8   the same            :func:`max_quantization_error`
top-k             probs (n, k) uint8,  (n,) of             the remaining mass is spread
                  top (n, k) uint16    ``top_k_dtype(k)``  evenly over the other classes
================  ===================  ==================  ==============================

Quantized values are round(255 √p); the square root gives small probabilities a finer resolution.
In every encoding, an all-zero row means that the teacher has no prediction for that sample.
"""

import math
from collections.abc import Mapping

import numpy as np

from fedkd._utils.arrays import AnyArray, BoolArray, Float32Array, FloatArray, UInt8Array
from fedkd.errors import ReleaseError
from fedkd.federation.protocol.config import Encoding

QUANTIZATION_LEVELS = 255
FLOAT16_TOLERANCE = 5e-3  # allowed error of a row sum that was float16 before quantization
_DESCRIPTIONS = {
    "uint8": "8-bit square-root quantization (error at most {error:.2g} per class)",
    "top-k": "top {top} classes, 8-bit square-root quantization, remaining mass spread evenly",
}


def top_k_dtype(count: int) -> np.dtype[np.void]:
    """Return the structured dtype that stores a sample's ``count`` most probable classes."""
    return np.dtype([("label", "<u2", (count,)), ("code", "u1", (count,))])


def probability_dtype(encoding: Encoding) -> str:
    """Return the dtype in which a client stores probabilities before encoding them."""
    return "float16" if encoding == "float16" else "float32"


def value_dtype(encoding: Encoding) -> str:
    """Return the wire dtype of arrays that cannot be quantized, such as embeddings."""
    return "float32" if encoding == "float32" else "float16"


def encode(probs: AnyArray, encoding: Encoding, top_k: int) -> dict[str, AnyArray]:
    """Encode probabilities of shape (num_samples, num_classes) as the arrays of a release."""
    if encoding == "uint8":
        return {"probs": quantize_sqrt(probs)}
    if encoding == "top-k":
        rows = encode_top_k(probs, min(top_k, probs.shape[1]))
        return {"probs": rows["code"].copy(), "top": rows["label"].copy()}
    return {"probs": probs.astype(encoding)}


def quantize_sqrt(probs: FloatArray) -> UInt8Array:
    """Quantize each probability p to the uint8 value round(255 √p).

    Args:
        probs: Probabilities of any shape. The result has the same shape.
    """
    roots = np.sqrt(np.asarray(probs, np.float64))
    codes: UInt8Array = np.rint(QUANTIZATION_LEVELS * roots).astype(np.uint8)
    return codes


def encode_top_k(probs: FloatArray, count: int) -> AnyArray:
    """Quantize each sample's ``count`` largest probabilities into a :func:`top_k_dtype` record.

    Args:
        probs: Class probabilities, shape (num_samples, num_classes).
        count: Number of classes to keep per sample.

    Returns:
        One record per sample, shape (num_samples,).
    """
    probs = np.asarray(probs, np.float64)
    top = np.argsort(-probs, axis=1, kind="stable")[:, :count]
    rows = np.empty(len(probs), top_k_dtype(count))
    rows["label"] = top
    rows["code"] = quantize_sqrt(np.take_along_axis(probs, top, axis=1))
    return rows


def max_quantization_error(num_classes: int) -> float:
    """Bound the absolute error of a probability after 8-bit quantization and renormalization.

    Each √p has an error of at most h = ½/255, so p_i has an error e_i of at most 2h√p_i + h². If S
    is the decoded row sum, the error of class i is ((1 − p_i) e_i − p_i Σ_{j≠i} e_j) / S. Both
    (1 − p)√p and p√(1 − p) are at most 2/√27. The bound grows with the number of classes.
    """
    half = 0.5 / QUANTIZATION_LEVELS
    others = math.sqrt(num_classes - 1)
    numerator = 4 / math.sqrt(27) * half * (1 + others) + num_classes * half**2
    return numerator / (1 - 2 * half * math.sqrt(num_classes) - num_classes * half**2)


def describe_encoding(mechanism: str, encoding: Encoding, top_k: int, num_classes: int) -> str:
    """Extend a privacy mechanism's description with the quantization of predictions, if any.

    Args:
        mechanism: The processing so far, or "none".
        encoding: Wire format of the probabilities.
        top_k: Number of classes per sample in the top-k encoding.
        num_classes: Number of classes.
    """
    if encoding not in _DESCRIPTIONS:
        return mechanism
    loss = _DESCRIPTIONS[encoding].format(top=top_k, error=max_quantization_error(num_classes))
    return loss if mechanism == "none" else f"{mechanism}; {loss}"


def to_storage_format(arrays: Mapping[str, AnyArray]) -> AnyArray:
    """Combine a client's encoded probabilities and any top-k class indices into one array.

    Args:
        arrays: ``probs`` of shape (num_samples, num_classes), or ``probs`` and ``top`` of
            shape (num_samples, k).

    Returns:
        ``probs`` itself, or top-k records of shape (num_samples,).
    """
    codes = arrays["probs"]
    top = arrays.get("top")
    if top is None:
        return codes
    rows = np.empty(len(codes), top_k_dtype(codes.shape[1]))
    rows["code"] = codes
    rows["label"] = top
    return rows


def decode(stored: AnyArray, num_classes: int) -> Float32Array:
    """Decode stored probabilities to shape (num_samples, num_classes), without renormalizing."""
    if stored.dtype.kind == "f":
        return np.asarray(stored, np.float32)
    if stored.dtype == np.uint8:
        roots = np.asarray(stored, np.float32) / np.float32(QUANTIZATION_LEVELS)
        return np.asarray(roots * roots, np.float32)
    top = stored["label"]
    codes = decode(stored["code"], num_classes)
    rest = np.maximum(1 - codes.sum(axis=1, keepdims=True), 0) / max(num_classes - top.shape[1], 1)
    probs = np.repeat(rest.astype(np.float32), num_classes, axis=1)
    np.put_along_axis(probs, top.astype(np.int64), codes, axis=1)
    return np.asarray(probs, np.float32)


def round_trip(probs: FloatArray, encoding: Encoding, top_k: int) -> Float32Array:
    """Return probabilities, shape (num_samples, num_classes), as the server would receive them.

    >>> round_trip(np.array([[0.64, 0.3, 0.06]]), "top-k", top_k=1).round(2)
    array([[0.64, 0.18, 0.18]], dtype=float32)
    """
    arrays = encode(probs.astype(probability_dtype(encoding)), encoding, top_k)
    return decode(to_storage_format(arrays), probs.shape[1])


def as_received(
    probs: FloatArray, encoding: Encoding, top_k: int, *, is_masked: bool
) -> FloatArray:
    """Like :func:`round_trip`, but also for masked probabilities, which are not quantized.

    Args:
        probs: Probabilities, shape (num_samples, num_classes).
        encoding: The scenario's ``release.encoding``.
        top_k: The number of classes that the "top-k" encoding keeps for each sample.
        is_masked: Whether they go into a secure sum, for which only their dtype changes.

    Returns:
        The rounded probabilities, with the shape of ``probs``.
    """
    if is_masked:
        return probs.astype(probability_dtype(encoding))
    return round_trip(probs, encoding, top_k)


def prediction_mask(stored: AnyArray) -> BoolArray:
    """Return a boolean mask of the samples that have a prediction, for any encoding.

    Args:
        stored: Probabilities or their codes, shape (num_samples, num_classes), or top-k records,
            shape (num_samples,).

    Returns:
        False for the all-zero rows, shape (num_samples,).
    """
    codes = stored["code"] if stored.dtype.names else stored
    return np.asarray(codes.any(axis=1), np.bool_)


def is_quantized(arrays: Mapping[str, AnyArray]) -> bool:
    """Return whether a release uses the "uint8" or "top-k" encoding.

    Args:
        arrays: The release's arrays by name, of any shape.
    """
    return "top" in arrays or ("probs" in arrays and arrays["probs"].dtype == np.uint8)


def check_quantized(arrays: Mapping[str, AnyArray], num_classes: int) -> None:
    """Raise ``ReleaseError`` unless the arrays encode one distribution per sample.

    Args:
        arrays: Codes ``probs`` of shape (num_samples, num_classes), or ``probs`` and class indices
            ``top`` of shape (num_samples, k).
        num_classes: Number of classes in the federation.
    """
    codes = arrays["probs"]
    top = arrays.get("top")
    width = codes.shape[1]
    squares = codes[prediction_mask(codes)].astype(np.float64) ** 2
    sums = squares.sum(axis=1) / QUANTIZATION_LEVELS**2
    # Each √p is within h = ½/255, so Σp is within 2hΣ√p + wh², where Σ√p ≤ √w for width w.
    half = 0.5 / QUANTIZATION_LEVELS
    tolerance = 2 * half * np.sqrt(width) + width * half**2 + FLOAT16_TOLERANCE
    min_sum = 1 - tolerance if top is None else 0.0
    if len(sums) and not (min_sum <= sums.min() and sums.max() <= 1 + tolerance):
        message = f"Row sums of $key must be in [{min_sum:.3f}, {1 + tolerance:.3f}], got $value."
        raise ReleaseError(message, key="probs", value=(float(sums.min()), float(sums.max())))
    if top is not None and top.size:
        ordered = np.sort(top, axis=1)
        if int(ordered.max()) >= num_classes or bool((ordered[:, 1:] == ordered[:, :-1]).any()):
            message = f"Each row of $key must contain distinct class indices below {num_classes}."
            raise ReleaseError(message, key="top", value=int(ordered.max()))
