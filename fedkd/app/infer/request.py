"""What a call of ``fit`` or ``init`` asks for, validated before any data is read."""

from dataclasses import dataclass, field
from typing import Any, Self

from fedkd._utils.registry import parse_config
from fedkd.algorithms import ALGORITHMS, Algorithm
from fedkd.app.scenario.default_models import needs_embeddings
from fedkd.app.scenario.load import resolve_plugins
from fedkd.app.scenario.paths import Table
from fedkd.app.scenario.sections import as_table_list
from fedkd.federation.privacy.allow_list import NOISY_STATISTICS
from fedkd.federation.privacy.config import PrivacyConfig


@dataclass(frozen=True)
class UserRequest:
    """The user's settings, as far as the choices in :mod:`.settings` depend on them.

    Attributes:
        privacy: The privacy settings, including those of any parent.
        algorithms: The classes of the algorithms, unless the call names none.
        public: The unvalidated source of public samples, if they have one of their own.
        has_student: Whether the user has chosen the student's model.
        has_teachers: Likewise for any teacher.
        needs_embeddings: Whether a method reads the teachers' embeddings.
    """

    privacy: PrivacyConfig = field(default_factory=PrivacyConfig)
    algorithms: tuple[type[Algorithm], ...] | None = None
    public: Any = field(default=None, compare=False, repr=False)
    has_student: bool = False
    has_teachers: bool = False
    needs_embeddings: bool = False

    @classmethod
    def of(cls, values: Table) -> Self:
        """Validate the tables that the user has given, in which all shorthands are expanded.

        Raises:
            ScenarioError: If a privacy setting is invalid. The scenario reports any other.
        """
        resolve_plugins(values, import_plugins=True)
        privacy = values.get("privacy")
        student, teacher = _table(values, "student"), _table(values, "teacher")
        return cls(
            parse_config(PrivacyConfig, privacy if isinstance(privacy, dict) else {}, "privacy"),
            _find_algorithms(as_table_list(values.get("algorithm"))),
            public=_table(_table(values, "data"), "transfer").get("source"),
            has_student="model" in student,
            # The sites without a teacher of their own train the student's module.
            has_teachers=bool(teacher.keys() & {"model", "override"}) or "factory" in student,
            needs_embeddings=needs_embeddings(values.get("method")),
        )

    @property
    def has_public(self) -> bool:
        """Whether there are public samples in a source of their own."""
        return self.public is not None

    @property
    def needs_network(self) -> bool:
        """Whether the teachers must be networks, for their embeddings or for DP-SGD."""
        privacy = self.privacy
        needs_dp_sgd = privacy.uses_dp and not privacy.any_client_allows(NOISY_STATISTICS)
        return needs_dp_sgd or self.needs_embeddings or "embeddings" in privacy.allow

    @property
    def takes_public_layout(self) -> bool:
        """Whether ranges, categories and image sizes come from the public samples.

        Under DP, the columns and their types must be declared too. A draft is then made only for
        the refusal to show.
        """
        return self.has_public and self.privacy.hides_values and not self.privacy.uses_dp

    @property
    def trains_teachers(self) -> bool:
        """Whether the runtime trains the teachers. An algorithm's steps cannot train estimators."""
        kinds = self.algorithms or ()
        return all(kind.student_source in ("teachers", "statistics") for kind in kinds)

    @property
    def trains_student(self) -> bool:
        """Whether any algorithm has a global student."""
        return self.algorithms is None or any(kind.has_student for kind in self.algorithms)


def _table(values: Table, key: str) -> Table:
    table = values.get(key)
    return table if isinstance(table, dict) else {}


def _find_algorithms(tables: list[Any]) -> tuple[type[Algorithm], ...] | None:
    if not any(table.get("name") for table in tables):
        return None
    names = [table.get("name", "anchored") for table in tables]
    kinds = [name if isinstance(name, type) else ALGORITHMS.find(str(name)) for name in names]
    # Validation reports any other value, with a suggestion.
    return tuple(kind for kind in kinds if kind and issubclass(kind, Algorithm))
