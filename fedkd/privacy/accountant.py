"""Privacy accounting and noise calibration, built on dp-accounting.

Rényi DP (RDP; Mironov, 2017) is used to enforce budgets and calibrate noise. Privacy loss
distributions (PLD; Koskela et al., 2020; Doroshenko et al., 2022) give a tighter epsilon for
reports.

One query and 100 queries to a Gaussian mechanism with noise multiplier 1:

>>> round(epsilon_rdp([PrivacyEvent("gaussian", 1.0)], delta=1e-5), 2)
4.38
>>> round(epsilon_pld([PrivacyEvent("gaussian", 1.0)], delta=1e-5), 2)
4.38
>>> round(epsilon_rdp([PrivacyEvent("gaussian", 1.0, count=100)], delta=1e-5), 1)
91.8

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
        name: Mechanism type. "laplace" and "randomized-response" only occur in old ledgers.
        noise: Noise scale divided by sensitivity.
        count: Number of applications.
        rate: Poisson sampling rate (sampled-gaussian only).
        labels: Number of classes (randomized-response only).
        delta: Failure probability of one thresholding step (laplace-threshold only).
        num_honest: Number of clients trusted to add a share of the noise (distributed DP only).
    """

    name: EventName
    noise: Annotated[float, Field(ge=0, allow_inf_nan=False, strict=True)]
    count: Annotated[int, Field(ge=1, le=10**12, strict=True)] = 1
    rate: Annotated[float, Field(ge=0, le=1, strict=True)] = 0.0
    labels: Annotated[int, Field(ge=0, le=10**9, strict=True)] = 0
    delta: Annotated[float, Field(ge=0, le=1, strict=True)] = 0.0
    num_honest: Annotated[int, Field(ge=0, le=10**9, strict=True)] = 0
    __pydantic_config__: ClassVar = ConfigDict(extra="forbid")

    @property
    def unmasked(self) -> PrivacyEvent:
        """The event for a server that sees this client's own reply, with one share of the noise."""
        return replace(self, noise=self.noise / math.sqrt(self.num_honest or 1), num_honest=0)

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


def _compose(
    events: tuple[PrivacyEvent, ...],
    delta: float,
    account: Callable[[tuple[PrivacyEvent, ...], float], float],
) -> float:
    """Compose DP events with the accountant ``account``.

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
    merged = [replace(event, count=n) for event, n in count_events(map(_upgrade, events)).items()]
    return account(tuple(_merge_gaussians(merged)), delta) if merged else 0.0


def _upgrade(event: PrivacyEvent) -> PrivacyEvent:
    """Bound an event of a removed ε-DP mechanism by a Gaussian one, so that it still counts.

    ε-DP implies μ-Gaussian DP (Dong et al., 2022) for μ = 2Φ⁻¹(e^ε / (1 + e^ε)) ≤ ε√(π/2).
    """
    if event.name not in ("laplace", "randomized-response"):
        return event
    epsilon = 1 / event.noise if event.name == "laplace" else event.noise
    return PrivacyEvent("gaussian", math.sqrt(2 / math.pi) / epsilon, event.count)


def _merge_gaussians(events: list[PrivacyEvent]) -> list[PrivacyEvent]:
    """Compose all Gaussian mechanism DP events into an equivalent one: 1/σ² = Σ count_i/σ_i²."""
    precision = sum(e.count / e.noise**2 for e in events if e.name == "gaussian")
    rest = [e for e in events if e.name != "gaussian"]
    return [*rest, PrivacyEvent("gaussian", precision**-0.5)] if precision else rest


@lru_cache(maxsize=4096)
def _rdp(events: tuple[PrivacyEvent, ...], delta: float) -> float:
    """Return the RDP epsilon at the best order."""
    if events[0].name == "gaussian":  # Merged Gaussians come last, so there is no other event.
        from dp_accounting import get_epsilon_gaussian  # noqa: PLC0415  # slow import

        return float(get_epsilon_gaussian(events[0].noise, delta))
    # Subsampled Gaussians have a closed form only at integer orders; others may not converge.
    sampled = any(event.name == "sampled-gaussian" for event in events)
    epsilon, order = _renyi(events, delta, _INTEGER_ORDERS if sampled else None)
    if order >= _INTEGER_ORDERS[-1]:
        high_orders = _HIGH_INTEGER_ORDERS if sampled else _HIGH_ORDERS
        epsilon = min(epsilon, _renyi(events, delta, high_orders)[0])
    return epsilon


def _renyi(
    events: tuple[PrivacyEvent, ...], delta: float, orders: Sequence[float] | None
) -> tuple[float, float]:
    """Return the RDP epsilon and the optimal order."""
    from dp_accounting import rdp  # noqa: PLC0415  # slow import

    accountant = rdp.RdpAccountant(orders)
    for event in events:
        accountant.compose(_dp_event(event), event.count)
    epsilon, order = accountant.get_epsilon_and_optimal_order(delta)
    return float(epsilon), float(order)


@lru_cache(maxsize=4096)
def _pld(events: tuple[PrivacyEvent, ...], delta: float) -> float:
    from dp_accounting import pld  # noqa: PLC0415

    accountant = pld.PLDAccountant()
    for event in events:
        accountant.compose(_dp_event(event), event.count)
    return float(accountant.get_epsilon(delta))


def _dp_event(event: PrivacyEvent) -> dp.DpEvent:
    import dp_accounting as dp  # noqa: PLC0415

    gaussian = dp.GaussianDpEvent(event.noise)
    return gaussian if event.name == "gaussian" else dp.PoissonSampledDpEvent(event.rate, gaussian)
