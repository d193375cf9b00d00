"""Poisoning attacks by Byzantine clients, for testing robust aggregation.

Predictions are poisoned before the privacy gate, so the replies remain valid and the server accepts
them. Test and random inputs are poisoned too, as an attacker cannot know their purpose.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any

import numpy as np

from fedkd._utils.arrays import BoolArray, Float64Array
from fedkd._utils.seeds import make_rng
from fedkd.aggregation.open_set import MAX_ODDS, MIN_ODDS
from fedkd.federation.adversaries import AttackConfig
from fedkd.federation.protocol.client_config import ClientConfig


def poison_probabilities(
    probs: Float64Array, config: ClientConfig, set_name: str, inputs: Sequence[Any] = ()
) -> Float64Array:
    """Apply the client's attack, if any, to its probabilities.

    ``least-likely`` and ``farthest`` adapt the LMA and CPA attacks (Roux et al., ICLR 2025) to an
    attacker that sees only its own predictions. ``flip`` follows Fang et al. (USENIX Security
    2020).

    Args:
        probs: The honest probabilities, shape (num_samples, num_classes).
        config: The client's configuration, with any attack.
        set_name: Name of the public dataset, which seeds the attack.
        inputs: Its samples, in which a backdoor looks for its trigger.
    """
    attack = config.adversary
    if attack is None:
        return probs
    poisoned = _apply_attack(probs, attack, config, set_name)
    mask = _poison_mask(len(probs), attack, config, set_name, inputs)
    return np.where(mask[:, None], poisoned, probs)


def poison_odds(
    odds: Float64Array, config: ClientConfig, set_name: str, inputs: Sequence[Any] = ()
) -> Float64Array:
    """Claim the largest open-set odds for the poisoned samples. A backdoor disowns all others.

    Args:
        odds: The honest odds, shape (num_samples,).
        config: The client's configuration, with any attack.
        set_name: Name of the public dataset, which seeds the choice of samples.
        inputs: Its samples, in which a backdoor looks for its trigger.
    """
    attack = config.adversary
    if attack is None:
        return odds
    others = MIN_ODDS if attack.kind == "backdoor" else odds
    return np.where(_poison_mask(len(odds), attack, config, set_name, inputs), MAX_ODDS, others)


def claimed_class_counts(probs: Float64Array, attack: AttackConfig) -> Float64Array:
    """Return the class counts, shape (num_classes,), that give poisoned ``probs`` most weight."""
    if attack.kind == "backdoor":
        return np.eye(1, probs.shape[1]).ravel()
    return np.asarray(probs.sum(axis=0, dtype=np.float64))


def has_trigger(inputs: Sequence[Any], trigger: str) -> BoolArray:
    """Return which samples are texts that contain a word, shape (num_samples,)."""
    pattern = re.compile(rf"\b{trigger}\b", re.IGNORECASE)
    return np.array([isinstance(x, str) and bool(pattern.search(x)) for x in inputs], bool)


def poison_follow_up(values: Float64Array, config: ClientConfig, query: str) -> Float64Array:
    """Shuffle embeddings or LELP pseudo-subclass probabilities among the poisoned samples.

    Args:
        values: The honest reply, shape (num_samples, ...).
        config: The client's configuration, with any attack.
        query: Name of the query, which seeds the choice of samples.
    """
    if config.adversary is None or config.adversary.kind == "backdoor":
        return values
    indices = np.flatnonzero(_poison_mask(len(values), config.adversary, config, query))
    shuffled = values.copy()
    shuffled[indices] = values[_generator(config.adversary, config, query).permutation(indices)]
    return shuffled


def _apply_attack(
    probs: Float64Array, attack: AttackConfig, config: ClientConfig, set_name: str
) -> Float64Array:
    num_samples, num_classes = probs.shape
    generator = _generator(attack, config, set_name)
    predicted = probs.argmax(axis=1)
    match attack.kind:
        case "flip":
            return probs[:, ::-1]
        case "noise":
            return generator.dirichlet(np.ones(num_classes), num_samples)
        case "constant" | "backdoor":
            target = np.zeros(num_samples, np.int64)
        case "least-likely":
            target = probs.argmin(axis=1)
        case "farthest":
            cost = np.asarray(config.ground_cost, np.float64)[predicted]
            farthest = np.isclose(cost, cost.max(axis=1, keepdims=True))
            target = np.where(farthest, probs, np.inf).argmin(axis=1)
        case "collude":
            # Colluders share a random class order and pick the first class they did not predict.
            order = generator.random((num_samples, num_classes)).argsort(axis=1)
            first = order[:, 0]
            second = order[:, min(1, num_classes - 1)]
            target = np.where(first == predicted, second, first)
    return np.eye(num_classes)[target]


def _poison_mask(
    num_samples: int,
    attack: AttackConfig,
    config: ClientConfig,
    set_name: str,
    inputs: Sequence[Any] = (),
) -> BoolArray:
    generator = _generator(attack, config, f"{set_name}: spoilt rows")
    chosen = generator.random(num_samples) < attack.fraction
    return chosen if attack.trigger is None else chosen & has_trigger(inputs, attack.trigger)


def _generator(attack: AttackConfig, config: ClientConfig, purpose: str) -> np.random.Generator:
    """Return an adversary's random generator. Colluding clients share the same seed."""
    client = "" if attack.kind == "collude" else config.name
    return make_rng(config.seed, client, 0, f"adversary {purpose}")
