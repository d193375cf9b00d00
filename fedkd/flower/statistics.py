"""The exchange of additive statistics, from which the strategy fits a generator."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import pandas as pd
from flwr.app import ConfigRecord, Message, MetricRecord, RecordDict

from fedkd._utils.arrays import AnyArray, Int64Array
from fedkd._utils.spool import LazySequence
from fedkd.data.types.table import TableRows
from fedkd.distillation.inputs import default_columns, read_declared, read_inputs
from fedkd.distillation.teachers import as_names
from fedkd.errors import ArgumentError, Notice, ReleaseError
from fedkd.flower.replies import (
    array_record,
    check_count,
    check_task,
    content_key,
    error_reply,
    logger,
    read_array,
)
from fedkd.generators import SENSITIVITY, GeneratorKind, Perturbation
from fedkd.generators.clipping import clipping_weights
from fedkd.generators.perturbation import COUNT_NOISE
from fedkd.pipeline.queries import StatisticsCollector, SummedStatistics

MESSAGE_TYPE = "query.statistics"
NORM_TOLERANCE = 2  # relative to the longest statistics with typical noise

ClientStatistics = tuple[int, Message]  # a training set size, and a valid reply, still compressed


def reply_with_statistics(
    message: Message,
    kind: GeneratorKind,
    inputs: Any,
    labels: Any,
    *,
    class_names: Sequence[Any],
    perturbation: Perturbation,
    groups: Any = None,
    input_column: str = "text",
) -> Message:
    """Reply to a :class:`DistillationStrategy` with the statistics for a synthetic transfer set.

    The server sees this client's class sizes and its histograms, class sums or word counts. Noise
    hides small counts, but there is neither DP nor secure aggregation.

    Args:
        message: The message that the ClientApp's ``query("statistics")`` handler received.
        kind: What to release, such as a ``fedkd.generators.TableKind``. It must equal the server's,
            so the server cannot ask for more detail than the client's own code states.
        inputs: The private samples: a DataFrame, an array of shape (num_samples, num_columns) in
            the schema's order, texts, or embeddings of shape (num_samples, dim).
        labels: Their classes, as in ``class_names``, shape (num_samples,).
        class_names: The server's classes, in the same order.
        perturbation: The source of the noise. Keep its key secret and reuse it, or the server can
            average several replies.
        groups: The ID of each sample's person, shape (num_samples,), so that the noise hides
            people instead of samples.
        input_column: The text column of a DataFrame or Dataset.

    Returns:
        A reply with the integer arrays of ``kind.shapes`` and the number of samples. If an argument
        is invalid, the exception is logged and an error reply is returned.

    Example:
        >>> from flwr.clientapp import ClientApp
        >>> app = ClientApp()
        >>> @app.query("statistics")
        ... def statistics(message, context):
        ...     options = {"class_names": ["no", "yes"], "perturbation": Perturbation(secret_key)}
        ...     return reply_with_statistics(message, kind, rows, labels, **options)
    """
    try:
        classes = as_names(class_names, "class_names")
        task = describe_statistics(kind, classes)
        check_task(message, task)
        check_perturbation(perturbation)
        samples = read_private(inputs, kind, input_column)
        people = [] if groups is None else list(map(str, groups))
        arrays = kind.compute(samples, encode_labels(labels, classes), perturbation, people)
    except Exception as error:
        return error_reply(message, error)
    record = array_record(arrays)
    metrics = MetricRecord({"num-examples": len(samples)})
    content = RecordDict({"arrays": record, "metrics": metrics, "task": task})
    return Message(content, reply_to=message)


def describe_statistics(kind: GeneratorKind, class_names: Sequence[str]) -> ConfigRecord:
    """Return the class order and a hash of the kind, which the server and clients must share.

    Raises:
        ValueError: If the kind has another number of classes.
    """
    if kind.num_classes != len(class_names):
        message = f"$key has $value classes, but the generator has {kind.num_classes}."
        raise ArgumentError(message, key="class_names", value=len(class_names))
    digest = hashlib.sha256(json.dumps([kind.name, kind.to_dict()], sort_keys=True).encode())
    return ConfigRecord({"class-names": list(class_names), "generator-kind": digest.hexdigest()})


def read_statistics(reply: Message, task: ConfigRecord, kind: GeneratorKind) -> ClientStatistics:
    """Validate an untrusted reply, and return it with the size of its training set.

    Raises:
        StructuredError: If the reply is an error, an array has another shape or is not of integers,
            or the values are larger than the reported number of samples can explain.
    """
    check_task(reply, task)
    metrics = reply.content.metric_records.get("metrics", MetricRecord())
    size = check_count("num-examples", metrics.get("num-examples"))
    arrays = _read_arrays(kind, reply)
    norm = np.linalg.norm([np.linalg.norm(array) for array in arrays.values()])
    noise = kind.perturbation_stddev * sum(array.size for array in arrays.values()) ** 0.5
    max_size = size + 3 * COUNT_NOISE * kind.num_classes**0.5
    if norm > NORM_TOLERANCE * (SENSITIVITY * max_size + noise):
        message = "The statistics are too large for $key = $value."
        raise ReleaseError(message, key="num-examples", value=size, code="extreme_statistics")
    return size, reply


def _read_arrays(kind: GeneratorKind, reply: Message) -> dict[str, AnyArray]:
    """Decode integer arrays of ``kind.shapes`` as float64, or raise ``ReleaseError``."""
    arrays = {}
    for name, shape in kind.shapes.items():
        array = read_array(reply, name, shape)
        if array.shape != shape or array.dtype.kind != "i":
            message = f"$key must be integers of shape {shape}, got $value."
            raise ReleaseError(message, key=name, value=f"{array.dtype} {array.shape}")
        arrays[name] = array.astype(np.float64)
    return arrays


@dataclass
class NodeStatistics(StatisticsCollector):
    """The pipeline's collector of statistics from Flower nodes.

    Attributes:
        request: Asks the nodes for a kind's statistics, and returns the valid replies.
    """

    request: Callable[[GeneratorKind], Iterable[ClientStatistics]]

    def sum_statistics(self, kind: GeneratorKind) -> SummedStatistics:
        """Clip and sum the replies, whose order does not matter."""
        ordered = sorted(self.request(kind), key=lambda pair: content_key(pair[1]))
        sizes, replies = zip(*ordered, strict=True)
        statistics = LazySequence(partial(_read_arrays, kind), replies)
        weights = clipping_weights(kind, statistics, sizes)
        total = {name: np.zeros(shape) for name, shape in kind.shapes.items()}
        for weight, arrays in zip(weights, statistics, strict=True):
            for name, array in arrays.items():
                total[name] += weight * array
        noise = kind.perturbation_stddev * float(np.linalg.norm(weights))
        return SummedStatistics(total, noise, False, len(sizes), sum(sizes))

    def warn(self, notice: Notice) -> None:
        """Write to Flower's log."""
        logger.warning("%s", notice)


def check_perturbation(perturbation: object) -> None:
    """Raise ``ArgumentError`` unless a client has a source of noise."""
    if not isinstance(perturbation, Perturbation):
        text = "$key must be a `Perturbation`, got $value."
        raise ArgumentError(text, key="perturbation", value=type(perturbation).__name__)


def read_private(inputs: Any, kind: GeneratorKind, input_column: str | Sequence[str]) -> Any:
    """Return private samples as a kind reads them: table rows, a list of texts or an array."""
    schema = getattr(kind, "schema", None)
    if schema is None:
        return read_inputs(inputs, default_columns(inputs, input_column), "inputs")
    if isinstance(inputs, TableRows) and inputs.data_schema:
        return inputs
    names = list(schema.names)
    if isinstance(inputs, np.ndarray):
        inputs = pd.DataFrame(inputs, columns=names)
    return read_declared(inputs, names, schema, "inputs")


def encode_labels(labels: Any, classes: Sequence[str]) -> Int64Array:
    """Return the class index of each label, shape (num_samples,)."""
    distinct, inverse = np.unique(np.asarray(labels), return_inverse=True)
    names = as_names(distinct, "labels")
    unknown = [name for name in names if name not in classes]
    if unknown:
        message = "$key has classes that are not in `class_names`: $value."
        raise ArgumentError(message, key="labels", value=unknown)
    return np.array([classes.index(name) for name in names], np.int64)[inverse]
