"""Private votes: rounds under differential privacy, in which each record votes on the queries.

A *record* is one private sample, and the *queries* are synthetic samples or a table's public rows,
which all parties have. No teacher is trained. Instead, the server keeps a score for each class on
some of the queries. The scores start from the *generator's classifier*, a simple model fitted to
the clients' noisy statistics, and the part in brackets improves them in each round:

::

    generator's classifier ─► [ scores ─► noisy votes ─► step ─► calibration ] ─► soft labels
                                           (clients)

Each record has a weight on each query, which measures their similarity. The record's logits are the
weighted sum of the queries' scores, and its *residual* is its one-hot label minus the softmax of
these logits. Its *votes* are the clipped residual, spread over the queries with the same weights.
The runtime computes their sum (:class:`~fedkd.algorithms.VoteSums`).

**The votes are thus a clipped, noisy gradient, not a teacher's probabilities:** this is DP gradient
descent (Bassily et al., 2014) on a kernel model. Votes add up, so clients can share the noise, and
the sum of the votes does not depend on which client has which record.

Every round's privacy budget is set aside in advance, and no samples are held out for early
stopping. The optimizer, :class:`~fedkd.votes.descent.Descent`, shrinks its own steps instead. With
more records or less noise, there are more rounds, larger steps and a finer kernel; see
:func:`capacity`. The kernel of a table also learns which columns matter. Start reading at
:meth:`PrivateVotes.improve`. The arithmetic is in :mod:`fedkd.votes`.

Texts with a frozen encoder cast *linear votes* instead, with or without public texts. A record's
weights are then its centered embedding, so the scores are a linear head on that encoder. See
:class:`LinearVotes`.

Nothing validates the votes. Unless they are masked or ``bounded`` is false, the server therefore
clips or excludes a client that would outweigh the others; see :mod:`fedkd.votes.screening`.
"""

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from typing import Annotated, Any, NamedTuple

import numpy as np
from numpy.typing import NDArray
from pydantic import Field

from fedkd.aggregation.anchored_targets import describe_clipping
from fedkd.algorithms import (
    Aggregate,
    BoundedRounds,
    ClippedSums,
    Facts,
    Federation,
    Input,
    MultiRound,
    Record,
    RoundsResult,
    Step,
    Values,
    VoteSums,
    softmax,
)
from fedkd.callbacks import UNANSWERED, RoundMetrics
from fedkd.data.class_overlap import names_as_words
from fedkd.errors import Notice
from fedkd.votes import VOTES, linear
from fedkd.votes.descent import MIN_ROUNDS, RESIDUAL_NORM, Descent, StepSizes
from fedkd.votes.exact_sums import WHITENING_RIDGE
from fedkd.votes.kernel import MIN_PROBABILITY, Kernel, balance, reliability
from fedkd.votes.screening import PlainSums, RecordLimits, Screen

Float64Array = NDArray[np.float64]

DESCRIPTION = "mean_embedding"
CALIBRATION = "overconfidence"
NUM_QUERIES = 500
MAX_WORDS = 2048
MAX_WORD_VOTES = 2**16  # words × classes. Rounding so many values costs 6% of their signal.
# Chosen on six of the quality suite's twelve tables, and checked on the others.
STATISTICS_SHARE = 0.2
# Up to this ratio, five rounds extract about all that the noise leaves.
SMALL_SIGNAL_RATIO = 100.0
# Votes on words get less of the budget, and have thousands of directions in which to fit noise.
SMALL_WORD_SIGNAL_RATIO = 1000.0
MAX_CAPACITY = 6.0  # It limits the time. Each round compares every record with the queries.
# A table's columns are weighted anew after these fractions of the rounds. The last half of the
# rounds has one kernel, in which it can converge. The weights follow from the server's own scores,
# so they cost no budget.
REWEIGHTING_TIMES = (0.0, 0.25, 0.5)
# Statistics of words also select the vocabulary, to which votes cannot add. This share was chosen
# on the validation splits of AG News and SNIPS.
WORD_STATISTICS_SHARE = 0.7
# The shares of the budget with linear votes. The statistics only provide a rough start and any
# synthetic queries, and verify the clients' encoders before most of the budget is spent.
LINEAR_STATISTICS_SHARE = 0.05
DESCRIPTION_SHARE = 0.04
CALIBRATION_SHARE = 0.02
LINEAR_VOTES_SHARE = 1 - LINEAR_STATISTICS_SHARE - DESCRIPTION_SHARE - CALIBRATION_SHARE
LINEAR_RESIDUAL_NORM = 0.3
LINEAR_STEP_SIZES = StepSizes(max_step=14.6, noise_damping=1.2, size_damping=0.0164, momentum=0.5)
_REVEALS = (
    "the sum of each record's clipped residual on the queries, which is a noisy gradient and not a "
    "teacher's probabilities"
)


def capacity(facts: Facts) -> float:
    """Return the factor by which a job has more rounds, and a finer kernel, than a small one.

    It grows with the square root of the public ``signal_to_noise``. While that is unknown, it has
    its maximum, so that an operator approves the longest schedule.

    Example:
        >>> [capacity(Facts(3, 8000, signal_to_noise=ratio)) for ratio in (10, 400, 1e6, None)]
        [1.0, 2.0, 6.0, 6.0]
    """
    if facts.signal_to_noise is None:
        return MAX_CAPACITY
    small = SMALL_WORD_SIGNAL_RATIO if facts.queries_are_words else SMALL_SIGNAL_RATIO
    return min(max(math.sqrt(facts.signal_to_noise / small), 1.0), MAX_CAPACITY)


def linear_vote(record: Record, model: Values, projection: Values) -> Values:
    """Client step: return a text's votes on its embedding, shape (513, num_classes), of norm ≤ 1.

    Args:
        record: One private sample, with its label and its embedding.
        model: The server's current "scores", shape (513, num_classes).
        projection: The server's "center" and "matrix" for the embeddings.
    """
    features = linear.vote_features(linear.rescale(record.embedding), projection)
    weights = np.append(features, np.zeros(1 + linear.DIM - len(features)))
    residual = -softmax(weights @ model["scores"])
    residual[record.label] += 1
    residual /= max(math.sqrt(residual @ residual), LINEAR_RESIDUAL_NORM)
    return {VOTES: weights[:, None] * residual}


def describe(record: Record) -> Values:
    """Client step: return one record's terms of the mean embedding and of the class sizes."""
    embedding = linear.rescale(record.embedding)
    return {
        "embedding": np.append(embedding, np.zeros(linear.DIM - len(embedding))),
        "classes": np.eye(1, record.facts.num_classes, record.label)[0],
        "count": np.array([linear.COUNT_WEIGHT]),
    }


def overconfidence(record: Record, head: Values) -> Values:
    """Client step: return the head's confidence minus its correctness, at each of the ``SCALES``.

    Args:
        record: One private sample, with its embedding.
        head: The final model's "weight", shape (num_classes, dim), and "bias", (num_classes,).
    """
    logits = head["weight"] @ linear.rescale(record.embedding) + head["bias"]
    confidence = softmax(np.outer(linear.SCALES, logits)).max(axis=1)
    return {"gaps": confidence - (logits.argmax() == record.label)}


class PrivateVotes(BoundedRounds):
    """Records vote noisy gradients. The DP default, except for some public texts and images.

    Example:
        >>> schedule = PrivateVotes(rounds=4).checked_schedule(Facts(3, 8000))
        >>> len(schedule), schedule.budget_share(schedule.step("votes", 1))
        (4, 0.2)
    """

    reads_text_embeddings = True
    student_source = "statistics"
    depends_on_method = False  # The same soft labels serve all methods.
    explains_declined_steps = True
    uses_server_site = True

    name: str = "votes"
    # Unlike the other algorithms, this one cannot fill in a number before it knows the sizes.
    rounds: Annotated[int, Field(ge=1)] | None = Field(  # type: ignore[assignment]  # may be None
        None, description=MultiRound.model_fields["rounds"].description
    )

    @property
    def is_bounded(self) -> bool:
        """Whether unmasked votes are screened, which they are unless ``bounded`` is false."""
        return self.bounded is not False

    def num_rounds(self, facts: Facts) -> int:
        """Return ``rounds``, or else five times the job's :func:`capacity`."""
        return self.rounds or round(MIN_ROUNDS * capacity(facts))

    def schedule(self, facts: Facts) -> Iterator[Step]:
        """Ask for the votes on the current scores, once per round."""
        if facts.has_linear_votes:
            yield from LinearVotes(self.num_rounds(facts)).schedule(facts.num_classes)
            return
        shape = (self._size(facts), facts.num_classes)
        votes = VoteSums(
            {VOTES: shape},
            max_norm=1,
            content="gradients",
            residual_norm=RESIDUAL_NORM,
            ridge=_ridge(facts),
        )
        columns = {}
        for index in range(1, self.num_rounds(facts) + 1):
            if facts.schema and index in self._reweighting_rounds(facts):
                weights = {"weights": (len(facts.schema.fields),)}
                columns = {"columns": Input("columns", index, weights)}
            yield Step(
                VOTES,
                index,
                None,
                votes,
                reveals=_REVEALS,
                inputs={"model": Input("model", index, {"scores": shape}), **columns},
                required=False,
                statistics_share=_statistics_share(facts),
                consent=(VOTES,),
            )

    def run(self, federation: Federation) -> None:
        """Distill once, from the soft labels that the votes lead to."""
        students = federation.students
        voters = _Voters(federation, self.num_rounds(federation.facts), self.is_bounded)
        algorithm = LinearVotes(voters.num_rounds) if federation.facts.has_linear_votes else self
        students.distill(algorithm.improve(voters, students.aggregate()))

    def improve(self, voters: _Voters, first: Aggregate) -> RoundsResult:
        """Start from the generator's classifier, follow the votes, and label the transfer set.

        Args:
            voters: The server's access to the clients.
            first: The aggregate that holds the generator's classifier.
        """
        facts = voters.federation.facts
        queries = voters.federation.queries
        num_rounds = self.num_rounds(facts)
        classifier = first.starts["none"]
        assert classifier.class_prior is not None, "the statistics have class sizes"
        log_prior = np.log(classifier.class_prior.clip(MIN_PROBABILITY))
        probs = classifier.read(0, slice(0, len(queries)))
        share = _statistics_share(facts)
        kernel = Kernel.fit(queries, self._size(facts), _ridge(facts))
        start = kernel.start(probs, log_prior, math.sqrt(share))
        ratio = (facts.signal_to_noise or 0) * balance(classifier.class_prior)
        sizes = StepSizes().scaled(num_rounds, capacity(replace(facts, signal_to_noise=ratio)))
        descent = Descent(start, kernel.calibrating, log_prior, num_rounds, sizes)
        state = _VoteState(descent, Screen())
        for index in range(1, num_rounds + 1):
            if index in self._reweighting_rounds(facts):
                kernel, descent = _reweight(voters.federation, index, kernel, state.descent, ratio)
                state = state._replace(descent=descent)
            following = voters.take_round(state, index, kernel.weights.basis, RESIDUAL_NORM)
            if following is None:
                break
            state = following
        trust = 1.0
        if state.votes is not None:
            noise = state.votes.stddev * math.sqrt((1 - share) / num_rounds)
            trust = reliability(state.votes.num_samples / len(log_prior), noise)
        return RoundsResult((), 0, kernel.soft_labels(queries, state.descent, trust))

    def _reweighting_rounds(self, facts: Facts) -> set[int]:
        """Return the rounds that begin with new weights for the columns, if there is a table."""
        if facts.schema is None:
            return set()
        return {1 + int(time * self.num_rounds(facts)) for time in REWEIGHTING_TIMES}

    def _size(self, facts: Facts) -> int:
        """Return the number of queries, or of words, that records vote on."""
        if facts.queries_are_words:
            return max(NUM_QUERIES, min(MAX_WORDS, MAX_WORD_VOTES // facts.num_classes))
        return min(NUM_QUERIES, facts.num_queries)


def _reweight(
    federation: Federation, index: int, kernel: Kernel, descent: Descent, ratio: float
) -> tuple[Kernel, Descent]:
    """Weight the columns by their effect on the current model, and move it to that kernel."""
    queries = federation.queries
    weights: Any = kernel.weights  # Those of a table are `KernelWeights`.
    scores = weights.basis @ descent.coefficients
    compute = partial(weights.column_weights, queries, scores, ratio)
    columns = federation.once(f"columns {index}", lambda: {"weights": compute()})
    federation.send("columns", index, columns)
    new = Kernel.fit(queries, len(scores), _ridge(federation.facts), np.asarray(columns["weights"]))
    return new, new.take_over(descent, kernel)


def _ridge(facts: Facts) -> float:
    """Return the ridge of the kernel's whitening. A stronger signal resolves finer directions."""
    return WHITENING_RIDGE / capacity(facts)


def _statistics_share(facts: Facts) -> float:
    """Return the fraction of the budget that the generator's statistics keep."""
    return WORD_STATISTICS_SHARE if facts.queries_are_words else STATISTICS_SHARE


@dataclass(frozen=True)
class LinearVotes:
    """What :class:`PrivateVotes` runs for texts with a frozen encoder, whose head the votes fit.

    :mod:`fedkd.votes.linear` explains the stages.
    """

    num_rounds: int

    def schedule(self, num_classes: int) -> Iterator[Step]:
        """Ask for the embeddings' mean, for the votes on them, and for the model's confidence."""
        num_rounds = self.num_rounds
        dim = linear.DIM
        step = partial(
            Step,
            required=False,
            reads_embeddings=True,
            statistics_share=LINEAR_STATISTICS_SHARE,
            consent=(VOTES, "noisy_statistics"),
        )
        description = {"embedding": (dim,), "classes": (num_classes,), "count": (1,)}
        yield step(
            DESCRIPTION,
            1,
            describe,
            ClippedSums(description, max_norm=linear.DESCRIPTION_NORM),
            reveals="the noisy mean of the texts' embeddings, and the noisy class sizes",
            budget_weight=DESCRIPTION_SHARE,
        )
        projection = Input("projection", 1, {"center": (dim,), "matrix": (dim, dim)}, at_most=True)
        shape = (1 + dim, num_classes)
        for index in range(1, num_rounds + 1):
            yield step(
                VOTES,
                index,
                linear_vote,
                ClippedSums({VOTES: shape}, max_norm=1, content="gradients"),
                reveals=_REVEALS.replace("on the queries", "times its embedding"),
                inputs={
                    "model": Input("model", index, {"scores": shape}),
                    "projection": projection,
                },
                budget_weight=LINEAR_VOTES_SHARE / num_rounds,
            )
        head = {"weight": (num_classes, dim), "bias": (num_classes,)}
        yield step(
            CALIBRATION,
            num_rounds,
            overconfidence,
            ClippedSums({"gaps": linear.SCALES.shape}, max_norm=linear.GAP_LIMITS.max_norm),
            reveals="the noisy gap between the model's confidence and its accuracy on the training "
            "samples, which sets its temperature",
            inputs={"head": Input("head", num_rounds, head, at_most=True)},
            budget_weight=CALIBRATION_SHARE,
        )

    def improve(self, voters: _Voters, first: Aggregate) -> RoundsResult:
        """Fit a linear head on the encoder to the votes, and label the transfer set.

        A student that is such a head starts from this one, and any other student learns from its
        soft labels.

        Args:
            voters: The server's access to the clients.
            first: The aggregate that holds the generator's classifier.
        """
        federation = voters.federation
        num_rounds = self.num_rounds
        embeddings = first.embed(federation.queries)
        queries = linear.rescale(embeddings)
        probs = first.starts["none"].read(0, slice(0, len(queries)))
        limits = linear.description_limits(federation.facts.num_classes)
        screen, description = voters.sum(DESCRIPTION, 1, Screen(), limits)
        if description is None:
            voters.interrupt(1)
            return RoundsResult((), 0, probs.astype(np.float32))
        space = linear.EmbeddingSpace.estimate(
            description.arrays,
            queries[_public_rows(federation)],
            stddev=description.stddev,
            share=DESCRIPTION_SHARE,
            num_samples=description.num_samples,
        )
        for notice in space.sizes.warnings(first.space.names):
            federation.report(notice)
        federation.send("projection", 1, federation.once("projection", space.projection.copy))
        features = linear.vote_features(queries, space.projection)
        descent = self._start(federation.facts, features, probs, space.prior, description)
        basis = np.eye(1 + linear.DIM, features.shape[1])
        names = linear.rescale(first.embed(names_as_words(first.space.names)))
        state = _VoteState(descent, screen)
        for index in range(1, num_rounds + 1):
            following = voters.take_round(state, index, basis, LINEAR_RESIDUAL_NORM)
            if following is None:
                break
            num_steps = state.descent.num_steps
            state = following
            # The first votes follow the free step, in round 1 or after a rewind.
            if state.votes is not None and num_steps == 1 < state.descent.num_steps:
                mean_votes = state.votes.arrays[VOTES][1:] / state.votes.num_samples
                state.descent.coefficients[1:] += space.from_names(names, mean_votes)
        descent = state.descent
        if len(space.public):
            descent.coefficients[1:] = space.from_public(descent.coefficients)

        head = space.head(descent.coefficients)
        federation.send("head", num_rounds, federation.once("head", head.copy))
        _, gaps = voters.sum(CALIBRATION, num_rounds, state.screen, linear.GAP_LIMITS)
        scale = 1.0
        if gaps is not None:
            scale = linear.calibrated_scale(gaps.arrays["gaps"], gaps.stddev / gaps.num_samples)
        weight = scale * head["weight"] @ linear.rescale(np.eye(embeddings.shape[1])).T
        bias = scale * head["bias"]
        soft_labels = softmax(embeddings @ weight.T + bias).astype(np.float32)
        return RoundsResult((), 0, soft_labels, head={"weight": weight, "bias": bias})

    def _start(
        self,
        facts: Facts,
        features: Float64Array,
        probs: NDArray[np.floating[Any]],
        prior: Float64Array,
        description: _NoisySum,
    ) -> Descent:
        """Take a free first step, in which the queries vote with the generator's soft labels.

        Args:
            facts: The job's public facts.
            features: The queries' features, shape (num_queries, rank).
            probs: Their soft labels, shape (num_queries, num_classes).
            prior: The class frequencies, shape (num_classes,).
            description: The clients' first sum, from whose noise that of their votes follows.
        """
        start = np.zeros((features.shape[1], len(prior)))
        start[0] = np.log(prior) / linear.BIAS
        sizes = LINEAR_STEP_SIZES.scaled(self.num_rounds, capacity(facts))
        descent = Descent(start, features[:0], np.log(prior), self.num_rounds + 1, sizes)
        size = description.num_samples
        # A handful of queries must not vote with the weight of all records.
        votes = size * features.T @ (probs - probs.mean(axis=0)) / max(len(probs), NUM_QUERIES)
        factor = math.sqrt(self.num_rounds * DESCRIPTION_SHARE / LINEAR_VOTES_SHARE)
        return descent.step(votes, factor * description.stddev / linear.DESCRIPTION_NORM, size)


def _public_rows(federation: Federation) -> slice:
    """Select evenly spaced real texts among the queries, and none if those are synthetic."""
    queries = federation.queries
    count = len(queries) - federation.facts.num_augmented if queries.name == "text" else 0
    return slice(0, count, math.ceil(count / linear.MAX_PUBLIC) or 1)


class _NoisySum(NamedTuple):
    """A step's summed arrays, the standard deviation of their noise, and the samples in them."""

    arrays: Values
    stddev: float
    num_samples: int


class _VoteState(NamedTuple):
    """What one round hands to the next: the model, the clients' record, and the latest votes."""

    descent: Descent
    screen: Screen
    votes: _NoisySum | None = None


@dataclass(frozen=True)
class _Voters:
    """The clients, and any labeled samples of the server, as the source of noisy sums."""

    federation: Federation
    num_rounds: int
    is_bounded: bool

    def take_round(
        self, state: _VoteState, index: int, basis: Float64Array, residual_norm: float
    ) -> _VoteState | None:
        """Have the clients vote on the model, and follow them. Return None if too few reply.

        Args:
            state: The result of the previous round.
            index: This round.
            basis: Maps the model's coefficients to the scores that the clients read.
            residual_norm: The L2 norm to which the clients clip a residual.
        """
        federation = self.federation
        descent = state.descent
        # Store the scores with `once`, because a client refuses a second value for a round. A run
        # that resumes on another machine could compute slightly different numbers.
        model = {"scores": basis @ descent.coefficients}
        federation.send("model", index, federation.once(f"model {index}", model.copy))
        limits = RecordLimits.of_votes(descent.coefficients, residual_norm)
        project = partial(np.matmul, basis.T)
        screen, votes = self.sum(
            VOTES, index, state.screen, limits, project=project, descent=descent
        )
        if votes is None:
            self.interrupt(index)
            return None
        note = "noisy votes"
        if screen.clipped:
            note += f"; clipped {describe_clipping(screen.clipped)}"
        federation.report(RoundMetrics(index, self.num_rounds, note=note))
        if screen.excluded != state.screen.excluded:
            screen, num_steps = screen.rewind(self.num_rounds - index)
            if num_steps:
                return _VoteState(descent.rewind(num_steps), screen, votes)
        descent = descent.step(votes.arrays[VOTES], votes.stddev, votes.num_samples)
        return _VoteState(descent, screen, votes)

    def sum(
        self,
        name: str,
        index: int,
        screen: Screen,
        limits: RecordLimits,
        *,
        project: Callable[[Float64Array], Float64Array] = np.asarray,
        descent: Descent | None = None,
    ) -> tuple[Screen, _NoisySum | None]:
        """Take a step, and return the next ``screen`` and the sum, or None if no reply counts.

        Any labeled samples of the server are added to the clients' finished sum. For the clients,
        that is post-processing, which changes neither their noise nor their quorum.

        Args:
            name: The step.
            index: Its round.
            screen: The clients' record so far. Those that it has excluded are not asked.
            limits: What holds for any record's arrays, joined along their first axis.
            project: A linear map for each array, which precedes the screening.
            descent: The model, if the arrays are votes on it. The clients are then also compared.
        """
        federation = self.federation
        asked = [client for client in federation.clients if client not in screen.excluded]
        total = federation.sum(name, index, asked)
        if not total:
            return screen, None
        sizes = np.array([federation.members[client].num_samples for client in total.clients])
        arrays = {key: project(array) for key, array in total.arrays.items()}
        stddev = total.stddev
        weights = np.ones(len(sizes))
        if self.is_bounded and len(total.parts) == len(total.clients):  # Masks leave only one part.
            own = {key: np.stack([project(p.arrays[key]) for p in total.parts]) for key in arrays}
            stddevs = np.array([part.stddev for part in total.parts])
            replies = PlainSums(total.clients, np.hstack([*own.values()]), sizes.clip(1), stddevs)
            screen, weights, notices = screen.judge(replies, limits, descent)
            for notice in notices:
                federation.report(notice)
            if not weights.any():
                return screen, None
            if weights.min() < 1:
                arrays = {key: np.tensordot(weights, array, axes=1) for key, array in own.items()}
                stddev = float(np.linalg.norm(weights * stddevs))
        num_samples = max(round(weights @ sizes), 1)
        if site := federation.students.server_site:  # The server trusts itself.
            exact = site.sum(name, index)
            arrays = {key: array + project(exact[key]) for key, array in arrays.items()}
            num_samples += site.num_samples
        return screen, _NoisySum(arrays, stddev, num_samples)

    def interrupt(self, index: int) -> None:
        """Report that too few clients have replied in this round, which ends the rounds."""
        self.federation.report(RoundMetrics(index, self.num_rounds, kept=False, note=UNANSWERED))
        text = f"Too few sites voted, so only {index - 1} of {self.num_rounds} rounds count."
        self.federation.report(Notice(text, code="rounds_interrupted", num_rounds=index - 1))
