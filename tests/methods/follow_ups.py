"""Random replies to follow-up queries, for tests without clients."""

from collections.abc import Sequence

import numpy as np

from fedkd.federation.protocol.prediction_reader import TeacherPredictions
from fedkd.methods.subclass_query import FollowUpQuery


def write_follow_ups(
    predictions: TeacherPredictions,
    queries: Sequence[FollowUpQuery],
    rng: np.random.Generator,
    *,
    width: int = 16,
    lost: dict[int, slice] | None = None,
) -> None:
    """Write a random reply to each query for every client.

    Args:
        predictions: Teacher predictions in whose directory the replies are saved.
        queries: Follow-up queries of a method.
        rng: Random number generator.
        width: Embedding dimension of the first client. It grows by one per client.
        lost: Samples to mark as missing, by client index.
    """
    for query in queries:
        for index, client in enumerate(predictions.clients):
            shape: tuple[int, ...] = (predictions.num_samples, width + index)
            if query.kind == "subclasses":
                shape = (predictions.num_samples, predictions.num_classes, query.split.subclasses)
            values = rng.normal(size=shape)
            if query.kind == "subclasses":
                values = np.exp(values) / np.exp(values).sum(axis=2, keepdims=True)
            values[(lost or {}).get(index, slice(0, 0))] = np.nan
            np.save(predictions.folder / client / f"{query.name}.npy", values.astype(np.float32))
