"""The privacy cost of each model in a run's results."""

import math
from collections.abc import Sequence
from functools import cache

import numpy as np

from fedkd.data.server_config import GENERATOR_BASELINE, SERVER_LABELS_BASELINE, SERVER_MODEL
from fedkd.federation.ancestors import RunPrivacy, lineage_guarantee, read_lineage
from fedkd.results.seed_result import SeedResult

_FROM_RELEASES = (GENERATOR_BASELINE, "majority-class", "ensemble")
_FROM_SERVER_DATA = (SERVER_MODEL, SERVER_LABELS_BASELINE)


class PrivacyCosts:
    """Looks up the ε with which a model protects the clients' data.

    What the server computes from releases has the ε of the least protected client in the ledger,
    with that of any ancestors. Any other baseline reads private data directly, so it has no
    guarantee unless it records one.
    """

    def __init__(self, results: Sequence[SeedResult]) -> None:
        self._results = results
        self._lineage = cache(read_lineage)

    def epsilon(self, name: str) -> float:
        """Return a model's largest ε in any seed: infinite without DP, or NaN without a ledger."""
        runs = [result.experiment(name) for result in self._results]
        return float(np.max([_epsilon(name, r, self._lineage(r.folder)) for r in runs]))


def _epsilon(name: str, result: SeedResult, lineage: Sequence[RunPrivacy]) -> float:
    if name in _FROM_SERVER_DATA:
        return 0.0
    is_teacher = name.startswith(("teacher/", "teachers-"))
    if not (is_teacher or name in result.methods or name in _FROM_RELEASES):
        return float(result.baselines.get(name, {}).get("epsilon", math.inf))
    clients = lineage[0].guarantees
    if not clients:
        return math.nan
    guarantee = lineage_guarantee(lineage)
    if is_teacher and len(lineage) == 1:  # Otherwise it may have started from the parent.
        guarantee = clients.get(name.removeprefix("teacher/"), guarantee)
    return math.inf if guarantee.epsilon is None else guarantee.epsilon
