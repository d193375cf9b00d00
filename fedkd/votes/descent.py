"""The server's optimizer for private votes, which are clipped and noisy gradients.

It works in an orthonormal basis of the records' possible weights, whose size is called ``rank``. A
query's *features* are its own weights in that basis.
"""

import math
from dataclasses import dataclass, field, replace
from typing import NamedTuple

import numpy as np
import scipy

from fedkd._utils.arrays import Float64Array, softmax

# The L2 norm to which residuals are clipped. Most are far below their maximum of √2, and would
# drown in noise that is calibrated to that maximum.
RESIDUAL_NORM = 0.7
MIN_ROUNDS = 5
AVERAGED_FRACTION = 0.25  # of the rounds, at their end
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
_TRANSFER_RIDGE = 0.01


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
        """Adapt the sizes for five rounds to a longer run, and to a larger ``capacity``.

        Over more rounds, momentum adds up more noise, so that is damped more. The other two limits
        keep a few steps from overshooting, and would keep a large table from converging.
        """
        length = max(num_rounds / MIN_ROUNDS, 1)
        return self._replace(
            max_step=self.max_step * capacity**0.4,
            noise_damping=self.noise_damping * length**0.4,
            size_damping=self.size_damping / capacity,
        )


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


class Regression(NamedTuple):
    """Ridge regressions on some ``features``, shape (num_queries, rank), and their ``gram``."""

    features: Float64Array
    gram: Float64Array

    @classmethod
    def on(cls, features: Float64Array) -> Regression:
        """Compute the Gram matrix, which is most of the work and serves several regressions."""
        return cls(features, features.T @ features)

    def solve(self, products: Float64Array, ridge: float) -> Float64Array:
        """Regress targets, given their ``products`` with the features, (rank, num_targets)."""
        damped = self.gram + ridge * np.eye(len(self.gram))
        return np.asarray(np.linalg.solve(damped, products), np.float64)


class _Votes(NamedTuple):
    """One round's ``coefficients`` and the noisy ``gradient`` there, each (rank, num_classes)."""

    coefficients: Float64Array
    gradient: Float64Array
    stddev: float
    num_samples: int


@dataclass(frozen=True)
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
    _history: tuple[_Votes, ...] = ()

    def step(self, votes: Float64Array, stddev: float, num_samples: int) -> Descent:
        """Return the state after one round's votes. In later rounds, it is also calibrated.

        Args:
            votes: The noisy sum of the votes, shape (rank, num_classes).
            stddev: The standard deviation of the noise in each of its values.
            num_samples: The total size of the clients that voted.
        """
        gradient = votes - votes.mean(axis=1, keepdims=True)  # A residual sums to zero.
        history = (*self._history, _Votes(self.coefficients, gradient, stddev, num_samples))
        damping = self.sizes.noise_damping * stddev * math.sqrt(self.num_rounds)
        damping += self.sizes.size_damping * num_samples / max(votes.shape[1] - 1, 1)
        gradients = np.hstack([earlier.gradient for earlier in history])
        directions, values, _ = np.linalg.svd(gradients, full_matrices=False)
        step = (
            directions / np.hypot(damping, values / self.sizes.max_step) @ (directions.T @ gradient)
        )
        velocity = self.sizes.momentum * self._velocity + step
        # The intercepts get no momentum, with which they would overshoot.
        velocity[0] = 0
        coefficients = self.coefficients + step + self.sizes.momentum * velocity
        moved = replace(self, coefficients=coefficients, _velocity=velocity, _history=history)
        is_late = len(history) >= min(FIRST_CALIBRATED_ROUND, self.num_rounds)
        return moved._calibrated() if is_late and len(self.features) else moved

    @property
    def num_steps(self) -> int:
        """The number of steps that have led to the current model."""
        return len(self._history)

    def rewind(self, num_steps: int) -> Descent:
        """Return the state before one or more of the last steps, without momentum."""
        coefficients = self._history[-num_steps].coefficients
        history = self._history[:-num_steps]
        velocity = np.zeros_like(coefficients)
        return replace(self, coefficients=coefficients, _velocity=velocity, _history=history)

    def average(self) -> Float64Array:
        """Return the mean of the last models, which has less of the momentum's oscillation."""
        count = int(AVERAGED_FRACTION * len(self._history))
        models = [*(votes.coefficients for votes in self._history), self.coefficients]
        return np.asarray(np.mean(models[-max(count, 1) :], axis=0))

    def change_features(self, old: Regression, new: Regression) -> Descent:
        """Express the model, its momentum and the earlier votes in other features.

        Both maps are ridge regressions between the same queries' ``old`` and ``new`` features,
        whose ranks may differ. They are applied to all arrays at once, and never formed.
        """

        def convert(columns: Float64Array) -> Float64Array:
            return np.asarray(np.linalg.multi_dot([new.features.T, old.features, columns]))

        def forward(*models: Float64Array) -> list[Float64Array]:
            return np.hsplit(new.solve(convert(np.hstack(models)), _TRANSFER_RIDGE), len(models))

        if not self._history:
            return replace(self, coefficients=forward(self.coefficients)[0])
        earlier = (votes.coefficients for votes in self._history)
        coefficients, velocity, *models = forward(self.coefficients, self._velocity, *earlier)
        stacked = np.hstack([votes.gradient for votes in self._history])
        gradients = np.hsplit(convert(old.solve(stacked, _TRANSFER_RIDGE)), len(models))
        history = tuple(
            votes._replace(coefficients=model, gradient=gradient)
            for votes, model, gradient in zip(self._history, models, gradients, strict=True)
        )
        return replace(self, coefficients=coefficients, _velocity=velocity, _history=history)

    def _calibrated(self) -> Descent:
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
            slope = _logit_gradient(logits, probs, sum(slopes[1:], slopes[0]))
            gradient = np.append(constant @ slope, LOG_SCALE_STDDEV * np.vdot(scaled, slope))
            return float(sum(errors) + theta @ theta / 2), gradient + theta

        start = np.zeros(len(self.log_prior) + 1)
        bounds = [(-MAX_DEVIATIONS, MAX_DEVIATIONS)] * len(start)
        theta = scipy.optimize.minimize(loss, start, jac=True, bounds=bounds, tol=1e-5).x
        calibrated = prior + math.exp(LOG_SCALE_STDDEV * theta[-1]) * (self.coefficients - prior)
        calibrated[0] += INTERCEPT_STDDEV * unit * theta[:-1]
        return replace(self, coefficients=calibrated)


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
