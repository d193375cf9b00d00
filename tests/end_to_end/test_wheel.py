"""The contents of the built wheel and end-to-end runs from it."""

import json
import os
import re
import shutil
import subprocess
import sys
import sysconfig
import venv
import zipfile
from pathlib import Path

import pytest
import yaml

from fedkd._utils.json_lines import read_jsonl
from fedkd.app.deploy.enrollment import init_server
from fedkd.app.deploy.status import read_status
from tests.end_to_end.deployment import free_ports, wait_for
from tests.shell import shell_script

ROOT = Path(__file__).resolve().parents[2]
OVERRIDES = (
    "data.max_samples=500",
    "data.transfer.max_samples=100",
    "algorithm.rounds=2",
    "teacher.max_steps=5",
    "student.epochs=2",
    "baseline=[{name='local-only'}, {name='fedavg', num_rounds=2, learning_rate=0.1}]",
)
MACHINES = "north south east west server"
# One network namespace per machine. Commands that connect run in that of their directory.
NAMESPACES = f"""
mount -t tmpfs none /run; ip link add hub up type bridge; number=0
for name in {MACHINES}; do
  number=$((number + 1)); ip netns add $name
  ip link add $name up master hub type veth peer eth0 netns $name
  ip -n $name addr add 10.9.0.$number/24 dev eth0
  ip -n $name link set eth0 up; ip -n $name link set lo up
done
fedkd() {{
  if test -f "/run/netns/${{3:-}}"; then ip netns exec $3 fedkd "$@"; else command fedkd "$@"; fi
}}
"""


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory containing the unpacked wheel."""
    folder = tmp_path_factory.mktemp("wheel")
    build = [sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", str(folder)]
    subprocess.run(build, cwd=ROOT, check=True, capture_output=True)
    (wheel,) = folder.glob("*.whl")
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(folder / "site")
    return folder / "site"


@pytest.mark.slow
def test_wheel_installs_only_fedkd_and_ignores_user_server_and_clients_packages(site, tmp_path):
    top = {path.name for path in site.iterdir()}
    assert {name for name in top if not name.endswith(".dist-info")} == {"fedkd"}
    assert (site / "fedkd/py.typed").is_file() and (site / "fedkd/_apps/constraints.txt").is_file()
    templates = (ROOT / "fedkd/app/report/templates").rglob("*.*")
    assert all((site / file.relative_to(ROOT)).is_file() for file in templates)
    for package in ("server", "clients"):
        (tmp_path / "mine" / package).mkdir(parents=True)
        (tmp_path / "mine" / package / "__init__.py").write_text("raise ImportError('mine')")
    command = [sys.executable, "-m", "fedkd", "run", "generated-emotions", "--quiet"]
    for override in OVERRIDES:
        command += ["--set", override]
    result = subprocess.run(
        command,
        cwd=tmp_path / "mine",
        env=os.environ | {"PYTHONPATH": str(site)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, result.stderr
    assert list(tmp_path.glob("mine/runs/generated-emotions/*/0/DONE"))


def docker_commands(instruction: str) -> list[str]:
    text = (ROOT / "fedkd/app/deploy/templates/Dockerfile").read_text()
    return re.findall(f"^{instruction} (.*)", text, re.M)


def docker_build_script(pip: str, build_args: dict[str, str]) -> list[str]:
    """Return a command that runs the Dockerfile's installations, with ``pip`` in place of pip."""
    defaults = dict(line.split("=") for line in docker_commands("ARG"))
    variables = [f"{name}={build_args.get(name, value)}" for name, value in defaults.items()]
    script = "\n".join([f'pip() {{ {pip} "$@"; }}', *docker_commands("RUN")])
    return ["env", *variables, "sh", "-euc", script]


@pytest.mark.parametrize(
    ("wants_gpu", "index"),
    [(False, "https://download.pytorch.org/whl/cpu"), (True, "https://pypi.org/simple")],
)
def test_image_has_the_cuda_build_only_if_the_container_has_a_gpu(tmp_path, wants_gpu, index):
    init_server(tmp_path / "server", "localhost", 8443)
    compose = (tmp_path / "server/compose.yaml").read_text()
    if wants_gpu:
        compose = re.sub("# (.*) # for a GPU.*", r"\1", compose)
    service = yaml.safe_load(compose)["services"]["fedkd"]
    command = docker_build_script("echo", service["build"].get("args", {}))
    first, *_ = subprocess.check_output(command, cwd=tmp_path, text=True).splitlines()
    assert first.endswith(f"--index-url {index} torch")
    assert ("gpus" in service) == wants_gpu


@pytest.fixture(scope="module")
def installed(site) -> dict[str, str]:
    """Run the Dockerfile's install commands next to our dependencies; return the environment."""
    venv.create(folder := site.with_name("venv"), symlinks=True)
    (packages,) = folder.glob("lib/*/site-packages")
    for path in Path(sysconfig.get_path("purelib")).iterdir():
        if "fedkd" not in path.name:
            (packages / path.name).symlink_to(path)
    shutil.copy(ROOT / "constraints.txt", site.parent)
    path = f"{folder / 'bin'}{os.pathsep}{os.environ['PATH']}"
    env = os.environ | {"PATH": path, "PYTHONPATH": "", "PIP_NO_INDEX": "1"}
    command = docker_build_script("python -m pip", {})
    subprocess.run(command, cwd=site.parent, env=env, check=True, stdout=subprocess.DEVNULL)
    assert (folder / "bin" / "fedkd").is_file()
    return env


@pytest.mark.slow
def test_container_commands_start_a_healthy_server(installed, tmp_path):
    init_server(folder := tmp_path / "server", "localhost", *free_ports(1))
    start, health = (json.loads(*docker_commands(name)) for name in ("CMD", "HEALTHCHECK .* CMD"))
    with subprocess.Popen(start, cwd=folder, env=installed) as service:
        try:
            wait_for(lambda: read_status(folder).ready or service.poll())
            assert subprocess.call(health, cwd=folder, env=installed) == 0
        finally:
            service.terminate()
    assert service.returncode == 0
    assert subprocess.call(health, cwd=folder, env=installed) == 3


@pytest.mark.slow
@pytest.mark.soak
def test_demo_writes_a_report(installed, tmp_path):
    subprocess.run(["fedkd", "deploy", "demo", "demo"], cwd=tmp_path, env=installed, check=True)
    assert list(tmp_path.glob("demo/server/work/runs/*/*/report.html"))


def run_rehearsal(script, installed, tmp_path):
    """Run a deployment's shell script, in network namespaces if they are available."""
    shell = ["bash", "-euxc"]
    isolated = ["unshare", "--map-root-user", "--net", "--mount", *shell]
    if shutil.which("unshare") and subprocess.call([*isolated, NAMESPACES]) == 0:
        script, shell = NAMESPACES + script.replace("localhost", "10.9.0.5"), isolated
    cleanup = f"trap 'for name in {MACHINES}; do fedkd deploy down $name || :; done' EXIT\n"
    subprocess.run([*shell, cleanup + script], cwd=tmp_path, env=installed, check=True)


@pytest.mark.slow
@pytest.mark.soak
def test_deployment_tutorial_completes_its_job_as_planned(installed, tmp_path):
    run_rehearsal(shell_script((ROOT / "docs/deploy.md").read_text("utf-8")), installed, tmp_path)
    (job,) = read_status(tmp_path / "server").jobs
    assert (job.state, len(job.participants), job.shortfall) == ("completed", 3, [])


@pytest.mark.slow
@pytest.mark.soak
def test_changing_members_redoes_only_what_changed(installed, tmp_path):
    run_rehearsal((ROOT / "examples/changing_members.sh").read_text("utf-8"), installed, tmp_path)
    root = tmp_path / "rehearsal"
    jobs = read_status(root / "server").jobs
    assert [len(job.clients) for job in jobs] == [3, 3, 4, 3]
    on_server = b"".join(f.read_bytes() for f in (root / "server").rglob("*") if f.is_file())
    for name, trained_in in {"north": [0], "south": [0, 2], "east": [0], "west": [2]}.items():
        ledger = list(read_jsonl(root / name / "state" / "ledger.jsonl"))
        assert len({entry["sha256"] for entry in ledger if entry["row_range"]}) == len(trained_in)
        charged = {entry["run"] for entry in ledger if entry["event"]}
        assert charged == {f"{jobs[index].id}/0" for index in trained_in}
        secrets = re.findall(rb"visit \d+", (root / f"{name}.csv").read_bytes())
        secrets += (root / name / "node.key").read_bytes().splitlines()[5:-2]
        assert not [secret for secret in secrets if secret in on_server]
