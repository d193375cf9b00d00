"""A Ray that fedkd starts is closed to others, sends nothing, and leaves no settings behind."""

import asyncio
import os
import subprocess
import sys
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path
from unittest.mock import AsyncMock, MagicMock, Mock

import psutil
import pytest
import ray
from ray._private import services
from ray._private.authentication.authentication_utils import is_token_auth_enabled
from ray._private.node import Node

from fedkd.app.engines.machine import detect_resources
from fedkd.app.engines.private_ray import TOKEN_VARIABLE, private_ray
from fedkd.app.engines.ray import open_ray
from fedkd.app.engines.ray_cluster import connect, live_nodes
from fedkd.app.scenario.execution import ExecutionConfig
from fedkd.errors import EngineError
from fedkd.federation.tasks import Task, run_tasks
from tests.end_to_end.ray_nodes import Cluster, short_temp_dir
from tests.errors import raises

CLIENT = """
import sys
from ray._raylet import GcsClient
GcsClient(address=sys.argv[1]).internal_kv_keys(b"", None)
"""


def ask_for_keys(**variables: str) -> subprocess.CompletedProcess[str]:
    """Send a request to the connected Ray from a process that has only these settings of Ray."""
    others = {name: value for name, value in os.environ.items() if not name.startswith("RAY_")}
    command = [sys.executable, "-c", CLIENT, ray.get_runtime_context().gcs_address]
    return subprocess.run(
        command, env=others | variables, capture_output=True, text=True, check=False
    )


def inet_sockets(processes) -> set:
    sockets = set()
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            sockets.update(process.net_connections("inet"))
    return sockets


def is_loopback(host: str) -> bool:
    return ip_address(host.removeprefix("::ffff:")).is_loopback


@pytest.mark.slow
def test_local_ray_has_only_loopback_sockets_and_refuses_clients_without_its_token():
    driver = psutil.Process()
    earlier = inet_sockets([driver, *driver.children(recursive=True)])
    home_files = set(Path.home().glob(".ray/*"))
    settings = dict(os.environ), is_token_auth_enabled()
    with open_ray(ExecutionConfig(resources={"address": "local"})):
        # A task without a GPU sees none, whatever the default of the installed Ray is.
        assert list(run_tasks([Task(os.getenv, ("CUDA_VISIBLE_DEVICES",))])) == [""]
        (node,) = live_nodes().values()
        assert node["memory"] >= detect_resources().memory  # all that `memory_gb` may ask for

        token = os.environ[TOKEN_VARIABLE]
        assert ask_for_keys(RAY_AUTH_MODE="token", RAY_AUTH_TOKEN=token).returncode == 0
        assert "AuthenticationError" in ask_for_keys(RAY_AUTH_MODE="disabled").stderr
        guess = ask_for_keys(RAY_AUTH_MODE="token", RAY_AUTH_TOKEN="0" * len(token))
        assert "AuthenticationError" in guess.stderr

        processes = [driver, *driver.children(recursive=True)]
        sockets = inet_sockets(processes) - earlier
        # At least the control store, the raylet, the driver and a worker listen.
        assert sum(socket.status == psutil.CONN_LISTEN for socket in sockets) >= 4
        ends = {end.ip for socket in sockets for end in (socket.laddr, socket.raddr) if end}
        assert [host for host in ends if not is_loopback(host)] == []
        commands = ""
        for process in processes:
            with suppress(psutil.NoSuchProcess):
                commands += " ".join(process.cmdline())
        assert "gcs_server" in commands and "dashboard.py" not in commands
        assert token not in commands  # Other users can read command lines.
    assert (dict(os.environ), is_token_auth_enabled()) == settings
    assert set(Path.home().glob(".ray/*")) == home_files


def test_each_instance_gets_a_new_token_instead_of_the_users(monkeypatch):
    monkeypatch.setenv(TOKEN_VARIABLE, "own")
    tokens = {"own"}
    for _ in range(2):
        with private_ray():
            tokens.add(os.environ[TOKEN_VARIABLE])
    assert len(tokens) == 3 and os.environ[TOKEN_VARIABLE] == "own"


def test_ray_that_ignores_the_settings_is_not_started(monkeypatch):
    monkeypatch.setattr(ray.util, "get_node_ip_address", lambda: "192.0.2.1")
    monkeypatch.setattr(ray, "init", Mock())
    with raises(EngineError, code="ray_not_private"), connect("local"):
        pass
    assert not ray.init.called and TOKEN_VARIABLE not in os.environ


def test_metadata_services_are_not_asked_even_without_a_cluster_file(tmp_path, monkeypatch):
    """Ray's own code runs up to its HTTP client, which is a mock. No process is started."""
    from ray.dashboard.modules.usage_stats.usage_stats_head import UsageStatsHead

    def run_in_this_process(command, *_, **__):
        assert "--modules-to-load=UsageStatsHead" in command
        head = Mock(usage_stats_enabled=False, _report_disabled_usage_async=AsyncMock())
        with monkeypatch.context() as patch:
            patch.setattr(os.path, "expanduser", lambda _: str(tmp_path / "missing.yaml"))
            asyncio.run(UsageStatsHead.run(head))
        raise InterruptedError  # Ray would now wait for the process.

    def requested_urls():
        node = MagicMock(all_processes={}, **{"get_log_file_names.return_value": (None, None)})
        node._ray_params.dashboard_port = None
        get = Mock(return_value=Mock(status_code=404))
        monkeypatch.setattr("requests.get", get)
        with suppress(InterruptedError):
            Node.start_api_server(node, include_dashboard=False, raise_on_failure=True)
        return [call.args[0] for call in get.call_args_list]

    monkeypatch.setattr(services, "start_ray_process", run_in_this_process)
    with private_ray():
        assert requested_urls() == []
    assert len(requested_urls()) == 3  # what Ray does by itself


@pytest.mark.slow
def test_own_cluster_can_be_joined_with_its_token_after_a_local_run(tmp_path):
    cluster = Cluster(tmp_path)
    with private_ray(), short_temp_dir():  # stands for the user's own settings
        try:
            cluster.start_head()
            with connect("local"):
                assert ray.cluster_resources()["CPU"] > 0
            with connect(f"127.0.0.1:{cluster.port}"):
                assert "CPU" not in ray.cluster_resources()
        finally:
            cluster.kill()
