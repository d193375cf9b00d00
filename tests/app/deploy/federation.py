"""Enrolled deployment directories without running processes."""

import shutil
from collections.abc import Sequence
from pathlib import Path

import tomli_w

from clients.client import load_client
from fedkd._utils.files import write_secret
from fedkd.app.deploy.approval.job_checks import check_deployable
from fedkd.app.deploy.demo import enroll_clients
from fedkd.app.deploy.enrollment import init_server
from fedkd.app.run.task_type import get_task
from fedkd.app.scenario.load import read_scenario
from fedkd.federation.privacy.keystream import PERTURBATION_KEY_FILE

AGREED_SIZE = 5000


def allow(*entries: str) -> str:
    """Return the line of a ``policy.toml`` that allows the defaults and these entries."""
    return f"allow = {['defaults', *entries]}\n"


def set_policy(client: Path, policy: str = "") -> None:
    """Write a ``policy.toml`` that also accepts jobs without DP, unless it sets ``epsilon``."""
    (client / "policy.toml").write_text(f"allow_without_dp = true\n{policy}")


def enroll(root: Path, names: Sequence[str], port: int = 8443) -> list[Path]:
    """Create a federation and return the directories of its server and clients."""
    init_server(root / "server", "localhost", port)
    return [root / "server", *enroll_clients(root, dict.fromkeys(names, AGREED_SIZE))]


def init_deployment(root: Path, names: Sequence[str], host: str, port: int, file: Path) -> None:
    """Create a federation whose clients use the teachers of a scenario file."""
    scenario = read_scenario(file)
    check_deployable(scenario, names)
    init_server(root / "server", host, port)
    (root / "server" / "authority").rename(root / "authority")
    shutil.copy(file, root / "server" / "scenario.toml")
    key, sizes = get_task(scenario).client_config_key, dict.fromkeys(names, AGREED_SIZE)
    teachers = scenario.topics.teacher if key == "topics" else scenario.teacher
    for index, folder in enumerate(enroll_clients(root, sizes, topics=key == "topics")):
        model = teachers.for_client(index, folder.name)
        text = (folder / "client.toml").read_text().partition(f"\n[{key}]")[0]
        table = tomli_w.dumps({key: model.model_dump(exclude_none=True)})
        text = f"min_reply_seconds = 0\n{text}"
        (folder / "client.toml").write_text(f"{text}\n{table}")
        set_policy(folder)
        set_perturbation_key(folder, bytes([index]) * 32)  # A random one would make results vary.


def share_noise(client: Path, simulated: Path) -> None:
    """Give a deployed client the key of a simulated one, so that their results can be equal."""
    perturbation = load_client(simulated).perturbation
    if perturbation is not None:
        set_perturbation_key(client, perturbation.key)


def set_perturbation_key(client: Path, key: bytes) -> None:
    (client / "state").mkdir(mode=0o700, parents=True, exist_ok=True)
    write_secret(client / "state" / PERTURBATION_KEY_FILE, key)
