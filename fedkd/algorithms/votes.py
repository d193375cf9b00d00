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
stopping. The optimizer, :class:`Descent`, shrinks its own steps instead. With more records or less
noise, there are more rounds, larger steps and a finer kernel; see :func:`capacity`. The kernel of a
table also learns which columns matter. Start reading at :meth:`PrivateVotes.improve`.

Texts with a frozen encoder cast *linear votes* instead, with or without public texts. A record's
weights are then its centered embedding, so the scores are a linear head on that encoder. See
:meth:`PrivateVotes.fit_head`.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any, NamedTuple

import numpy as np
import scipy
from numpy.typing import NDArray
from pydantic import Field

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
from fedkd.data.class_names import names_as_words
from fedkd.errors import Notice
from fedkd.generators import linear_votes as linear
from fedkd.generators.base import evenly_spaced
from fedkd.generators.exact_votes import WHITENING_RIDGE

if TYPE_CHECKING:
    from fedkd.generators.query_weights import QueryWeights

Float64Array = NDArray[np.float64]
FloatArray = NDArray[np.floating[Any]]

VOTES = "votes"
DESCRIPTION = "mean_embedding"
CALIBRATION = "overconfidence"
NUM_QUERIES = 500
MAX_WORDS = 2048
MAX_WORD_VOTES = 2**16  # words × classes. Rounding so many values costs 6% of their signal.
# Chosen on six of the quality suite's twelve tables, and checked on the others.
STATISTICS_SHARE = 0.2
# The L2 norm to which residuals are clipped. Most are far below their maximum of √2, and would
# drown in noise that is calibrated to that maximum.
RESIDUAL_NORM = 0.7
# At this ratio of the mean class size to the whole budget's noise, the logits keep 1 / √2 of their
# distance from the prior. It was chosen from three values, on the tables of noisy_votes.md.
RELIABLE_SIGNAL_RATIO = 10.0
MIN_ROUNDS = 5
# Up to this ratio, five rounds extract about all that the noise leaves. See private_tables.md.
SMALL_SIGNAL_RATIO = 100.0
# Votes on words get less of the budget, and have thousands of directions in which to fit noise.
SMALL_WORD_SIGNAL_RATIO = 1000.0
MAX_CAPACITY = 6.0  # It limits the time. Each round compares every record with the queries.
# A table's columns are weighted anew after these fractions of the rounds. The last half of the
# rounds has one kernel, in which it can converge.
REWEIGHTING_TIMES = (0.0, 0.25, 0.5)
AVERAGED_FRACTION = 0.25  # of the rounds, at their end
# Statistics of words also select the vocabulary, to which votes cannot add. This share was chosen
# on the validation splits of AG News and SNIPS.
WORD_STATISTICS_SHARE = 0.7
# Chosen on held-out training samples of the suite's tables and texts.
FIRST_CALIBRATED_ROUND = 3  # Any earlier, a larger scale would amplify the noise of the start.
# Calibration uses the votes of this many recent rounds. Older votes were cast on scores that are
# too far from the current ones.
CALIBRATION_ROUNDS = 2
# Standard deviations of the normal prior on a calibration's intercepts, and on its log scale.
INTERCEPT_STDDEV = 0.5
LOG_SCALE_STDDEV = 0.3
# A calibration stays within this many standard deviations, whatever a dishonest client votes.
MAX_DEVIATIONS = 4.0
QUERY_ERROR = 0.3  # relative error of the votes, if queries stand in for the records
MAX_CALIBRATION_QUERIES = 2000
MAX_FITTED_QUERIES = 10_000  # for the start. Any further ones are only labeled.
# The shares of the budget with linear votes. The statistics only provide a rough start and any
# synthetic queries, and verify the clients' encoders before most of the budget is spent.
LINEAR_STATISTICS_SHARE = 0.05
DESCRIPTION_SHARE = 0.04
CALIBRATION_SHARE = 0.02
LINEAR_VOTES_SHARE = 1 - LINEAR_STATISTICS_SHARE - DESCRIPTION_SHARE - CALIBRATION_SHARE
LINEAR_RESIDUAL_NORM = 0.3
_START_RIDGE = 0.1
_TRANSFER_RIDGE = 0.01
_MIN_PROBABILITY = 1e-6
_REVEALS = (
    "the sum of each record's clipped residual on the queries, which is a noisy gradient and not a "
    "teacher's probabilities"
)


class StepSizes(NamedTuple):
    """The hyperparameters of :class:`Descent`. The defaults are for votes on queries.

    Attributes:
        max_step: The largest spectral norm of a step, before momentum.
        noise_damping: The damping per unit of the noise that all rounds add up to.
        size_damping: The damping per record of a class.
        momentum: The factor of Nesterov momentum.
    """

    max_step: float = 4.0
    noise_damping: float = 1.5
    size_damping: float = 0.02
    momentum: float = 0.9

    def scaled(self, num_rounds: int, capacity: float) -> StepSizes:
        """Adapt the sizes for five rounds to a longer run, and to a larger :func:`capacity`.

        Over more rounds, momentum adds up more noise, so that is damped more. The other two limits
        keep a few steps from overshooting, and would keep a large table from converging.
        """
        length = max(num_rounds / MIN_ROUNDS, 1)
        return self._replace(
            max_step=self.max_step * capacity**0.4,
            noise_damping=self.noise_damping * length**0.4,
            size_damping=self.size_damping / capacity,
        )


LINEAR_STEP_SIZES = StepSizes(max_step=14.6, noise_damping=1.2, size_damping=0.0164, momentum=0.5)


class _NoisySum(NamedTuple):
    """A step's summed arrays, the standard deviation of their noise, and the samples in them."""

    arrays: Values
    stddev: float
    num_samples: int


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


def clipping_bias(logits: Float64Array) -> Float64Array:
    """Return the shift of logits, shape (..., num_classes), that undoes the residuals' clipping.

    Clipping shrinks large residuals, such as those of a rare class, so descent on clipped votes
    underestimates that class. For predicted probabilities p and one-hot labels e_y, the votes
    cancel where the true rate of each class y is proportional to p_y · max(‖e_y − p‖,
    ``RESIDUAL_NORM``). The shift is the logarithm of the second factor.

    Example:
        >>> logits = np.log([0.95, 0.05])
        >>> softmax(logits + clipping_bias(logits)).round(3)
        array([0.908, 0.092])
    """
    squared_norms = _squared_residuals(softmax(logits))
    return np.asarray(np.log(squared_norms.clip(RESIDUAL_NORM**2)) / 2)


def bounded_sum(votes: Float64Array, sizes: Sequence[int]) -> Float64Array:
    """Sum the clients' votes, each clipped to the median norm per sample.

    The server cannot verify that a client has clipped its records. This keeps one client from
    outweighing the others with arbitrarily large votes.

    Args:
        votes: Each client's votes, shape (num_clients, ...).
        sizes: Each client's number of samples.

    Example:
        >>> bounded_sum(np.array([[[1.0]], [[2.0]], [[-50.0]]]), [10, 20, 10])
        array([[2.]])
    """
    norms = np.linalg.norm(votes.reshape(len(votes), -1), axis=1) / np.maximum(sizes, 1)
    limit = np.quantile(norms, 0.5, method="lower")
    factors = np.divide(limit, norms, out=np.ones_like(norms), where=norms > limit)
    return np.tensordot(factors, votes, axes=1)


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

    def num_rounds(self, facts: Facts) -> int:
        """Return ``rounds``, or else five times the job's :func:`capacity`."""
        return self.rounds or round(MIN_ROUNDS * capacity(facts))

    def schedule(self, facts: Facts) -> Iterator[Step]:
        """Ask for the votes on the current scores, once per round."""
        if facts.has_linear_votes:
            yield from self._linear_schedule(facts.num_classes, self.num_rounds(facts))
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

    def _linear_schedule(self, num_classes: int, num_rounds: int) -> Iterator[Step]:
        """Ask for the embeddings' mean, for the votes on them, and for the model's confidence."""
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
            ClippedSums({"gaps": linear.SCALES.shape}, max_norm=math.sqrt(len(linear.SCALES))),
            reveals="the noisy gap between the model's confidence and its accuracy on the training "
            "samples, which sets its temperature",
            inputs={"head": Input("head", num_rounds, head, at_most=True)},
            budget_weight=CALIBRATION_SHARE,
        )

    def run(self, federation: Federation) -> None:
        """Distill once, from the soft labels that the votes lead to."""
        students = federation.students
        improve = self.fit_head if federation.facts.has_linear_votes else self.improve
        students.distill(improve(federation, students.aggregate()))

    def improve(self, federation: Federation, first: Aggregate) -> RoundsResult:
        """Start from the generator's classifier, follow the votes, and label the transfer set.

        The server optimizes in an orthonormal basis of the records' possible weights, whose size is
        called ``rank`` in this module. A query's features are its own weights in that basis.

        Args:
            federation: The server's access to the clients.
            first: The aggregate that holds the generator's classifier.
        """
        facts = federation.facts
        num_rounds = self.num_rounds(facts)
        classifier = first.starts["none"]
        assert classifier.class_prior is not None, "the statistics have class sizes"
        log_prior = np.log(classifier.class_prior.clip(_MIN_PROBABILITY))
        probs = classifier.read(0, slice(0, len(federation.queries)))
        share = _statistics_share(facts)
        kernel = _Kernel.fit(federation.queries, self._size(facts), _ridge(facts))
        start = _fit_classifier(kernel.features, kernel.thin(probs), log_prior, math.sqrt(share))
        ratio = (facts.signal_to_noise or 0) * _balance(classifier.class_prior)
        sizes = StepSizes().scaled(num_rounds, capacity(replace(facts, signal_to_noise=ratio)))
        descent = Descent(start, kernel.calibrating, log_prior, num_rounds, sizes)
        trust = 1.0
        for index in range(1, num_rounds + 1):
            if index in self._reweighting_rounds(facts):
                kernel = self._reweight(federation, index, kernel, descent, ratio)
            votes = self._collect_votes(federation, index, descent, kernel.weights.basis)
            if votes is None:
                break
            descent.step(votes.arrays[VOTES], votes.stddev, votes.num_samples)
            noise = votes.stddev * math.sqrt((1 - share) / num_rounds)
            trust = _reliability(votes.num_samples / len(log_prior), noise)
        blocks = kernel.weights.features(federation.queries)
        coefficients = descent.average()
        logits = np.vstack([block @ coefficients for block in blocks])
        logits = trust * (logits + clipping_bias(logits)) + (1 - trust) * log_prior
        return RoundsResult((), 0, softmax(logits).astype(np.float32))

    def _reweighting_rounds(self, facts: Facts) -> set[int]:
        """Return the rounds that begin with new weights for the columns, if there is a table."""
        if facts.schema is None:
            return set()
        return {1 + int(time * self.num_rounds(facts)) for time in REWEIGHTING_TIMES}

    def _reweight(
        self, federation: Federation, index: int, kernel: _Kernel, descent: Descent, ratio: float
    ) -> _Kernel:
        """Weight the columns by their effect on the current model, and move it to that kernel."""
        facts = federation.facts
        queries = federation.queries
        weights: Any = kernel.weights  # Those of a table are `KernelWeights`.
        scores = weights.basis @ descent.coefficients
        compute = partial(weights.column_weights, queries, scores, ratio)
        columns = federation.once(f"columns {index}", lambda: {"weights": compute()})
        federation.send("columns", index, columns)
        new = _Kernel.fit(queries, len(scores), _ridge(facts), np.asarray(columns["weights"]))
        descent.change_features(kernel.features, new.features)
        descent.features = new.calibrating
        return new

    def fit_head(self, federation: Federation, first: Aggregate) -> RoundsResult:
        """Fit a linear head on a frozen text encoder to the votes, and label the transfer set.

        :mod:`fedkd.generators.linear_votes` explains the stages. A student that is such a head
        starts from this one, and any other student learns from its soft labels.

        Args:
            federation: The server's access to the clients.
            first: The aggregate that holds the generator's classifier.
        """
        num_rounds = self.num_rounds(federation.facts)
        embeddings = first.embed(federation.queries)
        queries = linear.rescale(embeddings)
        probs = first.starts["none"].read(0, slice(0, len(queries)))
        description = self._sum(federation, DESCRIPTION, 1)
        if description is None:
            self._interrupt(federation, 1)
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
        descent = self._start_linear(federation.facts, features, probs, space.prior, description)
        basis = np.eye(1 + linear.DIM, features.shape[1])
        names = linear.rescale(first.embed(names_as_words(first.space.names)))
        for index in range(1, num_rounds + 1):
            votes = self._collect_votes(federation, index, descent, basis)
            if votes is None:
                break
            descent.step(votes.arrays[VOTES], votes.stddev, votes.num_samples)
            if index == 1:
                mean_votes = votes.arrays[VOTES][1:] / votes.num_samples
                descent.coefficients[1:] += space.from_names(names, mean_votes)
        if len(space.public):
            descent.coefficients[1:] = space.from_public(descent.coefficients)

        head = space.head(descent.coefficients)
        federation.send("head", num_rounds, federation.once("head", head.copy))
        gaps = self._sum(federation, CALIBRATION, num_rounds)
        scale = 1.0
        if gaps is not None:
            scale = linear.calibrated_scale(gaps.arrays["gaps"], gaps.stddev / gaps.num_samples)
        weight = scale * head["weight"] @ linear.rescale(np.eye(embeddings.shape[1])).T
        bias = scale * head["bias"]
        soft_labels = softmax(embeddings @ weight.T + bias).astype(np.float32)
        return RoundsResult((), 0, soft_labels, head={"weight": weight, "bias": bias})

    def _start_linear(
        self,
        facts: Facts,
        features: Float64Array,
        probs: FloatArray,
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
        num_rounds = self.num_rounds(facts)
        sizes = LINEAR_STEP_SIZES.scaled(num_rounds, capacity(facts))
        descent = Descent(start, features[:0], np.log(prior), num_rounds + 1, sizes)
        size = description.num_samples
        # A handful of queries must not vote with the weight of all records.
        votes = size * features.T @ (probs - probs.mean(axis=0)) / max(len(probs), NUM_QUERIES)
        factor = math.sqrt(num_rounds * DESCRIPTION_SHARE / LINEAR_VOTES_SHARE)
        descent.step(votes, factor * description.stddev / linear.DESCRIPTION_NORM, size)
        return descent

    def _collect_votes(
        self, federation: Federation, index: int, descent: Descent, basis: Float64Array
    ) -> _NoisySum | None:
        """Return a round's votes on the current model, shape (rank, num_classes), if any arrive."""
        # Store the scores with `once`, because a client refuses a second value for a round. A run
        # that resumes on another machine could compute slightly different numbers.
        model = {"scores": basis @ descent.coefficients}
        federation.send("model", index, federation.once(f"model {index}", model.copy))
        votes = self._sum(federation, VOTES, index, partial(np.matmul, basis.T))
        if votes is None:
            self._interrupt(federation, index)
        else:
            num_rounds = self.num_rounds(federation.facts)
            federation.report(RoundMetrics(index, num_rounds, note="noisy votes"))
        return votes

    def _sum(
        self,
        federation: Federation,
        name: str,
        index: int,
        project: Callable[[Float64Array], Float64Array] = np.asarray,
    ) -> _NoisySum | None:
        """Take a step, and return its sum, or None if too few clients reply.

        Any labeled samples of the server are added to the clients' finished sum. For the clients,
        that is post-processing, which changes neither their noise nor their quorum.

        Args:
            federation: The server's access to the clients.
            name: The step.
            index: Its round.
            project: A linear map for each array, which precedes any bound on a client's influence.
        """
        total = federation.sum(name, index)
        if not total:
            return None
        sizes = [federation.members[client].num_samples for client in total.clients]
        arrays = {key: project(array) for key, array in total.arrays.items()}
        if self.bounded:
            for key in arrays:
                own = np.stack([project(part.arrays[key]) for part in total.parts])
                arrays[key] = bounded_sum(own, sizes)
        if site := federation.students.server_site:
            # The server's terms have no noise, and thus a far smaller norm than a client's. They
            # stay out of the bound, whose median they would lower.
            exact = site.sum(name, index)
            arrays = {key: array + project(exact[key]) for key, array in arrays.items()}
            sizes.append(site.num_samples)
        return _NoisySum(arrays, total.stddev, sum(sizes))

    def _interrupt(self, federation: Federation, index: int) -> None:
        num_rounds = self.num_rounds(federation.facts)
        federation.report(RoundMetrics(index, num_rounds, kept=False, note=UNANSWERED))
        text = f"Too few clients voted, so only {index - 1} of {num_rounds} rounds count."
        federation.report(Notice(text, code="rounds_interrupted", num_rounds=index - 1))

    def _size(self, facts: Facts) -> int:
        """Return the number of queries, or of words, that records vote on."""
        if facts.queries_are_words:
            return max(NUM_QUERIES, min(MAX_WORDS, MAX_WORD_VOTES // facts.num_classes))
        return min(NUM_QUERIES, facts.num_queries)


class _Kernel(NamedTuple):
    """The records' ``weights``, and the ``features`` of evenly spaced queries, (count, rank)."""

    weights: QueryWeights
    features: Float64Array

    @classmethod
    def fit(
        cls, queries: Any, size: int, ridge: float, column_weights: Float64Array | None = None
    ) -> _Kernel:
        """Build the weights as a client does, with the arguments of ``query_weights``."""
        from fedkd.generators.query_weights import query_weights  # noqa: PLC0415  # imports PyTorch

        weights = query_weights(queries, size, ridge=ridge, column_weights=column_weights)
        return cls(weights, np.vstack(list(weights.features(cls.thin(queries)))))

    @staticmethod
    def thin(rows: Any) -> Any:
        """Select those of the queries, or of their labels, that have :attr:`features`."""
        return rows[evenly_spaced(len(rows), MAX_FITTED_QUERIES)]

    @property
    def calibrating(self) -> Float64Array:
        """The features with which :class:`Descent` calibrates."""
        return self.features[evenly_spaced(len(self.features), MAX_CALIBRATION_QUERIES)]


def _balance(prior: FloatArray) -> float:
    """Return the labels' variance relative to that of equal classes, given their frequencies.

    The schedule has to assume equal classes. The statistics then show if a rare outcome leaves less
    signal than that, and the server can still take smaller steps.

    Example:
        >>> [round(_balance(np.array(prior)), 2) for prior in ([0.5, 0.5], [0.95, 0.05])]
        [1.0, 0.19]
    """
    return float((1 - prior @ prior) * len(prior) / max(len(prior) - 1, 1))


def _ridge(facts: Facts) -> float:
    """Return the ridge of the kernel's whitening. A stronger signal resolves finer directions."""
    return WHITENING_RIDGE / capacity(facts)


def _public_rows(federation: Federation) -> slice:
    """Select evenly spaced real texts among the queries, and none if those are synthetic."""
    queries = federation.queries
    count = len(queries) - federation.facts.num_augmented if queries.name == "text" else 0
    return slice(0, count, math.ceil(count / linear.MAX_PUBLIC) or 1)


def _statistics_share(facts: Facts) -> float:
    """Return the fraction of the budget that the generator's statistics keep."""
    return WORD_STATISTICS_SHARE if facts.queries_are_words else STATISTICS_SHARE


def _reliability(class_size: float, noise: float) -> float:
    """Return the fraction of their distance from the class prior that the final logits keep.

    :class:`Descent` scales its steps by the noise, so pure noise would move a logit by about 1.

    Args:
        class_size: The mean number of records in a class.
        noise: The standard deviation of the noise in one sum with the whole budget.

    Example:
        >>> [round(_reliability(size, noise=10), 2) for size in (20, 100, 1000)]
        [0.2, 0.71, 1.0]
    """
    return class_size / (math.hypot(class_size, RELIABLE_SIGNAL_RATIO * noise) or 1)


def _fit_classifier(
    features: Float64Array, probs: FloatArray, log_prior: Float64Array, weight: float
) -> Float64Array:
    """Return starting coefficients, shape (rank, num_classes), that imitate the generator.

    This is a ridge regression of the logits of the generator's classifier on the queries' features.
    The logits are first shrunk toward the class prior, because a few damped steps could not unlearn
    all their noise. They keep the fraction ``weight``, which is the statistics' signal-to-noise
    ratio relative to what the whole budget would give.
    """
    logits = weight * np.log(probs.clip(_MIN_PROBABILITY)) + (1 - weight) * log_prior
    logits -= clipping_bias(log_prior)
    logits -= logits.mean(axis=1, keepdims=True)
    return _solve_ridge(features, features.T @ logits, _START_RIDGE)


def _solve_ridge(features: Float64Array, products: Float64Array, ridge: float) -> Float64Array:
    """Regress targets on ``features``, given their ``products``, shape (rank, num_targets)."""
    gram = features.T @ features + ridge * np.eye(features.shape[1])
    return np.asarray(np.linalg.solve(gram, products), np.float64)


class _Votes(NamedTuple):
    """One round's ``coefficients`` and the noisy ``gradient`` there, each (rank, num_classes)."""

    coefficients: Float64Array
    gradient: Float64Array
    stddev: float
    num_samples: int


@dataclass
class Descent:
    """Full-matrix AdaGrad over the features (Duchi et al., 2011), with Nesterov momentum.

    A step is (λ² + Σ G Gᵀ / ``max_step``²)^(−1/2) G, summed over all rounds' votes G so far, so
    directions that oscillate or are noisy damp themselves. A few such steps rank samples well, but
    miss their confidence and the rates of rare classes, so later ones are calibrated.

    Attributes:
        coefficients: The current model, shape (rank, num_classes).
        features: The queries' features, shape (num_queries, rank). The first column is nearly
            constant, so the first row of ``coefficients`` acts as the intercepts. Without
            any queries, the steps are not calibrated.
        log_prior: The logarithms of the class frequencies, shape (num_classes,).
        num_rounds: The planned number of steps.
        sizes: The hyperparameters.
    """

    coefficients: Float64Array
    features: Float64Array
    log_prior: Float64Array
    num_rounds: int
    sizes: StepSizes = field(default_factory=StepSizes)
    _velocity: Float64Array = field(default_factory=lambda: np.zeros(1))
    _history: list[_Votes] = field(default_factory=list)

    def step(self, votes: Float64Array, stddev: float, num_samples: int) -> None:
        """Update the coefficients with one round's votes, and calibrate them in later rounds.

        Args:
            votes: The noisy sum of the votes, shape (rank, num_classes).
            stddev: The standard deviation of the noise in each of its values.
            num_samples: The total size of the clients that voted.
        """
        gradient = votes - votes.mean(axis=1, keepdims=True)  # A residual sums to zero.
        self._history.append(_Votes(self.coefficients, gradient, stddev, num_samples))
        damping = self.sizes.noise_damping * stddev * math.sqrt(self.num_rounds)
        damping += self.sizes.size_damping * num_samples / max(votes.shape[1] - 1, 1)
        gradients = np.hstack([earlier.gradient for earlier in self._history])
        directions, values, _ = np.linalg.svd(gradients, full_matrices=False)
        step = (
            directions / np.hypot(damping, values / self.sizes.max_step) @ (directions.T @ gradient)
        )
        self._velocity = self.sizes.momentum * self._velocity + step
        # The intercepts get no momentum, with which they would overshoot.
        self._velocity[0] = 0
        self.coefficients = self.coefficients + step + self.sizes.momentum * self._velocity
        is_late = len(self._history) >= min(FIRST_CALIBRATED_ROUND, self.num_rounds)
        if is_late and len(self.features):
            self.coefficients = self._calibrated()

    def average(self) -> Float64Array:
        """Return the mean of the last models, which has less of the momentum's oscillation."""
        count = int(AVERAGED_FRACTION * len(self._history))
        models = [*(votes.coefficients for votes in self._history), self.coefficients]
        return np.asarray(np.mean(models[-max(count, 1) :], axis=0))

    def change_features(self, old: Float64Array, new: Float64Array) -> None:
        """Express the model, its momentum and the earlier votes in other features.

        Both maps are ridge regressions between the same queries' ``old`` and ``new`` features, each
        of shape (num_queries, rank). The ranks may differ.
        """
        products = new.T @ old
        forward = _solve_ridge(new, products, _TRANSFER_RIDGE)
        self.coefficients = forward @ self.coefficients
        if not self._history:
            return
        backward = _solve_ridge(old, products.T, _TRANSFER_RIDGE)
        self._velocity = forward @ self._velocity
        self._history = [
            v._replace(coefficients=forward @ v.coefficients, gradient=backward.T @ v.gradient)
            for v in self._history
        ]

    def _calibrated(self) -> Float64Array:
        """Fit the model's scale and intercepts to the latest votes, at no cost in privacy.

        If the model were calibrated, queries with labels drawn from it would have voted as the
        records did. This is the method of simulated moments (McFadden, 1989), with a normal prior.
        """
        prior = np.zeros_like(self.coefficients)
        unit = 1 / self.features[:, 0].mean()  # the coefficient that adds 1 to a logit
        prior[0] = unit * (self.log_prior - self.log_prior.mean())
        moments = [
            _VoteMoments(votes, self.features) for votes in self._history[-CALIBRATION_ROUNDS:]
        ]
        prior_logits = self.features @ prior
        evidence = self.features @ self.coefficients - prior_logits
        constant = INTERCEPT_STDDEV * unit * self.features[:, 0]

        def loss(theta: Float64Array) -> tuple[float, Float64Array]:
            scaled = math.exp(LOG_SCALE_STDDEV * theta[-1]) * evidence
            logits = prior_logits + scaled + np.outer(constant, theta[:-1])
            probs = softmax(logits + clipping_bias(logits))
            errors, slopes = zip(*(moment.error(probs) for moment in moments), strict=True)
            slope = _logit_gradient(logits, probs, sum(slopes))
            gradient = np.append(constant @ slope, LOG_SCALE_STDDEV * np.vdot(scaled, slope))
            return sum(errors) + theta @ theta / 2, gradient + theta

        start = np.zeros(len(self.log_prior) + 1)
        bounds = [(-MAX_DEVIATIONS, MAX_DEVIATIONS)] * len(start)
        theta = scipy.optimize.minimize(loss, start, jac=True, bounds=bounds, tol=1e-5).x
        calibrated = prior + math.exp(LOG_SCALE_STDDEV * theta[-1]) * (self.coefficients - prior)
        calibrated[0] += INTERCEPT_STDDEV * unit * theta[:-1]
        return calibrated


class _VoteMoments:
    """The summary of one round's votes that calibration tries to reproduce.

    It has one moment per class, which is the vote on that class's intercept. One more moment is the
    vote along the round's other coefficients, which says whether the logits should grow or shrink.
    """

    def __init__(self, votes: _Votes, features: Float64Array) -> None:
        # Unlike later coefficients, this direction is independent of the round's noise.
        direction = votes.coefficients[1:] / (np.linalg.norm(votes.coefficients[1:]) or 1)
        self._observed = np.append(votes.gradient[0], np.vdot(direction, votes.gradient[1:]))
        # Even without noise, one record could change a moment by 1.
        self._variance = 1 + votes.stddev**2 + np.square(QUERY_ERROR * self._observed)
        weight = votes.num_samples / len(features)
        self._constant = weight * features[:, 0]
        self._scores = weight * features[:, 1:] @ direction
        logits = features @ votes.coefficients
        self._predicted = softmax(logits)
        self._norms = np.exp(clipping_bias(logits))

    def error(self, probs: Float64Array) -> tuple[float, Float64Array]:
        """Return χ² / 2 and its gradient, for true ``probs``, shape (num_queries, num_classes)."""
        clipped = probs / self._norms
        residuals = clipped - self._predicted * clipped.sum(axis=1, keepdims=True)
        expected = np.append(self._constant @ residuals, np.vdot(self._scores, residuals))
        weighted = (expected - self._observed) / self._variance
        slope = np.outer(self._constant, weighted[:-1]) + weighted[-1] * self._scores
        error = float(weighted @ (expected - self._observed)) / 2
        return error, _centered(slope, self._predicted) / self._norms


def _logit_gradient(logits: Float64Array, probs: Float64Array, slope: Float64Array) -> Float64Array:
    """Backpropagate ``slope`` through ``probs = softmax(logits + clipping_bias(logits))``."""
    direct = probs * _centered(slope, probs)
    biased = softmax(logits)
    squares = _squared_residuals(biased)
    ratios = (squares > RESIDUAL_NORM**2) * direct / squares.clip(RESIDUAL_NORM**2)
    through_bias = biased * ratios.sum(axis=1, keepdims=True) - ratios
    return direct + biased * _centered(through_bias, biased)


def _squared_residuals(probs: Float64Array) -> Float64Array:
    """Return ‖e_y − p‖² for each class y, shape (..., num_classes)."""
    return np.asarray(1 - 2 * probs + np.square(probs).sum(axis=-1, keepdims=True))


def _centered(values: Float64Array, probs: Float64Array) -> Float64Array:
    """Subtract each row's mean under ``probs``. Both have shape (num_queries, num_classes)."""
    return np.asarray(values - (probs * values).sum(axis=1, keepdims=True))
