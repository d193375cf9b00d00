"""What an adversary answers in place of its teacher: attacks on the student, to test defences with.

The client spoils its answers before its own gate, so mechanism, ledger, fingerprints and row ranges
stay valid and the server accepts them. Answers to the test set and to meaningless inputs are spoilt
alike, as the client cannot know what they are for.
"""

from __future__ import annotations

import numpy as np

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd._utils.seeds import make_rng
from fedkd.protocol.client_config import ClientConfig
from fedkd.scenario.adversaries import AttackConfig


def poison_probabilities(probs: Float64Array, config: ClientConfig, set_name: str) -> Float64Array:
    """Return what a client answers on a public set, (rows, labels); honest clients change nothing.

    ``least-likely`` and ``farthest`` are the attacks LMA and CPA of Roux, Zimmer and Pokutta (ICLR
    2025), as a client can make them that sees no answer but its own; ``flip`` is that of Fang et al.
    (USENIX Security 2020).

    Args:
        probs: the teacher's probabilities.
        config: names the client, the run's seed and the attack.
        set_name: of the public set; other sets get other draws.
    """
    attack = config.adversary
    if attack is None:
        return probs
    spoilt = _attack_answers(probs, attack, config, set_name)
    return np.where(_spoilt_rows(len(probs), attack, config, set_name)[:, None], spoilt, probs)


def poison_follow_up(values: Float64Array, config: ClientConfig, question: str) -> Float64Array:
    """Return an adversary's answers to a follow-up question, (rows, ...).

    The rows that it spoils get each other's answers, which are valid and say nothing of their row.
    """
    if config.adversary is None:
        return values
    rows = np.flatnonzero(_spoilt_rows(len(values), config.adversary, config, question))
    exchanged = values.copy()
    exchanged[rows] = values[_generator(config.adversary, config, question).permutation(rows)]
    return exchanged


def _attack_answers(
    probs: Float64Array, attack: AttackConfig, config: ClientConfig, set_name: str
) -> Float64Array:
    rows, labels = probs.shape
    generator, favourite = _generator(attack, config, set_name), probs.argmax(axis=1)
    match attack.kind:
        case "flip":
            return probs[:, ::-1]
        case "noise":
            return generator.dirichlet(np.ones(labels), rows)
        case "constant":
            target = np.zeros(rows, np.int64)
        case "least-likely":
            target = probs.argmin(axis=1)
        case "farthest":
            cost = np.asarray(config.ground_cost, np.float64)[favourite]
            farthest = np.isclose(cost, cost.max(axis=1, keepdims=True))
            target = np.where(farthest, probs, np.inf).argmin(axis=1)
        case "collude":
            target = _agreed_labels(favourite, labels, generator)
    return np.eye(labels)[target]


def _agreed_labels(
    favourite: Int64Array, num_classes: int, generator: np.random.Generator
) -> Int64Array:
    """Return the first label of each row's common order that the client does not itself favour."""
    order = generator.random((len(favourite), num_classes)).argsort(axis=1)
    return np.where(order[:, 0] == favourite, order[:, min(1, num_classes - 1)], order[:, 0])


def _spoilt_rows(
    num_samples: int, attack: AttackConfig, config: ClientConfig, set_name: str
) -> np.ndarray:
    return (
        _generator(attack, config, f"{set_name}: spoilt rows").random(num_samples) < attack.fraction
    )


def _generator(attack: AttackConfig, config: ClientConfig, purpose: str) -> np.random.Generator:
    """Return the source of an adversary's draws, which those that collude have in common."""
    client = "" if attack.kind == "collude" else config.name
    return make_rng(config.seed, client, 0, f"adversary {purpose}")
