"""Combine anchored teachers: add up how each one changed the student's probabilities.

An anchored teacher (:mod:`fedkd.models.training.anchored_teacher`) departs from the student f by
about its client's share of a Newton step on the pooled loss. The changes p_k − f therefore cancel
near where the pooled gradient is zero, whatever the partition. ``docs/methods/anchored.md`` has the
equations and related work.

All probabilities here are softened by the rounds' temperature.
"""

import math
from collections.abc import Callable, Iterable, Mapping
from statistics import median_low

import numpy as np

from fedkd._utils.arrays import Float64Array, FloatArray
from fedkd.aggregation.ensemble import PROB_FLOOR

DEFAULT_TEMPERATURE = 2.0  # of the setting `algorithm.temperature`
MAX_ROUND_QUERIES = 4000
MIN_RATIO = 0.2  # of a target to the student's probability, since a sum can be negative
# The strict bound on one change, per unit of the client's share of the data.
MAX_RATIO_PER_SHARE = 5.0
MAX_NORM_PER_SHARE = 0.5
# Clipping, which applies by default.
MIN_CLIENTS_TO_CLIP = 3  # Of two clients that disagree, either could be the dishonest one.
# Times the median norm. At 2, one liar among five clients cost a table a sixth of its accuracy. The
# price: honest clients who hold most of a rare class are clipped too, which lowers its AUROC.
CLIP_FACTOR = 1.5
MIN_CLIP_NORM = 0.05  # If most clients have nothing left to teach, the others must not be silenced.
# The least allowance of `GainLimit`. 2 lets more of a backdoor through, and less slows sharp rules
# down. Few sites have a rare class, so it needs a larger allowance, which a backdoor gets too.
MIN_GAIN_PER_SHARE = 1.5
_MAX_NAMES = 3
_TINY = 1e-300


def anchored_targets(anchor: FloatArray, change: FloatArray, step_size: float) -> Float64Array:
    """Move the student's probabilities along the sum of the teachers' changes.

    Args:
        anchor: The student's probabilities f, shape (num_samples, num_classes).
        change: Σ_k (p_k − f), of the same shape.
        step_size: The factor by which the change is multiplied.

    Returns:
        Probabilities of the same shape.

    Example:
        >>> anchored_targets(np.array([[0.5, 0.5]]), np.array([[0.2, -0.2]]), step_size=0.5)
        array([[0.6, 0.4]])
    """
    targets = np.maximum(anchor + step_size * change, MIN_RATIO * anchor, dtype=np.float64)
    return np.asarray(targets / targets.sum(axis=1, keepdims=True))


def remaining_slope(anchor: FloatArray, step: FloatArray, last_step: FloatArray) -> float:
    """Return how far a step goes on in the direction of the last one, as a multiple of that.

    It is about the ratio of the pooled loss's slopes after and before the last step. A negative
    value thus shows, without any labels, that the last step has overshot.

    Args:
        anchor: The student's probabilities f, shape (num_samples, num_classes).
        step: A change of these probabilities, of the same shape.
        last_step: The last change of their logits, of the same shape.

    Example:
        >>> anchor, last_step = np.array([[0.5, 0.5]]), np.array([[0.2, -0.2]])
        >>> round(remaining_slope(anchor, np.array([[-0.05, 0.05]]), last_step), 2)
        -0.5
    """
    centered = last_step - (anchor * last_step).sum(axis=1, keepdims=True)
    return float(np.vdot(step, centered)) / max(float(np.vdot(anchor * centered, centered)), _TINY)


def aggregate_steps(
    anchor: FloatArray, steps: FloatArray, aggregate: Callable[[Float64Array], FloatArray]
) -> Float64Array:
    """Combine the teachers' steps with any rule that combines probabilities.

    The step d_k = (p_k − f) / s_k is the change that client k, with the share s_k, would ask for if
    all data were like its own. All steps of a query are shrunk by one factor until each f + d_k is
    a distribution, and the factor is undone afterward. That is exact for a weighted mean, and for
    an unregularized Wasserstein barycenter with a metric cost.

    Args:
        anchor: The student's probabilities f, shape (num_samples, num_classes).
        steps: The steps d_k, shape (num_samples, num_teachers, num_classes).
        aggregate: Maps probabilities shaped like ``steps`` to some shaped like ``anchor``.

    Returns:
        One step per query, shape (num_samples, num_classes), no longer than the longest d_k.

    Example:
        >>> steps = np.array([[[0.1, -0.1], [0.2, -0.2], [-3.0, 3.0]]])
        >>> aggregate_steps(np.array([[0.5, 0.5]]), steps, lambda probs: np.median(probs, axis=1))
        array([[ 0.1, -0.1]])
    """
    center = np.broadcast_to(anchor[:, None] + PROB_FLOOR, steps.shape).astype(np.float64)
    probs, stretch = steps_as_probs(anchor, steps)
    moved = aggregate(probs)
    # A rule may blur or sharpen even unanimous teachers, which the stretch would amplify.
    step = stretch * (moved.astype(np.float64) - aggregate(center))
    longest = np.abs(steps).sum(axis=2).max(axis=1, keepdims=True)
    length = np.abs(step).sum(axis=1, keepdims=True)
    return np.asarray(step * np.minimum(1, longest / length.clip(_TINY)))


def steps_as_probs(anchor: FloatArray, steps: FloatArray) -> tuple[Float64Array, Float64Array]:
    """Return the probabilities that :func:`aggregate_steps` combines, shaped like ``steps``.

    The second result is the divisor of each query's steps, shape (num_samples, 1).
    """
    center = (anchor[:, None] + PROB_FLOOR).astype(np.float64)
    stretch = (-steps / center).max(axis=(1, 2), initial=1)[:, None]
    return (center + steps / stretch[..., None]).clip(min=0), stretch


def clipping_norm(norms: Iterable[float]) -> float:
    """Return the largest norm that a client's change may have, given those of all clients.

    This is norm clipping (Sun et al., 2019) with a limit that follows the median. Every client has
    one vote, so a client gains none by overstating its size. Of two middle values the lower one
    counts, since the higher could be a dishonest client's.

    Args:
        norms: The norm of each client's change, divided by its share of the data.

    Example:
        >>> clipping_norm([0.25, 0.5, 0.75, 40.0])
        0.75
    """
    return max(CLIP_FACTOR * median_low(norms), MIN_CLIP_NORM)


class GainLimit:
    """Limits the factor by which one client raises a probability, unless others corroborate it.

    A backdoor needs a large factor on a few queries, which a limit on the root mean square allows.
    So does a sharp rule of a table, but several clients then ask for it. For each query and class,
    let s be the share of the client with the largest change, and o the sum of the others' changes.
    The combined change may raise the student's probability f by at most::

        max(0, r s f + o + max(0, o)),    r = max(1.5, −ln π)

    That client thus adds its own allowance r s f, and can match what the others add. π is the
    mean of f over the queries. A rare class gets a larger r, since few clients can corroborate it.

    Args:
        anchor: The student's probabilities f, shape (num_queries, num_classes).

    Example:
        >>> limit = GainLimit(np.array([[0.4, 0.6], [0.4, 0.6]]))
        >>> a, b = np.array([[0.4, -0.4], [0.4, -0.4]]), np.array([[0.0, 0.0], [0.3, -0.3]])
        >>> limit.add(a, share=0.5)
        >>> limit.add(b, share=0.5)
        >>> limit.apply(a + b).round(2).tolist()  # Only the second query is corroborated.
        [[0.3, -0.3], [0.7, -0.7]]
    """

    def __init__(self, anchor: Float64Array) -> None:
        self._anchor = anchor
        self._sum = np.zeros_like(anchor)
        self._largest = np.zeros_like(anchor)
        self._share = np.zeros_like(anchor)  # of the client with the largest change

    def add(self, change: Float64Array, share: float, *, is_trusted: bool = False) -> None:
        """Record a party's p − f, shaped like the anchor. A trusted party only corroborates."""
        self._sum += change
        if not is_trusted:
            self._share[change > self._largest] = share
            np.maximum(self._largest, change, out=self._largest)

    @property
    def max_gains(self) -> Float64Array:
        """The most by which the recorded changes may raise each of the anchor's probabilities."""
        rate = np.maximum(MIN_GAIN_PER_SHARE, -np.log(self._anchor.mean(axis=0).clip(_TINY)))
        others = self._sum - self._largest
        limit = rate * self._share * self._anchor + others + others.clip(min=0)
        return np.asarray(limit.clip(min=0))

    def apply(self, combined: Float64Array) -> Float64Array:
        """Limit the combination of the recorded changes, shape (num_queries, num_classes).

        Where a query's gains are cut, its losses shrink to match, so that its row still sums to 0.
        """
        gains = np.minimum(combined, self.max_gains).clip(min=0)
        losses = np.maximum(-combined, 0)
        gained = gains.sum(axis=1, keepdims=True)
        lost = losses.sum(axis=1, keepdims=True)
        return np.asarray(gains - losses * np.minimum(1, gained / lost.clip(_TINY)))


def clip_to_median(change: FloatArray) -> Float64Array:
    """Limit the change of each query's logits to the median norm over the queries.

    A backdoor moves a few queries far, whereas honest teachers move most of them a little. Momentum
    that repeats only the clipped change therefore does little for the former. This is the
    weaker safeguard for rounds in which :class:`GainLimit` cannot act.

    Args:
        change: The difference of two students' logits, shape (num_queries, num_classes).

    Returns:
        The clipped change, with each row centered, since a common shift moves no probability.

    Example:
        >>> clip_to_median(np.array([[0.0, 0.0], [2.0, 0.0], [-9.0, 9.0]])).round(2).tolist()
        [[0.0, 0.0], [1.0, -1.0], [-1.0, 1.0]]
    """
    centered = np.asarray(change - change.mean(axis=1, keepdims=True), np.float64)
    norms = np.linalg.norm(centered, axis=1, keepdims=True)
    return np.asarray(centered * np.minimum(norms, np.median(norms)) / norms.clip(_TINY))


def describe_clipping(factors: Mapping[str, float]) -> str:
    """Say how much was left of each clipped client's change, beginning with the least.

    >>> describe_clipping({"a": 0.8, "b": 0.071})
    'b to 7%, a to 80%'
    """
    clients = sorted(factors, key=factors.__getitem__)
    text = ", ".join(f"{client} to {factors[client]:.0%}" for client in clients[:_MAX_NAMES])
    return f"{text} and {len(clients) - _MAX_NAMES} more" if len(clients) > _MAX_NAMES else text


def bound_change(anchor: FloatArray, change: FloatArray, share: float) -> Float64Array:
    """Limit what one client can do to each query, in proportion to its share of the data.

    No probability moves by more than a factor of 1 + 5 ``share``, and the L1 norm of a query's
    change is at most ``share`` / 2. Unlike :class:`GainLimit`, this holds for each of several
    colluders. It also slows honest clients down wherever the student is confidently wrong.

    Args:
        anchor: The student's probabilities f, shape (num_samples, num_classes).
        change: The client's p − f, of the same shape.
        share: The client's fraction of all training samples.

    Returns:
        A change of the same shape whose rows sum to 0. A small one is returned as it is.

    Example:
        >>> bound_change(np.array([[0.5, 0.5]]), np.array([[0.5, -0.5]]), share=0.1)
        array([[ 0.025, -0.025]])
    """
    ratio = 1 + MAX_RATIO_PER_SHARE * share
    clipped = np.clip(change, anchor / ratio - anchor, anchor * ratio - anchor, dtype=np.float64)
    gains = np.maximum(clipped, 0)
    losses = np.maximum(-clipped, 0)
    gained = gains.sum(axis=1, keepdims=True)
    lost = losses.sum(axis=1, keepdims=True)
    moved = np.minimum(np.minimum(gained, lost), MAX_NORM_PER_SHARE * share / 2)
    return np.asarray(moved * (gains / gained.clip(_TINY) - losses / lost.clip(_TINY)))


def query_range(index: int, num_samples: int) -> range:
    """Return the queries of an anchored round, counted from 1. Rounds take turns on a large set.

    >>> [query_range(index, 8000) for index in (1, 2, 3)]
    [range(0, 4000), range(4000, 8000), range(0, 4000)]
    """
    num_parts = math.ceil(num_samples / MAX_ROUND_QUERIES)
    part = (index - 1) % num_parts
    return range(part * num_samples // num_parts, (part + 1) * num_samples // num_parts)
