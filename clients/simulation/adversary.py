"""A Byzantine client, which poisons its teacher's outputs and otherwise follows the protocol.

Outputs are poisoned before the privacy gate and before masking, so the replies remain valid and the
server accepts them. Test and random inputs are poisoned too, as an attacker cannot know their
purpose.
"""

from collections.abc import Callable, Sequence
from dataclasses import asdict
from functools import partial
from typing import Any

import numpy as np

from fedkd._utils.arrays import Float32Array, Float64Array, GenericArray
from fedkd.cache.keys import digest
from fedkd.calibration.validation import ValidationSums
from fedkd.federation.misbehavior import read_misbehavior
from fedkd.federation.protocol.encoding import probability_dtype
from fedkd.federation.protocol.input_encoding import flatten_arrays, unpack_arrays
from fedkd.federation.releases.steps import Predictions, Sums

from ..app import gated
from ..site import LocalSite
from ..step_runner import serve_step
from ..teachers.classifier_client import ClassifierClient
from .attacks import Attack


class Adversary(ClassifierClient):
    """A classification client that carries out the attack stored in its directory."""

    @property
    def attack(self) -> Attack:
        """The attack, with this client's name and seed."""
        misbehavior = read_misbehavior(self.client.folder)
        assert misbehavior is not None and misbehavior.attack is not None
        config = self.client.config
        return Attack(misbehavior.attack, config.name, config.seed, misbehavior.ground_cost)

    def _probabilities(self, name: str, inputs: Sequence[Any]) -> GenericArray:
        dtype = probability_dtype(self.client.config.encoding)

        def compute() -> GenericArray:
            # Poison before rounding, which would tie the least likely classes at zero.
            probs = self.attack.poison_probabilities(self.predict(inputs), name, inputs)
            return probs.astype(dtype)

        return self._cached_poisoned(f"{name}-{dtype}", compute)

    def _log_odds(self, name: str, inputs: Sequence[Any]) -> GenericArray:
        honest = super()._log_odds(name, inputs)

        def compute() -> GenericArray:
            odds = np.exp(np.asarray(honest, np.float64))
            return np.log(self.attack.poison_odds(odds, name, inputs)).astype(honest.dtype)

        return self._cached_poisoned(f"odds-{name}", compute)

    def _class_prior(self, probs: GenericArray) -> Float32Array:
        claimed = self.attack.claimed_class_counts(probs)
        return np.asarray(claimed / claimed.sum(), np.float32)

    def outputs(self, key: str, compute: Callable[[Any], Float64Array]) -> GenericArray:
        """Poison the teacher's embeddings or subclass probabilities."""
        honest = super().outputs(key, compute)
        name = f"{key}-{honest.dtype}"
        return self._cached_poisoned(name, lambda: self.attack.poison_follow_up(honest, key))

    def _cached_poisoned(self, name: str, compute: Callable[[], GenericArray]) -> GenericArray:
        """Cache an output apart from those of honest runs and other attacks on the same teacher."""
        return self._cached(f"{name}-{digest(self.attack)}", compute)


class AdversarySite(LocalSite):
    """The attacker in steps that read its private samples, such as those of anchored rounds."""

    def values(self) -> Float64Array:
        """Poison any predictions and validation sums, shape (num_values,)."""
        honest = super().values()
        step = self.step
        attack = Adversary(self.client).attack
        if isinstance(step.release, Predictions):
            probs = honest.astype(np.float32).astype(np.float64).reshape(step.num_queries, -1)
            return attack.poison_probabilities(probs, f"round {step.round}", self.queries).ravel()
        shapes = ValidationSums.shapes(self.facts.num_classes)
        if not isinstance(step.release, Sums) or step.release.shapes != shapes:
            return honest
        rounds = list(self.client.schedule.by_name[step.name])
        progress = rounds.index(step.round) / max(len(rounds) - 1, 1)
        sums = ValidationSums(**unpack_arrays(honest.tobytes(), shapes))
        return flatten_arrays(asdict(attack.poison_validation(sums, progress)), shapes)


# For an attacker, `SimulatedClientApp` calls this in place of the handler `clients.app.step`.
poisoned_step = gated(partial(serve_step, site_type=AdversarySite, teacher_type=Adversary))
