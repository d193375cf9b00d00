"""A trial of a custom generator on made-up samples, before any client computes a statistic."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np

from fedkd.errors import ArgumentError
from fedkd.generators.base import SENSITIVITY, GeneratorKind
from fedkd.generators.clipping import clipping_weights
from fedkd.generators.registry import load_generator

NUM_TRIAL_SAMPLES = 8


def check_kind(kind: GeneratorKind, samples: Any, wrap: Callable[[Any], Any]) -> None:
    """Compute, fit, sample and classify once. Passing does not prove the sensitivity.

    Args:
        kind: The planned kind.
        samples: Inputs of its ``compute``, which should differ from each other.
        wrap: Converts drawn samples to the scenario's ``Inputs``.

    Raises:
        ArgumentError: If the kind breaks its contract. Its own exceptions pass through.
    """
    labels = np.arange(len(samples)) % kind.num_classes
    for row in range(len(samples)):
        arrays = kind.compute(samples[row : row + 1], labels[row : row + 1], None)
        shapes = {name: array.shape for name, array in arrays.items()}
        if shapes != dict(kind.shapes):
            message = f"$key returns the shapes $value, but {dict(kind.shapes)} are declared."
            raise ArgumentError(message, key="_compute", value=shapes)
        norm = float(np.linalg.norm([np.linalg.norm(array) for array in arrays.values()]))
        if norm > SENSITIVITY:
            message = "$key gives one sample $value times the norm `SENSITIVITY`, which breaks DP."
            raise ArgumentError(message, key="_compute", value=round(norm / SENSITIVITY, 3))
    total = kind.compute(samples, labels, None)
    clipping_weights(kind, [total])
    generator = load_generator(kind.fit(total).to_bytes())
    generator.warnings()
    first, second = (generator.draw(NUM_TRIAL_SAMPLES, seed=0)[0] for _ in range(2))
    if list(wrap(first).content_keys()) != list(wrap(second).content_keys()):
        message = "$key must use only `rng`, or each client would predict other samples."
        raise ArgumentError(message, key="_sample")
    shape = generator.predict_proba(first).shape
    if shape != (NUM_TRIAL_SAMPLES, kind.num_classes):
        message = f"$key must have shape {NUM_TRIAL_SAMPLES, kind.num_classes}, got $value."
        raise ArgumentError(message, key="_logits", value=shape)
