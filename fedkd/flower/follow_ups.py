"""The second exchange of a round, for methods that need pseudo-subclasses or embeddings."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
from flwr.app import ConfigRecord, Message, RecordDict

from fedkd._utils.array_checks import as_array, as_non_negative, check_distributions, check_literal
from fedkd._utils.arrays import Float32Array
from fedkd.distillation.options import check_embeddings
from fedkd.distillation.teachers import as_names
from fedkd.errors import ArgumentError, PolicyError, ReleaseError
from fedkd.flower.replies import array_record, check_task, error_reply, read_array, read_request
from fedkd.losses.subclass.assignment import SubclassConfig
from fedkd.methods.subclass.query import FollowUpKind, FollowUpQuery, follow_up_response

MAX_EMBEDDING_DIM = 16384
MAX_SUBCLASSES = 64  # per class; the server would otherwise choose how much a client allocates


def reply_to_follow_up(
    message: Message,
    embeddings: Any,
    transfer: Any,
    *,
    class_names: Sequence[Any],
    head_weights: Any = None,
    allow_embeddings: bool = False,
    input_column: str | Sequence[str] = "text",
) -> Message:
    """Reply to a :class:`DistillationStrategy` with LELP pseudo-subclasses or embeddings.

    The reply has no differential privacy, and reveals any rare words and categories that the model
    has learned (see ``reply_with_predictions``). Unlike a deployed client, this function keeps no
    state, so it does not limit how often the server asks with other soft labels.

    Args:
        message: The message that the ClientApp's ``query`` handler received.
        embeddings: The inputs of the last layer of the model that made this round's predictions,
            shape (num_samples, dim).
        transfer: The transfer set or its kind of generator, as in ``reply_with_predictions``.
        class_names: The server's classes, in the same order.
        head_weights: For LELP's null-space projection, the weight of that layer, shape
            (num_classes, dim). It is not sent.
        allow_embeddings: Whether the server may request the embeddings themselves, as feature
            distillation does. With the predictions, they reveal the model's last layer. False only
            stops an honest server: pseudo-subclasses are projections on axes that the server
            influences, from which a malicious one recovers the embeddings up to a linear map.
        input_column: The input column of a DataFrame or Dataset, or a list for pairs or tables.

    Returns:
        A reply with float32 probabilities of shape (num_samples, num_classes, num_subclasses), or
        with the embeddings. If an argument is invalid or the request is not allowed, the exception
        is logged and an error reply is returned.

    Example:
        >>> from flwr.clientapp import ClientApp
        >>> app = ClientApp()
        >>> @app.query()
        ... def query(message, context):
        ...     return reply_to_follow_up(message, embeddings, texts, class_names=["good", "bad"])
    """
    try:
        classes = as_names(class_names, "class_names")
        _, inputs, task = read_request(message, transfer, classes, input_column)
        query = _read_query(message, (len(inputs), len(classes)))
        if query.kind == "embeddings" and not allow_embeddings:
            raise PolicyError("The server asked for embeddings. Set $key.", key="allow_embeddings")
        features, head = check_embeddings(embeddings, head_weights, len(inputs))
        values = follow_up_response(query, features, head, teacher="", seed=0)
    except Exception as error:
        return error_reply(message, error)
    arrays = array_record({query.kind: values.astype(np.float32)})
    return Message(RecordDict({"arrays": arrays, "task": task}), reply_to=message)


def follow_up_request(query: FollowUpQuery, task: ConfigRecord) -> RecordDict:
    """Return the content of the message that asks a client for the arrays of ``query``."""
    settings = ConfigRecord({**query.split.to_fields(), "kind": query.kind})
    arrays = array_record({"membership": query.membership})
    return RecordDict({"query": settings, "arrays": arrays, "task": task})


def check_num_subclasses(count: int) -> None:
    """Raise ``ArgumentError`` if clients refuse to compute this many subclasses per class."""
    if count > MAX_SUBCLASSES:
        message = f"$key must be at most {MAX_SUBCLASSES} with Flower clients, got $value."
        raise ArgumentError(message, key="num_subclasses", value=count)


def _read_query(message: Message, shape: tuple[int, int]) -> FollowUpQuery:
    fields: dict[str, Any] = dict(message.content.config_records["query"])
    check_literal("kind", fields["kind"], FollowUpKind)
    membership = as_non_negative("membership", read_array(message, "membership", shape), shape)
    split = SubclassConfig.from_fields(fields)
    check_num_subclasses(split.subclasses)
    return FollowUpQuery(fields["kind"], split, membership.astype(np.float16))


def read_follow_up(
    reply: Message, task: ConfigRecord, query: FollowUpQuery, min_embedding_dim: int
) -> Float32Array:
    """Validate an untrusted reply to a follow-up query and return it.

    Args:
        reply: The client's message.
        task: The expected class order and transfer set hash.
        query: The request.
        min_embedding_dim: Smallest dimension of embeddings that the method can use.

    Returns:
        Shape (num_samples, num_classes, num_subclasses), or (num_samples, dim) for embeddings.

    Raises:
        StructuredError: If the reply is an error, or its shape or values are invalid.
    """
    check_task(reply, task)
    key = query.kind
    (num_samples, num_classes) = query.membership.shape
    width = num_classes * query.split.subclasses if key == "subclasses" else MAX_EMBEDDING_DIM
    with np.errstate(over="ignore"):
        values = as_array(key, read_array(reply, key, (num_samples, width))).astype(np.float32)
    if key == "subclasses":
        as_non_negative(key, values, (num_samples, num_classes, query.split.subclasses))
        check_distributions(key, values)
        return values
    has_rows = values.shape[:-1] == (num_samples,)
    if not (has_rows and min_embedding_dim <= values.shape[1] <= MAX_EMBEDDING_DIM):
        shape = f"({num_samples}, {min_embedding_dim} to {MAX_EMBEDDING_DIM})"
        raise ReleaseError(
            f"$key must have shape {shape}, got $value.", key=key, value=values.shape
        )
    if not np.isfinite(values).all():
        raise ReleaseError("$key contains NaN or infinity.", key=key, code="not_finite")
    return values


def missing_follow_up(query: FollowUpQuery) -> Float32Array:
    """Return the all-NaN array that stands for a teacher without a valid reply."""
    num_samples, num_classes = query.membership.shape
    row = (1,) if query.kind == "embeddings" else (num_classes, query.split.subclasses)
    return np.full((num_samples, *row), np.nan, np.float32)
