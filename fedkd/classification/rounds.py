"""Which scenarios can go in rounds, and whose teachers can learn more than their private rows."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import chain

from fedkd.errors import DataError, ScenarioError, expected
from fedkd.methods.base import Method
from fedkd.privacy.mechanisms import Mechanism
from fedkd.scenario.config import ClientsConfig, TeacherSpec
from fedkd.scenario.privacy import PrivacyConfig
from fedkd.scenario.rounds import RoundsConfig
from fedkd.scenario.server import ServerConfig


def check_rounds(
    rounds: RoundsConfig | None,
    methods: Sequence[Method],
    *,
    clients: ClientsConfig,
    teacher: TeacherSpec,
    server: ServerConfig | None,
    privacy: PrivacyConfig | None,
) -> None:
    """Refuse what cannot go in rounds, before any data is read.

    Args:
        rounds: the scenario's table; None where there is none.
        methods: those of the scenario.
        clients: how many there are, and how many must answer.
        teacher: the clients' models.
        server: its own rows, if it has some.
        privacy: what protects the answers.

    Raises:
        ScenarioError: naming the key.
    """
    if rounds is None or rounds.count == 1:
        return
    rounds.check_quorum(clients.count, clients.quorum)
    for number, method in enumerate(methods):
        if method.planned_follow_ups or not method.one_output_per_class:
            relation = "learn from probabilities alone, like any classifier, to go in rounds"
            remedy = "name = 'cross-entropy'"
            raise ScenarioError(expected(f"method.{number}.name", method.name, relation, remedy))
    obstacles = _untaught(teacher, privacy), _obstacles(rounds, server, privacy)
    for key, value, relation, remedy in chain(*obstacles):
        raise ScenarioError(expected(key, value, relation, remedy))


def check_samples_per_round(rounds: RoundsConfig | None, num_transfer: int) -> None:
    """Raise :class:`DataError` for more rounds than there are public rows for."""
    if rounds is None or rounds.samples_per_round is None:
        return
    if rounds.count * rounds.num_queries(num_transfer) <= num_transfer:
        return
    most = num_transfer // rounds.count
    relation = f"be at most {most}: {rounds.count} rounds share {num_transfer} transfer rows"
    remedy = f"samples_per_round = {most}" if most else "fewer rounds"
    raise DataError(
        expected("rounds.samples_per_round", rounds.samples_per_round, relation, remedy)
    )


def check_pretraining(
    server: ServerConfig | None, teacher: TeacherSpec, privacy: PrivacyConfig | None
) -> None:
    """Raise :class:`ScenarioError` where no teacher can learn the server's rows first."""
    if server is None or not server.pretrain_teachers:
        return
    if server.model_path is not None:
        relation = "be false beside a global model that was trained before: its rows only judge"
        remedy = "leaving server.model_path out"
        raise ScenarioError(expected("server.pretrain_teachers", True, relation, remedy))
    for key, value, relation, remedy in _untaught(teacher, privacy):
        raise ScenarioError(expected(key, value, relation, remedy))


def _untaught(
    teacher: TeacherSpec, privacy: PrivacyConfig | None
) -> Iterator[tuple[str, object, str, str]]:
    """Yield key, value, relation and remedy of what lets teachers learn private rows alone."""
    tables = {"teacher": teacher.settings} | {
        f"teacher.override.{number}": override.settings
        for number, override in enumerate(teacher.override)
    }
    for path, settings in tables.items():
        if "num_subclasses" in settings:
            relation = "be absent where teachers learn more than private rows"
            yield f"{path}.num_subclasses", settings["num_subclasses"], relation, "leaving it out"
    for path, mechanism in _mechanisms(privacy):
        if mechanism.trains_teacher and mechanism.spends_per_release:
            relation = "train one teacher, which can learn more than private rows"
            yield path, mechanism.name, relation, "name = 'dp-sgd'"


def _mechanisms(privacy: PrivacyConfig | None) -> Iterator[tuple[str, Mechanism]]:
    """Yield the mechanism of every client, with the path of its key."""
    if privacy is not None:
        yield "privacy.mechanism", privacy.mechanism.resolve()
        for number, override in enumerate(privacy.override):
            if override.mechanism is not None:
                yield f"privacy.override.{number}.mechanism", override.mechanism.resolve()


def _obstacles(
    rounds: RoundsConfig, server: ServerConfig | None, privacy: PrivacyConfig | None
) -> Iterator[tuple[str, object, str, str]]:
    """Yield key, value, relation and remedy of what does not go together with rounds."""
    if rounds.reuse_stale_predictions and rounds.samples_per_round is not None:
        relation = "be false where every round asks about other rows (rounds.samples_per_round)"
        yield (
            "rounds.reuse_stale_predictions",
            True,
            relation,
            "leaving rounds.samples_per_round out",
        )
    if rounds.early_stopping is not None and rounds.early_stopping.metric == "coherence":
        relation = "be another without [topics]"
        yield "rounds.early_stopping.metric", "coherence", relation, "metric = 'agreement'"
    if (
        rounds.early_stopping is not None
        and rounds.early_stopping.metric == "server"
        and server is None
    ):
        relation = "be 'agreement' without [server], whose labeled rows it needs"
        yield "rounds.early_stopping.metric", "server", relation, "metric = 'agreement'"
    if server is not None and rounds.samples_per_round is not None and server.use_as_teacher:
        relation = "be absent beside a teacher at the server, for all transfer rows"
        yield (
            "rounds.samples_per_round",
            rounds.samples_per_round,
            relation,
            "server.use_as_teacher = false, or leaving it out",
        )
    if privacy is not None and privacy.secure_aggregation:
        relation = "be false in rounds, whose answers are one client's"
        yield "privacy.secure_aggregation", True, relation, "rounds.count = 1"
