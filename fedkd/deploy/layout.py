"""From an operator's folder to the folders that the protocol reads, on each side alone.

Both sides derive the public texts from the same scenario; the fingerprint in every request shows
whether they agree. Only a client reads its private rows, and the server has none to lay out.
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

from fedkd._utils.files import (
    read_text_or_none,
    write_json,
    write_rows,
    write_text,
)
from fedkd.data.samples import TextDataset
from fedkd.deploy.settings import (
    STATE_DIR,
    WORK_DIR,
    ServerSettings,
    check_model_section,
    read_client_settings,
    read_server_settings,
    split_address,
)
from fedkd.errors import DataError, expected
from fedkd.experiment.prepare import (
    build_client_config,
    with_attack,
    write_scenario,
    write_server_files,
)
from fedkd.models import is_pretrained
from fedkd.privacy import budget
from fedkd.privacy.description import describe_guarantee
from fedkd.privacy.policy import (
    POLICY_FILE,
    check_policy,
    check_teacher,
    merge_policies,
    read_policy,
    require_local_texts,
    write_policy,
)
from fedkd.protocol.client_config import (
    DELIVERED_DIR,
    REFUSALS_FILE,
    ClientConfig,
    check_transfer_size,
    write_agreement,
)
from fedkd.protocol.release import fingerprint
from fedkd.protocol.signatures import PEERS_DIR
from fedkd.registry import load_plugins
from fedkd.run_directory import RunDirectory
from fedkd.scenario.client import ClientSettings, PrivateFile
from fedkd.scenario.config import ModelSpec, Scenario
from fedkd.scenario.load import read_scenario
from fedkd.scenario.privacy import PrivacyConfig, PrivacyPolicy
from fedkd.task import Deployment, get_task

SCENARIO_FILE = "scenario.toml"
TEXTS_DIR = "texts"
_MIN_AVERAGED = 20


def load_deployed_scenario(folder: Path) -> Scenario:
    """Return the scenario in an operator's folder, to which the paths in it are relative.

    Results go below ``work``.
    """
    scenario = read_scenario(folder / SCENARIO_FILE)
    get_task(scenario).check(scenario, deployed=True)
    return with_default_output(scenario)


def with_default_output(scenario: Scenario) -> Scenario:
    """Return the scenario with its results in ``runs``, wherever the file put them."""
    return scenario.model_copy(
        update={"run": scenario.run.model_copy(update={"output_dir": "runs"})}
    )


def prepare_client_dirs(folder: Path) -> list[str]:
    """Check ``client.toml`` and write the client's folder of every seed.

    Each seed gets ``state/<configuration>/<seed>/``. Returns notes for the operator. Raises a
    :class:`~fedkd.errors.FedkdError` for data that is missing or unfit, and where the private rows
    have changed under a teacher that was trained on the old ones.

    From then on the client answers these seeds alone, as long as ``policy.toml`` stays as it is.
    """
    settings, policy = read_client_settings(folder), read_text_or_none(folder / POLICY_FILE)
    plugins = load_plugins(folder / file for file in settings.plugins)
    scenario = load_deployed_scenario(folder)
    task = get_task(scenario)
    check_model_section(settings, task.client_config_key)
    settings = settings.model_copy(update={"teacher": _located(folder, settings.teacher)})
    notes = [f"client {settings.name}, configuration {scenario.config_hash}"]
    for seed in scenario.seeds:
        with contextlib.chdir(folder):
            deployment = task.open_deployment(scenario, seed)
        check_transfer_size(len(deployment.public.transfer))
        config = build_client_config(
            scenario,
            seed,
            settings.name,
            class_names=deployment.public.class_names,
            teacher=settings.teacher,
            texts=TEXTS_DIR,
            plugins=plugins,
            deployed=True,
        )
        if config.secure_aggregation:
            _check_peers(folder, scenario.clients.count)
        with contextlib.chdir(folder):
            config = with_attack(config, settings.adversary, scenario.labels, deployment.public)
        notes += _lay_out_seed(folder, scenario, settings, config, deployment)
    split_address(settings.server)  # one that cannot be read is told now
    runs = [f"{scenario.config_hash}/{seed}" for seed in scenario.seeds]
    write_agreement(folder / STATE_DIR, policy, runs)
    (folder / STATE_DIR / REFUSALS_FILE).unlink(missing_ok=True)
    return notes


def _located(folder: Path, teacher: ModelSpec) -> ModelSpec:
    """Return a teacher whose files in the client's folder are named by their whole paths."""
    settings = teacher.settings
    names = {key: settings[key] for key in ("name", "path") if isinstance(settings.get(key), str)}
    places = {key: folder.resolve() / name for key, name in names.items()}
    there = {key: str(place) for key, place in places.items() if place.exists()}
    return ModelSpec(**settings | there)


def _check_peers(folder: Path, num_clients: int) -> None:
    """Raise :class:`DataError` where the client lacks keys by which it knows others of a sum."""
    keys = len(list((folder / PEERS_DIR).glob("*.pub")))
    if keys < num_clients:
        raise DataError(
            expected(
                f"public keys in {PEERS_DIR}/",
                keys,
                f"be those of all {num_clients} clients, for a secure aggregation",
                "copying what the server has in nodes/",
            )
        )


def _lay_out_seed(
    folder: Path,
    scenario: Scenario,
    settings: ClientSettings,
    config: ClientConfig,
    deployment: Deployment,
) -> list[str]:
    """Write the client's folder of one seed; return notes for its operator."""
    public = deployment.public
    private = test = TextDataset((), np.empty(0, np.int64), ())
    notes: Sequence[str] = ()
    rows, kind = None, settings.teacher.model
    if settings.data.path or not is_pretrained(kind):
        private, notes = _read_rows(folder, settings, "data.path", deployment)
        rows = len(private)
    if settings.data.test is not None:
        test, more = _read_rows(folder, settings, "data.test", deployment)
        notes = [*notes, *more]
        if len(test) < _MIN_AVERAGED:
            notes.append(f"averages over {len(test)} test rows nearly tell what is said of each")
    policy = load_effective_policy(folder, scenario.privacy, settings.name, rows)
    check_teacher(policy, settings.teacher, pretrained=is_pretrained(kind))
    policy = deployment.resolve_policy(policy)
    home = (folder / STATE_DIR / scenario.config_hash / str(config.seed)).resolve()
    draft = home.with_name(f".{home.name}.new")
    shutil.rmtree(draft, ignore_errors=True)
    draft.mkdir(parents=True)
    with contextlib.chdir(folder):
        notes = [*notes, *deployment.write_client(draft, home, settings, private, test)]
    config.write(draft)
    if config.public_dir == TEXTS_DIR:
        write_rows(draft / TEXTS_DIR / "transfer.jsonl", {"text": public.transfer.text})
        write_rows(draft / TEXTS_DIR / "test.jsonl", {"text": public.test.text})
    _replace_files(draft, home)
    write_policy(home, policy)
    _check_near_duplicates(policy, config, home, public.transfer.text)
    return [
        f"seed {config.seed}: {len(private)} private rows, {len(test)} own test rows; transfer set "
        f"{len(public.transfer)} rows, fingerprint {fingerprint(public.transfer.text)[:16]}",
        *(f"  note: {note}" for note in notes),
        f"  privacy: {describe_guarantee(policy)}",
        *_notes_on_others(config, policy),
        f"  {budget.describe_budget(folder / STATE_DIR, policy)}",
    ]


def _notes_on_others(config: ClientConfig, policy: PrivacyPolicy) -> Iterator[str]:
    """Say what the client will take from the others, where the scenario has that for it."""
    if config.rounds is not None and config.rounds.count > 1:
        learns = f"learns in {config.rounds.count} rounds from what all clients answer"
        refuses = (
            f"stays as it is: allow_codistillation = true in {POLICY_FILE} lets it learn in rounds"
        )
        yield f"  rounds: the teacher {learns if policy.allow_codistillation else refuses}"
    if config.pretrain_teacher:
        learns = "learns labeled rows of the server's before its own"
        refuses = f"learns its own rows alone: allow_pretraining = true in {POLICY_FILE} adds the server's"
        yield f"  server's rows: the teacher {learns if policy.allow_pretraining else refuses}"
    if config.student is not None:
        figures = "leave" if "evaluate" in policy.effective_requests else "stay in student.json"
        measures = f"comes here and is measured on own test rows; the figures {figures}"
        refuses = f"does not come here: allow_student_evaluation = true in {POLICY_FILE} lets it be measured"
        yield f"  student: it {measures if policy.allow_student_evaluation else refuses}"


def start_new_budget(folder: Path, reason: str) -> str:
    """Begin another budget for the private rows that ``client.toml`` names; return what it holds.

    Raises a :class:`~fedkd.errors.FedkdError` where these rows cannot be read.
    """
    settings, scenario = read_client_settings(folder), load_deployed_scenario(folder)
    with contextlib.chdir(folder):
        deployment = get_task(scenario).open_deployment(scenario, scenario.seeds[0])
    rows, _ = _read_rows(folder, settings, "data.path", deployment)
    is_lost = budget.is_ledger_lost(folder / STATE_DIR)
    if budget.start_new_budget(folder / STATE_DIR, settings.name, reason, rows.text):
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
    policy: PrivacyPolicy, config: ClientConfig, home: Path, transfer: Sequence[str]
) -> None:
    """Tell the operator, before anybody asks, of a transfer set that the policy does not allow."""
    require_local_texts(policy, delivered=config.public_dir == DELIVERED_DIR)
    if policy.max_near_duplicate_fraction is not None:
        from fedkd.privacy.near_duplicates import check_near_duplicates  # noqa: PLC0415  # sklearn

        check_near_duplicates(policy, home, transfer)


def _read_rows(
    folder: Path, settings: ClientSettings, key: str, deployment: Deployment
) -> tuple[TextDataset, Sequence[str]]:
    """Read the private rows of ``data.path`` or ``data.test``; raises :class:`DataError`."""
    written = (settings.data.path if key == "data.path" else settings.data.test) or ""
    file = PrivateFile(key, written, folder / written)
    if not written or not deployment.can_read(file.path):
        raise DataError(
            expected(
                f"{key} of client {settings.name}",
                written,
                "be a csv, jsonl or parquet file that is there",
                f"{key.removeprefix('data.')} = 'rows.csv' under [data] in client.toml",
            )
        )
    return deployment.read_private(file, settings)


def _replace_files(staging_dir: Path, home: Path) -> None:
    """Move every file from ``staging_dir`` into ``home``.

    Raises :class:`DataError` where one has changed under a teacher that was trained before.
    """
    names = sorted(
        file.relative_to(staging_dir) for file in staging_dir.rglob("*") if file.is_file()
    )
    trained = (home / "teacher.json").is_file() or any(home.glob("topics/*/metrics.json"))
    changed = [
        str(name)
        for name in names
        if trained and (home / name).read_bytes() != (staging_dir / name).read_bytes()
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
        (staging_dir / name).replace(home / name)
    shutil.rmtree(staging_dir)


def load_effective_policy(
    folder: Path, privacy: PrivacyConfig | None, name: str, num_samples: int | None
) -> PrivacyPolicy:
    """Return the policy under which the client whose folder this is answers a scenario.

    Args:
        folder: holds the client's own ``policy.toml``.
        privacy: what the scenario asks for.
        name: of the client.
        num_samples: private rows that it holds; None for a teacher that needs none.

    Raises:
        PolicyError: a policy that does not parse, or a scenario that asks for what it forbids.
    """
    client_policy = read_policy(folder) or PrivacyPolicy()
    scenario_policy = PrivacyPolicy() if privacy is None else privacy.for_client(-1, name)
    policy = merge_policies(client_policy, scenario_policy)
    check_policy(policy, num_samples)
    return policy


def prepare_server_dirs(folder: Path) -> list[str]:
    """Write the run folder of every seed below ``work``; return notes for the operator.

    A run folder that is there already is kept: it may hold answers. Raises a
    :class:`~fedkd.errors.FedkdError` for a scenario that cannot be run by these clients.
    """
    settings, scenario = read_server_settings(folder), load_deployed_scenario(folder)
    check_num_clients(scenario, settings.clients)
    notes = [f"scenario {scenario.name}, configuration {scenario.config_hash}"]
    work = folder.resolve() / WORK_DIR
    for seed in scenario.seeds:
        home = RunDirectory(work / scenario.folder(seed))
        if not home.manifest.is_file():
            with contextlib.chdir(folder):
                deployment = get_task(scenario).open_deployment(scenario, seed)
                check_transfer_size(len(deployment.public.transfer))
                warnings = deployment.prepare_server(home)
            notes += warnings
            public = deployment.public
            write_scenario(home, scenario)
            write_server_files(
                home,
                replace(public, warnings=(*public.warnings, *warnings)),
                [public.test],
                truth={"client": np.full(len(public.test), -1, np.int64)},
                clients={name: {"teacher": "the client's own"} for name in settings.clients},
            )
        _name_clients(folder.resolve(), home, settings)
        transfer = fingerprint(home.public_texts("transfer"))[:16]
        state = "complete" if home.done else "ready"
        notes.append(f"seed {seed}: {home.root} ({state}); transfer set fingerprint {transfer}")
    lines = (f"{name}={shlex.quote(value)}\n" for name, value in settings.shell_variables.items())
    write_text(folder / STATE_DIR / "settings.sh", "".join(lines))
    return notes


def _name_clients(folder: Path, home: RunDirectory, settings: ServerSettings) -> None:
    """Write into a run folder who takes part, with the keys that sign the clients' replies.

    Args:
        folder: the server's.
        home: the run folder, which tells by this that it is of no simulation.
        settings: names the clients and, where that was agreed on, how many rows each counts for.
    """
    for name in settings.clients:
        key = folder / "nodes" / f"{name}.pub"
        if key.is_file():
            write_text(home.client_key(name), key.read_text(encoding="utf-8"))
        else:  # it was revoked
            home.client_key(name).unlink(missing_ok=True)
    rows = settings.max_client_samples
    clients = {
        name: {"num_samples": rows[name]} if name in rows else {} for name in settings.clients
    }
    memory = os.path.relpath(folder / STATE_DIR / "receipts", home.root.resolve())
    write_json(home.deployment, {"clients": clients, "memory": memory})


def check_num_clients(scenario: Scenario, clients: tuple[str, ...]) -> None:
    """Raise :class:`DataError` unless the scenario is for as many clients as there are."""
    if scenario.clients.count != len(clients):
        raise DataError(
            expected(
                "clients.count",
                scenario.clients.count,
                f"equal the number of clients in the deployment, {len(clients)}",
                f"count = {len(clients)} in the scenario",
            )
        )
