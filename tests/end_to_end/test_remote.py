"""Jobs, outages and monitoring on one loopback deployment, which the tests share in order."""

import select
import shutil
import socket
import socketserver
import threading
import time
from contextlib import suppress
from datetime import UTC, datetime, timedelta

import httpx
import numpy as np
import pytest
from prometheus_client.parser import text_string_to_metric_families

from clients.site import LocalSite
from clients.teachers.classifier_client import ClassifierClient
from fedkd._utils.files import read_json
from fedkd._utils.json_lines import read_jsonl
from fedkd._utils.processes import wait_for_exit
from fedkd.app.deploy import daemon
from fedkd.app.deploy.certificates import renew_certificates
from fedkd.app.deploy.status import read_status
from fedkd.app.report.topics.topic_page import write_topic_report
from fedkd.errors import DeployError
from fedkd.federation.privacy.ledger_comparison import check_signatures, compare_ledgers
from tests.algorithms.anchored.skewed_federation import anchoring_clients, held_out_losses
from tests.app.deploy.federation import enroll
from tests.app.deploy.topic_deployment import NAMES, topic_scenario
from tests.end_to_end.deployment import Deployment, free_ports, processes_of, running, wait_for
from tests.end_to_end.small import MIXED_TEACHERS, run, small, write_server_csv
from tests.errors import events, raises
from tests.topics.small_run import clustered_topics

CLIENTS = {"count": 3, "partition": {"by": "iid"}}
# A client plugin that keeps the teacher training for as long as the file `hold` exists.
HOLD_TRAINING = """
import pathlib, time
from fedkd.app.engines.apps import import_app_module

ClassifierClient = import_app_module("clients.teachers.classifier_client").ClassifierClient

def train(self, original=ClassifierClient.train):
    while pathlib.Path("hold").exists():
        pathlib.Path("training").touch()
        time.sleep(0.1)
    return original(self)

ClassifierClient.train = train
"""


class Relay(socketserver.BaseRequestHandler):
    """The first client's link to the server. While it is cut, connections break on use."""

    port, is_cut = 0, False

    def handle(self) -> None:
        with suppress(OSError), socket.create_connection(("127.0.0.1", self.port)) as server:
            peers = {self.request: server, server: self.request}
            while True:
                for source in select.select(peers, [], [])[0]:
                    if not (data := source.recv(65536)) or self.is_cut:
                        return
                    peers[source].sendall(data)


def prepend(file, line):
    file.write_text(f"{line}\n{file.read_text()}")


@pytest.fixture(scope="module")
def ports():
    return dict(zip(("server", "relay", "monitor"), free_ports(3), strict=True))


@pytest.fixture(scope="module")
def deployment(tmp_path_factory, ports):
    Relay.port = ports["server"]
    server, *clients = enroll(tmp_path_factory.mktemp("remote"), NAMES, Relay.port)
    prepend(server / "server.toml", f"monitor = '127.0.0.1:{ports['monitor']}'")
    file = clients[0] / "client.toml"
    file.write_text(file.read_text().replace(f":{Relay.port}", f":{ports['relay']}"))
    (clients[0] / "environment.sh").write_text(f"touch {server / 'stolen'}")
    with socketserver.ThreadingTCPServer(("127.0.0.1", ports["relay"]), Relay) as relay:
        threading.Thread(target=relay.serve_forever, daemon=True).start()
        with running(Deployment(server, clients)) as started:
            yield started
        relay.shutdown()


def assert_matches(deployment, remote, inline):
    """Compare predictions and students with a simulation, and the signed ledgers of both sides."""
    assert read_json(remote.result)["hashes"] == read_json(inline.result)["hashes"]
    ledgers = [folder / "state/ledger.jsonl" for folder in deployment.clients]
    comparison = compare_ledgers(remote.root, ledgers)
    assert len(comparison.sides) == 2 and not comparison.differences and not comparison.lost
    for ledger in (*ledgers, remote.root / "ledger.jsonl"):
        assert check_signatures(ledger, deployment.server)[1] == 0
        times = [datetime.fromisoformat(entry["time"]) for entry in read_jsonl(ledger)]
        assert timedelta(0) <= datetime.now(UTC) - times[-1] < timedelta(hours=1)


def run_with_secret_seeds(deployment, scenario, job):
    """Simulate a job again, with the seeds that its clients drew for their topic teachers."""
    folders = dict(zip(NAMES, deployment.clients, strict=True))
    public_seed = LocalSite.seed

    def seed(site, purpose, *, secret=False):
        if not secret:
            return public_seed(site, purpose)
        files = folders[site.client.config.name].glob(f"state/{job}/0/steps/cached/*.npy")
        (value,) = (array for array in map(np.load, files) if not array.ndim)
        return int(value)

    shutil.rmtree(scenario.folder())
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(LocalSite, "seed", seed)
        return run(scenario)


def run_both(deployment, scenario):
    deployment.imitate(scenario, inline := run(scenario))
    remote = deployment.finish(deployment.queue.submit(scenario).id)
    if scenario.plan.algorithm.name == "topic-distillation":
        inline = run_with_secret_seeds(deployment, scenario, remote.root.parent.name)
    assert_matches(deployment, remote, inline)
    expected = f"{remote.root.parent.name}-{remote.root.name}"
    wait_for(lambda: all((c / "student").resolve().name == expected for c in deployment.clients))
    return remote, inline


@pytest.mark.slow
def test_unapproved_job_waits_until_it_is_canceled(deployment, tmp_path):
    with raises(DeployError, key="clients.count"):
        deployment.queue.submit(small(tmp_path, public=True, clients={"count": 4}))
    (job,) = deployment.queue.submit_experiments(small(tmp_path, public=True, clients=CLIENTS))
    wait_for(lambda: all(read_status(folder).notes for folder in deployment.clients))
    assert [queued.state for queued in deployment.queue.jobs()] == ["waiting"]
    deployment.queue.cancel(job.id)
    with raises(DeployError, code="run_failed"):
        deployment.queue.wait(deployment.queue.jobs()[0].id, print)
    assert not list(deployment.server.parent.rglob("ledger.jsonl"))


@pytest.mark.slow
def test_mixed_teachers_match_inline_and_private_data_stays_in_place(deployment, tmp_path):
    overrides = [table | {"clients": [i]} for i, table in enumerate(MIXED_TEACHERS["override"])]
    server = {"source": str(write_server_csv(tmp_path / "own.csv"))}
    teacher = MIXED_TEACHERS | {"override": overrides}
    _, inline = run_both(
        deployment,
        small(
            tmp_path,
            public=True,
            clients=CLIENTS,
            teacher=teacher,
            server=server,
            run={"output_dir": str(tmp_path)},
        ),
    )
    on_server, *on_clients = (
        b"".join(file.read_bytes() for file in folder.glob("*/**/*") if file.is_file())
        for folder in (deployment.server, *deployment.clients)
    )
    assert b" indeed" in on_server and b" indeed" not in b"".join(on_clients)
    private = [
        f'"{row["text"]}"'.encode() for row in read_jsonl(inline.client(0) / "private.jsonl")
    ]
    assert all(text in on_clients[0] and text not in on_server for text in private)
    assert not (deployment.server / "stolen").exists()
    outputs = [*deployment.server.glob("work/**/*"), *deployment.clients[0].glob("state/*/**/*")]
    assert outputs and not [file for file in outputs if file.stat().st_mode & 0o077]


@pytest.mark.slow
@pytest.mark.long
def test_rounds_pretraining_and_federated_evaluation_match_inline(deployment, tmp_path):
    server = {"use_as_teacher": False, "warm_start": False, "pretrain_teachers": True}
    scenario = small(
        tmp_path,
        public=True,
        method=[{"name": "cross-entropy"}],
        algorithm={"rounds": 3},
        clients=CLIENTS | {"evaluate_student": True},
        server=server
        | {"source": str(write_server_csv(tmp_path / "public.csv")), "max_samples": 100},
        privacy={"override": [{"clients": [NAMES[2]], "allow": ["defaults", "-codistillation"]}]},
        run={"output_dir": str(tmp_path)},
    )
    remote, inline = run_both(deployment, scenario)
    actual, expected = (read_json(folder.result)["clients"] for folder in (remote, inline))
    assert all(actual[name]["student"] == expected[name]["student"] for name in NAMES)
    trained = [e["client"] for e in remote.records("ledger") if e["kind"] == "codistill"]
    assert sorted(trained) == sorted(2 * NAMES[:2])  # in rounds 2 and 3


@pytest.mark.slow
def test_anchored_rounds_match_inline_and_skip_a_client_without_consent(deployment, tmp_path):
    tables = {
        "public": True,
        "method": [{"name": "cross-entropy"}],
        "algorithm": {"rounds": 2, "name": "anchored", "bounded": True},
        "clients": CLIENTS,
        "run": {"output_dir": str(tmp_path)},
    }
    declines = {
        "override": [
            {"clients": [NAMES[2]], "allow": ["defaults", "-anchored_rounds", "-validation"]}
        ]
    }
    scenario = small(tmp_path, privacy=declines, **tables)
    deployment.imitate(scenario, inline := run(scenario))
    remote = deployment.finish(deployment.queue.submit(small(tmp_path, **tables)).id)
    assert_matches(deployment, remote, inline)
    assert held_out_losses(remote) == held_out_losses(inline)
    assert anchoring_clients(remote) == set(NAMES[:2])


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize("scenario", [topic_scenario, clustered_topics])
def test_topics_match_inline(deployment, tmp_path, scenario):
    remote, _ = run_both(deployment, scenario(tmp_path))
    assert write_topic_report(remote.root.parent).is_file()


def kill_and_restart(folder):
    process = daemon.find_process(folder)
    children = process.children(recursive=True)
    process.kill()
    assert not wait_for_exit([process, *children], 60)
    assert not read_status(folder).ready
    daemon.up(folder)


@pytest.mark.parametrize("seconds", [3, pytest.param(100, marks=pytest.mark.soak)])
@pytest.mark.slow
@pytest.mark.long
def test_job_survives_kills_and_a_link_cut_without_resubmission(
    deployment, tmp_path, monkeypatch, seconds
):
    # Approving the job imports the plugin here as well, so its patch has to be undone.
    monkeypatch.setattr(ClassifierClient, "train", ClassifierClient.train)
    scenario = small(
        tmp_path, public=True, clients=CLIENTS, run={"output_dir": str(tmp_path), "max_retries": 0}
    )
    deployment.imitate(scenario, inline := run(scenario))
    server, client = deployment.server, deployment.clients[0]
    (client / "hold.py").write_text(HOLD_TRAINING)
    prepend(client / "client.toml", "plugins = ['hold.py']")
    (client / "hold").touch()
    (client / "training").unlink(missing_ok=True)
    job = deployment.queue.submit(scenario).id
    wait_for(lambda: deployment.approve_further(job) or (client / "training").exists())
    renew_certificates(server / "authority")
    (server / "server.crt").write_bytes((server / "authority" / "server.crt").read_bytes())
    kill_and_restart(server)
    kill_and_restart(client)
    (client / "training").unlink()
    wait_for((client / "training").exists)
    Relay.is_cut = True
    (client / "hold").unlink()
    wait_for(lambda: not read_status(client).ready)
    time.sleep(seconds)
    assert deployment.queue.jobs()[-1].state == "running"
    Relay.is_cut = False
    remote = deployment.finish(job)
    assert not events(remote, event="unusable reply")
    assert_matches(deployment, remote, inline)


@pytest.mark.slow
def test_health_and_metrics_need_no_token(deployment, ports):
    jobs, url = deployment.queue.jobs(), f"http://127.0.0.1:{ports['monitor']}"
    wait_for(lambda: read_status(deployment.server).jobs == jobs)
    assert httpx.get(f"{url}/health").status_code == 200
    families = text_string_to_metric_families(httpx.get(f"{url}/metrics").text)
    values = {(s.name, *s.labels.values()): s.value for family in families for s in family.samples}
    assert values["fedkd_jobs", "completed"] == sum(job.state == "completed" for job in jobs)
    assert values["fedkd_client_online", NAMES[0]] == 1


@pytest.mark.slow
def test_down_stops_all_processes_and_releases_the_port(deployment, ports):
    assert all(map(daemon.down, (*deployment.clients, deployment.server)))
    assert not processes_of(deployment.server.parent)
    socket.create_server(("127.0.0.1", ports["server"])).close()
