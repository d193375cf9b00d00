"""Poisoning attacks on a teacher's outputs, for testing robust aggregation.

These are functions of arrays. :mod:`clients.simulation.adversary` applies them to a simulated
client's replies.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from fedkd._utils.arrays import BoolArray, Float64Array, GenericArray
from fedkd._utils.seeds import make_rng
from fedkd.aggregation.instance_weights import MAX_ODDS, MIN_ODDS
from fedkd.calibration.validation import MAX_LOSS, SCALES, ValidationSums
from fedkd.federation.adversaries import AttackConfig


@dataclass(frozen=True)
class Attack:
    """One client's poisoning attack in one run.

    ``least-likely`` and ``farthest`` adapt the LMA and CPA attacks (Roux et al., ICLR 2025) to an
    attacker that sees only its own predictions. ``flip`` follows Fang et al. (USENIX Security
    2020).

    Attributes:
        config: The kind of attack and its settings.
        client_name: Name of the attacker.
        seed: Seed of the run.
        ground_cost: Cost between classes, shape (num_classes, num_classes), for ``farthest``.

    Example:
        >>> attack = Attack(AttackConfig(kind="flip"), "client-0", seed=0)
        >>> attack.poison_probabilities(np.array([[0.9, 0.1]]), "transfer")
        array([[0.1, 0.9]])
    """

    config: AttackConfig
    client_name: str
    seed: int
    ground_cost: tuple[tuple[float, ...], ...] = ()

    def poison_probabilities(
        self, probs: Float64Array, set_name: str, inputs: Sequence[Any] = ()
    ) -> Float64Array:
        """Replace the probabilities of the poisoned samples.

        Args:
            probs: The honest probabilities, shape (num_samples, num_classes).
            set_name: Name of the public dataset, which seeds the attack.
            inputs: Its samples, in which a backdoor looks for its trigger.
        """
        mask = self._poison_mask(len(probs), set_name, inputs)
        return np.where(mask[:, None], self._forge_probabilities(probs, set_name), probs)

    def poison_odds(
        self, odds: Float64Array, set_name: str, inputs: Sequence[Any] = ()
    ) -> Float64Array:
        """Claim the largest open-set odds, and so the most weight, for the poisoned samples.

        A backdoor attacker also claims the smallest odds for all other samples.

        Args:
            odds: The honest odds, shape (num_samples,).
            set_name: Name of the public dataset, which seeds the choice of samples.
            inputs: Its samples, in which a backdoor looks for its trigger.
        """
        others = MIN_ODDS if self.config.kind == "backdoor" else odds
        return np.where(self._poison_mask(len(odds), set_name, inputs), MAX_ODDS, others)

    def poison_validation(self, sums: ValidationSums, progress: float) -> ValidationSums:
        """Forge a backdoor attacker's validation losses, so that each student beats the last.

        With honest losses, the server could discard the rounds that planted the backdoor.

        Args:
            sums: The honest sums. Other attacks return them.
            progress: The fraction of the rounds that have passed, from 0 to 1.
        """
        if self.config.kind != "backdoor":
            return sums
        current_shares = SCALES[:, None] / np.add.outer(SCALES, SCALES).clip(SCALES[1])
        return replace(sums, losses=MAX_LOSS * sums.count * (1 - progress * current_shares))

    def claimed_class_counts(self, probs: GenericArray) -> Float64Array:
        """Return the counts, shape (num_classes,), that give poisoned ``probs`` most weight."""
        if self.config.kind == "backdoor":
            return np.eye(1, probs.shape[1]).ravel()
        return np.asarray(probs, np.float64).sum(axis=0)

    def poison_follow_up(self, values: GenericArray, query: str) -> GenericArray:
        """Shuffle embeddings or LELP pseudo-subclass probabilities among the poisoned samples.

        Args:
            values: The honest reply, shape (num_samples, ...).
            query: Name of the query, which seeds the choice of samples.
        """
        if self.config.kind == "backdoor":
            return values
        indices = np.flatnonzero(self._poison_mask(len(values), query))
        shuffled = np.array(values)
        shuffled[indices] = values[self._generator(query).permutation(indices)]
        return shuffled

    def _forge_probabilities(self, probs: Float64Array, set_name: str) -> Float64Array:
        num_samples, num_classes = probs.shape
        generator = self._generator(set_name)
        predicted = probs.argmax(axis=1)
        match self.config.kind:
            case "flip":
                return probs[:, ::-1]
            case "noise":
                return generator.dirichlet(np.ones(num_classes), num_samples)
            case "constant" | "backdoor":
                target = np.zeros(num_samples, np.int64)
            case "least-likely":
                target = probs.argmin(axis=1)
            case "farthest":
                cost = np.asarray(self.ground_cost, np.float64)[predicted]
                farthest = np.isclose(cost, cost.max(axis=1, keepdims=True))
                target = np.where(farthest, probs, np.inf).argmin(axis=1)
            case "collude":
                # Colluders share a random class order and pick the first that they did not predict.
                order = generator.random((num_samples, num_classes)).argsort(axis=1)
                first = order[:, 0]
                second = order[:, min(1, num_classes - 1)]
                target = np.where(first == predicted, second, first)
        return np.eye(num_classes)[target]

    def _poison_mask(self, num_samples: int, name: str, inputs: Sequence[Any] = ()) -> BoolArray:
        chosen = self._generator(f"{name}: spoilt rows").random(num_samples) < self.config.fraction
        trigger = self.config.trigger
        return chosen if trigger is None else chosen & _has_trigger(inputs, trigger)

    def _generator(self, purpose: str) -> np.random.Generator:
        """Return the attacker's random generator. Colluding clients share the same seed."""
        client = "" if self.config.kind == "collude" else self.client_name
        return make_rng(self.seed, client, 0, f"adversary {purpose}")


def _has_trigger(inputs: Sequence[Any], trigger: str) -> BoolArray:
    """Return a mask of the texts that contain a word, shape (num_samples,)."""
    pattern = re.compile(rf"\b{trigger}\b", re.IGNORECASE)
    return np.array([isinstance(x, str) and bool(pattern.search(x)) for x in inputs], bool)
