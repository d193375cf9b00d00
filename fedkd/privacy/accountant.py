"""What a sequence of releases costs: epsilon at a given delta, by two accountants.

Renyi differential privacy (Mironov 2017) decides and calibrates; privacy loss distributions
(Koskela et al. 2020; Doroshenko et al. 2022) report a tighter figure where they are sound and
cheap. Both come from dp-accounting, with two of its traps walked around: its PLD accountant counts
a repeated randomized response once, and a PLD of thousands of Gaussians takes minutes although
they are exactly one Gaussian.

One answer with Gaussian noise as large as its sensitivity, and a hundred of them:

>>> round(epsilon_rdp([PrivacyEvent("gaussian", 1.0)], delta=1e-5), 2)
4.73
>>> round(epsilon_pld([PrivacyEvent("gaussian", 1.0)], delta=1e-5), 2)
4.38
>>> round(epsilon_rdp([PrivacyEvent("gaussian", 1.0, count=100)], delta=1e-5), 1)
96.1

DP-SGD with noise multiplier 4, sampling rate 0.01 and 10,000 steps, for which Abadi et al. (2016)
state 1.26; the bound has been tightened since:

>>> round(epsilon_rdp([PrivacyEvent("sampled-gaussian", 4.0, count=10_000, rate=0.01)], delta=1e-5), 2)
1.04

How much noise keeps 100 steps at rate 0.2 within an epsilon of 3:

>>> steps = lambda noise: PrivacyEvent("sampled-gaussian", noise, count=100, rate=0.2)
>>> round(calibrate_noise(steps, epsilon=3, delta=1e-5), 2)
3.21
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from functools import lru_cache
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Literal

from pydantic import ConfigDict, Field, TypeAdapter

from fedkd.errors import FedkdError, expected

if TYPE_CHECKING:
    import dp_accounting as dp

EventName = Literal[
    "gaussian", "laplace", "randomized-response", "sampled-gaussian", "laplace-threshold"
]
MAX_PLD_EPSILON = 40.0
_WIDEST = 1e9
_WHOLE_ORDERS = (*range(2, 65), 80, 96, 128, 256, 512, 1024)
# Small budgets are best accounted for here; a whole order of a sampled Gaussian is a sum as long.
_FAR_WHOLE_ORDERS = (1024, 2048, 4096, 8192)
_FAR_ORDERS = tuple(2.0 ** (step / 4) for step in range(40, 97))


@dataclass(frozen=True)
class PrivacyEvent:
    """A privacy event and how often it happens.

    Attributes:
        name: the mechanism's distribution.
        noise: deviation or scale in units of the query's sensitivity; for randomized responses the
            epsilon of one answer.
        count: how often it happens.
        rate: Poisson sampling rate (sampled-gaussian).
        labels: number of labels (randomized-response).
        delta: chance that one threshold fails (laplace-threshold).
    """

    name: EventName
    noise: Annotated[float, Field(ge=0, allow_inf_nan=False, strict=True)]
    count: Annotated[int, Field(ge=1, le=10**12, strict=True)] = 1
    rate: Annotated[float, Field(ge=0, le=1, strict=True)] = 0.0
    labels: Annotated[int, Field(ge=0, le=10**9, strict=True)] = 0
    delta: Annotated[float, Field(ge=0, le=1, strict=True)] = 0.0
    __pydantic_config__: ClassVar = ConfigDict(extra="forbid")

    def to_dict(self) -> dict[str, Any]:
        """Return the event for JSON, without what means nothing to it."""
        return {key: value for key, value in asdict(self).items() if value}

    @classmethod
    def from_dict(cls, values: Mapping[str, Any]) -> PrivacyEvent:
        """Return the event that :meth:`values` wrote; raises ValueError for any other values."""
        _EVENT.validate_python(dict(values))
        return cls(**values)


_EVENT = TypeAdapter(PrivacyEvent)


def count_events(events: Iterable[PrivacyEvent]) -> Counter[PrivacyEvent]:
    """Return how often each event happens in all, its own ``count`` put to 1."""
    counts: Counter[PrivacyEvent] = Counter()
    for event in events:
        counts[replace(event, count=1)] += event.count
    return counts


def epsilon_rdp(events: Iterable[PrivacyEvent], delta: float) -> float:
    """Return epsilon at ``delta`` of all events together, by Renyi composition; 0.0 for none."""
    return _compose(tuple(events), delta, _rdp)


def epsilon_pld(events: Iterable[PrivacyEvent], delta: float) -> float | None:
    """Return epsilon at ``delta`` by privacy loss distributions, never above the Renyi figure.

    None where that is not worth it: above an epsilon of 40 the grid of losses grows without end.
    """
    events = tuple(events)
    bound = epsilon_rdp(events, delta)
    if bound > MAX_PLD_EPSILON:
        return None
    return min(bound, _compose(events, delta, _pld))


def threshold_delta(events: Iterable[PrivacyEvent]) -> float:
    """Return the chance that any of the events' own thresholds fails."""
    return math.fsum(event.count * event.delta for event in events)


def calibrate_noise(
    event: Callable[[float], PrivacyEvent],
    epsilon: float,
    delta: float,
    other_events: Sequence[PrivacyEvent] = (),
) -> float:
    """Return the least noise that keeps an event within a budget, to one part in ten thousand.

    By Renyi composition and bisection, on the safe side. A calibration by privacy loss
    distributions would try tiny noise first, whose grids do not fit a memory.

    Args:
        event: what a given noise costs.
        epsilon: the budget, above 0.
        delta: the δ at which it holds, inside (0, 1).
        other_events: what else will be paid for out of this budget.

    Raises:
        FedkdError: the budget means nothing, or no noise is enough.
    """
    check_budget(epsilon, delta)
    low, high = 1e-3, 1.0
    while epsilon_rdp([event(high), *other_events], delta) > epsilon:
        low, high = high, high * 2
        if high > _WIDEST:
            raise FedkdError(
                expected("epsilon", epsilon, f"be reachable at delta={delta:g}", "a larger epsilon")
            )
    while high / low > 1.0001:
        middle = math.sqrt(low * high)
        if epsilon_rdp([event(middle), *other_events], delta) > epsilon:
            low = middle
        else:
            high = middle
    return high


def calibrate_randomized_response(
    count: int, num_classes: int, epsilon: float, delta: float
) -> float:
    """Return the largest epsilon of one randomized label that keeps all within a budget.

    Args:
        count: how many labels will be randomized.
        num_classes: among how many each is drawn.
        epsilon: the budget, above 0.
        delta: the δ at which it holds.
    """
    inverse = calibrate_noise(
        lambda noise: PrivacyEvent("randomized-response", 1 / noise, count, labels=num_classes),
        epsilon,
        delta,
    )
    return 1 / inverse


def check_budget(epsilon: float, delta: float) -> None:
    """Raise :class:`FedkdError` unless epsilon is above 0 and delta inside (0, 1)."""
    if not epsilon > 0:
        raise FedkdError(expected("epsilon", epsilon, "be above 0", "epsilon = 3"))
    if not 0 < delta < 1:
        raise FedkdError(expected("delta", delta, "lie between 0 and 1", "delta = 1e-5"))


def keep_probability(epsilon: float, num_classes: int) -> float:
    """Return the chance that k-ary randomized response keeps a label, e^ε/(e^ε + k − 1)."""
    return 1 / (1 + (num_classes - 1) * math.exp(-epsilon))


def _compose(
    events: tuple[PrivacyEvent, ...],
    delta: float,
    account: Callable[[tuple[PrivacyEvent, ...], float], float],
) -> float:
    """Add up epsilon over neighboring relations, delta split evenly; usually there is one.

    Lists of words compose by plain addition of epsilons and deltas; the rest shares what they
    leave of delta, and nothing is bounded where they leave none.
    """
    lists = [event for event in events if event.name == "laplace-threshold"]
    if lists:
        rest = tuple(event for event in events if event.name != "laplace-threshold")
        remaining_delta = delta - threshold_delta(lists)
        if remaining_delta < -1e-9 * delta or (rest and remaining_delta <= 0):
            return math.inf
        epsilon = sum(event.count / event.noise for event in lists)
        return epsilon + (_compose(rest, remaining_delta, account) if rest else 0.0)
    relations: dict[bool, list[PrivacyEvent]] = {}
    for single, count in count_events(events).items():
        replaces_one = single.name == "randomized-response"
        relations.setdefault(replaces_one, []).append(replace(single, count=count))
    share = delta / max(len(relations), 1)
    return sum(account(tuple(_join_gaussians(group)), share) for group in relations.values())


def _join_gaussians(events: list[PrivacyEvent]) -> list[PrivacyEvent]:
    """Replace all Gaussians by the one that they are together: 1/σ² = Σ count/σ²."""
    precision = sum(e.count / e.noise**2 for e in events if e.name == "gaussian")
    rest = [e for e in events if e.name != "gaussian"]
    return [*rest, PrivacyEvent("gaussian", precision**-0.5)] if precision else rest


@lru_cache(maxsize=4096)
def _rdp(events: tuple[PrivacyEvent, ...], delta: float) -> float:
    """Return the smaller of Renyi composition and, where a price needs no delta, plain addition."""
    # Of sampled Gaussians only whole orders have a closed form; the others may not converge.
    sampled = any(event.name == "sampled-gaussian" for event in events)
    epsilon, order = _renyi(events, delta, _WHOLE_ORDERS if sampled else None)
    if order >= _WHOLE_ORDERS[-1]:
        far = _FAR_WHOLE_ORDERS if sampled else _FAR_ORDERS
        epsilon = min(epsilon, _renyi(events, delta, far)[0])
    rest = tuple(event for event in events if _pure_epsilon(event) is None)
    if len(rest) == len(events):
        return epsilon
    added = math.fsum(event.count * (_pure_epsilon(event) or 0.0) for event in events)
    return min(epsilon, added + (_rdp(rest, delta) if rest else 0.0))


def _pure_epsilon(event: PrivacyEvent) -> float | None:
    """Return what an event costs at a delta of 0, or None where that has no end."""
    match event.name:
        case "laplace":
            return 1 / event.noise
        case "randomized-response":
            return event.noise
        case _:
            return None


def _renyi(
    events: tuple[PrivacyEvent, ...], delta: float, orders: Sequence[float] | None
) -> tuple[float, float]:
    """Return epsilon by Renyi composition, and the best of the orders."""
    from dp_accounting import rdp  # noqa: PLC0415  # half a second, for private clients alone

    accountant = rdp.RdpAccountant(orders, neighboring_relation=_relation(events[0]))
    for event in events:
        accountant.compose(_dp_event(event), event.count)
    epsilon, order = accountant.get_epsilon_and_optimal_order(delta)
    return float(epsilon), float(order)


@lru_cache(maxsize=4096)
def _pld(events: tuple[PrivacyEvent, ...], delta: float) -> float:
    if events[0].name == "randomized-response":
        return _response_pld(events, delta)
    from dp_accounting import pld  # noqa: PLC0415

    accountant = pld.PLDAccountant()
    for event in events:
        accountant.compose(_dp_event(event), event.count)
    return float(accountant.get_epsilon(delta))


def _response_pld(events: tuple[PrivacyEvent, ...], delta: float) -> float:
    """Compose the distributions themselves: the accountant counts this event once, as of 0.6.0."""
    from dp_accounting import NeighboringRelation  # noqa: PLC0415
    from dp_accounting.pld import privacy_loss_distribution as losses  # noqa: PLC0415

    total: Any = None
    for event in events:
        single = losses.from_randomized_response(
            _response_noise(event),
            event.labels,
            neighboring_relation=NeighboringRelation.REPLACE_ONE,
        )
        several = single.self_compose(event.count) if event.count > 1 else single
        total = several if total is None else total.compose(several)
    return float(total.get_epsilon_for_delta(delta))


def _relation(event: PrivacyEvent) -> dp.NeighboringRelation:
    import dp_accounting as dp  # noqa: PLC0415

    if event.name == "randomized-response":
        return dp.NeighboringRelation.REPLACE_ONE
    return dp.NeighboringRelation.ADD_OR_REMOVE_ONE


def _dp_event(event: PrivacyEvent) -> dp.DpEvent:
    import dp_accounting as dp  # noqa: PLC0415

    match event.name:
        case "gaussian":
            return dp.GaussianDpEvent(event.noise)
        case "laplace":
            return dp.LaplaceDpEvent(event.noise)
        case "sampled-gaussian":
            return dp.PoissonSampledDpEvent(event.rate, dp.GaussianDpEvent(event.noise))
        case "randomized-response":
            return dp.RandomizedResponseDpEvent(_response_noise(event), event.labels)
        case "laplace-threshold":
            return dp.EpsilonDeltaDpEvent(1 / event.noise, event.delta)


def _response_noise(event: PrivacyEvent) -> float:
    """Return the probability of a uniform label, in which dp-accounting measures the noise."""
    k = event.labels
    return (1 - keep_probability(event.noise, k)) * k / (k - 1)
