"""A scenario whose open settings are being filled in, with the reason for each choice."""

from __future__ import annotations

from typing import Any, Generic, TypeVar

from fedkd.aggregation.config import AggregationConfig
from fedkd.app.scenario.rounds import RoundsTable
from fedkd.app.scenario.tables import BaseScenario
from fedkd.data.clients_config import ClientsConfig
from fedkd.data.config import DataConfig
from fedkd.federation.plan import Choice, RequestSettings
from fedkd.federation.privacy.config import PrivacyConfig
from fedkd.federation.rounds import RoundsConfig

TablesT = TypeVar("TablesT", bound=BaseScenario)


class Draft(Generic[TablesT]):
    """A copy of a scenario's ``tables``, and the ``choices`` that have been made in it so far."""

    def __init__(self, scenario: TablesT) -> None:
        privacy = PrivacyConfig.from_base(scenario.privacy)
        self.tables = scenario.model_copy(update={"privacy": privacy})
        self.choices: list[Choice] = []
        self.trains_baselines = scenario.run.has_baselines
        self.compares_sites = False

    @property
    def privacy(self) -> PrivacyConfig:
        """The ``[privacy]`` table, with the choices so far."""
        return PrivacyConfig.from_base(self.tables.privacy)

    @property
    def is_anchored(self) -> bool:
        """Whether the protocol of anchored rounds and validation has been asked for or chosen."""
        rounds = self.tables.rounds
        return isinstance(rounds, RoundsTable) and rounds.protocol == "anchored"

    @property
    def is_private(self) -> bool:
        """Whether private votes may share the DP budget of the generator's statistics."""
        rounds = self.tables.rounds
        return isinstance(rounds, RoundsTable) and rounds.protocol == "votes"

    @property
    def has_anchored_rounds(self) -> bool:
        """Whether the anchored protocol has several rounds, so that teachers can be anchored."""
        rounds = self.tables.rounds
        return self.is_anchored and rounds is not None and rounds.count > 1

    def set(self, key: str, value: object) -> None:
        """Set a dotted key, given by the names of its attributes."""

        def updated(table: Any, name: str, *rest: str) -> Any:
            inner = updated(getattr(table, name), *rest) if rest else value
            return table.model_copy(update={name: inner})

        self.tables = updated(self.tables, *key.split("."))

    def choose(self, key: str, value: str | int, reason: str, cause: str = "") -> None:
        """Set a key that the user left open, and record the arguments as in :meth:`explain`."""
        self.set(key, value)
        self.explain(key.removesuffix("_"), value, reason, cause)

    def explain(self, subject: str, value: str | int, reason: str, cause: str = "") -> None:
        """Record a choice without setting a key. The arguments are those of :class:`Choice`."""
        self.choices.append(Choice(subject, value, reason, cause))

    def release(self, *statistics: str) -> None:
        """Have the clients also release these statistics."""
        self.set("privacy", self.privacy.with_statistics(statistics))

    def shared_settings(self) -> dict[str, Any]:
        """Return the attributes that the plans of both tasks take from the finished draft."""
        tables = self.tables
        run = tables.run
        rounds = RoundsConfig(count=1)  # One round uses every client and the whole transfer set.
        if tables.rounds and tables.rounds.count > 1 and not (self.is_anchored or self.is_private):
            count = {"count": tables.rounds.count}  # Topics have their own default.
            rounds = RoundsConfig.from_base(tables.rounds).model_copy(update=count)
        return {
            "name": tables.name,
            "data": DataConfig.from_base(tables.data),
            "clients": ClientsConfig.from_base(tables.clients),
            "method": tables.method,
            "aggregation": AggregationConfig.from_base(tables.aggregation),
            "privacy": self.privacy,
            "rounds": rounds,
            "requests": RequestSettings(
                run.chunk_size, run.max_retries, run.timeout, run.has_baselines
            ),
            "trains_baselines": self.trains_baselines,
            "choices": tuple(self.choices),
        }
