"""Compose a client's ledger entries into an overall differential privacy guarantee.

The result holds for the weakest privacy unit involved: a ledger with person- and record-level
releases only protects records. A single unprotected release voids the guarantee for the data.
Client-level releases do not compose with the others; see :func:`mixes_client_level`.

>>> def entry(unit, epsilon):
...     cost = {"unit": unit, "delta": 1e-5, "epsilon_spent": epsilon}
...     return {"kind": "probabilities", "row_range": [0, 9], "mechanism": "pate", **cost}
>>> compose_guarantee([entry("person", 2.0), entry("record", 5.625)])
Guarantee(unit='record', delta=1e-05, epsilon=5.625)
>>> compose_guarantee([entry(None, None), entry("record", 5.625)]).unit is None
True
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from fedkd.federation.privacy.accountant import LAPLACE_THRESHOLD, compute_epsilon, gaussian_event
from fedkd.federation.releases.replies import CodistillationMetrics, TrainingMetrics

UNPROTECTED = "unprotected"
PRIVACY_UNITS = ("client", "person", "record", "document", UNPROTECTED)  # strongest first
_GAUSSIAN_MECHANISMS = ("gaussian", "dp-sgd", "pate")
_TRAINING_KINDS = (TrainingMetrics.kind, CodistillationMetrics.kind)  # whatever their step's name


@dataclass(frozen=True)
class Guarantee:
    """The (ε, δ)-DP guarantee for everything that a client has released.

    Attributes:
        unit: "client", "person", "record" or "document", or None if there is no guarantee.
        delta: The δ at which epsilon holds.
        epsilon: Total epsilon, or 0 if nothing was released.
    """

    unit: str | None = None
    delta: float | None = None
    epsilon: float | None = None


def compose_guarantee(entries: Iterable[Mapping[str, Any]]) -> Guarantee:
    """Compose one client's ledger entries since its budget was last reset for a new dataset."""
    current: list[Mapping[str, Any]] = []
    units: set[str | None] = set()
    for entry in entries:
        if "opening_totals" in entry:
            units = set(entry["opening_totals"]["units"])
            current = current if units else []
        current.append(entry)
        units.add(get_privacy_unit(entry))
    unit = weakest_unit(units)
    if unit is None or mixes_client_level(units):
        return Guarantee()
    releases = [entry for entry in current if entry["row_range"] is not None or entry.get("event")]
    # Each epsilon is a running total, but old ledgers total their vocabulary releases separately.
    words = [entry for entry in releases if entry["mechanism"] == LAPLACE_THRESHOLD]
    others = [entry for entry in releases if entry["mechanism"] != LAPLACE_THRESHOLD]
    totals = (_largest(words, name) + _largest(others, name) for name in ("delta", "epsilon_spent"))
    return Guarantee(unit, *totals)


def guarantees_by_client(entries: Iterable[Mapping[str, Any]]) -> dict[str, Guarantee]:
    """Return the composed privacy guarantee of each client, by name."""
    by_client: dict[str, list[Mapping[str, Any]]] = {}
    for entry in entries:
        by_client.setdefault(str(entry["client"]), []).append(entry)
    return {client: compose_guarantee(group) for client, group in by_client.items()}


def weakest_guarantee(guarantees: Iterable[Guarantee]) -> Guarantee:
    """Return the guarantee that holds for every client: the weakest unit and largest ε and δ."""
    values = [vars(guarantee) for guarantee in guarantees]
    unit = weakest_unit(value["unit"] or UNPROTECTED for value in values)
    if unit is None:
        return Guarantee()
    return Guarantee(unit, _largest(values, "delta"), _largest(values, "epsilon"))


def compose_runs(guarantees: Sequence[Guarantee], *, is_gaussian: bool) -> Guarantee:
    """Return the guarantee of several runs together, which may have used the same people.

    Args:
        guarantees: That of each run alone.
        is_gaussian: Whether all their noise is Gaussian. They then compose exactly, as in one
            ledger. Otherwise their ε and δ add up.

    Example:
        >>> runs = [Guarantee("record", 1e-5, 3.0), Guarantee("record", 1e-5, 1.0)]
        >>> compose_runs(runs, is_gaussian=False)
        Guarantee(unit='record', delta=2e-05, epsilon=4.0)
        >>> round(compose_runs(runs, is_gaussian=True).epsilon, 1)
        3.2
    """
    weakest = weakest_guarantee(guarantees)
    spending = [run for run in guarantees if run.epsilon]
    if len(spending) < 2 or weakest.unit is None or weakest.epsilon == math.inf:
        return weakest
    if mixes_client_level(run.unit for run in spending):
        return Guarantee()
    costs = [(run.epsilon or 0.0, run.delta or 0.0) for run in spending]
    epsilons, deltas = zip(*costs, strict=True)
    if not (is_gaussian and all(deltas)):
        return Guarantee(weakest.unit, math.fsum(deltas), math.fsum(epsilons))
    events = [gaussian_event(epsilon, delta) for epsilon, delta in costs]
    return Guarantee(weakest.unit, max(deltas), compute_epsilon(events, max(deltas)))


def has_gaussian_noise(entries: Iterable[Mapping[str, Any]]) -> bool:
    """Return whether all releases in a ledger have Gaussian noise, without subsampling."""
    releases = (entry for entry in entries if entry["row_range"] is not None or entry.get("event"))
    return all(
        entry["mechanism"] in _GAUSSIAN_MECHANISMS
        and (not entry.get("event") or entry["event"]["name"] == "gaussian")
        for entry in releases
    )


def max_unmasked_epsilon(entries: Iterable[Mapping[str, Any]]) -> float | None:
    """Return the largest epsilon under collusion in a ledger, or None without distributed noise."""
    shared = [e["parameters"] for e in entries if "epsilon_unmasked" in e.get("parameters", ())]
    values = (parameters["epsilon_unmasked"] for parameters in shared)
    return max((v if isinstance(v, int | float) else math.inf for v in values), default=None)


def get_privacy_unit(entry: Mapping[str, Any]) -> str | None:
    """Return the unit of data that DP protects in a reply, or None if it has no private data."""
    if entry["row_range"] is not None or entry.get("event"):
        bounded = entry["epsilon_spent"] is not None and entry["unit"] in PRIVACY_UNITS
        return str(entry["unit"]) if bounded else UNPROTECTED
    # A training reply's sample count reveals nothing new, since it is reported anyway.
    private_fields = set(entry["metric_names"]) - CodistillationMetrics.public_fields
    leaks = entry["kind"] in _TRAINING_KINDS and private_fields
    return UNPROTECTED if leaks or entry["kind"] == "evaluate" else None


def weakest_unit(units: Iterable[str | None]) -> str | None:
    """Return the weakest of the privacy units, or None if any is ``UNPROTECTED``."""
    weakest = max((PRIVACY_UNITS.index(unit) for unit in units if unit is not None), default=0)
    return None if PRIVACY_UNITS[weakest] == UNPROTECTED else PRIVACY_UNITS[weakest]


def mixes_client_level(units: Iterable[str | None]) -> bool:
    """Return whether one client's DP releases are partly client-level and partly of another unit.

    A client-level ε is for adding or removing the whole dataset. Removing one record replaces the
    dataset instead, which can move its normalized sums twice as far, so the costs do not add up.
    """
    protected = set(units) - {None, UNPROTECTED}
    return "client" in protected and len(protected) > 1


def _largest(values: Iterable[Mapping[str, Any]], name: str) -> float:
    """Return the maximum of a field, treating None as infinity and an empty input as 0."""
    return max((math.inf if v[name] is None else v[name] for v in values), default=0.0)
