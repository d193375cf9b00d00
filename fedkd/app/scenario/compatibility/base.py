"""Features, the rules between them, and the conflicts that a scenario can have."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Protocol

from fedkd.aggregation.config import AggregationConfig
from fedkd.data.clients_config import ClientsConfig
from fedkd.data.config import DataConfig
from fedkd.errors import FedkdError
from fedkd.federation.privacy.config import PrivacyConfig
from fedkd.federation.releases.base import Declaration
from fedkd.federation.rounds import RoundsConfig
from fedkd.methods import parse_methods
from fedkd.methods.spec import MethodSpec
from fedkd.models.spec import ModelSpec, TeacherSpec
from fedkd.topics.config import TopicsConfig


class Tables(Protocol):
    """The part of ``Scenario`` that features read. It uses the rules while it is validated."""

    @property
    def data(self) -> DataConfig:
        """The ``[data]`` table."""

    @property
    def clients(self) -> ClientsConfig:
        """The ``[clients]`` table."""

    @property
    def teacher(self) -> TeacherSpec:
        """The ``[teacher]`` table."""

    @property
    def student(self) -> ModelSpec:
        """The ``[student]`` table."""

    @property
    def method(self) -> tuple[MethodSpec, ...]:
        """The ``[[method]]`` tables."""

    @property
    def aggregation(self) -> AggregationConfig:
        """The ``[aggregation]`` table."""

    @property
    def rounds(self) -> RoundsConfig | None:
        """The ``[rounds]`` table."""

    @property
    def privacy(self) -> PrivacyConfig | None:
        """The ``[privacy]`` table."""

    @property
    def topics(self) -> TopicsConfig | None:
        """The ``[topics]`` table."""

    def model_dump(self, *, by_alias: bool) -> dict[str, Any]:
        """Return all settings as nested dictionaries."""


@dataclass(frozen=True)
class Use:
    """A setting that turns a feature on.

    Attributes:
        key: Its path in the scenario, or "" if the feature does not come from a key.
        value: Its value.
        method: Index of the only method that it applies to, or None for the whole scenario.
    """

    key: str
    value: object
    method: int | None = None

    def overlaps(self, other: Use) -> bool:
        """Return whether both settings apply to a common method."""
        return self.method is None or other.method is None or self.method == other.method


Finder = Callable[["Settings"], Iterable[Use]]


@dataclass(frozen=True, eq=False)
class Feature:
    """Something that a scenario can turn on, and that may conflict with something else.

    Attributes:
        name: A noun phrase for messages.
        find: Returns the settings that turn it on.
        release: What it needs from each client, if anything. Conflicts with privacy mechanisms and
            secure aggregation are derived from this class.
        remedy: How to do without the feature, as a sentence.
        is_purpose: Whether it is what the run is for, such as a method. A derived conflict then
            blames the privacy setting instead.
        works_locally: Whether clients can apply the release themselves before secure aggregation.
        accepts_prototypes: Whether the server's prototype classifier can stand in for the release.
    """

    name: str
    find: Finder
    release: type[Declaration] | None = None
    remedy: str = "Remove it."
    is_purpose: bool = False
    works_locally: bool = False
    accepts_prototypes: bool = False


@dataclass(frozen=True)
class Rule:
    """Two features that cannot be combined. The error names the key of the first.

    Attributes:
        feature: The feature to give up.
        other: The feature that rules it out.
        reason: A clause that says why.
        remedy: A sentence that replaces the feature's own. "$method" is the method concerned.
    """

    feature: Feature
    other: Feature
    reason: str
    remedy: str = ""

    @property
    def hint(self) -> str:
        """How to resolve the conflict."""
        return self.remedy or self.feature.remedy


@dataclass(frozen=True)
class Conflict:
    """A violated rule, with the settings that turn on its two features."""

    rule: Rule
    use: Use
    other: Use

    def as_error(self, kind: type[FedkdError]) -> FedkdError:
        """Describe the conflict as an error with the code "conflict"."""
        rule, other = self.rule, self.other
        where = f" (`{other.key}`)" if other.key else ""
        return kind(
            f"$key = $value cannot be combined with {rule.other.name}{where}: {rule.reason}.",
            key=self.use.key,
            value=self.use.value,
            hint=rule.hint.replace("$method", f"method.{other.method}"),
            code="conflict",
        )


class Settings:
    """A scenario as features see it.

    Attributes:
        scenario: Its tables.
        deployed: Whether the clients are deployed rather than simulated.
        methods: The classification methods; none for topic models.
        privacy: The ``[privacy]`` table, or its defaults.
        rounds: The ``[rounds]`` table if there are several rounds, else None.
    """

    def __init__(self, scenario: Tables, deployed: bool) -> None:
        self.scenario = scenario
        self.deployed = deployed
        self._values = scenario.model_dump(by_alias=True)
        self._uses: dict[Feature, tuple[Use, ...]] = {}
        self.methods = parse_methods(scenario.method) if self.get("topics") is None else ()
        self.privacy = scenario.privacy or PrivacyConfig()
        self.rounds = scenario.rounds if scenario.rounds and scenario.rounds.count > 1 else None

    def uses(self, feature: Feature) -> tuple[Use, ...]:
        """Return the settings that turn a feature on, which is off if there are none."""
        if feature not in self._uses:
            self._uses[feature] = tuple(feature.find(self))
        return self._uses[feature]

    def match(self, pattern: str) -> Iterator[Use]:
        """Yield the settings at a dotted key, in which ``*`` is any index of a list."""
        return _match(self._values, pattern.split("."), ())

    def get(self, key: str) -> Any:
        """Return the value of a dotted key, or None if it or one of its tables is unset."""
        return next((use.value for use in self.match(key)), None)


def _match(node: object, parts: list[str], path: tuple[str, ...]) -> Iterator[Use]:
    if node is None:
        return
    if not parts:
        yield Use(".".join(path), node)
    elif isinstance(node, Mapping):
        yield from _match(node.get(parts[0]), parts[1:], (*path, parts[0]))
    elif isinstance(node, list | tuple) and parts[0] == "*":
        for index, child in enumerate(node):
            yield from _match(child, parts[1:], (*path, str(index)))
