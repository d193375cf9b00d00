"""Tell without labels when anchored rounds have begun to fit each client's own noise.

While the student lacks something that holds for all clients, their changes add up. Once it has
fitted their label noise, each client pulls against what the others have taught, and the changes
cancel. The *agreement* ‖Σ v_k‖² / Σ ‖v_k‖² measures this, and is 1 for unrelated changes. Compare
the gradient diversity of Yin et al. (2018), and the stopping rule of Mahsereci et al. (2017).

Clients with different class frequencies always disagree about the intercepts. Each change is
therefore split into its *calibration*, which a temperature and intercepts would make, and the
*detail* v_k. Only the detail is measured, and only the detail is held back.
"""

from functools import cached_property

import numpy as np

from fedkd._utils.arrays import Float64Array

# The agreement up to which no detail is kept, and from which all of it is. Rounds on noisy texts
# start between the two. Lower limits let them fit more noise, and higher ones slow down clean data
# under extreme label skew.
MIN_AGREEMENT, MAX_AGREEMENT = 0.5, 0.75
# Rounds that have begun well fade out, and take at most two more whole steps in all. Clean labels
# cancel too once the student is near its optimum, and stopping at once cost them two points.
MIN_DECAY = 2 / 3
MIN_MEASURED_QUERIES = 200
_TINY = 1e-12


def measured_queries(rows: range, num_original: int) -> slice:
    """Select those of a round's ``rows`` on which to measure: if possible, no augmented ones.

    Augmented queries resemble no client's samples, so label skew makes the clients disagree there.

    >>> measured_queries(range(4000), 1300), measured_queries(range(4000, 8000), 1300)
    (slice(None, 1300, None), slice(None, 200, None))
    """
    return slice(max(num_original - rows.start, MIN_MEASURED_QUERIES))


class Cancellation:
    """Measures how far the changes of one round cancel.

    Args:
        anchor: The student's probabilities f, shape (num_queries, num_classes).

    Example:
        >>> meter = Cancellation(np.full((2, 2), 0.5))
        >>> change = np.array([[0.1, -0.1], [-0.1, 0.1]])
        >>> meter.add(change)
        >>> meter.add(change)
        >>> round(meter.agreement, 2), meter.factor
        (2.0, 1.0)
        >>> meter.add(-change)
        >>> round(meter.agreement, 2), meter.factor
        (0.33, 0.0)
    """

    def __init__(self, anchor: Float64Array) -> None:
        self._anchor = anchor
        self._sum = np.zeros_like(anchor)
        self._squares = 0.0

    def add(self, change: Float64Array, squares: float | None = None) -> None:
        """Record a change. One of a secure sum needs the summed :meth:`square` of its terms."""
        self._sum += change
        self._squares += self.square(change) if squares is None else squares

    @property
    def agreement(self) -> float:
        """The square of the summed details, divided by the sum of their squares."""
        return self.square(self._sum) / self._squares if self._squares > _TINY else 1.0

    @property
    def factor(self) -> float:
        """The fraction of the detail that this round alone would keep, from 0 to 1."""
        return float(np.interp(self.agreement, (MIN_AGREEMENT, MAX_AGREEMENT), (0, 1)))

    def following(self, last_factor: float | None) -> float:
        """Return the fraction of the detail to keep, given that of any last anchored round.

        The factors multiply, or many small steps would still fit the noise. Changes that agree
        more than unrelated ones, such as those of newly sampled clients, start afresh.
        """
        if last_factor is None or self.agreement >= 1:
            return self.factor
        return max(self.factor, MIN_DECAY) * last_factor

    def square(self, change: Float64Array) -> float:
        """Return the mean square of the entries of a change's detail."""
        return float(np.square(self.detail(change)).mean())

    def detail(self, change: Float64Array) -> Float64Array:
        """Return a change without the temperature and intercepts that fit it best, to first order.

        Those are one Newton step on the cross-entropy to f + ``change``. The result is linear in
        the change, so the detail of a sum is the sum of the details.
        """
        gradient = np.append(change.sum(axis=0), np.vdot(change, self._logits))
        step = self._inverse_curvature @ gradient
        shift = step[:-1] + step[-1] * self._logits
        return np.asarray(change - self._anchor * self._centered(shift))

    @cached_property
    def _logits(self) -> Float64Array:
        return self._centered(np.log(self._anchor + _TINY))

    @cached_property
    def _inverse_curvature(self) -> Float64Array:
        """The inverse Hessian in the intercepts and then the scale of the logits."""
        anchor = self._anchor
        mixed = (anchor * self._logits).sum(axis=0)
        intercepts = np.diag(anchor.sum(axis=0)) - anchor.T @ anchor
        scale = np.vdot(anchor, np.square(self._logits))
        curvature = np.block([[intercepts, mixed[:, None]], [mixed, scale]])
        return np.asarray(np.linalg.pinv(curvature, rtol=1e-9, hermitian=True))

    def _centered(self, logits: Float64Array) -> Float64Array:
        return np.asarray(logits - (self._anchor * logits).sum(axis=1, keepdims=True))
