"""Select the best student of anchored rounds, and its blend with student 0, from validation sums.

A :class:`Standing` holds what validation has shown so far. For each new student, a
:class:`Selector` maps it to the next: :meth:`~Selector.add` takes the clients' sums, and
:meth:`~Selector.judge` decides whether the student is kept and whether the rounds go on.

Normally, :class:`~fedkd.calibration.stopping.EarlyStopping` ends the rounds. A few held-out samples
need clear evidence to do so. There are three exceptions:

- With ``bounded``, which limits each client's influence, all rounds run. Otherwise, one client
  could stop them by reporting a high loss. A rule that follows the majority, such as the median,
  outvotes that client, and so may still stop early.
- After cross-validation, clients hold nothing out, and the folds have selected the last round.
- If a job allows only probabilities, there is no validation, so every round is taken and kept.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

import numpy as np

from fedkd._utils.arrays import Float32Array, Float64Array, softmax
from fedkd.calibration.stopping import EarlyStopping, benefit_of_doubt
from fedkd.calibration.validation import VALIDATION_FRACTION, Validation, ValidationSums, blend
from fedkd.callbacks import UNANSWERED
from fedkd.errors import Notice

MIN_BLEND_WEIGHT = 0.1  # With less of the final blend, a student counts as discarded.
# Log Bayes factors, in nats over all samples (Kass and Raftery, 1995)
POSITIVE_EVIDENCE = 1.0
STRONG_EVIDENCE = 3.0
LARGE_GAIN = 0.05  # If the last round lowers the blend loss by this fraction, more may pay.
MIN_LARGE_GAIN = 0.02  # in nats per sample, so that a nearly perfect student gets no such advice


@dataclass(frozen=True)
class Selection:
    """The hyperparameters that validation selected in the folds, for a refit on all samples.

    The defaults apply if no fold could validate: one round, and the prior mean of the scales.

    Attributes:
        best: Index of the student to keep.
        scales: The weights of its logits and of student 0's.
        loss: The mean blend loss of the students that the folds kept, in nats.
        gains: By how much each round up to the kept one lowered the folds' loss, on average.
    """

    best: int = 1
    scales: Sequence[float] = (0.5, 0.5)
    loss: float | None = None
    gains: Sequence[float] = ()


@dataclass(frozen=True)
class Standing:
    """What validation has shown so far.

    Attributes:
        validations: The sums of each student. They are empty if too few clients replied.
        first_sums: Student 0's sums as reported. Bounded rounds clip all losses around these.
        best: The index of the student to keep.
        stopping: Sets the next round's step and momentum.
        is_over: Whether no round can or should follow.
        note: The verdict on the latest student, for the progress log.
        notice: Any warning that goes with this verdict.
    """

    validations: tuple[Validation, ...] = ()
    first_sums: Validation = field(default_factory=dict)
    best: int = 0
    stopping: EarlyStopping = field(default_factory=EarlyStopping)
    is_over: bool = False
    note: str = ""
    notice: Notice | None = None

    @property
    def latest(self) -> int:
        """The index of the latest student."""
        return len(self.validations) - 1


class LossChange(NamedTuple):
    """The blend loss of an earlier student, and a later one's gain on it, in nats per sample."""

    before: float
    gain: float
    error: float  # The gain's standard error due to client sampling. It is 0 if all validate.


@dataclass(frozen=True, kw_only=True)
class Selector:
    """Keeps the student with the lowest loss on the clients' held-out samples.

    Attributes:
        total: Combines the parties' sums, as the method's rule does.
        follows_majority: Whether that rule outvotes single clients, as a median does.
        is_bounded: Whether to limit each client's influence on the losses.
        sizes: The number of samples of each party that may validate.
        has_server: Whether the server is one of them.
        unsampled_share: The fraction of the clients that are not asked to validate. This finite
            population correction scales the variance of the others' sums.
        count_variance: The variance of the noise in the summed class sizes.
        num_starts: The number of students before the first anchored round.
        num_anchored: The largest number of anchored rounds.
        max_rounds: The setting from which that number follows.
        offset: What to add to an index to display it: 1 if student 0 took a round of teachers.
    """

    total: Callable[[Validation], ValidationSums]
    follows_majority: bool
    is_bounded: bool
    sizes: Mapping[str, int]
    has_server: bool
    unsampled_share: float
    count_variance: float
    num_starts: int
    num_anchored: int
    max_rounds: int
    offset: int

    @property
    def takes_every_round(self) -> bool:
        """Whether validation only blends and calibrates, and cannot stop or discard a round.

        One client's bounded loss can still outweigh all that the others gain in a round. A rule
        that follows the majority outvotes that client instead, and so may stop.
        """
        return self.is_bounded and not self.follows_majority

    def last(self, standing: Standing) -> int:
        """Return the index of the last possible student.

        If no client has validated student 0, later students cannot be compared with it, so there
        are no anchored rounds.
        """
        return self.num_starts - 1 + (self.num_anchored if standing.first_sums else 0)

    def add(self, standing: Standing, sums: Validation) -> Standing:
        """Append the next student's sums, with each client's influence limited if asked to."""
        first_sums = standing.first_sums if standing.validations else sums
        if self.is_bounded:
            sums = {
                group: part.bounded(first_sums[group], sum(self.sizes[name] for name in group))
                for group, part in sums.items()
                if group in first_sums
            }
        if self.follows_majority:
            earlier = {group: part for past in standing.validations for group, part in past.items()}
            sums = {
                group: part.consistent_with(earlier.get(group, part))
                for group, part in sums.items()
            }
        return Standing((*standing.validations, sums), first_sums, standing.best, standing.stopping)

    def score(self, standing: Standing) -> tuple[float | None, Sequence[float] | None]:
        """Return the latest student's blend loss, and the weights of its blend with student 0."""
        if not standing.validations[-1]:
            return None, None
        total = self.total(standing.validations[-1])
        # A site with a single person holds nothing out, and the mean of no losses is not 0.
        return total.loss if total.count.item() else None, total.scales

    def judge(self, standing: Standing, share: float | None) -> Standing:
        """Keep the latest student if it is the best, and decide whether to go on.

        Args:
            standing: The result of :meth:`add`.
            share: The fraction of the clients that were asked for an anchored teacher, or None if
                the student has learned from no such teachers.
        """
        if not standing.latest and standing.first_sums:
            return replace(standing, note="starting point")
        if standing.latest and (judged := self._select(standing, share)):
            return judged
        if share is not None:
            notice = self.interruption(standing.best)
            return replace(standing, is_over=True, note=UNANSWERED, notice=notice)
        # Keep a student of independent teachers even without validation, as a one-shot run would.
        standing = replace(standing, best=standing.latest, is_over=True, note="too few replies")
        if standing.latest and not standing.first_sums:  # Student 0 has had the warning.
            return standing
        return replace(standing, notice=self.interruption(self.num_starts - 1))

    def interruption(self, kept: int) -> Notice:
        """Return the warning that too few replies have ended the rounds at the student ``kept``."""
        text = (
            "The rounds ended early because sites did not reply, so the student of round "
            f"{kept + self.offset} is kept. The log lists their failures."
        )
        return Notice(text, code="rounds_interrupted", num_rounds=kept)

    def check_discarded(self, scales: Sequence[float] | None) -> Notice | None:
        """Warn if every round was taken, but the final blend's ``scales`` undo them.

        The warning names no client, because a liar could make an honest one look guilty.
        """
        if scales and self.takes_every_round and scales[0] < MIN_BLEND_WEIGHT * sum(scales):
            text = (
                "The sites' validation discarded the rounds, so the final student is little more "
                "than the first. Either the rounds did not help, or a site reported false losses."
            )
            return Notice(text, code="rounds_discarded")
        return None

    def compare(self, sums: Validation, earlier: Validation) -> LossChange | None:
        """Compare a student with an earlier one, or return None if no client validated both."""
        pair = self._in_common(sums, earlier)
        if pair is None:
            return None
        shared, _ = pair
        now, before = (self.total(each).loss for each in pair)
        if self.follows_majority:  # One client could inflate the error.
            return LossChange(before, before - now, 0.0)
        counts = np.array([sums[group].count.item() for group in shared])
        differences = counts * [sums[group].loss - earlier[group].loss for group in shared]
        error = self.unsampled_share**0.5 * np.linalg.norm(differences)
        return LossChange(before, before - now, float(error / max(counts.sum(), 1)))

    def needs_first(self, sums: Validation) -> bool:
        """Return whether sums favor a blend with student 0, or are too few to reject it."""
        total = self.total(sums)
        return total.blend_evidence + benefit_of_doubt(total.count.item()) > 0

    def scales_alone(self, sums: Validation) -> Sequence[float]:
        """Return the weights of a student's blend without student 0."""
        return self.total(sums).without_first().scales

    def blend(
        self, sums: Validation, logits: Float64Array, first: Float64Array, scales: Sequence[float]
    ) -> Float32Array:
        """Return the probabilities of a blend, with intercepts that give the reported class sizes.

        Args:
            sums: A student's validation sums.
            logits: Its logits on the queries. They and the result are (num_queries, num_classes).
            first: Student 0's logits.
            scales: The weights of the two.
        """
        blended = blend(logits, first, scales)
        # Skip the intercepts if the run guards against single clients. They are fitted to the
        # reported class sizes, which a dishonest or biased client would distort.
        if not (self.is_bounded or self.follows_majority):
            residuals = [part.residuals(scales) for part in sums.values()]
            variance = self.count_variance + self.unsampled_share * np.square(residuals).sum(axis=0)
            blended = blended + self.total(sums).intercepts(logits, first, scales, variance**0.5)
        return softmax(blended).astype(np.float32)

    def object_to(self, standing: Standing, sums: Validation) -> str:
        """Return why a distilled blend with these sums must not be delivered, or else ""."""
        limited = self.add(standing, sums).validations[-1]
        pair = self._in_common(limited, standing.validations[standing.best])
        if pair is None:
            return "Too few clients validated the final blend"
        now, before = (self.total(each).without_first() for each in pair)
        if (now.loss - before.loss) * now.count.item() <= STRONG_EVIDENCE:
            return ""
        change = f"from {before.loss:.3f} to {now.loss:.3f}"
        return f"Distilling the final blend raised the validation loss {change}"

    def _select(self, standing: Standing, share: float | None) -> Standing | None:
        """Judge a student after the first, or return None if too few clients validated it."""
        index = standing.latest
        best = standing.best
        sums = standing.validations[index]
        to_best = self.compare(sums, standing.validations[best])
        if to_best is None:
            return None
        if index == self.last(standing) and share is not None:
            standing = replace(standing, notice=self._suggest_more_rounds(to_best))
        if self.takes_every_round:
            return replace(standing, best=index, note="kept, as every bounded round")
        total = self.total(sums)
        count = max(total.count.item(), 1)
        expected = benefit_of_doubt(count) / count
        # Student 0 has learned from all samples, so a few lucky held-out ones must not replace it.
        margin = 0.0 if best else POSITIVE_EVIDENCE / count - expected
        # If only some clients validate, their chance must not discard what the others have taught.
        if to_best.gain + to_best.error + (index - best) * expected > margin:
            best = index
        stopping = replace(standing.stopping)
        if share is not None:
            change = self.compare(sums, standing.validations[index - 1]) or to_best
            negligible = total.negligible_gain(self.sizes.values())
            stopping.update(change.gain + expected, negligible, error=change.error, share=share)
        note = f"no better than round {best + self.offset}"
        if not total.count.item():
            note = "no held-out samples"
        elif best == index:
            note = "best so far" if to_best.gain > 0 else "kept: worse within the sampling error"
        if stopping.should_stop:
            note += "; little left to gain"
        return replace(
            standing, best=best, stopping=stopping, is_over=stopping.should_stop, note=note
        )

    def _in_common(
        self, sums: Validation, earlier: Validation
    ) -> tuple[Validation, Validation] | None:
        """Keep the parties that validated both students, or return None if no client did.

        Only those compare, since losses differ more between clients than between rounds.
        """
        shared = [group for group in sums if group in earlier]
        if len(shared) <= self.has_server:
            return None
        return {group: sums[group] for group in shared}, {group: earlier[group] for group in shared}

    def _suggest_more_rounds(self, to_best: LossChange) -> Notice | None:
        """Say if the last allowed round has lowered the blend loss by much."""
        before, gain, _ = to_best
        if gain <= max(LARGE_GAIN * before, MIN_LARGE_GAIN):
            return None
        text = (
            f"The last round still lowered the blend loss by {gain / before:.0%}, so "
            f"more may give a better student. Try `algorithm.rounds = {3 * self.max_rounds}`."
        )
        return Notice(text, code="still_improving", rounds=self.max_rounds)


@dataclass(frozen=True, kw_only=True)
class FoldSelector(Selector):
    """Repeats the choices of cross-validation in the final run, which trains on all samples.

    Nothing is held out, so the number of rounds and the blend are those that the folds selected.
    Clients still take the validation step, because its class sizes give the intercepts.
    """

    selection: Selection
    num_folds: int

    def last(self, standing: Standing) -> int:
        """Return the selected round, unless independent teachers have a later one."""
        return min(super().last(standing), max(self.selection.best, self.num_starts - 1))

    def score(self, standing: Standing) -> tuple[float | None, Sequence[float] | None]:
        """Return the folds' scales, and for the selected student also their loss."""
        if not standing.validations[-1]:
            return None, None
        selection = self.selection
        return selection.loss if standing.latest == selection.best else None, selection.scales

    def needs_first(self, sums: Validation) -> bool:
        """Return whether the folds have given student 0 a noticeable weight."""
        return self.selection.scales[1] >= MIN_BLEND_WEIGHT * sum(self.selection.scales)

    def scales_alone(self, sums: Validation) -> Sequence[float]:
        """Give the student the total weight of the folds' blend."""
        return sum(self.selection.scales), 0.0

    def _select(self, standing: Standing, share: float | None) -> Standing | None:
        """Keep each student up to the selected one."""
        index = standing.latest
        if not standing.validations[index]:
            return None
        stopping = replace(standing.stopping)
        gains = () if self.takes_every_round else self.selection.gains
        if share is not None and index <= len(gains):  # Take the steps that the folds took.
            num_train = sum(self.sizes.values()) * (1 - 1 / self.num_folds)
            count = max(VALIDATION_FRACTION * num_train, 1)  # held out in a fold
            stopping.update(gains[index - 1] + benefit_of_doubt(count) / count, negligible=0)
        note = f"the folds selected round {self.selection.best + self.offset}"
        return replace(standing, best=min(index, self.selection.best), stopping=stopping, note=note)


class BlindSelector(Selector):
    """Keeps every student, for rounds in which clients release only probabilities."""

    def last(self, standing: Standing) -> int:
        """Return the index of the last scheduled student, since nothing tells when to stop."""
        return self.num_starts - 1 + self.num_anchored

    def judge(self, standing: Standing, share: float | None) -> Standing:
        """Keep the latest student, and go on."""
        return replace(standing, best=standing.latest)
