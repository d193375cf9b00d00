"""Privacy accounting and noise calibration, built on dp-accounting.

Rényi DP (RDP; Mironov, 2017) is used to enforce budgets and calibrate noise. Privacy loss
distributions (PLD; Koskela et al., 2020; Doroshenko et al., 2022) give a tighter epsilon for
reports. This module works around two problems in the library's PLD accountant: it counts repeated
randomized responses only once, and it takes minutes to compose thousands of Gaussians.

One query and 100 queries to a Gaussian mechanism with noise multiplier 1:

>>> round(epsilon_rdp([PrivacyEvent("gaussian", 1.0)], delta=1e-5), 2)
4.73
>>> round(epsilon_pld([PrivacyEvent("gaussian", 1.0)], delta=1e-5), 2)
4.38
>>> round(epsilon_rdp([PrivacyEvent("gaussian", 1.0, count=100)], delta=1e-5), 1)
96.1

DP-SGD with noise multiplier 4, sampling rate 0.01 and 10,000 steps, for which Abadi et al. (2016)
report 1.26 using a looser bound:

>>> round(epsilon_rdp([PrivacyEvent("sampled-gaussian", 4.0, 10_000, rate=0.01)], delta=1e-5), 2)
1.04

The noise multiplier for 100 steps at sampling rate 0.2 and epsilon 3:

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

from fedkd.errors import FedkdError

if TYPE_CHECKING:
    import dp_accounting as dp

EventName = Literal[
    "gaussian", "laplace", "randomized-response", "sampled-gaussian", "laplace-threshold"
]
MAX_PLD_EPSILON = 40.0
_MAX_NOISE = 1e9
_INTEGER_ORDERS = (*range(2, 65), 80, 96, 128, 256, 512, 1024)
# Small budgets need high orders. For a subsampled Gaussian, order n costs a sum of n terms.
_HIGH_INTEGER_ORDERS = (1024, 2048, 4096, 8192)
_HIGH_ORDERS = tuple(2.0 ** (step / 4) for step in range(40, 97))


@dataclass(frozen=True)
class PrivacyEvent:
    """One or more identical applications of a DP mechanism, as input to the accountant.

    Attributes:
        name: Mechanism type.
        noise: Noise scale divided by sensitivity. For randomized response, the per-query epsilon.
        count: Number of applications.
        rate: Poisson sampling rate (sampled-gaussian only).
        labels: Number of classes (randomized-response only).
        delta: Failure probability of one thresholding step (laplace-threshold only).
    """

    name: EventName
    noise: Annotated[float, Field(ge=0, allow_inf_nan=False, strict=True)]
    count: Annotated[int, Field(ge=1, le=10**12, strict=True)] = 1
    rate: Annotated[float, Field(ge=0, le=1, strict=True)] = 0.0
    labels: Annotated[int, Field(ge=0, le=10**9, strict=True)] = 0
    delta: Annotated[float, Field(ge=0, le=1, strict=True)] = 0.0
    __pydantic_config__: ClassVar = ConfigDict(extra="forbid")

    def to_dict(self) -> dict[str, Any]:
        """Return the event as a JSON-serializable dictionary, omitting unused fields."""
        return {key: value for key, value in asdict(self).items() if value}

    @classmethod
    def from_dict(cls, values: Mapping[str, Any]) -> PrivacyEvent:
        """Parse the output of :meth:`to_dict`, raising ValueError if it is invalid."""
        _EVENT.validate_python(dict(values))
        return cls(**values)


_EVENT = TypeAdapter(PrivacyEvent)


def count_events(events: Iterable[PrivacyEvent]) -> Counter[PrivacyEvent]:
    """Sum the counts of identical privacy events. The returned keys have ``count=1``."""
    counts: Counter[PrivacyEvent] = Counter()
    for event in events:
        counts[replace(event, count=1)] += event.count
    return counts


def epsilon_rdp(events: Iterable[PrivacyEvent], delta: float) -> float:
    """Return the total epsilon of the events at ``delta``, using Rényi DP accounting."""
    return _compose(tuple(events), delta, _rdp)


def epsilon_pld(events: Iterable[PrivacyEvent], delta: float) -> float | None:
    """Return the total epsilon at ``delta`` using PLD accounting, capped by the RDP bound.

    Returns None if the RDP bound exceeds ``MAX_PLD_EPSILON``, since the loss grid gets too large.
    """
    events = tuple(events)
    bound = epsilon_rdp(events, delta)
    if bound > MAX_PLD_EPSILON:
        return None
    return min(bound, _compose(events, delta, _pld))


def threshold_delta(events: Iterable[PrivacyEvent]) -> float:
    """Return the total DP delta spent on noisy-threshold vocabulary selection (a union bound)."""
    return math.fsum(event.count * event.delta for event in events)


def calibrate_noise(
    event: Callable[[float], PrivacyEvent],
    epsilon: float,
    delta: float,
    other_events: Sequence[PrivacyEvent] = (),
) -> float:
    """Find the smallest noise level that satisfies a privacy budget, rounded up by at most 0.01%.

    Bisects on the RDP bound, because PLD accounting runs out of memory at very small noise levels.

    Args:
        event: Function from a noise level to the resulting privacy event.
        epsilon: Target epsilon, greater than 0.
        delta: Target delta, in (0, 1).
        other_events: Other events that the same budget must cover.

    Raises:
        FedkdError: If the budget is invalid or no noise level achieves it.
    """
    if not epsilon > 0:
        raise FedkdError("$key must be positive, but it is $value.", key="epsilon", value=epsilon)
    if not 0 < delta < 1:
        raise FedkdError("$key must be in (0, 1), but it is $value.", key="delta", value=delta)
    low, high = 1e-3, 1.0
    while epsilon_rdp([event(high), *other_events], delta) > epsilon:
        low, high = high, high * 2
        if high > _MAX_NOISE:
            raise FedkdError(
                f"$key is $value, which is too small for any noise level at delta {delta:g}.",
                key="epsilon",
                value=epsilon,
            )
    while high / low > 1.0001:
        middle = math.sqrt(low * high)
        if epsilon_rdp([event(middle), *other_events], delta) > epsilon:
            low = middle
        else:
            high = middle
    return high


def keep_probability(epsilon: float, num_classes: int) -> float:
    """Return the probability e^ε/(e^ε + k − 1) that k-ary randomized response keeps a label."""
    return 1 / (1 + (num_classes - 1) * math.exp(-epsilon))


def _compose(
    events: tuple[PrivacyEvent, ...],
    delta: float,
    account: Callable[[tuple[PrivacyEvent, ...], float], float],
) -> float:
    """Compose DP events: sum epsilon over dataset adjacency definitions, splitting delta evenly.

    Thresholding events use basic composition, and the other events share the remaining delta.
    Epsilon is infinite if no delta remains for them.
    """
    thresholded = [event for event in events if event.name == "laplace-threshold"]
    if thresholded:
        rest = tuple(event for event in events if event.name != "laplace-threshold")
        remaining_delta = delta - threshold_delta(thresholded)
        if remaining_delta < -1e-9 * delta or (rest and remaining_delta <= 0):
            return math.inf
        epsilon = sum(event.count / event.noise for event in thresholded)
        return epsilon + (_compose(rest, remaining_delta, account) if rest else 0.0)
    relations: dict[bool, list[PrivacyEvent]] = {}
    for single, count in count_events(events).items():
        replaces_one = single.name == "randomized-response"
        relations.setdefault(replaces_one, []).append(replace(single, count=count))
    sub_delta = delta / max(len(relations), 1)
    return sum(account(tuple(_merge_gaussians(group)), sub_delta) for group in relations.values())


def _merge_gaussians(events: list[PrivacyEvent]) -> list[PrivacyEvent]:
    """Compose all Gaussian mechanism DP events into an equivalent one: 1/σ² = Σ count_i/σ_i²."""
    precision = sum(e.count / e.noise**2 for e in events if e.name == "gaussian")
    rest = [e for e in events if e.name != "gaussian"]
    return [*rest, PrivacyEvent("gaussian", precision**-0.5)] if precision else rest


@lru_cache(maxsize=4096)
def _rdp(events: tuple[PrivacyEvent, ...], delta: float) -> float:
    """Return the RDP epsilon, using basic composition for pure-DP events if that is tighter."""
    # Subsampled Gaussians have a closed form only at integer orders; others may not converge.
    sampled = any(event.name == "sampled-gaussian" for event in events)
    epsilon, order = _renyi(events, delta, _INTEGER_ORDERS if sampled else None)
    if order >= _INTEGER_ORDERS[-1]:
        high_orders = _HIGH_INTEGER_ORDERS if sampled else _HIGH_ORDERS
        epsilon = min(epsilon, _renyi(events, delta, high_orders)[0])
    rest = tuple(event for event in events if _pure_epsilon(event) is None)
    if len(rest) == len(events):
        return epsilon
    pure_total = math.fsum(event.count * (_pure_epsilon(event) or 0.0) for event in events)
    return min(epsilon, pure_total + (_rdp(rest, delta) if rest else 0.0))


def _pure_epsilon(event: PrivacyEvent) -> float | None:
    """Return an event's epsilon at delta 0, or None if it does not satisfy pure DP."""
    if event.name == "laplace":
        return 1 / event.noise
    return event.noise if event.name == "randomized-response" else None


def _renyi(
    events: tuple[PrivacyEvent, ...], delta: float, orders: Sequence[float] | None
) -> tuple[float, float]:
    """Return the RDP epsilon and the optimal order."""
    from dp_accounting import NeighboringRelation, rdp  # noqa: PLC0415  # slow import

    relation = NeighboringRelation.ADD_OR_REMOVE_ONE
    if events[0].name == "randomized-response":
        relation = NeighboringRelation.REPLACE_ONE
    accountant = rdp.RdpAccountant(orders, neighboring_relation=relation)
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
    """Compose randomized response PLDs directly, since dp-accounting 0.6.0 ignores their count."""
    from dp_accounting import NeighboringRelation  # noqa: PLC0415
    from dp_accounting.pld import privacy_loss_distribution as losses  # noqa: PLC0415

    total: Any = None
    for event in events:
        single = losses.from_randomized_response(
            _response_noise(event),
            event.labels,
            neighboring_relation=NeighboringRelation.REPLACE_ONE,
        )
        repeated = single.self_compose(event.count) if event.count > 1 else single
        total = repeated if total is None else total.compose(repeated)
    return float(total.get_epsilon_for_delta(delta))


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
    """Convert epsilon to dp-accounting's noise parameter, the probability of a uniform label."""
    k = event.labels
    return (1 - keep_probability(event.noise, k)) * k / (k - 1)
