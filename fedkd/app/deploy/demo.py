"""A complete federation on one machine, enrolled with the same steps as a real one."""

import socket
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import tomli_w

from fedkd._utils.files import read_json, write_text
from fedkd._utils.json_lines import count_rows, read_rows, write_rows
from fedkd._utils.progress import LogFunction
from fedkd.algorithms import client_admission, full_job_schedule
from fedkd.app.deploy import daemon, enrollment
from fedkd.app.deploy.approval.decisions import approve_job, receive_job, review_job
from fedkd.app.deploy.approval.job_checks import check_deployable
from fedkd.app.deploy.submit import JobClient
from fedkd.app.prepare.public_values import check_public_values
from fedkd.app.run.run_files import prepare_run, row_names
from fedkd.app.run.task_type import get_task
from fedkd.app.scenario.bound import lacks_bound_choice
from fedkd.app.scenario.config import AnyScenario, Scenario, TopicScenario
from fedkd.app.scenario.load import read_scenario
from fedkd.data.samples import Samples
from fedkd.data.types.text import TextPairs
from fedkd.errors import PolicyError
from fedkd.federation.algorithm import AlgorithmSpec
from fedkd.federation.client_config import read_client_config
from fedkd.federation.deployment_settings import CLIENT_FILE, read_client_settings
from fedkd.federation.privacy.allow_list import DEFAULT_ENTRIES, DEFAULTS, SHARED_NOISE
from fedkd.federation.privacy.policy import POLICY_FILE
from fedkd.federation.privacy.secure_aggregation.shared_noise import planned_sharing
from fedkd.federation.protocol.job import JOB_FILE
from fedkd.federation.protocol.roster import ROSTER_FILE, read_roster
from fedkd.federation.run_directory import RunDirectory
from fedkd.models import filter_settings, is_pretrained
from fedkd.topics.data.documents import CORPUS_FILE, VOCABULARY_FILE

DEMO_PRIVACY = "privacy={epsilon=3, secure_aggregation=true, max_unmasked_epsilon=7}"


def enroll_clients(root: Path, sizes: Mapping[str, int], *, topics: bool = False) -> list[Path]:
    """Enroll clients of these sizes with ``root/server``, and return their new directories."""
    server = root / "server"
    folders = [root / "clients" / name for name in sizes]
    for folder in folders:
        file = enrollment.invite(server, folder.name)
        fingerprint = enrollment.Invitation.read(file).fingerprint
        application = enrollment.join(folder, file, fingerprint, topics=topics)
        enrollment.admit(server, application, sizes[folder.name])
    for folder in folders:
        enrollment.trust(folder, server / ROSTER_FILE, read_roster(server).fingerprint)
    return folders


def imitate_client(folder: Path, scenario: AnyScenario, run: RunDirectory, index: int) -> None:
    """Give a deployed client the data and model of client ``index`` of a simulation.

    Args:
        folder: Directory of an enrolled client. Its ``client.toml`` is overwritten.
        scenario: The simulated scenario, which defines the client's teacher.
        run: The simulation's prepared run directory, whose data files the client will read.
        index: Position of the simulated client.
    """
    settings = read_client_settings(folder)
    source = run.client(index).resolve()
    data: dict[str, object] = {}
    for key, file in (("path", source / "private.jsonl"), ("test", source / "test.jsonl")):
        if size := count_rows(file):
            data[key] = str(file)
            if key == "path":
                data["num_samples"] = size
    if scenario.plan.data.group_column:
        data["group_column"] = "group"
        if people := set(read_rows(source / "private.jsonl").get("group", ())):
            data["num_people"] = len(people)
    values = {"name": settings.name, "server": settings.server, "data": data}
    if isinstance(scenario, TopicScenario):
        topic_model = scenario.topics.teacher.for_client(index, settings.name)
        values["topics"] = topic_model.model_dump(exclude_none=True)
        data["path"] = _write_documents(folder, source, scenario.topics.words_column)
        data["input_columns"] = list(filter(None, [scenario.topics.words_column]))
        data.pop("test", None)  # No step of a topic job reads it.
    else:
        data["class_names"] = read_json(run.manifest)["class_names"]
        model = scenario.plan.teacher.for_client(index, settings.name)
        if is_pretrained(model.model):
            data.pop("num_samples", None)  # The teacher was not trained on these samples.
        values["teacher"] = filter_settings(model.model_dump(exclude_none=True))
    write_text(folder / CLIENT_FILE, tomli_w.dumps(values))


def _write_documents(folder: Path, source: Path, words_column: str | None) -> str:
    """Save a simulated client's documents in a format that keeps any preprocessed words."""
    dataset = Samples.read(source / "private.jsonl")
    inputs = dataset.inputs
    columns = {"text": list(inputs), "group": dataset.group}
    if words_column:
        columns |= {"text": [text for text, _ in inputs], words_column: [row for _, row in inputs]}
    elif isinstance(inputs, TextPairs):
        lines = "".join(f"{words}\n" for _, words in inputs)
        write_text(folder / "corpus" / CORPUS_FILE, lines)
        write_text(folder / "corpus" / VOCABULARY_FILE, "\n".join(sorted(set(lines.split()))))
        return "corpus"
    write_rows(folder / "documents.jsonl", {name: rows for name, rows in columns.items() if rows})
    return "documents.jsonl"


def demo_policy(
    scenario: AnyScenario, index: int, name: str, run: RunDirectory
) -> dict[str, object]:
    """Return a ``policy.toml`` that permits a client what it needs, and no other opt-in.

    Args:
        scenario: The job.
        index: The client's position.
        name: Its name.
        run: The prepared simulation, whose schedule says what the algorithm needs.
    """
    privacy = scenario.plan.privacy
    policy = privacy.for_client(index, name)
    config = read_client_config(run.client(index))
    schedule = full_job_schedule(config, policy).admitted(client_admission(config, policy))
    entries = schedule.allow_entries - set(DEFAULT_ENTRIES)
    if config.pretrain_teacher:
        entries.add("pretraining")
    if privacy.secure_aggregation and planned_sharing(policy, scenario.clients.count) > 1:
        entries.add(SHARED_NOISE)
    opt_ins = sorted(entry for entry in entries if policy.allows(entry, deployed=False))
    consents = {"allow": [DEFAULTS, *opt_ins]} if opt_ins else {}
    if policy.epsilon is None:
        return {"allow_without_dp": True, **consents}
    budget: dict[str, object] = {"epsilon": policy.epsilon, "delta": policy.delta}
    if policy.protected_unit == "client":
        budget["unit"] = "client"
    if privacy.secure_aggregation:  # One of n shares of noise costs at most about n times the ε.
        worst_case = policy.max_unmasked_epsilon or policy.epsilon * scenario.clients.count
        budget["max_unmasked_epsilon"] = worst_case
    return {**budget, **consents}


def demo_job(scenario: AnyScenario, log: LogFunction) -> AnyScenario:
    """Return a scenario's first experiment and seed as a job, and log what that leaves out."""
    first, *others = scenario.experiments
    run = scenario.run.model_copy(update={"seeded_noise": False})
    changes: dict[str, object] = {"seeds": scenario.seeds[:1], "run": run}
    if isinstance(first, Scenario):
        changes["baseline"] = ()
    if others:
        log(f"A job is one experiment, so the demo runs only {', '.join(row_names(first))}.")
    if lacks_bound_choice(first):  # All clients are this machine's, as in a simulation.
        table = first.algorithm[0].model_dump(exclude_unset=True) if first.algorithm else {}
        changes["algorithm"] = (AlgorithmSpec.model_validate(table | {"bounded": False}),)
    return first.model_copy(update=changes)


def run_demo(
    root: Path, file: Path | None, log: LogFunction, *, allow_without_dp: bool = False
) -> Path:
    """Deploy a scenario's simulated clients, run one seed and experiment, and return the report.

    Args:
        root: New directory for the server and the clients.
        file: The scenario, or None for the example "no-public-data" with distributed DP.
        log: Called with progress messages and each client's review of the job.
        allow_without_dp: Whether clients without a privacy budget consent to the job.

    Raises:
        PolicyError: If a client has neither a budget nor that consent.
    """
    overrides = [] if file else [DEMO_PRIVACY]
    output = f"run.output_dir={root / 'data'}"
    file = file or Path("no-public-data")
    scenario = demo_job(read_scenario(file, [*overrides, output]), log)
    server = root / "server"
    get_task(scenario).check(scenario, deployed=True)
    if not (allow_without_dp or scenario.plan.privacy.epsilon):
        raise _no_consent()
    if isinstance(scenario, Scenario):
        check_public_values(scenario)
    with socket.create_server(("127.0.0.1", 0)) as unused:
        enrollment.init_server(server, "localhost", unused.getsockname()[1])
    run = prepare_run(scenario, scenario.seeds[0])
    names = read_json(run.manifest)["clients"]
    check_deployable(scenario, list(names))
    policies = [demo_policy(scenario, index, name, run) for index, name in enumerate(names)]
    if not (allow_without_dp or all("epsilon" in policy for policy in policies)):
        raise _no_consent()
    sizes = {name: count_rows(run.client(i) / "private.jsonl") or 1 for i, name in enumerate(names)}
    clients = enroll_clients(root, sizes)
    for index, folder in enumerate(clients):
        imitate_client(folder, scenario, run, index)
        write_text(folder / POLICY_FILE, tomli_w.dumps(policies[index]))
    log(f"{read_roster(server)}\nStarting the server and {len(clients)} clients in {root}.")
    try:
        daemon.up(server)
        with ThreadPoolExecutor() as threads:
            list(threads.map(daemon.up, clients))
        queue = JobClient.from_directory(server)
        job = queue.submit(scenario)
        results = (server / job.runs[0]).parent
        for folder in clients:
            receive_job(folder, (results / JOB_FILE).read_bytes())
            log("\n".join([f"{folder.name} reviews:", *review_job(folder, job.id)]))
            approve_job(folder, job.id)
            log(f"{folder.name} approves.")
        queue.wait(job.id, log)
    finally:
        with ThreadPoolExecutor() as threads:
            list(threads.map(daemon.down, (*clients, server)))
    return get_task(scenario).write_report(results)


def _no_consent() -> PolicyError:
    return PolicyError(
        "The scenario does not give every client a $key, so its releases can reveal records.",
        key="privacy.epsilon",
        hint="Set it, or pass --allow-without-dp.",
    )
