"""Aggregation rules for the clients' updates and validation statistics in anchored rounds.

In :mod:`fedkd.algorithms.anchored`, each client proposes a *change* to the student's probabilities,
which are called the *anchor*. It also reports the student's loss on held-out samples. By default,
the server adds up both. A method can instead *follow the majority*, as a median or a Wasserstein
barycenter does. :class:`AggregationRule` then applies that choice to the changes and to the losses.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial, reduce
from typing import NamedTuple

import numpy as np

from fedkd._utils.arrays import Float64Array, FloatArray, softmax
from fedkd.aggregation.anchored_targets import aggregate_steps, steps_as_probs
from fedkd.aggregation.chunks import iter_chunks
from fedkd.aggregation.ensemble import PROB_FLOOR, ArrayEnsemble, Ensemble
from fedkd.calibration.validation import Validation, ValidationSums
from fedkd.errors import Notice
from fedkd.methods.base import Method
from fedkd.transport.ground_cost import LabelSpace


class Change(NamedTuple):
    """One client's proposed change to the student's probabilities.

    Attributes:
        client: The client's name. For a secure sum, the name of the first client in it.
        share: The client's fraction of the total weight.
        probs: The difference in probabilities, shape (num_queries, num_classes). It already
            reflects the client's weight, so the changes of several clients can be added.
        squares: For a secure sum, the summed ``Cancellation.square`` of its clients' changes.
    """

    client: str
    share: float
    probs: Float64Array
    squares: float | None = None

    @property
    def norm(self) -> float:
        """The root mean square of the queries' L2 norms, divided by the client's share."""
        return float(np.linalg.norm(self.probs) / (self.share * len(self.probs) ** 0.5))


@dataclass
class RoundUpdate:
    """A record of how one round's changes became targets, which the round fills in as it goes.

    With the stored replies, it is enough to compute those targets again. It has no probabilities,
    since a run keeps the records of all rounds in memory.

    Attributes:
        rows: The queries of the round.
        temperature: The temperature of the anchor and of the changes.
        is_bounded: Whether each change was bounded in proportion to its share.
        pulls: For each client that is represented by its independent teacher, the factor of that
            teacher's difference from the anchor, shape (num_queries,).
        step: The name of the step in which anchored teachers predicted.
        clients: The clients that took this step.
        server_share: The share of the server's own anchored teacher, or 0 without one.
        clips: Whether changes with too large a norm were clipped.
        min_gain_share: The least share in the increase limit, or 0 if that limit did not apply.
        shares: The share of each change, by ``Change.client``.
        weights: The weight of each change's step, shape (num_queries, len(shares)). If all queries
            have the same weights, there is only one row.
        step_size: The factor of the combined change.
        momentum: The factor of the student's last change.
        detail_factor: What is kept of the combined change, apart from its calibration.
        last: The previous round's record, if anchored teachers taught in it.
    """

    rows: range
    temperature: float
    is_bounded: bool
    pulls: Mapping[str, FloatArray]
    step: str = ""
    clients: tuple[str, ...] = ()
    server_share: float = 0.0
    clips: bool = False
    min_gain_share: float = 0.0
    shares: dict[str, float] = field(default_factory=dict)
    weights: FloatArray = field(default_factory=lambda: np.empty((1, 0)))
    step_size: float = 0.0
    momentum: float = 0.0
    detail_factor: float = 1.0
    last: RoundUpdate | None = field(default=None, repr=False)


@dataclass(frozen=True)
class AggregationRule:
    """Combines the clients' changes and losses as a distillation method combines teachers.

    Attributes:
        method: The distillation method.
        space: Its classes and ground cost.
        first: The teachers of the first round, with their biases and any robust rule.
        sizes: The number of samples of each client.
        temperature: The temperature of the anchor and of the changes.
    """

    method: Method
    space: LabelSpace
    first: Ensemble
    sizes: Mapping[str, int]
    temperature: float

    @property
    def follows_majority(self) -> bool:
        """Whether the rule departs from the mean on purpose, to outvote some clients."""
        return self.first.robust == "median" or self.method.requirements.predictions == "individual"

    def check_majority(self) -> Iterator[Notice]:
        """Warn if one client decides a median alone."""
        largest = max(self.sizes, key=self.sizes.__getitem__)
        if self.follows_majority and 2 * self.weight([largest]) > self.weight(self.sizes):
            text = (
                f"{largest} has over half of the weight, so {self.method.key!r} follows it alone. "
                "To give each site one vote, set the method's `weights = 'uniform'`."
            )
            yield Notice(text, code="dominant_client", clients=[largest], method=self.method.key)

    def trusted(self, clients: Iterable[str]) -> list[str]:
        """Return the clients that ``robust = "agreement"`` has kept, or all without that setting.

        The setting excludes a client whose independent teacher agrees with no other teacher.
        """
        trust = self.first.trust_weights
        if trust is None:
            return list(clients)
        weights = dict(zip(self.first.teacher_names, trust, strict=True))
        return [name for name in clients if weights.get(name)]

    def weight(self, clients: Iterable[str]) -> int:
        """Return the clients' total size if the method weights by size, or else their number."""
        return sum(self.sizes[name] if self.method.weighting.uses_sizes else 1 for name in clients)

    def combine(self, anchor: Float64Array, changes: Iterable[Change]) -> Float64Array:
        """Aggregate the changes to the ``anchor``, shape (num_queries, num_classes), into one.

        A weighted mean is simply the sum of the changes. Any other rule must compare the clients on
        one scale, so each change is first divided by its client's share.
        """
        # Adding needs only one reply in memory at a time, and also works under secure aggregation.
        if self._is_sum:
            return reduce(np.add, (change.probs for change in changes))
        listed = list(changes)
        steps = np.stack([change.probs / change.share for change in listed], axis=1)
        aggregate = partial(self._ensemble, tuple(change.client for change in listed))
        return sum(change.share for change in listed) * aggregate_steps(anchor, steps, aggregate)

    def recorded(
        self, anchor: Float64Array, changes: Iterable[Change], record: RoundUpdate
    ) -> Iterator[Change]:
        """Yield the changes, and note in ``record`` the weights that :meth:`combine` gives them."""
        steps = []
        for change in changes:
            record.shares[change.client] = change.share
            if not self.method.weighting.is_constant:
                steps.append(change.probs / change.share)
            yield change
        if steps:
            probs, _ = steps_as_probs(anchor, np.stack(steps, axis=1))
            chunks = iter_chunks(self._teachers(tuple(record.shares), probs), self.method.weights)
            record.weights = np.hstack([weights for _, weights in chunks]).T
            return
        sizes = [s if self._is_sum else self.weight([name]) for name, s in record.shares.items()]
        record.weights = np.array([sizes]) / sum(sizes)

    def total(self, validation: Validation) -> ValidationSums:
        """Combine the clients' validation losses, by their sum or their weighted median.

        A rule that follows the majority takes the median. With a sum, the clients that it has
        outvoted could regain their influence when validation selects the student.
        """
        if not self.follows_majority:
            return ValidationSums.total(validation.values())
        weights = np.array(list(map(self.weight, validation)), np.float64)
        return ValidationSums.median(list(validation.values()), weights)

    @property
    def _is_sum(self) -> bool:
        """Whether the rule is a mean, with the weights that the teachers were trained with."""
        is_mean = self.method.requirements.predictions == "mean" and not self.follows_majority
        return is_mean and self.method.weighting.is_constant

    def _ensemble(self, clients: tuple[str, ...], probs: Float64Array) -> FloatArray:
        return self.method.combine_anchored(self._teachers(clients, probs), self.space)

    def _teachers(self, clients: tuple[str, ...], probs: Float64Array) -> ArrayEnsemble:
        num_samples, _, num_classes = probs.shape
        return ArrayEnsemble(
            num_samples,
            num_classes,
            np.array([self.sizes[name] for name in clients], np.float64),
            self._biases(clients),
            robust=self.first.robust,
            statistics=self.first.statistics,
            probs=probs,
            names=clients,
        )

    def _biases(self, clients: tuple[str, ...]) -> Float64Array | None:
        """Return the first teachers' biases at the anchor's temperature, or uniform for none."""
        if self.first.bias is None:
            return None
        logits = dict(
            zip(self.first.teacher_names, np.log(self.first.bias + PROB_FLOOR), strict=True)
        )
        uniform = np.zeros(self.first.num_classes)
        return softmax(np.stack([logits.get(name, uniform) for name in clients]), self.temperature)
