"""Privacy accounting and noise calibration, built on dp-accounting.

Gaussian mechanisms compose into a single one, whose epsilon is exact (Balle and Wang, 2018).

>>> round(compute_epsilon([PrivacyEvent("gaussian", 10.0, count=100)], delta=1e-5), 2)
4.38
>>> round(calibrate_noise(lambda noise: PrivacyEvent("gaussian", noise), epsilon=1, delta=1e-5), 2)
3.73
"""

import math
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from functools import lru_cache
from typing import Annotated, Any, ClassVar, Literal

from pydantic import ConfigDict, Field, TypeAdapter

from fedkd.errors import FedkdError

EventName = Literal[
    "gaussian", "laplace", "randomized-response", "sampled-gaussian", "laplace-threshold"
]
# Up to fedkd 0.5.0, a topic model's vocabulary could be selected by thresholding noisy counts.
LAPLACE_THRESHOLD = "laplace-threshold"
_MAX_NOISE = 1e9
_INTEGER_ORDERS = (*range(2, 65), 80, 96, 128, 256, 512, 1024)


@dataclass(frozen=True)
class PrivacyEvent:
    """One or more identical applications of a DP mechanism, as input to the accountant.

    Attributes:
        name: Mechanism type. Built-in mechanisms use "gaussian". The others occur in old ledgers,
            whose spending still counts.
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


def compute_epsilon(events: Iterable[PrivacyEvent], delta: float) -> float:
    """Return the total epsilon of the events at ``delta``.

    Thresholding events use basic composition, and the other events share the remaining delta.
    Epsilon is infinite if no delta remains for them.
    """
    events = [as_gaussian(event) for event in events]
    thresholded = [event for event in events if event.name == LAPLACE_THRESHOLD]
    rest = count_events(event for event in events if event.name != LAPLACE_THRESHOLD)
    remaining = delta - math.fsum(event.count * event.delta for event in thresholded)
    if remaining < -1e-9 * delta or (rest and remaining <= 0):
        return math.inf
    epsilon = math.fsum(event.count / event.noise for event in thresholded)
    return epsilon + (_gaussian_epsilon(tuple(rest.items()), remaining) if rest else 0.0)


def compute_unmasked_epsilon(events: Iterable[PrivacyEvent], delta: float) -> float:
    """Return the total epsilon if all other clients collude, so that only one's own noise counts.

    >>> shared = PrivacyEvent("gaussian", 1.39, num_honest=4)
    >>> round(compute_epsilon([shared], 1e-5), 1)
    3.0
    >>> round(compute_unmasked_epsilon([shared], 1e-5), 1)
    6.7
    """
    return compute_epsilon([event.unmasked for event in events], delta)


def calibrate_noise(
    event: Callable[[float], PrivacyEvent],
    epsilon: float,
    delta: float,
    other_events: Sequence[PrivacyEvent] = (),
) -> float:
    """Find the smallest noise level that satisfies a privacy budget, rounded up by at most 0.01%.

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
    low = 1e-3
    high = 1.0
    while compute_epsilon([event(high), *other_events], delta) > epsilon:
        low = high
        high = high * 2
        if high > _MAX_NOISE:
            raise FedkdError(
                f"$key is $value, which is too small for any noise level at delta {delta:g}.",
                key="epsilon",
                value=epsilon,
            )
    while high / low > 1.0001:
        middle = math.sqrt(low * high)
        if compute_epsilon([event(middle), *other_events], delta) > epsilon:
            low = middle
        else:
            high = middle
    return high


def gaussian_event(epsilon: float, delta: float) -> PrivacyEvent:
    """Return the Gaussian mechanism that spends exactly ``epsilon`` at ``delta``."""
    import dp_accounting as dp  # noqa: PLC0415  # slow import

    return PrivacyEvent("gaussian", float(dp.get_sigma_gaussian(epsilon, delta)))


def as_gaussian(event: PrivacyEvent) -> PrivacyEvent:
    """Bound an event of a removed ε-DP mechanism by a Gaussian one, so that it still counts.

    ε-DP implies μ-Gaussian DP (Dong et al., 2022) for μ = 2Φ⁻¹(e^ε / (1 + e^ε)) ≤ ε√(π/2).
    """
    if event.name not in ("laplace", "randomized-response"):
        return event
    epsilon = 1 / event.noise if event.name == "laplace" else event.noise
    return PrivacyEvent("gaussian", math.sqrt(2 / math.pi) / epsilon, event.count)


@lru_cache(maxsize=4096)
def _gaussian_epsilon(counts: tuple[tuple[PrivacyEvent, int], ...], delta: float) -> float:
    """Compose Gaussians by 1/σ² = Σ count/σᵢ², or by Rényi DP if any of them is subsampled."""
    import dp_accounting as dp  # noqa: PLC0415  # slow import

    if all(event.name == "gaussian" for event, _ in counts):
        precision = math.fsum(count / event.noise / event.noise for event, count in counts)
        return float(dp.get_epsilon_gaussian(precision**-0.5, delta))
    accountant = dp.rdp.RdpAccountant(_INTEGER_ORDERS)
    for event, count in counts:
        rate = 1.0 if event.name == "gaussian" else event.rate
        accountant.compose(dp.PoissonSampledDpEvent(rate, dp.GaussianDpEvent(event.noise)), count)
    return float(accountant.get_epsilon(delta))
