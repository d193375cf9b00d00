"""Prepare the per-seed working directories of a deployed server or client.

Each side independently derives the public datasets from the same scenario, and a fingerprint in
every request verifies that they match. Only clients read private data.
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
from fedkd.classification.label_sets import resolve_label_sets
from fedkd.data.samples import TextDataset
from fedkd.deploy.settings import (
    SCENARIO_FILE,
    STATE_DIR,
    WORK_DIR,
    ServerSettings,
    check_model_section,
    read_client_settings,
    read_server_settings,
    split_address,
    with_default_output,
)
from fedkd.errors import DataError, Notice
from fedkd.experiment.prepare import (
    build_client_config,
    with_attack,
    write_scenario,
    write_server_files,
)
from fedkd.models import is_pretrained
from fedkd.privacy import budget
from fedkd.privacy.description import describe_guarantee
from fedkd.privacy.near_duplicates import check_near_duplicates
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

TEXTS_DIR = "texts"
_MIN_TEST_SAMPLES = 20


def load_deployed_scenario(folder: Path) -> Scenario:
    """Load and check a deployment directory's scenario, whose paths are relative to ``folder``."""
    scenario = read_scenario(folder / SCENARIO_FILE)
    get_task(scenario).check(scenario, deployed=True)
    return with_default_output(scenario)


def prepare_client_dirs(folder: Path) -> list[str]:
    """Check a client's settings and data, and write ``state/<configuration>/<seed>/`` per seed.

    Afterward, the client serves only these seeds, and only while ``policy.toml`` is unchanged.
    Returns status lines for the operator.

    Raises:
        FedkdError: If the data is missing, invalid or has changed since the teacher was trained.
    """
    settings, policy = read_client_settings(folder), read_text_or_none(folder / POLICY_FILE)
    plugins = load_plugins(folder / file for file in settings.plugins)
    scenario = load_deployed_scenario(folder)
    task = get_task(scenario)
    check_model_section(settings, task.client_config_key)
    settings = settings.model_copy(update={"teacher": _resolve_paths(folder, settings.teacher)})
    notes = [f"client {settings.name}, configuration {scenario.config_hash}"]
    for seed in scenario.seeds:
        with contextlib.chdir(folder):
            deployment = task.open_deployment(scenario, seed)
        check_transfer_size(len(deployment.public.transfer) - deployment.public.num_augmented)
        config = build_client_config(
            scenario,
            seed,
            settings.name,
            class_names=deployment.public.class_names,
            teacher=settings.teacher,
            num_augmented=deployment.public.num_augmented,
            texts=TEXTS_DIR,
            plugins=plugins,
            deployed=True,
        )
        if config.secure_aggregation:
            _check_peers(folder, scenario.clients.count)
        with contextlib.chdir(folder):
            label_sets = resolve_label_sets(scenario.labels, deployment.public, [settings.name])
            config = replace(config, label_set=label_sets.get(settings.name))
            config = with_attack(config, settings.adversary, scenario.labels, deployment.public)
        notes += _prepare_client_seed(folder, scenario, settings, config, deployment)
    split_address(settings.server)  # Fail early on a malformed address.
    runs = [f"{scenario.config_hash}/{seed}" for seed in scenario.seeds]
    write_agreement(folder / STATE_DIR, policy, runs)
    (folder / STATE_DIR / REFUSALS_FILE).unlink(missing_ok=True)
    return notes


def _resolve_paths(folder: Path, teacher: ModelSpec) -> ModelSpec:
    settings = teacher.settings
    names = {key: settings[key] for key in ("name", "path") if isinstance(settings.get(key), str)}
    paths = {key: folder.resolve() / name for key, name in names.items()}
    existing = {key: str(path) for key, path in paths.items() if path.exists()}
    return ModelSpec(**settings | existing)


def _check_peers(folder: Path, num_clients: int) -> None:
    count = len(list((folder / PEERS_DIR).glob("*.pub")))
    if count < num_clients:
        raise DataError(
            f"Secure aggregation needs {num_clients} public keys, but {PEERS_DIR}/ has $value.",
            value=count,
            code="missing_peer_keys",
            hint="Copy the keys of all clients from the server's nodes/ directory.",
        )


def _prepare_client_seed(
    folder: Path,
    scenario: Scenario,
    settings: ClientSettings,
    config: ClientConfig,
    deployment: Deployment,
) -> list[str]:
    public = deployment.public
    private = test = TextDataset((), np.empty(0, np.int64), ())
    notes: Sequence[str] = ()
    num_samples, kind = None, settings.teacher.model
    if settings.data.path or not is_pretrained(kind):
        private, notes = _read_private(folder, settings, "data.path", deployment)
        num_samples = len(private)
    if settings.data.test is not None:
        test, test_notes = _read_private(folder, settings, "data.test", deployment)
        notes = [*notes, *test_notes]
        if len(test) < _MIN_TEST_SAMPLES:
            text = f"Metrics over only {len(test)} test samples can reveal individual predictions."
            notes.append(Notice(text, code="small_test_set", count=len(test)))
    policy = load_effective_policy(folder, scenario.privacy, settings.name, num_samples)
    check_teacher(policy, settings.teacher, pretrained=is_pretrained(kind))
    policy = deployment.resolve_policy(policy)
    run_dir = (folder / STATE_DIR / scenario.config_hash / str(config.seed)).resolve()
    staging_dir = run_dir.with_name(f".{run_dir.name}.new")
    shutil.rmtree(staging_dir, ignore_errors=True)
    staging_dir.mkdir(parents=True)
    with contextlib.chdir(folder):
        notes = [*notes, *deployment.write_client(staging_dir, run_dir, settings, private, test)]
    config.write(staging_dir)
    if config.public_dir == TEXTS_DIR:
        write_rows(staging_dir / TEXTS_DIR / "transfer.jsonl", {"text": public.transfer.text})
        write_rows(staging_dir / TEXTS_DIR / "test.jsonl", {"text": public.test.text})
    _replace_files(staging_dir, run_dir)
    write_policy(run_dir, policy)
    # Report a transfer set that violates the policy now rather than during a run.
    require_local_texts(policy, delivered=config.public_dir == DELIVERED_DIR)
    if policy.max_near_duplicate_fraction is not None:
        check_near_duplicates(policy, run_dir, public.transfer.text)
    return [
        f"seed {config.seed}: {len(private)} private samples, {len(test)} local test samples; "
        f"transfer set {len(public.transfer)} samples, "
        f"fingerprint {fingerprint(public.transfer.text)[:16]}",
        *map(_format_note, notes),
        f"  privacy: {describe_guarantee(policy)}",
        *_describe_opt_ins(config, policy),
        f"  {budget.describe_budget(folder / STATE_DIR, policy)}",
    ]


def _format_note(note: str) -> str:
    text = f"  note: {note}"
    return Notice(text, note.code, **note.details) if isinstance(note, Notice) else text


def _describe_opt_ins(config: ClientConfig, policy: PrivacyPolicy) -> Iterator[str]:
    """Describe the opt-in features that the scenario uses and whether the policy allows them."""
    features = {}
    if config.rounds is not None and config.rounds.count > 1:
        features["allow_codistillation"] = f"co-distillation over {config.rounds.count} rounds"
    if config.pretrain_teacher:
        features["allow_pretraining"] = "teacher pretraining on the server's labeled data"
    if config.student is not None:
        sharing = "sent" if "evaluate" in policy.effective_requests else "kept in student.json"
        features["allow_student_evaluation"] = f"local student evaluation (metrics are {sharing})"
    for key, feature in features.items():
        allowed = getattr(policy, key)
        state = "allowed" if allowed else f"disabled; set {key} = true in {POLICY_FILE} to allow it"
        yield Notice(f"  {feature}: {state}", code=key, allowed=allowed)


def start_new_budget(folder: Path, reason: str) -> str:
    """Start a new privacy budget for the client's current data and describe the outcome."""
    settings, scenario = read_client_settings(folder), load_deployed_scenario(folder)
    with contextlib.chdir(folder):
        deployment = get_task(scenario).open_deployment(scenario, scenario.seeds[0])
    dataset, _ = _read_private(folder, settings, "data.path", deployment)
    is_lost = budget.is_ledger_lost(folder / STATE_DIR)
    if not budget.start_new_budget(folder / STATE_DIR, settings.name, reason, dataset.text):
        return Notice(
            "An earlier privacy budget covered some of these samples, so its spending still "
            "counts. To allow more, raise epsilon in policy.toml.",
            code="budget_carried_over",
        )
    if is_lost:
        return Notice(
            "Started a new privacy budget. The ledger is missing, so earlier releases are not "
            "counted. If they used these samples, subtract their cost from epsilon in policy.toml.",
            code="ledger_lost",
        )
    return Notice("Started a new privacy budget with nothing spent.", code="budget_started")


def _read_private(
    folder: Path, settings: ClientSettings, key: str, deployment: Deployment
) -> tuple[TextDataset, Sequence[str]]:
    path = (settings.data.path if key == "data.path" else settings.data.test) or ""
    file = PrivateFile(key, path, folder / path)
    if not path or not deployment.can_read(file.path):
        raise DataError(
            f"$key of client {settings.name} is $value, which is not a readable data file.",
            key=key,
            value=path,
            hint="Set it in client.toml to an existing CSV, JSONL or Parquet file.",
        )
    return deployment.read_private(file, settings)


def _replace_files(staging_dir: Path, run_dir: Path) -> None:
    """Install a client's new data and settings; raise if they changed after teacher training."""
    names = sorted(f.relative_to(staging_dir) for f in staging_dir.rglob("*") if f.is_file())
    trained = (run_dir / "teacher.json").is_file() or any(run_dir.glob("topics/*/metrics.json"))
    changed = [
        str(name)
        for name in names
        if trained and (run_dir / name).read_bytes() != (staging_dir / name).read_bytes()
    ]
    if changed:
        raise DataError(
            "The files $value changed after the teacher was trained.",
            value=changed,
            code="inputs_changed",
            hint=f"Restore the old data and settings, or delete {run_dir} to train a new teacher, "
            "which spends privacy budget again.",
        )
    for name in names:
        (run_dir / name).parent.mkdir(parents=True, exist_ok=True)
        (staging_dir / name).replace(run_dir / name)
    shutil.rmtree(staging_dir)


def load_effective_policy(
    folder: Path, privacy: PrivacyConfig | None, name: str, num_samples: int | None
) -> PrivacyPolicy:
    """Merge a client's ``policy.toml`` with the privacy settings that the scenario requests.

    ``num_samples`` is None for a pretrained teacher without private data.

    Raises:
        PolicyError: If the policy is invalid or forbids the scenario's settings.
    """
    client_policy = read_policy(folder) or PrivacyPolicy()
    scenario_policy = PrivacyPolicy() if privacy is None else privacy.for_client(-1, name)
    policy = merge_policies(client_policy, scenario_policy)
    check_policy(policy, num_samples)
    return policy


def prepare_server_dirs(folder: Path) -> list[str]:
    """Write the server's run directory for each seed under ``work`` and return status lines.

    Existing run directories are kept, since they may contain client predictions.
    """
    settings, scenario = read_server_settings(folder), load_deployed_scenario(folder)
    check_num_clients(scenario, settings.clients)
    notes = [f"scenario {scenario.name}, configuration {scenario.config_hash}"]
    work = folder.resolve() / WORK_DIR
    for seed in scenario.seeds:
        run_dir = RunDirectory(work / scenario.folder(seed))
        if not run_dir.manifest.is_file():
            with contextlib.chdir(folder):
                deployment = get_task(scenario).open_deployment(scenario, seed)
                check_transfer_size(
                    len(deployment.public.transfer) - deployment.public.num_augmented
                )
                warnings = deployment.prepare_server(run_dir)
            notes += warnings
            public = deployment.public
            write_scenario(run_dir, scenario)
            write_server_files(
                run_dir,
                replace(public, warnings=(*public.warnings, *warnings)),
                [public.test],
                truth={"client": np.full(len(public.test), -1, np.int64)},
                clients={name: {"teacher": "chosen by the client"} for name in settings.clients},
            )
        _write_client_list(folder.resolve(), run_dir, settings)
        transfer = fingerprint(run_dir.public_texts("transfer"))[:16]
        state = "complete" if run_dir.done else "ready"
        notes.append(f"seed {seed}: {run_dir.root} ({state}); transfer set fingerprint {transfer}")
    lines = (f"{name}={shlex.quote(value)}\n" for name, value in settings.shell_variables.items())
    write_text(folder / STATE_DIR / "settings.sh", "".join(lines))
    return notes


def _write_client_list(folder: Path, run_dir: RunDirectory, settings: ServerSettings) -> None:
    """Record the clients, their public keys and sample limits, marking the run as deployed."""
    for name in settings.clients:
        key = folder / "nodes" / f"{name}.pub"
        if key.is_file():
            write_text(run_dir.client_key(name), key.read_text(encoding="utf-8"))
        else:  # The key was revoked.
            run_dir.client_key(name).unlink(missing_ok=True)
    limits = settings.max_client_samples
    clients = {
        name: {"num_samples": limits[name]} if name in limits else {} for name in settings.clients
    }
    receipts = os.path.relpath(folder / STATE_DIR / "receipts", run_dir.root.resolve())
    write_json(run_dir.deployment, {"clients": clients, "memory": receipts})


def check_num_clients(scenario: Scenario, clients: tuple[str, ...]) -> None:
    """Raise :class:`DataError` if ``clients.count`` differs from the number of client names."""
    if scenario.clients.count != len(clients):
        raise DataError(
            f"$key is $value, but the deployment has {len(clients)} clients.",
            key="clients.count",
            value=scenario.clients.count,
            hint=f"Set it to {len(clients)} in the scenario.",
        )
