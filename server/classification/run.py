"""One seed of a scenario with classifiers, from the first question to the result."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from flwr.serverapp import Grid

from fedkd.classification.label_spaces import label_spaces
from fedkd.data.server_rows import ServerRows
from fedkd.files import read_json, read_rows, write_text
from fedkd.methods import needs_bias, parse_methods
from fedkd.methods.base import Method
from fedkd.methods.secure_sum import after_secure_sum, plan_secure_sum
from fedkd.models import parse_model
from fedkd.protocol.release import fingerprint
from fedkd.run_folder import RunFolder
from fedkd.scenario.tables import Scenario

from ..requests import RequestDispatcher
from ..result import link_main_student
from .at_parties import StudentAtParties, measure_at_parties
from .distil import StudentTrainer
from .own_teacher import OwnTeacher
from .protocol import ProtocolSettings
from .result import Outcome, write_result
from .round import RoundRunner
from .rounds import describe_rounds, run_rounds


def run_seed(grid: Grid, scenario: Scenario, seed: int, folder: RunFolder) -> None:
    """Ask the parties, distil a student for each method, measure, and write the result.

    Args:
        grid: Flower's way to the parties.
        scenario: what to run.
        seed: of this run.
        folder: the run folder, laid out already; a stopped run goes on from what it holds.

    Raises:
        QuorumError: too few parties answer.
    """
    methods = parse_methods(scenario.method)
    summed = plan_secure_sum(methods, scenario.targets, scenario.privacy, scenario.parties.count)
    if summed is not None:
        methods = after_secure_sum(methods, scenario.targets, summed)
    federation = read_json(folder.root / "federation.json")
    labels = tuple(federation["labels"])
    spaces = label_spaces(
        scenario.labels,
        methods,
        labels,
        values=federation["values"],
        coordinates=federation["coordinates"],
        cache=folder.root / "cache",
    )
    space_of = {m.key: spaces[m.label_geometry or scenario.labels.geometry] for m in methods}
    transfer, test = (
        read_rows(folder.public / f"{name}.jsonl")["text"] for name in ("transfer", "test")
    )
    student = parse_model(scenario.student, "student")
    trainer = StudentTrainer(folder, student, labels, seed, transfer, test)
    own = _open_own_teacher(scenario, trainer)
    run = scenario.run
    runner = RoundRunner(
        methods=methods,
        space_of=space_of,
        targets=scenario.targets,
        summed=summed,
        transfer=transfer,
        test=test,
        trainer=own.prepare(trainer) if own else trainer,
        own=own,
        dispatcher=RequestDispatcher(grid, folder, run.retries, run.deadline, run.backoff),
    )
    settings = protocol_settings(scenario, methods, tuple(federation["parties"]), labels)
    if scenario.server is not None and scenario.server.pretrain_teachers:
        settings = replace(settings, labelled=ServerRows.read(folder.server).learnt)
    if scenario.rounds is None or scenario.rounds.count == 1:
        course = [runner.run(settings, folder)]
    else:
        course = run_rounds(runner, settings, scenario.rounds, seed)
    last = course[-1]
    space = spaces[scenario.labels.geometry]
    references = own.references if own else {}
    outcome = Outcome(
        *(last.folder, methods, space, last.answers, last.views[methods[0].key]),
        *(last.conformity, last.students, last.ensembles, references),
        _measure_student(
            scenario, runner.dispatcher, last.folder.student(methods[0].key), settings
        ),
    )
    write_result(outcome, scenario.name, seed, describe_rounds(course, folder))
    link_main_student(folder, methods[0].key)
    last.folder.link_round()
    write_text(folder.root / "DONE", "")


def _measure_student(
    scenario: Scenario,
    dispatcher: RequestDispatcher,
    student: Path,
    settings: ProtocolSettings,
) -> StudentAtParties | None:
    """Return what parties say of a student, by its folder; None where they are not asked."""
    if not scenario.parties.measure_student:
        return None
    label_id = fingerprint(settings.labels)
    tells = scenario.privacy is None or not scenario.privacy.secure_sum
    with dispatcher.folder.stage("student at the parties"):
        return measure_at_parties(dispatcher, student, settings.parties, label_id, tells=tells)


def _open_own_teacher(scenario: Scenario, trainer: StudentTrainer) -> OwnTeacher | None:
    """Return the global model, trained unless it is there; None without ``[server]``."""
    if scenario.server is None:
        return None
    with trainer.folder.stage("global model"):
        return OwnTeacher.open(scenario.server, scenario.release, trainer)


def protocol_settings(
    scenario: Scenario,
    methods: Sequence[Method],
    parties: tuple[str, ...],
    labels: tuple[str, ...],
) -> ProtocolSettings:
    """Return what the parties are asked for, so that all methods have what they need.

    Args:
        scenario: what to run.
        methods: the students that the answers are for.
        parties: names of those that take part.
        labels: names of the labels, in order.
    """
    biased = needs_bias(methods, scenario.targets)
    return ProtocolSettings(
        parties=parties,
        quorum=scenario.parties.quorum or scenario.parties.count,
        labels=labels,
        block_rows=scenario.run.block_rows,
        bias_inputs=scenario.release.bias_inputs if biased else None,
        deliver=scenario.data.transfer.delivery == "server",
        density_ratios=scenario.needs_density_ratios,
        measure=scenario.run.references,
    )
