"""Private votes: rounds under differential privacy, in which each record votes on the queries.

A *record* is one private sample, and the *queries* are synthetic samples that all parties have. No
teacher is trained. Instead, the server keeps a score for each class on some of the queries. The
scores start from the *generator's classifier*, a simple model fitted to the clients' noisy
statistics, and the part in brackets improves them in each round:

::

    generator's classifier ─► [ scores ─► noisy votes ─► step ─► calibration ] ─► soft labels
                                           (clients)

Each record has a weight on each query, which measures their similarity. The record's logits are the
weighted sum of the queries' scores, and its *residual* is its one-hot label minus the softmax of
these logits. Its *votes* are the clipped residual, spread over the queries with the same weights.

**The votes are thus a clipped, noisy gradient, not a teacher's probabilities:** this is DP gradient
descent (Bassily et al., 2014) on a kernel model. Votes add up, so clients can share the noise, and
the sum of the votes does not depend on which client has which record.

Every round's privacy budget is set aside in advance, and no samples are held out for early
stopping. The optimizer, :class:`Descent`, shrinks its own steps instead. Start reading at
:meth:`PrivateVotes.improve`.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import numpy as np
import scipy
from numpy.typing import NDArray

from fedkd.algorithms import (
    Aggregate,
    BoundedRounds,
    ClippedSums,
    Facts,
    Federation,
    Input,
    Record,
    RoundsResult,
    Step,
    Values,
    softmax,
)
from fedkd.callbacks import UNANSWERED, RoundMetrics
from fedkd.errors import Notice

Float64Array = NDArray[np.float64]
FloatArray = NDArray[np.floating[Any]]

VOTES = "votes"
NUM_QUERIES = 500
MAX_WORDS = 2048
MAX_WORD_VOTES = 2**16  # words × classes, which each record has to clip
# Chosen on six of the quality suite's twelve tables, and checked on the others.
STATISTICS_SHARE = 0.2
# The L2 norm to which residuals are clipped. Most are far below their maximum of √2, and would
# drown in noise that is calibrated to that maximum.
RESIDUAL_NORM = 0.7
MAX_STEP = 4.0
NOISE_DAMPING = 1.5
SIZE_DAMPING = 0.02
MOMENTUM = 0.9
FULL_RATE_ROUNDS = 5  # More rounds take smaller steps.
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
_START_RIDGE = 0.1
_MIN_PROBABILITY = 1e-6
_REVEALS = (
    "the sum of each record's clipped residual on the queries, which is a noisy gradient and not a "
    "teacher's probabilities"
)


def vote(record: Record, model: Values) -> Values:
    """Client step: return one record's votes, shape (num_queries, num_classes), of norm ≤ 1.

    The runtime calls this for each record, sums the results, and adds the noise.

    Args:
        record: One private sample, with its label and its weights on the queries.
        model: The server's current "scores", shape (num_queries, num_classes).
    """
    weights = record.query_weights
    residual = -softmax(weights @ model["scores"])
    residual[record.label] += 1
    residual /= max(math.sqrt(residual @ residual), RESIDUAL_NORM)
    return {VOTES: weights[:, None] * residual}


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
        votes: Each client's votes, shape (num_clients, rank, num_classes).
        sizes: Each client's number of samples.

    Example:
        >>> bounded_sum(np.array([[[1.0]], [[2.0]], [[-50.0]]]), [10, 20, 10])
        array([[2.]])
    """
    norms = np.linalg.norm(votes, axis=(1, 2)) / np.maximum(sizes, 1)
    limit = np.quantile(norms, 0.5, method="lower")
    factors = np.divide(limit, norms, out=np.ones_like(norms), where=norms > limit)
    return np.tensordot(factors, votes, axes=1)


class PrivateVotes(BoundedRounds):
    """Each record votes a noisy gradient on the queries. The default under DP without public data.

    Example:
        >>> schedule = PrivateVotes(rounds=4).checked_schedule(Facts(3, 8000))
        >>> len(schedule), schedule.budget_share
        (4, 0.2)
    """

    student_source = "statistics"
    depends_on_method = False  # The same soft labels serve all methods.
    explains_declined_steps = True

    name: str = "votes"

    def schedule(self, facts: Facts) -> Iterator[Step]:
        """Ask for the votes on the current scores, once per round."""
        size = self._size(facts)
        shape = (size, facts.num_classes)
        for index in range(1, self.rounds + 1):
            yield Step(
                VOTES,
                index,
                vote,
                ClippedSums({VOTES: shape}, max_norm=1, content="gradients"),
                reveals=_REVEALS,
                inputs={"model": Input("model", index, {"scores": shape})},
                required=False,
                num_query_weights=size,
                statistics_share=_statistics_share(facts),
                consent=(VOTES,),
            )

    def run(self, federation: Federation) -> None:
        """Distill once, from the soft labels that the votes lead to."""
        students = federation.students
        students.distill(self.improve(federation, students.aggregate()))

    def improve(self, federation: Federation, first: Aggregate) -> RoundsResult:
        """Start from the generator's classifier, follow the votes, and label the transfer set.

        The server optimizes in an orthonormal basis of the records' possible weights, whose size is
        called ``rank`` in this module. A query's features are its own weights in that basis.

        Args:
            federation: The server's access to the clients.
            first: The aggregate that holds the generator's classifier.
        """
        from fedkd.generators.query_weights import query_weights  # noqa: PLC0415  # imports PyTorch

        queries = federation.queries
        weights = query_weights(queries, self._size(federation.facts))
        basis = weights.basis
        features = np.array(list(map(weights.of(queries), range(len(queries))))) @ basis
        classifier = first.starts["none"]
        assert classifier.class_prior is not None, "the statistics have class sizes"
        log_prior = np.log(classifier.class_prior.clip(_MIN_PROBABILITY))
        probs = classifier.read(0, slice(0, len(features)))
        weight = math.sqrt(_statistics_share(federation.facts))
        start = _fit_classifier(features, probs, log_prior, weight)
        num_rounds = self.rounds
        descent = Descent(start, features[:MAX_CALIBRATION_QUERIES], log_prior, num_rounds)
        for index in range(1, num_rounds + 1):
            # Store the scores with `once`, because a client refuses a second value for a round. A
            # run that resumes on another machine could compute slightly different numbers.
            model = {"scores": basis @ descent.coefficients}
            federation.send("model", index, federation.once(f"model {index}", model.copy))
            total = federation.sum(VOTES, index)
            if not total:
                federation.report(RoundMetrics(index, num_rounds, kept=False, note=UNANSWERED))
                text = f"Too few clients voted, so only {index - 1} of {num_rounds} rounds count."
                federation.report(Notice(text, code="rounds_interrupted", num_rounds=index - 1))
                break
            sizes = {name: federation.members[name].num_samples for name in total.clients}
            if self.bounded:
                own = {part.clients[0]: basis.T @ part.arrays[VOTES] for part in total.parts}
                votes = bounded_sum(np.stack(list(own.values())), [sizes[name] for name in own])
            else:
                votes = basis.T @ total[VOTES]
            descent.step(votes, total.stddev, sum(sizes.values()))
            federation.report(RoundMetrics(index, num_rounds, note="noisy votes"))
        logits = features @ descent.coefficients
        return RoundsResult((), 0, softmax(logits + clipping_bias(logits)).astype(np.float32))

    def _size(self, facts: Facts) -> int:
        """Return the number of queries, or of words, that records vote on."""
        if facts.queries_are_words:
            return max(NUM_QUERIES, min(MAX_WORDS, MAX_WORD_VOTES // facts.num_classes))
        return min(NUM_QUERIES, facts.num_queries)


def _statistics_share(facts: Facts) -> float:
    """Return the fraction of the budget that the generator's statistics keep."""
    return WORD_STATISTICS_SHARE if facts.queries_are_words else STATISTICS_SHARE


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
    gram = features.T @ features + _START_RIDGE * np.eye(features.shape[1])
    return np.asarray(np.linalg.solve(gram, features.T @ logits), np.float64)


class _Votes(NamedTuple):
    """One round's ``coefficients`` and the noisy ``gradient`` there, each (rank, num_classes)."""

    coefficients: Float64Array
    gradient: Float64Array
    stddev: float
    num_samples: int


@dataclass
class Descent:
    """Full-matrix AdaGrad over the features (Duchi et al., 2011), with Nesterov momentum.

    A step is (λ² + Σ G Gᵀ / ``MAX_STEP``²)^(−1/2) G, summed over all rounds' votes G so far, so
    directions that oscillate or are noisy damp themselves. A few such steps rank samples well, but
    miss their confidence and the rates of rare classes, so later ones are calibrated.

    Attributes:
        coefficients: The current model, shape (rank, num_classes).
        features: The queries' features, shape (num_queries, rank). The first column is nearly
            constant, so the first row of ``coefficients`` acts as the intercepts.
        log_prior: The logarithms of the class frequencies, shape (num_classes,).
        num_rounds: The planned number of steps.
    """

    coefficients: Float64Array
    features: Float64Array
    log_prior: Float64Array
    num_rounds: int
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
        damping = NOISE_DAMPING * stddev * math.sqrt(self.num_rounds)
        damping += SIZE_DAMPING * num_samples / max(votes.shape[1] - 1, 1)
        gradients = np.hstack([earlier.gradient for earlier in self._history])
        directions, values, _ = np.linalg.svd(gradients, full_matrices=False)
        step = directions / np.hypot(damping, values / MAX_STEP) @ (directions.T @ gradient)
        self._velocity = MOMENTUM * self._velocity + step
        # The intercepts get no momentum, with which they would overshoot.
        self._velocity[0] = 0
        # A long run takes smaller steps, because many full steps would overfit.
        rate = min(1.0, math.sqrt(FULL_RATE_ROUNDS / self.num_rounds))
        self.coefficients = self.coefficients + rate * (step + MOMENTUM * self._velocity)
        if len(self._history) >= min(FIRST_CALIBRATED_ROUND, self.num_rounds):
            self.coefficients = self._calibrated()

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
