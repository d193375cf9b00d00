"""The privacy cost of each model in a run's results."""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import cache

import numpy as np

from fedkd._utils.json_lines import read_jsonl
from fedkd.data.server_config import GENERATOR_BASELINE, SERVER_LABELS_BASELINE, SERVER_MODEL
from fedkd.federation.ancestors import inherited_guarantees
from fedkd.federation.privacy.guarantee import Guarantee, guarantees_by_client, weakest_guarantee
from fedkd.federation.privacy.ledger import LEDGER_FILE
from fedkd.results.seed_result import SeedResult

_FROM_RELEASES = (GENERATOR_BASELINE, "majority-class", "ensemble")
_FROM_SERVER_DATA = (SERVER_MODEL, SERVER_LABELS_BASELINE)


class PrivacyCosts:
    """Looks up the ε with which a model protects the clients' data.

    What the server computes from releases has the ε of the least protected client in the ledger.
    Any other baseline reads private data directly, so it has no guarantee unless it records one.
    """

    def __init__(self, results: Sequence[SeedResult]) -> None:
        self._results = results
        self._guarantees = cache(lambda root: guarantees_by_client(read_jsonl(root / LEDGER_FILE)))

    def epsilon(self, name: str) -> float:
        """Return a model's largest ε in any seed: infinite without DP, or NaN without a ledger."""
        runs = [result.experiment(name) for result in self._results]
        return float(np.max([_epsilon(name, r, self._guarantees(r.folder.root)) for r in runs]))


def _epsilon(name: str, result: SeedResult, clients: dict[str, Guarantee]) -> float:
    if name in _FROM_SERVER_DATA:
        return 0.0
    is_teacher = name.startswith(("teacher/", "teachers-"))
    if not (is_teacher or name in result.methods or name in _FROM_RELEASES):
        return float(result.baselines.get(name, {}).get("epsilon", math.inf))
    if not clients:
        return math.nan
    inherited = (guarantee for _, guarantee in inherited_guarantees(result.folder))
    guarantee = weakest_guarantee([*clients.values(), *inherited])
    if is_teacher:
        guarantee = clients.get(name.removeprefix("teacher/"), guarantee)
    return math.inf if guarantee.epsilon is None else guarantee.epsilon
