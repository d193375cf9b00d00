"""The arguments of ``distill`` that a strategy's user passes, and those that replies give."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from inspect import getfullargspec
from typing import Any

import numpy as np

from fedkd.aggregation.config import AggregationConfig
from fedkd.distillation.api import distill
from fedkd.distillation.options import parse_method
from fedkd.errors import ArgumentError
from fedkd.flower.follow_ups import check_num_subclasses
from fedkd.flower.replies import Reply
from fedkd.methods import Method

# Arguments of `distill` that describe the teachers.
FROM_REPLIES = (
    "sizes",
    "bias",
    "odds",
    "class_counts",
    "label_maps",
    "label_sets",
    "embeddings",
    "head_weights",
    "follow_up",
    "rounds",
    "generator",
)


def check_options(options: Mapping[str, Any]) -> tuple[Method, AggregationConfig]:
    """Refuse the arguments of ``distill`` that do not work with clients; parse the rest."""
    for key in options:
        if key in FROM_REPLIES:
            message = "Unsupported $key: per-teacher values only come from the replies."
            raise ArgumentError(message, key=key)
    count = options.get("num_augmented")
    if count:
        message = "Unsupported $key: clients must predict the augmented samples too."
        hint = "Pass `fedkd.augment(transfer)` as the transfer set of the server and all clients."
        raise ArgumentError(message, key="num_augmented", value=count, hint=hint)
    names = getfullargspec(distill).kwonlyargs
    settings = {key: value for key, value in options.items() if key not in names}
    method, aggregation = parse_method(
        options.get("method", "knot"),
        settings,
        plugins=options.get("plugins", ()),
        other_names=names,
    )
    if method.weights == "bias":
        message = "$key cannot be $value, since clients send no bias."
        raise ArgumentError(message, key="weights", value="bias")
    for _, split in method.requirements.follow_ups:
        check_num_subclasses(split.subclasses)
    given = {*settings, *(method.aggregation.model_fields_set if method.aggregation else ())}
    if aggregation.robust != "none" and "max_client_weight" not in given:
        message = "`robust` requires $key, or one client can overstate its size and dominate."
        raise ArgumentError(message, key="max_client_weight", hint="Try 1 / num_clients.")
    return method, aggregation


def teacher_arguments(replies: Sequence[Reply]) -> dict[str, Any]:
    """Convert the replies to arguments of ``distill``."""
    num_samples, num_classes = replies[0].probs.shape
    arguments: dict[str, Any] = {
        "teachers": [reply.probs for reply in replies],
        "sizes": [reply.size for reply in replies],
        "label_sets": {k: r.groups for k, r in enumerate(replies) if r.groups is not None},
    }
    if any(reply.odds is not None or reply.class_counts is not None for reply in replies):
        odds = [np.ones(num_samples) if r.odds is None else r.odds for r in replies]
        counts = [
            np.zeros(num_classes) if r.class_counts is None else r.class_counts for r in replies
        ]
        arguments |= {"odds": np.stack(odds, axis=1), "class_counts": np.stack(counts)}
    return arguments
