"""The server's update in anchored rounds: from the teachers' probabilities to the next targets.

Each teacher gives a *change* to the *anchor*, which is the student's softened probabilities. The
changes are bounded and clipped, combined by the method's rule, and added to the anchor.
``docs/methods/anchored.md`` has the equations. All arrays are (num_queries, num_classes).
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property

import numpy as np

from fedkd._utils.arrays import Float32Array, Float64Array, FloatArray, softmax
from fedkd.aggregation.anchored_targets import (
    MIN_CLIENTS_TO_CLIP,
    GainLimit,
    anchored_targets,
    bound_change,
    clip_to_median,
    clipping_norm,
    remaining_slope,
)
from fedkd.aggregation.cancellation import Cancellation, measured_queries
from fedkd.aggregation.chunks import iter_chunks, read_teacher
from fedkd.aggregation.ensemble import Ensemble
from fedkd.calibration.stopping import MOMENTUM, EarlyStopping
from fedkd.data.server_config import SERVER
from fedkd.methods.anchored_rule import AggregationRule, Change, RoundUpdate

PULL_WEIGHT = 2.0  # At the default step size, an independent teacher then has its usual weight.
_TINY = 1e-300


@dataclass(frozen=True)
class Updater:
    """Turns the teachers of a round into the student's next targets.

    Attributes:
        rule: Combines the changes, and has the first teachers and the temperature.
        clients: The names of all clients.
        teaching: Those of them that train anchored teachers.
        server: The number of the server's labeled samples by its name, or nothing without any.
        step_size: The factor of the combined change, until a round has raised the loss.
        is_bounded: Whether each change is bounded in proportion to its share.
        equal_share: Each teacher's weight, or None if that is its client's share of the samples.
        num_original: If the changes' agreement stands in for validation, the number of queries that
            are not augmented. Otherwise None.
        is_convex: Whether the student is linear. The changes then also stand in for validation in
            setting the step size and the momentum.
    """

    rule: AggregationRule
    clients: Collection[str]
    teaching: Collection[str]
    server: Mapping[str, int]
    step_size: float
    is_bounded: bool
    equal_share: float | None
    num_original: int | None = None
    is_convex: bool = False

    @cached_property
    def server_share(self) -> float:
        """The server's fraction of the teachers' weight. Sampled clients stand for all of them."""
        teachers = [*self.rule.trusted(self.teaching), *self.server]
        if self.equal_share:
            return len(self.server) / len(teachers)
        # The rule's method cannot tell: under masks, it is uniform because the clients weight.
        return sum(self.server.values()) / sum(self.rule.sizes[name] for name in teachers)

    def anchor(self, logits: Float64Array, rows: range) -> Float64Array:
        """Return the student's softened probabilities on ``rows``, from which changes count."""
        return softmax(logits[rows], self.rule.temperature)

    def change(
        self,
        anchor: Float64Array,
        difference: Float64Array,
        clients: Sequence[str],
        asked: Collection[str],
        squares: float | None = None,
    ) -> Change:
        """Return the change of one anchored teacher or, under secure aggregation, of their sum.

        Args:
            anchor: The student's probabilities.
            difference: The teachers' summed differences from them.
            clients: The clients in that sum.
            asked: All clients that were asked to teach in this round.
            squares: The sum of the clients' ``Cancellation.square``, if masks hide each one's.
        """
        share = self.rule.weight(clients) / self.rule.weight(asked)
        if self.equal_share:
            share = len(clients) * self.equal_share
        # The clients' shares add up to 1, since they do not know the size of any server data.
        rest = 1 - self.server_share
        squares = squares and rest**2 * squares
        return self._bounded(anchor, Change(clients[0], rest * share, rest * difference, squares))

    def server_change(self, anchor: Float64Array, probs: Float64Array) -> Change:
        """Return the change of the server's own anchored teacher.

        The server trusts itself, so this is not clipped. It is bounded with the clients' changes,
        since it would otherwise outweigh them.
        """
        return self._bounded(anchor, Change(SERVER, self.server_share, probs - anchor))

    def pulls(
        self, anchor: Float64Array, clients: Collection[str], rows: range
    ) -> Iterator[Change]:
        """Yield changes that pull the student toward these clients' independent teachers.

        A client that cannot train anchored teachers predicts only once. Its predictions must count
        again in each round, or the student would gradually unlearn them.
        """
        for change in self._toward(clients, anchor, rows, self.rule.temperature):
            yield self._bounded(anchor, change._replace(probs=PULL_WEIGHT * change.probs))

    def clip(
        self, norms: Mapping[str, float], earlier: Mapping[str, float]
    ) -> tuple[dict[str, float], Mapping[str, float]]:
        """Find the clients whose change has too large a norm in this round.

        Clients that were not sampled or did not reply count with their ``earlier`` norms.
        Otherwise, a dishonest client could be the median of a round with few replies.

        Returns:
            A factor below 1 for each such client, and all clients' latest norms. Both are empty if
            the clients are too few to compare.
        """
        if len(self.rule.trusted(self.clients)) < MIN_CLIENTS_TO_CLIP:
            return {}, {}
        latest = {**earlier, **norms}
        limit = clipping_norm(latest.values())
        return {client: limit / norm for client, norm in norms.items() if norm > limit}, latest

    def plan(
        self,
        rows: range,
        pulled: Collection[str],
        stopping: EarlyStopping,
        compared: Collection[str] = (),
    ) -> RoundUpdate:
        """Start the record of a round's update, which :meth:`targets` follows and completes.

        Args:
            rows: The queries of the round.
            pulled: The clients whose independent teachers pull on the student.
            stopping: Sets the step's factor and momentum.
            compared: The clients whose norms :meth:`clip` has compared.
        """
        trusted = set(self.rule.trusted(pulled))
        pulls = {
            name: PULL_WEIGHT * self._weights[index, rows]
            for index, name in enumerate(self.rule.first.teacher_names)
            if name in trusted
        }
        # The limit on gains needs the same replies as clipping does. A rule that follows the
        # majority needs none: with one, an outvoted client could still veto the others' gains.
        limits_gains = compared and not self.rule.follows_majority
        return RoundUpdate(
            rows,
            self.rule.temperature,
            self.is_bounded,
            pulls,
            clips=bool(compared),
            min_gain_share=1 / len(compared) if limits_gains else 0.0,
            step_size=self.step_size * stopping.step_factor,
            momentum=stopping.momentum,
        )

    def targets(
        self, update: RoundUpdate, changes: Iterable[Change], students: Sequence[Float64Array]
    ) -> Ensemble:
        """Return the student's soft labels, moved along the changes on the round's queries.

        The changes apply at the rounds' temperature. The result is converted back to temperature 1.

        Args:
            update: The result of :meth:`plan`.
            changes: The clipped changes. That includes the pulls toward independent teachers, or a
                client could escape the limit on gains by declining the rounds.
            students: The logits of all students so far, on all queries.
        """
        rows = update.rows
        logits = students[-1].copy()
        anchor = self.anchor(logits, rows)
        measured = measured_queries(rows, self.num_original or 0)
        cancellation = Cancellation(anchor[measured])

        def measure(change: Change) -> Change:
            # Pulls oppose the others in every round, so they say nothing about noise.
            if self.num_original is not None and change.client not in update.pulls:
                cancellation.add(change.probs[measured], change.squares)
            return change

        changes = self.rule.recorded(anchor, map(measure, changes), update)
        change = self._combine(anchor, changes, update.min_gain_share)
        last = update.last
        update.detail_factor = cancellation.following(last.detail_factor if last else None)
        if update.detail_factor < 1:
            change = change - (1 - update.detail_factor) * Cancellation(anchor).detail(change)
        if last and self.is_convex and self.num_original is not None:
            last_step = (students[-1][rows] - students[-2][rows]) / update.temperature
            slope = remaining_slope(anchor, last.step_size * change, last_step)
            # By the secant, the best point lies slope / (1 − slope) such steps further on.
            update.step_size = last.step_size / (1 - min(slope, 0))
            ahead = max(slope, 0) / max(1 - slope, _TINY)
            update.momentum = update.detail_factor * min(ahead, MOMENTUM)
        targets = anchored_targets(anchor, change, update.step_size)
        logits[rows] = update.temperature * np.log(targets.clip(_TINY))
        if update.momentum:
            last_change = students[-1][rows] - students[-2][rows]
            if not update.min_gain_share:
                last_change = clip_to_median(last_change)
            logits[rows] += update.momentum * last_change
        return self.rule.first.with_soft_labels(softmax(logits).astype(np.float32))

    def mix_in(
        self,
        blended: Float32Array,
        unheard: Collection[str],
        validators: Collection[str],
        num_rounds: int,
    ) -> Float32Array:
        """Mix the teachers of the clients that do not validate into the final soft labels.

        Args:
            blended: The soft labels that validation has fitted to the validating parties, which may
                lack some of the other clients' classes. They count as those parties' teacher.
            unheard: The other clients that have an independent teacher.
            validators: The validating parties.
            num_rounds: The largest number of anchored rounds. Under a bound, this one change may be
                as large as if the client had taught in all of them.
        """
        probs = blended.astype(np.float64)
        num_steps = self.step_size * max(num_rounds, 1)
        toward = self._toward(unheard, probs, range(len(probs)), 1.0)
        changes = [self._bounded(probs, change, num_steps) for change in toward]
        unchanged = np.zeros_like(probs)
        changes += [Change(n, self._share(n), unchanged) for n in self.rule.trusted(validators)]
        mixed = (probs + self.rule.combine(probs, changes)).clip(min=0)
        return np.asarray(mixed / mixed.sum(axis=1, keepdims=True), np.float32)

    def _combine(
        self, anchor: Float64Array, changes: Iterable[Change], min_gain_share: float
    ) -> Float64Array:
        """Combine a round's changes by the method's rule, and limit each client's gains in it."""
        if not min_gain_share:
            return self.rule.combine(anchor, changes)
        limit = GainLimit(anchor)

        def record(change: Change) -> Change:
            # A small client counts as a mean one, or it could not teach a class that only it has.
            share = max(change.share, min_gain_share)
            limit.add(change.probs, share, is_trusted=change.client in self.server)
            return change

        return limit.apply(self.rule.combine(anchor, map(record, changes)))

    def _toward(
        self, clients: Collection[str], probs: Float64Array, rows: range, temperature: float
    ) -> Iterator[Change]:
        """Yield the difference between each client's independent teacher and ``probs``.

        The teacher is first softened to ``temperature``. Each query's difference is multiplied by
        the teacher's weight on that query.
        """
        trusted = set(self.rule.trusted(clients))
        for index, name in enumerate(self.rule.first.teacher_names):
            if name in trusted:
                own = read_teacher(self.rule.first, index, slice(rows.start, rows.stop))
                own **= 1 / temperature
                own /= own.sum(axis=1, keepdims=True)
                change = self._weights[index, rows, None] * (own - probs)
                yield Change(name, self._share(name), change)

    def _bounded(self, anchor: Float64Array, change: Change, num_steps: float = 1) -> Change:
        """Limit a change to what its share may do in so many steps, if the rounds are bounded.

        Changes from independent teachers pass through here too. Otherwise, a client could escape
        the bound by declining the anchored rounds.
        """
        if not self.is_bounded:
            return change
        return change._replace(probs=bound_change(anchor, change.probs, num_steps * change.share))

    def _share(self, client: str) -> float:
        return self.rule.weight([client]) / self.rule.weight(self.rule.sizes)

    @cached_property
    def _weights(self) -> FloatArray:
        """The weights of the independent teachers, shape (num_teachers, num_queries)."""
        chunks = iter_chunks(self.rule.first, "uniform" if self.equal_share else "size")
        return np.hstack([weights for _, weights in chunks])
