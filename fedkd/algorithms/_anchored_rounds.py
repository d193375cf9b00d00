"""The server's side of :mod:`fedkd.algorithms.anchored`: what happens in each round."""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from itertools import chain

import numpy as np
from numpy.typing import NDArray

from fedkd.aggregation.anchored_targets import query_range
from fedkd.aggregation.chunks import read_teacher
from fedkd.algorithms import (
    Aggregate,
    BoundedRounds,
    Federation,
    Round,
    RoundsResult,
    RoundStudent,
    Total,
    softmax,
)
from fedkd.calibration.misfit import check_clipping, check_misfit
from fedkd.calibration.participants import Participants
from fedkd.calibration.selection import BlindSelector, FoldSelector, Selector, Standing
from fedkd.calibration.validation import Validation, ValidationSums
from fedkd.callbacks import UNANSWERED, RoundMetrics
from fedkd.data.server_config import SERVER
from fedkd.errors import Notice
from fedkd.generators.perturbation import COUNT_NOISE
from fedkd.methods.anchored_rule import AggregationRule, Change, RoundUpdate
from fedkd.methods.anchored_update import Updater

Float64Array = NDArray[np.float64]

VALIDATION = "validation"
TEACHING = "anchored_teacher"
_VALIDATORS_DRAW = -1  # It seeds the sample of validating clients, as a round seeds its teachers.


@dataclass(frozen=True)
class RoundState:
    """What one round hands to the next."""

    history: Sequence[Round] = ()
    standing: Standing = field(default_factory=Standing)
    norms: Mapping[str, float] = field(default_factory=dict)  # of each client's latest change
    updates: Mapping[int, RoundUpdate] = field(default_factory=dict)  # by their student's index

    @property
    def index(self) -> int:
        """The number of the next round and of its student."""
        return len(self.history)


def _keep_students(history: Sequence[Round], *indices: int) -> tuple[Round, ...]:
    """Let the runtime delete all other students, which it does once nothing refers to them."""
    return tuple(
        entry if index in indices else replace(entry, student=replace(entry.student))
        for index, entry in enumerate(history)
    )


@dataclass(frozen=True)
class Rounds:
    """The server's side of the rounds, each of which maps a :class:`RoundState` to the next."""

    settings: BoundedRounds
    federation: Federation
    first: Aggregate  # the teachers or the classifier that the rounds start from
    roster: Participants
    temperature: float
    step_size: float
    equal_share: float | None  # each teacher's weight, unless its size decides
    num_original: int | None  # the queries on which changes may cancel, if that is measured

    def begin(self) -> RoundState:
        """Distill and validate student 0."""
        for notice in self.rule.check_majority():
            self.federation.report(notice)
        teachers, view = next(iter(self.first.starts.items()))
        student = self.first.refit(0, view, None, None)
        return self._judge(RoundState(), Round(student, None, teachers))

    def learn_from_independent_teachers(self, state: RoundState) -> RoundState:
        """Distill and judge student 1."""
        targets = self.rule.first
        start = None
        # Any client can force a round of independent teachers. Bound that round too, or the client
        # could use it to escape the limit on its influence.
        if self.settings.is_bounded and self.selector.num_anchored:
            start = state.history[0].student
            rows = range(targets.num_samples)
            names = targets.teacher_names
            pulls = self.updater.pulls(self.updater.anchor(start.logits, rows), names, rows)
            update = self.updater.plan(rows, names, state.standing.stopping)
            targets = self.updater.targets(update, pulls, [start.logits])
            state = replace(state, updates={1: update})
        student = self.first.refit(1, targets, None, start)
        return self._judge(state, Round(student, None, "independent"))

    def take_round(self, state: RoundState) -> RoundState:
        """Ask for anchored teachers, clip and combine their changes, distill, and validate."""
        federation = self.federation
        updater = self.updater
        index = state.index
        student = state.history[-1].student
        names = sorted(self.rule.trusted(self.roster.sizes))
        asked = self.settings.sample_clients(federation, index, names)
        if federation.facts.skips_validation:  # Otherwise, the clients have the student already.
            federation.send("student", index, student)
        total = federation.sum(TEACHING, index, asked)

        rows = query_range(index, len(student.logits))
        anchor = updater.anchor(student.logits, rows)
        # Read the replies twice, first for their norms, to have only one in memory at a time.
        read = partial(self._changes, total, anchor, asked)
        pulls = partial(updater.pulls, anchor, self.roster.fixed_teachers, rows)
        norms = {change.client: change.norm for change in read()}
        if not norms:
            return self._end_unanswered(state)
        norms |= {pull.client: pull.norm for pull in pulls()}
        is_masked = len(total.parts) < len(total.clients)
        clipped, latest = ({}, state.norms) if is_masked else updater.clip(norms, state.norms)
        changes: Iterator[Change] = (
            change._replace(probs=clipped.get(change.client, 1.0) * change.probs)
            for change in chain(read(), pulls())
        )
        if site := federation.students.server_site:
            own = site.teach(index, student, rows, updater.server_share, self.temperature)
            changes = chain(changes, [updater.server_change(anchor, own)])

        update = updater.plan(rows, self.roster.fixed_teachers, state.standing.stopping, latest)
        if (last := state.updates.get(index - 1)) and last.step:
            update.last_detail_factor = last.detail_factor
        update.step = TEACHING
        update.clients = total.clients
        update.server_share = updater.server_share
        targets = updater.targets(update, changes, [e.student.logits for e in state.history])
        student = self.first.refit(index, targets, np.array(rows), student)
        state = replace(state, norms=latest, updates={**state.updates, index: update})
        entry = Round(student, None, "anchored", clipped=clipped)
        return self._judge(state, entry, share=len(asked) / len(names))

    def result(self, state: RoundState) -> RoundsResult:
        """Choose the final student, and the soft labels that it is calibrated to.

        The held-out losses give the weights of the best student's blend with student 0. Only a
        blend that needs both, or the teachers of clients that do not validate, take more training.
        """
        selector = self.selector
        best = state.standing.best
        history = _keep_students(state.history, best)
        kept = history[best]
        sums = state.standing.validations[best]
        unmasked = {group[0]: part for group, part in sums.items() if len(group) == 1}
        notices = (
            check_clipping(entry.clipped for entry in history),
            check_misfit(unmasked, kept.student.logits),
            selector.check_discarded(kept.scales),
        )
        for notice in filter(None, notices):
            self.federation.report(notice)
        silent = self.rule.trusted(set(self.roster.others) - set(selector.sizes))
        unheard = set(silent) & set(self.rule.first.teacher_names)
        result = partial(RoundsResult, history, best, updates=state.updates, unheard=unheard)
        if not kept.scales:
            return result(softmax(kept.student.logits).astype(np.float32), student=kept.student)
        blend = partial(selector.blend, sums, kept.student.logits, history[0].student.logits)
        if unheard:  # The validators may lack these clients' classes, so they cannot judge.
            mix = partial(self.updater.mix_in, num_rounds=selector.num_anchored)
            return result(mix(blend(kept.scales), unheard, selector.sizes))
        is_alone = best > 0 and not selector.needs_first(sums)
        probs = blend(selector.scales_alone(sums) if is_alone else kept.scales)
        # A blend with a constant student 0 only has another temperature and other intercepts.
        if is_alone or best == 0 or self._first_is_constant:
            return result(probs, student=kept.student)
        if not self.federation.facts.validates_blend:
            return result(probs)
        targets = self.rule.first.with_soft_labels(probs)
        student = self.first.refit(state.index, targets, None, kept.student, is_round=False)
        objection = selector.object_to(state.standing, self._validate(state, student))
        if not objection:
            return result(probs, student=student)
        index = best if kept.scales[0] >= kept.scales[1] else 0
        text = f"{objection}, so the student of round {index + self.offset} is delivered instead."
        self.federation.report(Notice(text, code="blend_discarded"))
        # Leave out the intercepts too, since they rely on the same queries.
        scale, _ = self.rule.total(state.standing.validations[index]).without_first().scales
        student = history[index].student
        return result(softmax(scale * student.logits).astype(np.float32), student=student)

    def _changes(
        self, total: Total, anchor: Float64Array, asked: Collection[str]
    ) -> Iterator[Change]:
        """Yield each anchored teacher's change or, under secure aggregation, one for their sum."""
        # Clients round their probabilities to send them. Round the anchor in the same way, or the
        # rounding error would count as a change, and add up over the clients.
        rounded = np.asarray(total.encode(anchor), np.float64)
        for part in total.parts:
            if part.arrays["probs"].any(axis=1).all():  # An honest teacher never abstains.
                difference = part.arrays["probs"] - len(part.clients) * rounded
                squares = part.arrays["summary"].item() if "summary" in part.arrays else None
                yield self.updater.change(anchor, difference, part.clients, asked, squares)

    def _judge(self, state: RoundState, entry: Round, share: float | None = None) -> RoundState:
        """Validate and judge a new student, which this ``share`` of the clients has taught."""
        selector = self.selector
        standing = selector.add(state.standing, self._validate(state, entry.student))
        loss, scales = selector.score(standing)
        standing = selector.judge(standing, share)
        self._report(state.index, standing, loss)
        entry = replace(entry, loss=loss, scales=scales)
        history = _keep_students([*state.history, entry], standing.best, state.index)
        return replace(state, history=history, standing=standing)

    def _validate(self, state: RoundState, student: RoundStudent) -> Validation:
        """Return the next student's sums, or none if too few clients validate it or student 0."""
        federation = self.federation
        if federation.facts.skips_validation or (state.index and not state.standing.first_sums):
            return {}
        federation.send("student", state.index + 1, student)
        total = federation.sum(VALIDATION, state.index + 1, self._validators)
        sums = {part.clients: ValidationSums(**part.arrays) for part in total.parts}
        site = federation.students.server_site
        if site and sums:
            first = state.history[0].student if state.history else student
            sums[SERVER,] = site.validate(state.index, student, first)
        return sums

    def _end_unanswered(self, state: RoundState) -> RoundState:
        notice = self.selector.interruption(state.standing.best)
        standing = replace(state.standing, is_over=True, note=UNANSWERED, notice=notice)
        self._report(state.index, standing, None)
        return replace(state, standing=standing)

    def _report(self, index: int, standing: Standing, loss: float | None) -> None:
        number = index + self.offset
        last = self.selector.last(standing) + self.offset
        is_kept = index == standing.best
        self.federation.report(RoundMetrics(number, last, loss, kept=is_kept, note=standing.note))
        if standing.notice:
            self.federation.report(standing.notice)

    @property
    def offset(self) -> int:
        """What to add to an index to display it: 1 if student 0 took a round of teachers."""
        return int("none" not in self.first.starts)

    @cached_property
    def rule(self) -> AggregationRule:
        """The method's rule. Its ``first`` is the independent teachers, or else the classifier."""
        first = self.first
        *_, view = first.starts.values()
        sizes = {name: max(m.num_samples, 1) for name, m in self.federation.members.items()}
        sizes |= self._server
        return AggregationRule(first.method, first.space, view, sizes, self.temperature)

    @cached_property
    def updater(self) -> Updater:
        """The arithmetic from the teachers to the targets."""
        return Updater(
            self.rule,
            clients=self.federation.members,
            teaching=self.roster.sizes,
            server=self._server,
            step_size=self.step_size,
            is_bounded=self.settings.is_bounded,
            equal_share=self.equal_share,
            num_original=self.num_original,
        )

    @cached_property
    def selector(self) -> Selector:
        """The rule that keeps a student and ends the rounds."""
        facts = self.federation.facts
        kind: Callable[..., Selector] = Selector
        if facts.skips_validation:
            kind = BlindSelector
        elif facts.num_folds:
            kind = partial(FoldSelector, selection=self.first.selection, num_folds=facts.num_folds)
        num_trusted = len(self.rule.trusted(self.roster.validators))
        # Independent teachers use up one of the rounds.
        num_anchored = self.settings.rounds - ("independent" in self.first.starts)
        return kind(
            total=self.rule.total,
            follows_majority=self.rule.follows_majority,
            is_bounded=self.settings.is_bounded,
            sizes=self.roster.validators | self._server,
            has_server=bool(self._server),
            unsampled_share=1 - len(self._validators) / max(num_trusted, 1),
            count_variance=COUNT_NOISE**2 * (len(self._validators) + len(self._server)),
            num_starts=len(self.first.starts),
            num_anchored=num_anchored if self.roster.sizes else 0,
            max_rounds=self.settings.rounds,
            offset=self.offset,
        )

    @cached_property
    def _validators(self) -> list[str]:
        """As many clients as teach in a round, or more if these would hold out too few samples."""
        names = self.rule.trusted(self.roster.validators)
        draw = partial(self.settings.sample_clients, self.federation, _VALIDATORS_DRAW)
        for count in range(self.settings.num_sampled(len(self.federation.clients)), len(names)):
            sampled = draw(sorted(names), count=count)
            if self.roster.hold_out_enough(sampled):
                return sampled
        return names

    @property
    def _server(self) -> dict[str, int]:
        """The number of the server's labeled samples by its name, or nothing if it has none."""
        site = self.federation.students.server_site
        return {SERVER: site.num_samples} if site else {}

    @property
    def _first_is_constant(self) -> bool:
        """Whether student 0 was taught the same for all queries, as it is without statistics."""
        view = self.first.starts.get("none")
        if view is None:
            return False
        return not np.ptp(read_teacher(view, 0, slice(0, view.num_samples)), axis=0).any()
