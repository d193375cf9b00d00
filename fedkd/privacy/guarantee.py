"""What all that has left a client guarantees together: the one place that says so.

Guarantees add up, but only for those whom all of them protect: noise for a whole client protects
each record as well, noise for a record protects no client. And a single answer without a guarantee
leaves none for the rows behind it, whatever was paid for the others.

>>> def entry(unit, epsilon):
...     account = {"unit": unit, "delta": 1e-5, "epsilon_rdp": epsilon, "epsilon_pld": None}
...     return {"kind": "probabilities", "row_range": [0, 9], "mechanism": "gaussian", **account}
>>> compose_guarantee([entry("client", 2.0), entry("record", 5.625)])
Guarantee(unit='record', delta=1e-05, epsilon_rdp=5.625, epsilon_pld=None)
>>> compose_guarantee([entry(None, None), entry("record", 5.625)]).unit is None
True
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from fedkd.privacy import laplace_threshold
from fedkd.protocol.messages import REFUSED, REFUSED_CODE, REFUSED_KEY

UNPROTECTED = "nobody"
PRIVACY_UNITS = (
    "client",
    "record",
    "document",
    UNPROTECTED,
)  # each protects all that stand behind it
_TRAININGS = ("train", "codistill")
# Fields of a training reply that reveal nothing new: the sample count is reported anyway.
_HARMLESS = {"num_samples", REFUSED, REFUSED_KEY, REFUSED_CODE}


@dataclass(frozen=True)
class Guarantee:
    """A promise about everything that a client has let out.

    Attributes:
        unit: whom it protects: the whole "client", one "record" or one "document". None: nobody.
        delta: the δ at which both epsilons hold.
        epsilon_rdp: by Renyi composition; 0 where nothing was told.
        epsilon_pld: by privacy loss distributions. None also where that was too dear.
    """

    unit: str | None = None
    delta: float | None = None
    epsilon_rdp: float | None = None
    epsilon_pld: float | None = None

    @property
    def epsilon(self) -> float | None:
        """The tighter of both epsilons; None where nothing is guaranteed."""
        return self.epsilon_rdp if self.epsilon_pld is None else self.epsilon_pld


def compose_guarantee(entries: Iterable[Mapping[str, Any]]) -> Guarantee:
    """Return what the ledger entries of one client promise together.

    They count from the last budget that began with nothing spent, which is one for other rows.
    """
    since: list[Mapping[str, Any]] = []
    units: set[str | None] = set()
    for entry in entries:
        if "opening_totals" in entry:
            units = set(entry["opening_totals"]["units"])
            since = since if units else []
        since.append(entry)
        units.add(get_privacy_unit(entry))
    unit = weakest_unit(units)
    if unit is None:
        return Guarantee()
    covered = [entry for entry in since if entry["row_range"] is not None]
    # An entry's epsilon is a running total; lists of words alone are totalled by themselves.
    words = [entry for entry in covered if entry["mechanism"] == laplace_threshold.NAME]
    others = [entry for entry in covered if entry["mechanism"] != laplace_threshold.NAME]
    delta, rdp, pld = (
        _largest(words, name) + _largest(others, name)
        for name in ("delta", "epsilon_rdp", "epsilon_pld")
    )
    return Guarantee(unit, delta, rdp, None if math.isinf(pld) else pld)


def guarantees_by_client(entries: Iterable[Mapping[str, Any]]) -> dict[str, Guarantee]:
    """Return what each client's entries promise, by the client's name."""
    by_client: dict[str, list[Mapping[str, Any]]] = {}
    for entry in entries:
        by_client.setdefault(str(entry["client"]), []).append(entry)
    return {client: compose_guarantee(own) for client, own in by_client.items()}


def weakest_guarantee(guarantees: Iterable[Guarantee]) -> Guarantee:
    """Return what holds for every client: for the weakest unit, with the largest epsilons."""
    values = [vars(guarantee) for guarantee in guarantees]
    unit = weakest_unit(value["unit"] or UNPROTECTED for value in values)
    if unit is None:
        return Guarantee()
    pld = _largest(values, "epsilon_pld")
    return Guarantee(
        unit,
        _largest(values, "delta"),
        _largest(values, "epsilon_rdp"),
        None if math.isinf(pld) else pld,
    )


def get_privacy_unit(entry: Mapping[str, Any]) -> str | None:
    """Return whom an entry's guarantee protects; None for a reply that tells of no private row."""
    if entry["row_range"] is not None:
        bounded = entry["epsilon_rdp"] is not None and entry["unit"] in PRIVACY_UNITS
        return str(entry["unit"]) if bounded else UNPROTECTED
    figures = set(entry["metric_names"])
    telling = entry["kind"] == "evaluate" or (entry["kind"] in _TRAININGS and figures - _HARMLESS)
    return UNPROTECTED if telling else None


def weakest_unit(units: Iterable[str | None]) -> str | None:
    """Return whom guarantees for all these units protect together; None for nobody."""
    weakest = max((PRIVACY_UNITS.index(unit) for unit in units if unit is not None), default=0)
    return None if PRIVACY_UNITS[weakest] == UNPROTECTED else PRIVACY_UNITS[weakest]


def _largest(values: Iterable[Mapping[str, Any]], name: str) -> float:
    """Return the largest value of a name, infinite where one is unknown; 0.0 of nothing."""
    return max((math.inf if v[name] is None else v[name] for v in values), default=0.0)
