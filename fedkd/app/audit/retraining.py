"""Run the attacks that need a reference model on the clients of a simulation."""

from collections.abc import Mapping
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path

import numpy as np

from fedkd._utils.json_lines import count_rows
from fedkd._utils.progress import Progress
from fedkd.app.audit.client_audit import ClientAudit
from fedkd.app.audit.trials import MIN_CANDIDATES, Scores, simulated_trial
from fedkd.app.run.runner import start_workers
from fedkd.app.scenario.config import Scenario
from fedkd.data.samples import Samples
from fedkd.errors import Notice
from fedkd.federation.client_config import read_client_config
from fedkd.federation.privacy.config import PrivacyPolicy, get_mechanism
from fedkd.federation.privacy.policy import read_policy
from fedkd.federation.releases.drawn_queries import Template
from fedkd.federation.run_directory import RunDirectory
from fedkd.federation.tasks import Task, run_tasks
from fedkd.methods import parse_methods
from fedkd.results.seed_result import read_result

MAX_CLIENTS = 5  # Each one needs a reference model.


def attack_clients(
    folder: RunDirectory, scenario: Scenario, client_dirs: Mapping[str, Path], max_samples: int
) -> tuple[dict[str, Scores], list[Notice]]:
    """Attack the releases of up to five clients, from the smallest to the largest.

    Args:
        folder: Run directory of one seed.
        scenario: Its scenario.
        client_dirs: Directories of the clients that took part, by name.
        max_samples: Maximum number of members per client.

    Returns:
        The scores by client, and notes on what was not attacked.
    """
    possible = {
        name: simulated_trial(_load(path, "private"), _load(path, "test"), max_samples)
        for name, path in client_dirs.items()
    }
    trials = {name: trial for name, trial in possible.items() if trial is not None}
    names = sorted(trials, key=lambda name: count_rows(client_dirs[name] / "private.jsonl"))
    positions = np.linspace(0, len(names) - 1, min(len(names), MAX_CLIENTS)).round().astype(int)
    tasks = {}
    gaps: list[str] = []
    for name in (names[position] for position in positions):
        audit = _client_audit(folder, scenario, name, client_dirs)
        policy = audit.policy
        # Only the canary audit bounds the contribution of a whole client or person.
        if get_mechanism(policy).protection != "noisy-sums" or policy.protected_unit == "record":
            tasks[name] = Task(audit.attack, (trials[name], folder.root), name=name)
        gaps += audit.gaps
    scores = {}
    # The attacks use the run's files in place, so they stay on this machine even after Ray.
    has_workers = scenario.run.backend == "inline" and len(tasks) > 1
    with (
        start_workers(scenario) if has_workers else nullcontext(),
        Progress("training reference models", len(tasks), stage=True) as progress,
    ):
        for name, found in zip(tasks, run_tasks(tasks.values()), strict=True):
            scores[name] = found
            progress.advance(postfix=name)
    notes = []
    if len(scores) < len(client_dirs):
        text = (
            f"The attacks with a reference model cover {len(scores)} of {len(client_dirs)} "
            f"clients: at most {MAX_CLIENTS}, each with {MIN_CANDIDATES} or more members and "
            "held-out samples."
        )
        notes.append(Notice(text, code="reference_clients", count=len(scores)))
    if gaps:
        text = f"The attacks with a reference model leave out {'; '.join(dict.fromkeys(gaps))}."
        notes.append(Notice(text, code="not_attacked"))
    return scores, notes


def _load(client: Path, part: str) -> Samples:
    return Samples.read(client / f"{part}.jsonl", missing_ok=True)


def _client_audit(
    folder: RunDirectory, scenario: Scenario, name: str, client_dirs: Mapping[str, Path]
) -> ClientAudit:
    path = client_dirs[name]
    is_secure = scenario.plan.privacy.secure_aggregation
    methods = parse_methods(scenario.plan.method)
    config = read_client_config(path)
    policy = read_policy(path) or PrivacyPolicy()
    if config.sampling and "statistics_skipped" in read_result(folder).warning_codes.values():
        # Attack what was sent: no statistics of the table, and answers to the schema's queries.
        sent = [spec for spec in policy.statistics or () if spec.name != config.sampling.statistic]
        policy = policy.model_copy(update={"statistics": tuple(sent)})
        config = replace(config, sampling=replace(config.sampling, statistic=""))
    return ClientAudit(
        config,
        policy,
        Template.read(folder.public)
        if scenario.plan.sampling
        else folder.public_inputs("transfer"),
        predicts=scenario.plan.has_teachers,
        follow_ups=[query for method in methods for query in method.requirements.follow_ups],
        cache_dir=folder.cache.root,
        trained=path,
        peers=[peer for peer in client_dirs.values() if is_secure and peer != path],
    )
