"""Generate the table of default routes in ``concepts.md`` from the plans of example scenarios."""

import re
from collections.abc import Iterator
from itertools import product
from pathlib import Path
from typing import Any

from fedkd.app.binding.python_inputs import merge_settings
from fedkd.app.scenario.compatibility import check_conflicts
from fedkd.app.scenario.load import parse_scenario
from fedkd.errors import ScenarioError

PAGE = Path(__file__).with_name("concepts.md")
MARKER = "<!-- `python -m docs` generates this table. -->\n\n"
HEADER = ("Public data", "DP", "Input", "Algorithm", "Mechanism", "Leaves a site")
RELEASES = {  # by their entries in `privacy.allow`
    "exact_statistics": "statistics",
    "noisy_statistics": "noisy statistics",
    "votes": "noisy gradients",
    "predictions": "probabilities",
    "anchored_rounds": "probabilities",
    "instance_weights": "instance weights",
    "validation": "validation sums",
    "test_metrics": "test metrics",
}
_ENCODER = {"model": "encoder", "name": "any/encoder"}
_BACKBONE = {"model": "backbone", "name": "any/backbone"}
INPUTS: dict[str, dict[str, Any]] = {
    "table": {"data.input_type": "table"},
    "text": {},
    "text (`encoder` student)": {"student": _ENCODER},
    "text pair (`encoder`)": {"data.input_type": "pair", "teacher": _ENCODER, "student": _ENCODER},
    "image": {"data.input_type": "image"},
    "image (`backbone`)": {"data.input_type": "image", "teacher": _BACKBONE, "student": _BACKBONE},
}
# Planning reads no files, so these need not exist.
_COMMON = {"data.source": "private.csv", "clients.count": 5}
_PUBLIC = {"no": {}, "yes": {"data.transfer.source": "public.csv"}}
_SERVER = {"no": {}, "yes": {"server.source": "labeled.csv"}}
_DP = {"no": {}, "yes": {"privacy.epsilon": 1}}
GRID = {
    (kind, public, server, dp): _COMMON | INPUTS[kind] | _PUBLIC[public] | _SERVER[server] | _DP[dp]
    for kind, public, server, dp in product(INPUTS, _PUBLIC, _SERVER, _DP)
}


def render() -> str:
    """Return the page with a current table."""
    rows = (HEADER, ("---",) * len(HEADER), *_rows())
    table = "".join(f"| {' | '.join(row)} |\n" for row in rows)
    before, after = PAGE.read_text("utf-8").split(MARKER)
    return before + MARKER + table + re.sub(r"\A(\|.*\n)*", "", after)


def _rows() -> Iterator[tuple[str, ...]]:
    """Yield the cells of each row. Inputs that take the same route share one."""
    for public, dp in product(_PUBLIC, _DP):
        inputs_by_route: dict[tuple[str, str, str], list[str]] = {}
        for kind in INPUTS:
            alone, with_server = (_route(GRID[kind, public, server, dp]) for server in _SERVER)
            inputs_by_route.setdefault(alone, []).append(kind)
            if with_server != alone:
                inputs_by_route.setdefault(with_server, []).append(f"{kind} and server data")
        for route, kinds in inputs_by_route.items():
            yield public, dp, "any" if kinds == list(INPUTS) else ", ".join(kinds), *route


def _route(settings: dict[str, Any]) -> tuple[str, str, str]:
    """Return the algorithm, the mechanism and the releases of a scenario."""
    try:
        scenario = parse_scenario(merge_settings({}, settings))
        check_conflicts(scenario)
    except ScenarioError:
        return "refused", "–", "–"
    plan = scenario.plan
    schedule = plan.full_schedule(plan.privacy.for_client(0, "a"), ["a", "b"], range(1000))
    entries = schedule.allow_entries | ({"instance_weights"} if plan.instance_weights else set())
    if plan.privacy.protected_unit:  # A client with DP answers this step without any metrics.
        entries.discard("test_metrics")
    ordered = sorted(entries, key=list(RELEASES).index)
    releases = ", ".join(dict.fromkeys(RELEASES[entry] for entry in ordered))
    return f"`{plan.algorithm.name}`", f"`{plan.privacy.mechanism.name}`", releases
