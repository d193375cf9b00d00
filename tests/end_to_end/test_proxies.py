"""A live job under DP, whose sites reach the server through real tinyproxy and nginx."""

import os
import shutil
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from fedkd.app.deploy import daemon
from fedkd.app.deploy.approval.decisions import approve_job, pending_jobs
from fedkd.app.deploy.certificates import make_server_certificate
from fedkd.app.deploy.status import read_status
from fedkd.app.deploy.submit import JobClient
from fedkd.app.scenario.load import read_scenario
from fedkd.errors import DeployError
from fedkd.federation.privacy.ledger import read_ledger
from fedkd.federation.privacy.ledger_comparison import compare_ledgers
from fedkd.models.safe_load import weights_hash
from tests.app.deploy import hospitals
from tests.app.deploy.outages import SMALL, TEACHING
from tests.app.deploy.reviews import configure
from tests.end_to_end.deployment import free_ports, wait_for
from tests.errors import raises

NGINX = shutil.which("nginx") or shutil.which("/usr/sbin/nginx")
TINYPROXY = shutil.which("tinyproxy")
pytestmark = [
    pytest.mark.soak,
    pytest.mark.skipif(not (NGINX and TINYPROXY), reason="needs nginx and tinyproxy"),
]
HOST = "127.0.0.2"  # 127.0.0.1 would bypass the forward proxy.
PASSWORD = "hunter2secret"
JOB = (
    *SMALL,
    *("clients.count=2", "privacy.epsilon=1", "algorithm.rounds=3"),
    *("data.transfer.max_samples=3000", "run.timeout=8"),
)
NGINX_CONFIG = """
daemon off; master_process off; pid nginx.pid; events {}
http {
  log_format short '$status $sent_http_content_encoding $uri';
  access_log access.log short;
  client_body_temp_path .; proxy_temp_path .;
  fastcgi_temp_path .; uwsgi_temp_path .; scgi_temp_path .;
  gzip on; gzip_types *; gzip_min_length 1; gzip_proxied any;
  ssl_certificate server.crt; ssl_certificate_key server.key;
  server {
    listen %(address)s ssl;
    root .;
    client_max_body_size %(limit)s;
    location / { proxy_pass https://127.0.0.1:%(port)d; }
    location ~ /students/ {
      if (-f $document_root/broken) { return 502; }
      proxy_pass https://127.0.0.1:%(port)d;
    }
  }
}
"""
# Shifts the clocks behind signatures and Flower's messages, by the seconds in a site's `skew` file.
SITECUSTOMIZE = """
import datetime, pathlib, types
from flwr.supercore import date
from fedkd.federation._flower import node

class Skewed(datetime.datetime):
    @classmethod
    def now(cls, tz=None):
        seconds = float(pathlib.Path("skew").read_text() or 0)
        return datetime.datetime.now(tz) + datetime.timedelta(seconds=seconds)

node.datetime = Skewed
date.datetime = types.SimpleNamespace(**vars(datetime) | {"datetime": Skewed})
"""


class Network:
    """Two hospitals, their server and both proxies. ``stack`` stops all that has been started."""

    def __init__(self, folder: Path, stack: ExitStack, monkeypatch) -> None:
        monkeypatch.setattr(hospitals, "NAMES", ("a", "b"))
        monkeypatch.setattr(hospitals, "SCENARIO", hospitals.SCENARIO.replace("t = 4", "t = 2"))
        self.folder = folder
        self.stack = stack
        self.root = hospitals.deploy(folder, TEACHING)
        self.server = self.root / "server"
        self.sites = [self.root / "clients" / name for name in "ab"]
        self.port, public, forward = free_ports(3)
        self.address = f"{HOST}:{public}"
        authority = load_pem_private_key((self.root / "authority/ca.key").read_bytes(), None)
        make_server_certificate(folder, authority, [HOST])
        config = f"Port {forward}\nListen 127.0.0.1\nTimeout 60\nBasicAuth site {PASSWORD}\n"
        (folder / "tinyproxy.conf").write_text(config)
        self.start(TINYPROXY, "-d", "-c", "tinyproxy.conf")
        self.start_nginx("3k")
        # The server and this process must ignore their proxy, which does not exist.
        monkeypatch.setenv("https_proxy", "http://127.0.0.1:1")
        monkeypatch.setenv("ALL_PROXY", "socks5://127.0.0.1:1")
        monkeypatch.setenv("no_proxy", "fd00::/8,.example.org")
        self.start_server(self.port)
        self.proxy = f"http://site:{PASSWORD}@127.0.0.1:{forward}"
        (folder / "sitecustomize.py").write_text(SITECUSTOMIZE)
        for site, skew in zip(self.sites, ("120", "-120"), strict=True):
            (site / "skew").write_text(skew)
            configure(site, server=self.address)
            self.start_site(site)

    def start(self, program: str, *options: str) -> subprocess.Popen:
        with (self.folder / f"{Path(program).name}.log").open("ab") as log:
            process = subprocess.Popen([program, *options], cwd=self.folder, stdout=log, stderr=log)
        self.stack.enter_context(process)
        self.stack.callback(process.kill)
        return process

    def start_nginx(self, limit: str) -> subprocess.Popen:
        values = {"address": self.address, "port": self.port, "limit": limit}
        (self.folder / "nginx.conf").write_text(NGINX_CONFIG % values)
        return self.start(NGINX, "-p", str(self.folder), "-c", "nginx.conf", "-e", "stderr")

    def start_server(self, port: int) -> None:
        (self.server / "server.toml").write_text(f"host = 'localhost'\nport = {port}\n")
        self.stack.callback(daemon.down, self.server)
        daemon.up(self.server)

    def start_site(self, site: Path) -> None:
        self.stack.callback(daemon.down, site)
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("https_proxy", self.proxy)
            patch.setenv("PYTHONPATH", str(self.folder), prepend=os.pathsep)
            daemon.up(site)

    def errors(self) -> list[str | None]:
        return [read_status(site).error_code for site in self.sites]

    def payments(self) -> list[list[dict]]:
        ledgers = (read_ledger(site / "state/ledger.jsonl") for site in self.sites)
        return [[entry for entry in ledger if entry["event"]] for ledger in ledgers]


@pytest.fixture
def network(tmp_path, monkeypatch):
    with ExitStack() as stack:
        yield Network(tmp_path, stack, monkeypatch)


def restart_after_a_privileged_port(network):
    daemon.down(network.server)
    if int(Path("/proc/sys/net/ipv4/ip_unprivileged_port_start").read_text()) > 443:
        unprivileged = () if os.getuid() else ("setpriv", "--bounding-set=-net_bind_service")
        with pytest.MonkeyPatch.context() as patch, raises(DeployError, mentions="privilege for"):
            patch.setattr(daemon, "SERVE_COMMAND", (*unprivileged, *daemon.SERVE_COMMAND))
            network.start_server(443)
    network.start_server(network.port)


def test_job_survives_a_hospital_network_and_charges_nothing_twice(network, tmp_path):
    queue = JobClient.from_directory(network.server)
    job = queue.submit(read_scenario(network.server / "scenario.toml", JOB))
    run = network.server / job.runs[0]
    wait_for(lambda: all(map(pending_jobs, network.sites)))
    for site in network.sites:
        approve_job(site, job.id)

    # The first votes exceed the body limit. Both sides learn why, and the job waits.
    wait_for(lambda: network.errors() == ["body_limit"] * 2, 120)
    paid = network.payments()
    received = {entry["request"] for entry in read_ledger(run / "ledger.jsonl")}
    assert all(entries[-1]["request"] not in received for entries in paid)
    wait_for(lambda: queue.jobs()[0].state == "waiting" and "413" in queue.jobs()[0].detail)

    # Meanwhile, a clock goes wrong, and the server is given a port that it may not use.
    first = network.sites[0]
    (first / "skew").write_text("600")
    wait_for(lambda: network.errors()[0] == "wrong_clock")
    (first / "skew").write_text("120")
    restart_after_a_privileged_port(network)
    wait_for(lambda: network.errors() == ["body_limit"] * 2)
    assert network.payments() == paid

    # The operators raise the limit, and also move to another port.
    (tmp_path / "broken").touch()
    network.address = f"{HOST}:{free_ports(1)[0]}"
    network.start_nginx("6m")
    for site in network.sites:
        daemon.down(site)
        configure(site, server=network.address)
        network.start_site(site)

    wait_for(lambda: not queue.jobs()[0].is_open, 300)
    assert not queue.wait(job.id, print).shortfall
    received = {entry["request"] for entry in read_ledger(run / "ledger.jsonl")}
    for before, after in zip(paid, network.payments(), strict=True):
        requests = [entry["request"] for entry in after]
        assert after[: len(before)] == before and len(after) > len(before)
        assert len(set(requests)) == len(requests) and set(requests) <= received
    # The ledgers have the hashes of the arrays, so the server got the very noise that was paid for.
    ledgers = [site / "state/ledger.jsonl" for site in network.sites]
    assert not compare_ledgers(run, ledgers).differences

    # The student's download fails for longer than a request is repeated.
    log = tmp_path / "access.log"
    wait_for(lambda: log.read_text().count(f"502 - /fedkd/member/{job.id}/students/0") > 10)
    (tmp_path / "broken").unlink()
    wait_for(lambda: all((site / "student").is_dir() for site in network.sites))
    assert {weights_hash(s / "student") for s in network.sites} == {weights_hash(run / "student")}
    assert f"200 gzip /fedkd/member/{job.id}/students/0" in log.read_text()
    assert f"CONNECT {network.address}" in (tmp_path / "tinyproxy.log").read_text()
    assert network.errors() == [None, None]
    network.stack.close()
    files = filter(Path.is_file, network.root.rglob("*"))
    assert not [file for file in files if PASSWORD.encode() in file.read_bytes()]
