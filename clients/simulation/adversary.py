"""A Byzantine client, which poisons its teacher's outputs and otherwise follows the protocol.

Outputs are poisoned before the privacy gate and before masking, so the replies remain valid and the
server accepts them. Test and random inputs are poisoned too, as an attacker cannot know their
purpose.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
from flwr.app import RecordDict

from fedkd._utils.arrays import Float32Array, GenericArray
from fedkd._utils.cache.keys import digest
from fedkd.calibration.validation import ValidationSums
from fedkd.federation.misbehavior import read_misbehavior
from fedkd.federation.protocol.encoding import probability_dtype
from fedkd.federation.protocol.fields import Fields
from fedkd.federation.protocol.messages import metrics_content
from fedkd.federation.protocol.release import Release
from fedkd.methods.subclass.query import FollowUpQuery

from ..anchoring import RoundState
from ..app import gated
from ..classification.anchored import AnchoredClient
from ..classification.client import ClassifierClient
from ..classification.secure_aggregation import release_masked
from ..client import Client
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

    def _follow_up_values(self, query: FollowUpQuery, inputs: Sequence[Any]) -> GenericArray:
        honest = super()._follow_up_values(query, inputs)
        name = f"{query.name}-{honest.dtype}"
        return self._cached_poisoned(name, lambda: self.attack.poison_follow_up(honest, query.name))

    def _cached_poisoned(self, name: str, compute: Callable[[], GenericArray]) -> GenericArray:
        """Cache an output apart from those of honest runs and other attacks on the same teacher."""
        return self._cached(f"{name}-{digest(self.attack)}", compute)


class AnchoredAdversary(AnchoredClient):
    """The same client in an anchored round."""

    def _validation_sums(self) -> ValidationSums:
        honest = super()._validation_sums()
        rounds = self.state.client.config.anchored
        assert rounds is not None
        progress = (self.state.index - 1) / max(rounds.count, 1)
        return Adversary(self.state.client).attack.poison_validation(honest, progress)

    def _probabilities(self) -> GenericArray:
        honest = np.asarray(super()._probabilities(), np.float64)
        attack = Adversary(self.state.client).attack
        return attack.poison_probabilities(honest, f"round {self.state.index}", self._queries)


def _receive_round_student(client: Client, fields: Fields) -> RecordDict:
    state = RoundState.from_request(client, fields)
    return metrics_content(AnchoredAdversary(state).receive_student(fields))


def _predict_anchored(client: Client, fields: Fields) -> Release:
    return AnchoredAdversary(RoundState.from_request(client, fields)).release_predictions(fields)


def _predict(client: Client, fields: Fields) -> Release:
    row_range = (int(fields["start"]), int(fields["stop"]))
    public_id = str(fields["transfer_id"])
    return Adversary(client).release_predictions(str(fields["set"]), row_range, public_id)


def _release_bias(client: Client, fields: Fields) -> Release:
    return Adversary(client).release_bias(str(fields["transfer_id"]))


def _follow_up(client: Client, fields: Fields) -> Release:
    row_range = (int(fields["start"]), int(fields["stop"]))
    return Adversary(client).release_follow_up(fields, row_range, str(fields["transfer_id"]))


def _predict_masked(client: Client, fields: Fields) -> Release:
    return release_masked(client, fields, Adversary, AnchoredAdversary)


# They replace the handlers of these message types in `clients.app`.
ADVERSARY_HANDLERS = {
    "query.predict": gated(_predict),
    "train.round_student": gated(_receive_round_student),
    "query.anchored": gated(_predict_anchored),
    "query.bias": gated(_release_bias),
    "query.follow_up": gated(_follow_up),
    "query.secagg_masked": gated(_predict_masked),
}
