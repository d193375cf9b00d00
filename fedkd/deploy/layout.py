"""From an operator's folder to the folders that the protocol reads, on each side alone.

Both sides derive the public texts from the same scenario; the fingerprint in every request shows
whether they agree. Only a party reads its private rows, and the server has none to lay out.
"""

from __future__ import annotations

import contextlib
import os
import shlex
import shutil
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np

from fedkd.data.rows import Rows
from fedkd.deploy.settings import (
    STATE,
    WORK,
    ServerSettings,
    check_table,
    read_party,
    read_server,
    split_address,
)
from fedkd.errors import DataError, expected
from fedkd.experiment.layout import (
    party_config,
    with_attack,
    write_scenario,
    write_server_files,
)
from fedkd.files import (
    read_text_or_none,
    write_json,
    write_rows,
    write_text,
)
from fedkd.models import is_finished
from fedkd.privacy import budget
from fedkd.privacy.description import describe_guarantee
from fedkd.privacy.policy import FILE as POLICY_FILE
from fedkd.privacy.policy import (
    check_policy,
    check_teacher,
    merge_policies,
    read_policy,
    require_own_texts,
    write_policy,
)
from fedkd.protocol.party_config import (
    DELIVERED,
    REFUSALS,
    PartyConfig,
    check_transfer_rows,
    write_agreement,
)
from fedkd.protocol.release import fingerprint
from fedkd.protocol.signatures import PEERS
from fedkd.registry import use_plugins
from fedkd.run_folder import RunFolder
from fedkd.scenario.load import read_scenario
from fedkd.scenario.party import PartySettings, PrivateFile
from fedkd.scenario.privacy import Privacy, PrivacyPolicy
from fedkd.scenario.tables import ModelSpec, Scenario
from fedkd.task import Deployment, task_of

SCENARIO_FILE = "scenario.toml"
TEXTS = "texts"
_FEWEST_AVERAGED = 20


def agreed_scenario(folder: Path) -> Scenario:
    """Return the scenario in an operator's folder, to which the paths in it are relative.

    Results go below ``work``.
    """
    scenario = read_scenario(folder / SCENARIO_FILE)
    task_of(scenario).check(scenario, deployed=True)
    return with_out(scenario)


def with_out(scenario: Scenario) -> Scenario:
    """Return the scenario with its results in ``runs``, wherever the file put them."""
    return scenario.model_copy(update={"run": scenario.run.model_copy(update={"out": "runs"})})


def lay_out_party(folder: Path) -> list[str]:
    """Check ``party.toml`` and write the party's folder of every seed.

    Each seed gets ``state/<configuration>/<seed>/``. Returns notes for the operator. Raises a
    :class:`~fedkd.errors.FedkdError` for data that is missing or unfit, and where the private rows
    have changed under a teacher that was trained on the old ones.

    From then on the party answers these seeds alone, as long as ``policy.toml`` stays as it is.
    """
    settings, policy = read_party(folder), read_text_or_none(folder / POLICY_FILE)
    plugins = use_plugins(folder / file for file in settings.plugins)
    scenario = agreed_scenario(folder)
    task = task_of(scenario)
    check_table(settings, task.party_table)
    settings = settings.model_copy(update={"teacher": _located(folder, settings.teacher)})
    notes = [f"party {settings.name}, configuration {scenario.config_hash}"]
    for seed in scenario.seeds:
        with contextlib.chdir(folder):
            deployment = task.open_deployment(scenario, seed)
        check_transfer_rows(len(deployment.public.transfer))
        config = party_config(
            scenario,
            seed,
            settings.name,
            labels=deployment.public.labels,
            teacher=settings.teacher,
            texts=TEXTS,
            plugins=plugins,
            deployed=True,
        )
        if config.secure_sum:
            _check_peers(folder, scenario.parties.count)
        with contextlib.chdir(folder):
            config = with_attack(config, settings.adversary, scenario.labels, deployment.public)
        notes += _lay_out_seed(folder, scenario, settings, config, deployment)
    split_address(settings.server)  # one that cannot be read is told now
    runs = [f"{scenario.config_hash}/{seed}" for seed in scenario.seeds]
    write_agreement(folder / STATE, policy, runs)
    (folder / STATE / REFUSALS).unlink(missing_ok=True)
    return notes


def _located(folder: Path, teacher: ModelSpec) -> ModelSpec:
    """Return a teacher whose files in the party's folder are named by their whole paths."""
    settings = teacher.settings
    names = {key: settings[key] for key in ("name", "path") if isinstance(settings.get(key), str)}
    places = {key: folder.resolve() / name for key, name in names.items()}
    there = {key: str(place) for key, place in places.items() if place.exists()}
    return ModelSpec(**settings | there)


def _check_peers(folder: Path, parties: int) -> None:
    """Raise :class:`DataError` where the party lacks keys by which it knows others of a sum."""
    keys = len(list((folder / PEERS).glob("*.pub")))
    if keys < parties:
        raise DataError(
            expected(
                f"public keys in {PEERS}/",
                keys,
                f"be those of all {parties} parties, for a secure sum",
                "copying what the server has in nodes/",
            )
        )


def _lay_out_seed(
    folder: Path,
    scenario: Scenario,
    settings: PartySettings,
    config: PartyConfig,
    deployment: Deployment,
) -> list[str]:
    """Write the party's folder of one seed; return notes for its operator."""
    public = deployment.public
    private = test = Rows((), np.empty(0, np.int64), ())
    notes: Sequence[str] = ()
    rows, kind = None, settings.teacher.model
    if settings.data.path or not is_finished(kind):
        private, notes = _read_rows(folder, settings, "data.path", deployment)
        rows = len(private)
    if settings.data.test is not None:
        test, more = _read_rows(folder, settings, "data.test", deployment)
        notes = [*notes, *more]
        if len(test) < _FEWEST_AVERAGED:
            notes.append(f"averages over {len(test)} test rows nearly tell what is said of each")
    policy = agreed_policy(folder, scenario.privacy, settings.name, rows)
    check_teacher(policy, settings.teacher, finished=is_finished(kind))
    policy = deployment.settle_policy(policy)
    home = (folder / STATE / scenario.config_hash / str(config.seed)).resolve()
    draft = home.with_name(f".{home.name}.new")
    shutil.rmtree(draft, ignore_errors=True)
    draft.mkdir(parents=True)
    with contextlib.chdir(folder):
        notes = [*notes, *deployment.write_party(draft, home, settings, private, test)]
    config.write(draft)
    if config.public == TEXTS:
        write_rows(draft / TEXTS / "transfer.jsonl", {"text": public.transfer.text})
        write_rows(draft / TEXTS / "test.jsonl", {"text": public.test.text})
    _replace_files(draft, home)
    write_policy(home, policy)
    _check_near_duplicates(policy, config, home, public.transfer.text)
    return [
        f"seed {config.seed}: {len(private)} private rows, {len(test)} own test rows; transfer set "
        f"{len(public.transfer)} rows, fingerprint {fingerprint(public.transfer.text)[:16]}",
        *(f"  note: {note}" for note in notes),
        f"  privacy: {describe_guarantee(policy)}",
        *_notes_on_others(config, policy),
        f"  {budget.describe_budget(folder / STATE, policy)}",
    ]


def _notes_on_others(config: PartyConfig, policy: PrivacyPolicy) -> Iterator[str]:
    """Say what the party will take from the others, where the scenario has that for it."""
    if config.rounds is not None and config.rounds.count > 1:
        learns = f"learns in {config.rounds.count} rounds from what all parties answer"
        refuses = f"stays as it is: accepts_digest = true in {POLICY_FILE} lets it learn in rounds"
        yield f"  rounds: the teacher {learns if policy.accepts_digest else refuses}"
    if config.pretrains:
        learns = "learns labelled rows of the server's before its own"
        refuses = (
            f"learns its own rows alone: accepts_rows = true in {POLICY_FILE} adds the server's"
        )
        yield f"  server's rows: the teacher {learns if policy.accepts_rows else refuses}"
    if config.student is not None:
        figures = "leave" if "evaluate" in policy.allowed_requests else "stay in student.json"
        measures = f"comes here and is measured on own test rows; the figures {figures}"
        refuses = f"does not come here: accepts_student = true in {POLICY_FILE} lets it be measured"
        yield f"  student: it {measures if policy.accepts_student else refuses}"


def begin_budget(folder: Path, reason: str) -> str:
    """Begin another budget for the private rows that ``party.toml`` names; return what it holds.

    Raises a :class:`~fedkd.errors.FedkdError` where these rows cannot be read.
    """
    settings, scenario = read_party(folder), agreed_scenario(folder)
    with contextlib.chdir(folder):
        deployment = task_of(scenario).open_deployment(scenario, scenario.seeds[0])
    rows, _ = _read_rows(folder, settings, "data.path", deployment)
    is_lost = budget.is_lost(folder / STATE)
    if budget.begin_budget(folder / STATE, settings.name, reason, rows.text):
        if is_lost:
            return (
                "a new budget begins. What left before stands in no ledger and counts nowhere: "
                "where it was of these rows, lower epsilon in policy.toml by what it cost"
            )
        return "a new budget begins, of which nothing is spent"
    return (
        "some of these rows were in a budget before: what was spent counts on. To allow more, "
        "raise epsilon in policy.toml"
    )


def _check_near_duplicates(
    policy: PrivacyPolicy, config: PartyConfig, home: Path, transfer: Sequence[str]
) -> None:
    """Tell the operator, before anybody asks, of a transfer set that the policy does not allow."""
    require_own_texts(policy, delivered=config.public == DELIVERED)
    if policy.near_duplicates is not None:
        from fedkd.privacy.near_duplicates import check_near_duplicates  # noqa: PLC0415  # sklearn

        check_near_duplicates(policy, home, transfer)


def _read_rows(
    folder: Path, settings: PartySettings, key: str, deployment: Deployment
) -> tuple[Rows, Sequence[str]]:
    """Read the private rows of ``data.path`` or ``data.test``; raises :class:`DataError`."""
    written = (settings.data.path if key == "data.path" else settings.data.test) or ""
    file = PrivateFile(key, written, folder / written)
    if not written or not deployment.reads(file.path):
        raise DataError(
            expected(
                f"{key} of party {settings.name}",
                written,
                "be a csv, jsonl or parquet file that is there",
                f"{key.removeprefix('data.')} = 'rows.csv' under [data] in party.toml",
            )
        )
    return deployment.read_private(file, settings)


def _replace_files(draft: Path, home: Path) -> None:
    """Move every file from ``draft`` into ``home``.

    Raises :class:`DataError` where one has changed under a teacher that was trained before.
    """
    names = sorted(file.relative_to(draft) for file in draft.rglob("*") if file.is_file())
    trained = (home / "teacher.json").is_file() or any(home.glob("topics/*/figures.json"))
    changed = [
        str(name)
        for name in names
        if trained and (home / name).read_bytes() != (draft / name).read_bytes()
    ]
    if changed:
        raise DataError(
            expected(
                "files that changed after the teacher was trained",
                changed,
                "be none",
                f"the old data and settings, or removing {home}: a new teacher is paid for again",
            )
        )
    for name in names:
        (home / name).parent.mkdir(parents=True, exist_ok=True)
        (draft / name).replace(home / name)
    shutil.rmtree(draft)


def agreed_policy(
    folder: Path, privacy: Privacy | None, name: str, rows: int | None
) -> PrivacyPolicy:
    """Return the policy under which the party whose folder this is answers a scenario.

    Args:
        folder: holds the party's own ``policy.toml``.
        privacy: what the scenario asks for.
        name: of the party.
        rows: private rows that it holds; None for a teacher that needs none.

    Raises:
        PolicyError: a policy that does not parse, or a scenario that asks for what it forbids.
    """
    party_policy = read_policy(folder) or PrivacyPolicy()
    scenario_policy = PrivacyPolicy() if privacy is None else privacy.for_party(-1, name)
    policy = merge_policies(party_policy, scenario_policy)
    check_policy(policy, rows)
    return policy


def lay_out_server(folder: Path) -> list[str]:
    """Write the run folder of every seed below ``work``; return notes for the operator.

    A run folder that is there already is kept: it may hold answers. Raises a
    :class:`~fedkd.errors.FedkdError` for a scenario that cannot be run by these parties.
    """
    settings, scenario = read_server(folder), agreed_scenario(folder)
    check_count(scenario, settings.parties)
    notes = [f"scenario {scenario.name}, configuration {scenario.config_hash}"]
    work = folder.resolve() / WORK
    for seed in scenario.seeds:
        home = RunFolder(work / scenario.folder(seed))
        if not home.manifest.is_file():
            with contextlib.chdir(folder):
                deployment = task_of(scenario).open_deployment(scenario, seed)
                check_transfer_rows(len(deployment.public.transfer))
                warnings = deployment.prepare_server(home)
            notes += warnings
            public = deployment.public
            write_scenario(home, scenario)
            write_server_files(
                home,
                replace(public, warnings=(*public.warnings, *warnings)),
                [public.test],
                truth={"party": np.full(len(public.test), -1, np.int64)},
                parties={name: {"teacher": "the party's own"} for name in settings.parties},
            )
        _name_parties(folder.resolve(), home, settings)
        transfer = fingerprint(home.public_texts("transfer"))[:16]
        state = "complete" if home.done else "ready"
        notes.append(f"seed {seed}: {home.root} ({state}); transfer set fingerprint {transfer}")
    lines = (f"{name}={shlex.quote(value)}\n" for name, value in settings.shell.items())
    write_text(folder / STATE / "settings.sh", "".join(lines))
    return notes


def _name_parties(folder: Path, home: RunFolder, settings: ServerSettings) -> None:
    """Write into a run folder who takes part, with the keys that sign the parties' replies.

    Args:
        folder: the server's.
        home: the run folder, which tells by this that it is of no simulation.
        settings: names the parties and, where that was agreed on, how many rows each counts for.
    """
    for name in settings.parties:
        key = folder / "nodes" / f"{name}.pub"
        if key.is_file():
            write_text(home.party_key(name), key.read_text(encoding="utf-8"))
        else:  # it was revoked
            home.party_key(name).unlink(missing_ok=True)
    rows = settings.rows
    parties = {name: {"rows": rows[name]} if name in rows else {} for name in settings.parties}
    memory = os.path.relpath(folder / STATE / "receipts", home.root.resolve())
    write_json(home.deployment, {"parties": parties, "memory": memory})


def check_count(scenario: Scenario, parties: tuple[str, ...]) -> None:
    """Raise :class:`DataError` unless the scenario is for as many parties as there are."""
    if scenario.parties.count != len(parties):
        raise DataError(
            expected(
                "parties.count",
                scenario.parties.count,
                f"equal the number of parties in the deployment, {len(parties)}",
                f"count = {len(parties)} in the scenario",
            )
        )
