"""Which scenarios can go in rounds, and whose teachers can learn more than their private rows."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import chain

from fedkd.errors import DataError, ScenarioError, expected
from fedkd.methods.base import Method
from fedkd.privacy.mechanisms import Mechanism
from fedkd.scenario.privacy import Privacy
from fedkd.scenario.rounds import Rounds
from fedkd.scenario.server import ServerData
from fedkd.scenario.tables import Parties, TeacherSpec


def check_rounds(
    rounds: Rounds | None,
    methods: Sequence[Method],
    *,
    parties: Parties,
    teacher: TeacherSpec,
    server: ServerData | None,
    privacy: Privacy | None,
) -> None:
    """Refuse what cannot go in rounds, before any data is read.

    Args:
        rounds: the scenario's table; None where there is none.
        methods: those of the scenario.
        parties: how many there are, and how many must answer.
        teacher: the parties' models.
        server: its own rows, if it has some.
        privacy: what protects the answers.

    Raises:
        ScenarioError: naming the key.
    """
    if rounds is None or rounds.count == 1:
        return
    rounds.check_quorum(parties.count, parties.quorum)
    for number, method in enumerate(methods):
        if method.planned_follow_ups or not method.one_output_a_label:
            relation = "learn from probabilities alone, like any classifier, to go in rounds"
            remedy = "name = 'cross-entropy'"
            raise ScenarioError(expected(f"method.{number}.name", method.name, relation, remedy))
    obstacles = _untaught(teacher, privacy), _obstacles(rounds, server, privacy)
    for key, value, relation, remedy in chain(*obstacles):
        raise ScenarioError(expected(key, value, relation, remedy))


def check_round_rows(rounds: Rounds | None, transfer_rows: int) -> None:
    """Raise :class:`DataError` for more rounds than there are public rows for."""
    if rounds is None or rounds.rows is None:
        return
    if rounds.count * rounds.asked_rows(transfer_rows) <= transfer_rows:
        return
    most = transfer_rows // rounds.count
    relation = f"be at most {most}: {rounds.count} rounds share {transfer_rows} transfer rows"
    remedy = f"rows = {most}" if most else "fewer rounds"
    raise DataError(expected("rounds.rows", rounds.rows, relation, remedy))


def check_pretraining(
    server: ServerData | None, teacher: TeacherSpec, privacy: Privacy | None
) -> None:
    """Raise :class:`ScenarioError` where no teacher can learn the server's rows first."""
    if server is None or not server.pretrain_teachers:
        return
    if server.path is not None:
        relation = "be false beside a global model that was trained before: its rows only judge"
        remedy = "leaving server.path out"
        raise ScenarioError(expected("server.pretrain_teachers", True, relation, remedy))
    for key, value, relation, remedy in _untaught(teacher, privacy):
        raise ScenarioError(expected(key, value, relation, remedy))


def _untaught(
    teacher: TeacherSpec, privacy: Privacy | None
) -> Iterator[tuple[str, object, str, str]]:
    """Yield key, value, relation and remedy of what lets teachers learn private rows alone."""
    tables = {"teacher": teacher.settings} | {
        f"teacher.override.{number}": override.settings
        for number, override in enumerate(teacher.override)
    }
    for path, settings in tables.items():
        if "subclasses" in settings:
            relation = "be absent where teachers learn more than private rows"
            yield f"{path}.subclasses", settings["subclasses"], relation, "leaving it out"
    for path, mechanism in _mechanisms(privacy):
        if mechanism.trains_teacher and mechanism.per_release:
            relation = "train one teacher, which can learn more than private rows"
            yield path, mechanism.name, relation, "name = 'dp-sgd'"


def _mechanisms(privacy: Privacy | None) -> Iterator[tuple[str, Mechanism]]:
    """Yield the mechanism of every party, with the path of its key."""
    if privacy is not None:
        yield "privacy.mechanism", privacy.mechanism.resolve()
        for number, override in enumerate(privacy.override):
            if override.mechanism is not None:
                yield f"privacy.override.{number}.mechanism", override.mechanism.resolve()


def _obstacles(
    rounds: Rounds, server: ServerData | None, privacy: Privacy | None
) -> Iterator[tuple[str, object, str, str]]:
    """Yield key, value, relation and remedy of what does not go together with rounds."""
    if rounds.keep_answers and rounds.rows is not None:
        relation = "be false where every round asks about other rows (rounds.rows)"
        yield "rounds.keep_answers", True, relation, "leaving rounds.rows out"
    if rounds.until is not None and rounds.until.measure == "coherence":
        relation = "be another without [topics]"
        yield "rounds.until.measure", "coherence", relation, "measure = 'agreement'"
    if rounds.until is not None and rounds.until.measure == "server" and server is None:
        relation = "be 'agreement' without [server], whose labelled rows it needs"
        yield "rounds.until.measure", "server", relation, "measure = 'agreement'"
    if server is not None and rounds.rows is not None and server.teacher:
        relation = "be absent beside a teacher at the server, for all transfer rows"
        yield "rounds.rows", rounds.rows, relation, "server.teacher = false, or leaving it out"
    if privacy is not None and privacy.secure_sum:
        relation = "be false in rounds, whose answers are one party's"
        yield "privacy.secure_sum", True, relation, "rounds.count = 1"
