"""Creation and validation of a client's reply to the distillation strategy.

A reply needs ``arrays["probs"]`` of shape (num_samples, num_classes), ``metrics["num-examples"]``,
and a ``task`` record whose ``class-names`` and ``transfer-hash`` equal the server's.
"""

from __future__ import annotations

import hashlib
import io
import json
import logging
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from numbers import Integral
from typing import Any

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, Error, Message, MetricRecord, RecordDict

from fedkd._utils.alignment import (
    align,
)
from fedkd._utils.array_checks import as_non_negative, check_distributions
from fedkd._utils.arrays import AnyArray, Float32Array
from fedkd._utils.compression import compress_array, decompress_array
from fedkd.aggregation.label_sets import as_groups
from fedkd.data.types import to_inputs
from fedkd.distillation.augmentation import unwrap
from fedkd.distillation.inputs import default_columns, read_inputs
from fedkd.distillation.teachers import (
    align_classes,
    align_label_set,
    as_names,
    predict_teacher,
)
from fedkd.errors import ArgumentError, ReleaseError, StructuredError
from fedkd.flower.synthetic import SyntheticSet
from fedkd.generators import Generator, GeneratorKind
from fedkd.generators.class_frequencies import noisy_frequencies
from fedkd.generators.perturbation import Perturbation

# Flower displays only the records of its own logger.
logger = logging.getLogger("flwr.fedkd")
_MAX_NPY_HEADER_BYTES = 1024
MAX_COUNT = 10**12
_CLIENT_APP_RAISED_EXCEPTION = 2  # Flower's error code, which is not in its public API


@dataclass(frozen=True)
class Reply:
    """A client's validated predictions. The optional arrays are None unless it sent them.

    Attributes:
        node_id: The sender.
        probs: Class probabilities, shape (num_samples, num_classes).
        size: Training set size.
        odds: Open-set odds, shape (num_samples,).
        class_counts: Relative class counts, shape (num_classes,).
        groups: The client's label set, shape (num_classes,), as in ``Ensemble.groups``.
    """

    node_id: int
    probs: Float32Array
    size: int
    odds: AnyArray | None
    class_counts: AnyArray | None
    groups: AnyArray | None

    @property
    def sort_key(self) -> tuple[int, list[bytes]]:
        """A key that depends on the content but not on the random node ID."""
        arrays = (self.probs, self.odds, self.class_counts, self.groups)
        return self.size, [b"" if array is None else array.tobytes() for array in arrays]


def reply_with_predictions(
    message: Message,
    model: Any,
    transfer: Any,
    *,
    class_names: Sequence[Any],
    num_examples: int,
    input_column: str | Sequence[str] = "text",
    odds: Any = None,
    class_counts: Any = None,
    perturbation: Perturbation | None = None,
    label_map: Mapping[Any, Any] | None = None,
) -> Message:
    """Reply to a :class:`DistillationStrategy` with a model's class probabilities.

    The probabilities are sent as they are, without differential privacy. A scenario's client
    removes rare words and categories before it trains, but this function gets a trained model: if
    that has learned a name from one record, the server can find it with a query. Remove such
    features yourself, for example with ``TfidfVectorizer(min_df=2)``.

    Args:
        message: The message that the ClientApp's ``train`` handler received.
        model: A scikit-learn classifier, a module that returns logits, a function that returns
            probabilities, or any other teacher that ``fedkd.distill`` accepts.
        transfer: The client's copy of the public transfer set, in the server's order. If the
            server uses ``fedkd.augment``, pass the result of the same call. For a synthetic
            transfer set, pass the same kind of generator as the server.
        class_names: The server's classes, in the same order, which the model's outputs must follow.
            Named outputs, such as an estimator's ``classes_``, are matched by name instead.
        num_examples: Training set size, sent for weighting. Pass 1 on all clients to hide it.
        input_column: The input column of a DataFrame or Dataset, or a list for pairs or tables.
        odds: The result of ``fedkd.open_set_odds``, shape (num_samples,), as instance weights.
        class_counts: Training samples per class, shape (num_classes,), for calibration. Count
            people if one has several samples. The server gets them with zero-mean noise. A Series
            or dict is matched by name.
        perturbation: The source of that noise, which ``class_counts`` requires. Keep its key
            secret and reuse it, or the server can average several replies.
        label_map: If the model has its own classes, the ``class_names`` that each one covers, as in
            ``{"bad": [1, 2], "good": [4, 5]}``. The server learns this grouping.

    Returns:
        A reply with float32 probabilities of shape (num_samples, num_classes). If an argument is
        invalid or the model fails, the exception is logged and an error reply is returned.

    Example:
        >>> from flwr.clientapp import ClientApp
        >>> app = ClientApp()
        >>> @app.train()
        ... def train(message, context):
        ...     return reply_with_predictions(
        ...         message, model, texts, class_names=["good", "bad"], num_examples=500
        ...     )
    """
    try:
        classes = as_names(class_names, "class_names")
        transfer, inputs, task = read_request(message, transfer, classes, input_column)
        size = check_count("num_examples", num_examples)
        output = predict_teacher(model, inputs, transfer, "model")
        arrays: dict[str, AnyArray] = {}
        if label_map is None:
            probs = align_classes(output, classes, "model")
        else:
            probs, groups = align_label_set(output, classes, label_map, "label_map")
            arrays["groups"] = np.array(groups)
        arrays["probs"] = probs
        if odds is not None:
            arrays["odds"] = as_non_negative("odds", odds, probs.shape[:1])
        if class_counts is not None:
            counts = align("class_counts", class_counts, classes, match="subset")
            counts = as_non_negative("class_counts", counts, probs.shape[1:])
            arrays["class_counts"] = _hide_counts(counts, perturbation)
    except Exception as error:
        return error_reply(message, error)
    metrics = MetricRecord({"num-examples": size})
    content = RecordDict({"arrays": array_record(arrays), "metrics": metrics, "task": task})
    return Message(content, reply_to=message)


def _hide_counts(counts: AnyArray, perturbation: Perturbation | None) -> AnyArray:
    """Return noisy class frequencies for counts of shape (num_classes,)."""
    if not isinstance(perturbation, Perturbation):
        message = "`class_counts` requires $key, since exact counts reveal small classes."
        hint = "Pass `Perturbation(key)` with 32 secret bytes that this client keeps."
        raise ArgumentError(message, key="perturbation", hint=hint)
    if not counts.any() or (counts % 1).any():
        message = "$key must be whole numbers that are not all zero, since noise is added to them."
        raise ArgumentError(message, key="class_counts")
    return noisy_frequencies(counts, perturbation)


def read_request(
    message: Message, transfer: Any, classes: tuple[str, ...], input_column: str | Sequence[str]
) -> tuple[Any, Any, ConfigRecord]:
    """Check that a request is about the client's transfer set, regenerating a synthetic one.

    Args:
        message: The server's request.
        transfer: The client's transfer set, or the kind of generator that it expects.
        classes: The client's class names, in order.
        input_column: The input column of a DataFrame or Dataset, or a list for pairs or tables.

    Returns:
        The samples in the user's format, the same as a list or array, and the reply's task record.
    """
    if isinstance(transfer, GeneratorKind | Generator):
        synthetic = SyntheticSet.read(message, transfer)
        transfer = synthetic.to_python()
        inputs = read_inputs(transfer, synthetic.columns, "transfer")
        task = synthetic.describe_task(classes)
    else:
        transfer, _ = unwrap(transfer)
        inputs = read_inputs(transfer, default_columns(transfer, input_column), "transfer")
        task = describe_task(inputs, classes)
    check_task(message, task)
    return transfer, inputs, task


def error_reply(message: Message, error: Exception) -> Message:
    """Log an exception and reply with only its type, since its text can quote private data."""
    logger.error("Could not reply to the server's request.", exc_info=error)
    where = f" in `{error.key}`" if isinstance(error, StructuredError) and error.key else ""
    reason = f"{type(error).__name__}{where}. See the client's log."
    return Message(Error(_CLIENT_APP_RAISED_EXCEPTION, reason), reply_to=message)


def describe_task(inputs: list[str] | AnyArray, class_names: Sequence[str]) -> ConfigRecord:
    """Return the class order and transfer set hash that the server and the clients must share.

    Args:
        inputs: The transfer set, as a list of samples or an array of shape (num_samples, ...).
        class_names: Class names, in the order of the probabilities.
    """
    if not isinstance(inputs, np.ndarray):
        keys = to_inputs(getattr(inputs, "values", inputs)).content_keys()
        hasher = hashlib.sha256(json.dumps(list(keys)).encode())
    else:
        hasher = hashlib.sha256(str(inputs.shape).encode())
        # The same features are often float64 for scikit-learn and float32 for PyTorch.
        dtype = "<f4" if inputs.dtype.kind == "f" else "<i8"
        hasher.update(np.ascontiguousarray(inputs, dtype).data)
    return ConfigRecord({"class-names": list(class_names), "transfer-hash": hasher.hexdigest()})


def read_reply(reply: Message, task: ConfigRecord, shape: tuple[int, int]) -> Reply:
    """Validate an untrusted reply with probabilities of ``shape`` (num_samples, num_classes)."""
    check_task(reply, task)
    probs = as_non_negative("probs", read_array(reply, "probs", shape), shape).astype(np.float32)
    check_distributions("probs", probs)
    metrics = reply.content.metric_records.get("metrics", MetricRecord())
    size = check_count("num-examples", metrics.get("num-examples"))
    sent = reply.content.array_records["arrays"]
    odds = counts = groups = None
    if "odds" in sent:
        odds = as_non_negative("odds", read_array(reply, "odds", shape[:1]), shape[:1])
    if "class_counts" in sent:
        counts = as_non_negative(
            "class_counts", read_array(reply, "class_counts", shape[1:]), shape[1:]
        )
    if "groups" in sent:
        (groups,) = as_groups(read_array(reply, "groups", shape[1:])[None], (1, shape[1]))
    return Reply(reply.metadata.src_node_id, probs, size, odds, counts, groups)


def array_record(arrays: Mapping[str, AnyArray]) -> ArrayRecord:
    """Compress named arrays of any shapes for a message's record "arrays"."""
    return ArrayRecord({name: compress_array(Array(array)) for name, array in arrays.items()})


def read_array(message: Message, key: str, max_shape: tuple[int, ...]) -> AnyArray:
    """Decode an array of an untrusted message. The caller must check its shape and values.

    Raises:
        ReleaseError: If it is invalid, or would expand beyond a float64 array of ``max_shape``.
    """
    max_bytes = 8 * math.prod(max_shape) + _MAX_NPY_HEADER_BYTES
    try:
        array = message.content.array_records["arrays"][key]
        data = decompress_array(array, max_bytes, key).data
        _check_npy_size(data)
        # `Array.numpy` would also open a zip archive, and return something other than an array.
        return np.lib.format.read_array(io.BytesIO(data), allow_pickle=False)
    except ReleaseError:
        raise
    except Exception as error:  # NumPy raises many exception types on malformed bytes.
        raise ReleaseError("$key is missing or not a NumPy array.", key=key) from error


def _check_npy_size(data: bytes) -> None:
    """Raise ``ValueError`` if a header declares more than follows, since NumPy allocates first."""
    stream = io.BytesIO(data)
    if np.lib.format.read_magic(stream) != (1, 0):
        raise ValueError("unknown .npy version")
    shape, _, dtype = np.lib.format.read_array_header_1_0(stream)
    if min(shape, default=0) < 0 or math.prod(shape) * dtype.itemsize > len(data):
        raise ValueError("the array is larger than its data")


def content_key(reply: Message) -> list[bytes]:
    """Return a key that sorts valid replies by their arrays, without decoding them."""
    arrays = reply.content.array_records["arrays"]
    return [arrays[name].data for name in sorted(arrays)]


def check_count(key: str, value: object) -> int:
    """Return ``value`` as an ``int``, raising unless it is an integer from 1 to ``MAX_COUNT``."""
    if not isinstance(value, Integral) or not 1 <= int(value) <= MAX_COUNT:
        message = f"$key must be an integer from 1 to {MAX_COUNT:,}, got $value."
        raise ArgumentError(message, key=key, value=value)
    return int(value)


def check_task(message: Message, task: ConfigRecord) -> None:
    """Raise ``ReleaseError`` if a message is an error, or is about other classes or samples."""
    if message.has_error():
        raise ReleaseError(
            "The node failed: $value", value=message.error.reason, code="client_error"
        )
    received = message.content.config_records.get("task", ConfigRecord())
    for key, expected in task.items():
        if received.get(key) != expected:
            text = f"$key must be {expected!r}, but the message has $value."
            hint = "Use the same transfer set and classes everywhere, in the same order."
            raise ReleaseError(text, key=key, value=received.get(key), hint=hint)
