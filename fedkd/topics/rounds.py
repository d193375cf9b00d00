"""Which rounds topic models can go in."""

from __future__ import annotations

from fedkd.errors import ScenarioError, expected
from fedkd.scenario.config import ClientsConfig
from fedkd.scenario.rounds import RoundsConfig

_READ = {
    "count",
    "clients_per_round",
    "client_fraction",
    "reuse_stale_predictions",
    "early_stopping",
}


def check_rounds(rounds: RoundsConfig | None, clients: ClientsConfig) -> None:
    """Refuse keys that mean nothing for topic models, before any data is read.

    Args:
        rounds: the scenario's table; None where there is none.
        clients: how many there are, and how many must answer.
    Raises:
        ScenarioError: naming the key.
    """
    if rounds is None:
        return
    for key in sorted(rounds.model_fields_set - _READ):
        relation = "be absent beside [topics], whose teachers start from the student's topics"
        value = getattr(rounds, key)
        raise ScenarioError(expected(f"rounds.{key}", value, relation, f"removing {key}"))
    if rounds.early_stopping is not None and rounds.early_stopping.metric != "coherence":
        relation = "be 'coherence' beside [topics], whose answers are no labels"
        measure, remedy = rounds.early_stopping.metric, "metric = 'coherence'"
        raise ScenarioError(expected("rounds.early_stopping.metric", measure, relation, remedy))
    if rounds.count > 1:  # a single one asks everybody
        rounds.check_quorum(clients.count, clients.quorum)
