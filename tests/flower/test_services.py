"""The server and client services over TLS, in one process and with a client that only echoes."""

import asyncio
import os
import shutil
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from threading import Event
from unittest.mock import Mock

import httpx
import pytest
from fastapi.routing import iter_route_contexts
from flwr.app import ConfigRecord, Message, RecordDict
from flwr.proto.fleet_pb2 import PushMessagesRequest
from flwr.proto.message_pb2 import Message as ProtoMessage
from flwr.proto.message_pb2 import Metadata, ObjectTree
from flwr.superlink.servicer.fleet import fleet_handlers

from fedkd._utils.files import write_text
from fedkd.app.deploy import enrollment, node
from fedkd.app.deploy.approval.decisions import pending_jobs
from fedkd.app.deploy.server import ServerService
from fedkd.app.deploy.status import JobStatus, read_status
from fedkd.app.deploy.submit import JobClient
from fedkd.errors import DeployError, ReleaseError
from fedkd.federation._flower import executor, superlink
from fedkd.federation._flower import node as flower_node
from fedkd.federation._flower.executor import open_run
from fedkd.federation._flower.serde import encode_content
from fedkd.federation.deployment_settings import (
    JOBS_PATH,
    MEMBER_PATH,
    PROBE_HEADER,
    PROTOCOL_HEADER,
    PROTOCOL_VERSION,
)
from fedkd.federation.protocol.compression import compress_request
from fedkd.federation.protocol.messages import read_refusal, request_content
from server.outages import is_transient
from server.requests import RequestDispatcher
from tests.app.deploy.federation import enroll
from tests.end_to_end.deployment import free_ports, wait_for
from tests.errors import assert_refused, raises
from tests.flower.contents import random_content

VERSION = {PROTOCOL_HEADER: str(PROTOCOL_VERSION)}
SMALL, CHUNKED = random_content(5), random_content(250_000)


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    (port,) = free_ports(1)
    folder, *_ = folders = enroll(tmp_path_factory.mktemp("services"), "ab", port)
    for file in (folder / "server.toml", folders[1] / "client.toml"):
        file.write_text(f"max_message_mb = 6\nmax_disk_mb = 3\n{file.read_text()}")
    service = ServerService(folder)
    with ThreadPoolExecutor() as threads:
        threads.submit(service.http.run)
        try:
            wait_for(lambda: service.http.started)
            service.step()
            yield service
        finally:
            service.http.should_exit = True


@pytest.fixture
def client(server, monkeypatch):
    echo = Mock(side_effect=lambda message, *_: Message(message.content, reply_to=message))
    monkeypatch.setattr(node, "Worker", lambda _: Mock(handle=echo))
    service = node.ClientService(server.folder.parent / "clients" / "a")
    service.send_heartbeat()
    assert service.monitor.status.ready
    yield service
    (service.folder / node.BLOCKED_UPLOAD_FILE).unlink(missing_ok=True)


@contextmanager
def requesting(server, client, content, kind="query", *, timeout=30, protocol=PROTOCOL_VERSION):
    """Send a request in the background, and yield the future list of replies."""
    address, config = server.settings.local_address, {"protocol": protocol}
    with (
        open_run(address, server.folder, config, lambda _: 10**7) as grid,
        ThreadPoolExecutor() as threads,
    ):
        message = Message(content, client.connection.node.node_id, kind)
        yield threads.submit(lambda: list(grid.send_and_receive([message], timeout=timeout)))


def handle_next(client):
    counts = dict(client.monitor.status.requests)
    wait_for(lambda: client.handle_request() or client.monitor.status.requests != counts, 30)


def exchange(server, client, content, **options):
    with requesting(server, client, content, **options) as replies:
        handle_next(client)
    return replies.result()[0].content


@pytest.mark.parametrize("content", [SMALL, CHUNKED])
@pytest.mark.parametrize("goes_offline", [False, True])
@pytest.mark.slow
def test_request_is_delivered_again_after_a_crash_or_outage(
    server, client, content, goes_offline, monkeypatch
):
    monkeypatch.setattr("fedkd.federation._flower.executor.SERVER_POLL_SECONDS", 1)
    with requesting(server, client, content) as replies:
        wait_for(client.connection.receive)
        if goes_offline:
            client.connection.close()
            time.sleep(1.5)  # The ServerApp sees it offline.
            client = restart(client)
        handle_next(client)
    assert encode_content(replies.result()[0].content) == encode_content(content)


@pytest.mark.parametrize(
    ("kind", "online", "waits"),
    [("train", True, True), ("train", False, False), ("query", 1, False)],
)
@pytest.mark.slow
def test_only_online_training_may_exceed_the_timeout(server, client, kind, online, waits):
    content = request_content({"trains": 1}) if kind == "train" else SMALL
    with requesting(server, client, content, "train", timeout=0.5) as replies:
        if not online:
            client.connection.close()
        if waits:
            time.sleep(2.5)
            handle_next(client)
    assert len(replies.result()) == waits
    assert not server.link.state.pending_message_ids_by_dst
    server.link.stop_runs()
    assert not server.link.state.message_store


@pytest.mark.slow
def test_request_that_keeps_crashing_its_client_fails(server, client, monkeypatch):
    monkeypatch.setattr("fedkd.federation._flower.executor.SERVER_POLL_SECONDS", 1)
    monkeypatch.setattr(superlink, "MAX_DELIVERIES", 2)
    with requesting(server, client, request_content({"trains": 1}), "train") as replies:
        wait_for(client.connection.receive)
        assert [bool(client.connection.receive()) for _ in range(2)] == [True, False]
    assert replies.result()[0].error.code == superlink.UNREADABLE


@pytest.mark.slow
def test_offline_client_is_not_awaited_for_the_whole_timeout(server, client, monkeypatch):
    monkeypatch.setattr("fedkd.federation._flower.executor.SERVER_POLL_SECONDS", 1)
    monkeypatch.setattr("fedkd.federation._flower.executor.LongPollingGrid.max_offline_seconds", 0)
    start = time.monotonic()
    with requesting(server, client, SMALL, timeout=60) as replies:
        client.connection.close()
    assert replies.result() == [] and time.monotonic() - start < 60


@pytest.mark.slow
def test_client_refuses_bad_requests_logs_them_and_keeps_serving(server, client, monkeypatch):
    monkeypatch.setattr(node, "logger", logger := Mock())
    for large in (random_content(800_000), RecordDict({"a": ConfigRecord({"a": "a" * 7_000_000})})):
        assert_refused(exchange(server, client, large), DeployError, code="message_too_large")
    bomb = compress_request(RecordDict({"a": ConfigRecord({"a": "a" * 7_000_000})}))
    assert_refused(exchange(server, client, bomb), ReleaseError, code="message_too_large")
    reply = exchange(server, client, SMALL, protocol=0)
    assert_refused(reply, DeployError, code="version_mismatch")
    assert logger.info.call_count == 4 and not client.worker.handle.called
    for _ in range(2):
        assert "arrays" in exchange(server, client, CHUNKED)
    assert_refused(exchange(server, client, SMALL), DeployError, key="max_disk_mb")


def test_job_waits_for_review_once_there_is_space_and_until_it_is_canceled(client, monkeypatch):
    job, status = "0" * 16, client.monitor.status
    file = client.folder / "state" / job / "job.json"
    monkeypatch.setattr(node, "ForkedCall", lambda *_: Mock(result=lambda: write_text(file, "")))
    response = httpx.Response(200, request=httpx.Request("GET", "/"))
    monkeypatch.setattr(client.connection.http, "get", lambda _: response)
    for size, listed, pending in ((10**9, [job], []), (0, [job], [job]), (0, [], [])):
        status.disk_bytes, client._server.jobs = size, listed
        client.update_jobs()
        assert pending_jobs(client.folder) == pending


@pytest.mark.slow
def test_full_disks_are_reported_and_refuse_work_until_they_are_freed(server, client, monkeypatch):
    with monkeypatch.context() as full:
        full.setattr("fedkd.app.deploy.status.free_bytes", lambda _: 7)
        for _ in range(2):
            client.send_heartbeat()
        server.step()
        assert not server._heartbeats["a"].can_write
        health = client.connection.http.get("/health")
        assert (health.status_code, health.json()["free_bytes"]) == (503, 7)
        assert client.monitor._health(None).status_code == 503
        status = read_status(client.folder)
        assert (status.free_bytes, status.error_code) == (7, "disk_full")
        assert_refused(exchange(server, client, SMALL), DeployError, code="disk_full")
        with raises(DeployError, code="disk_full"):
            JobClient.from_directory(server.folder)._call("POST", "", "name = 'x'")
    client.send_heartbeat()
    server.step()
    assert client.connection.http.get("/health").status_code == 200
    assert "arrays" in exchange(server, client, SMALL)


def test_missing_student_is_noted_and_retried_ever_later_without_holding_up_another(
    client, monkeypatch
):
    older, blocked = "a" * 12, "b" * 12
    state = client.folder / "state"
    attempts = []
    now = 0

    def download(app, function, folder, job):
        attempts.append((job, now))
        if job == blocked and now < 1000:
            raise DeployError(key="server", code="unreachable")
        (state / job / node.DELIVERED_FILE).touch()
        return Mock()

    def noted():
        client.send_heartbeat()
        client._server.completed = [older, blocked]
        return {job for job in (older, blocked) if job in " ".join(client.monitor.status.notes)}

    monkeypatch.setattr(node, "ForkedCall", download)
    monkeypatch.setattr(node, "time", Mock(monotonic=lambda: now))
    monkeypatch.setattr(node.logger, "disabled", True)
    for job in (older, blocked):
        (state / job).mkdir(parents=True)
    assert not noted()
    for now in range(1500):
        client.update_students()
        if now == 999:
            assert noted() == {blocked}
    assert not noted()
    assert attempts.pop(1) == (older, 0)
    assert [time for _, time in attempts] == [0, 2, 6, 14, 30, 62, 126, 254, 510, 810, 1110]


def test_members_get_only_the_students_of_completed_jobs(server, client, monkeypatch):
    (student := server.folder / "work/0/student").mkdir(parents=True)
    (student / "fedkd.json").write_text("{}")
    student.with_name("DONE").touch()
    for state, clients, seed, status in (
        ("completed", ["a"], 0, 200),
        ("completed", ["a"], 1, 400),
        ("completed", ["b"], 0, 200),  # It joined later.
        ("canceled", ["a"], 0, 400),
    ):
        job = JobStatus(id="j", name="x", submitted=datetime.now(UTC), state=state, runs=["work/0"])
        job.clients = clients
        monkeypatch.setitem(server.scheduler.jobs, job.id, job)
        url = f"{MEMBER_PATH}/j/students/{seed}?file=fedkd.json&start=0"
        assert client.connection.http.get(url).status_code == status
    shutil.rmtree(student.parent)
    with raises(DeployError, code="missing_run"):
        JobClient.from_directory(server.folder).resume("j", finish=True)


def test_server_refuses_oversized_and_incompatible_requests(client):
    post = client.connection.http.post
    assert post("/health").status_code == 403
    for body in (bytes(6_000_001), iter([b"unknown length"])):
        assert post(MEMBER_PATH, content=body).json()["reason"] == "message_too_large"
    client.connection.http.headers[PROTOCOL_HEADER] = "0"
    client.send_heartbeat()
    assert client.monitor.status.error_code == "version_mismatch"


@pytest.mark.slow
def test_client_can_only_reply_to_the_server_and_to_its_own_requests(server, client):
    other = node.ClientService(client.folder.with_name("b"))
    other.send_heartbeat()
    own, foreign = client.connection.node.node_id, other.connection.node.node_id
    with requesting(server, client, SMALL) as replies:
        request = wait_for(client.connection.receive)[0].metadata
        for sender, source, destination, reply_to in (
            (client, 1, foreign, ""),
            (client, own, foreign, ""),
            (client, own, 1, ""),
            (client, own, foreign, request.message_id),
            (other, own, 1, request.message_id),
            (other, foreign, 1, request.message_id),
        ):
            forged = Metadata(
                run_id=request.run_id,
                src_node_id=source,
                dst_node_id=destination,
                reply_to_message_id=reply_to,
                message_type="query",
            )
            push = PushMessagesRequest(
                node=sender.connection.node,
                messages_list=[ProtoMessage(metadata=forged, content={})],
                message_object_trees=[ObjectTree()],
            )
            with pytest.raises(httpx.HTTPStatusError) as refusal:
                sender.connection._client.PushMessages(push)
            assert refusal.value.response.status_code == 403
        handle_next(client)
    assert encode_content(replies.result()[0].content) == encode_content(SMALL)


@pytest.mark.slow
@pytest.mark.parametrize("inactive", ["store", "sender check"])
def test_self_test_fails_if_a_safeguard_is_inactive(server, monkeypatch, inactive):
    def push_as_anyone(request, state):
        request.node.node_id = request.messages_list[0].metadata.src_node_id
        return push_messages(request, state)

    link, push_messages = superlink.SuperLink(server.folder), fleet_handlers.push_messages
    if inactive == "store":
        monkeypatch.delattr(superlink.RequestReplyState, "store_message_and_object_tree")
    else:
        monkeypatch.setattr(fleet_handlers, "push_messages", push_as_anyone)
    with raises(DeployError, code="self_test_failed"):
        link.self_test()


@pytest.mark.slow
def test_every_route_requires_its_own_credentials(server, client):
    async def reachable(peer, headers):
        transport = httpx.ASGITransport(server.app, False, client=(peer, 1))
        headers = httpx.Headers(headers)
        headers.update(VERSION | {"content-type": "application/protobuf"})
        async with httpx.AsyncClient(transport=transport, base_url="https://x") as http:
            replies = {path: await http.request(m, path, headers=headers) for m, path in routes}
        return {path for path, reply in replies.items() if reply.status_code not in (401, 403)}

    contexts = iter_route_contexts(server.link.app.routes)
    routes = [(method, c.route.path) for c in contexts for method in c.route.methods]
    routes += [("GET", JOBS_PATH), ("GET", "/metrics"), ("POST", MEMBER_PATH)]
    signed = client.connection.http.get("/health").request.headers
    token = {"authorization": f"Bearer {(server.folder / 'control.token').read_text()}"}
    for peer, headers, paths in (
        ("127.0.0.1", {}, ()),
        ("203.0.113.7", {"x-forwarded-for": "127.0.0.1", "authorization": "Bearer "}, ()),
        ("203.0.113.7", {**signed, "flwr-signature": ""}, ()),
        ("203.0.113.7", [*signed.items(), (superlink.NODE_KEY, "")], ()),
        ("203.0.113.7", signed, [MEMBER_PATH]),  # Flower's routes also need the node ID.
        ("203.0.113.7", token, [JOBS_PATH, "/metrics"]),
    ):
        assert asyncio.run(reachable(peer, headers)) == {"/health", *paths}


@pytest.mark.slow
def test_submitter_gets_the_reason_for_a_failed_connection(server, tmp_path):
    other, *_ = enroll(tmp_path, "")
    valid = vars(JobClient.from_directory(server.folder))
    assert JobClient(**valid).jobs() == []
    for change, fields in (
        ({"token": other / "control.token"}, {"key": "control.token"}),
        ({"token": other / "missing"}, {"key": "control.token"}),
        ({"ca": other / "ca.crt"}, {"code": "wrong_ca"}),
        ({"ca": other / "missing"}, {"key": "ca.crt"}),
        ({"server": "localhost"}, {"key": "server", "code": None}),
        ({"server": "localhost:1"}, {"code": "unreachable"}),
    ):
        with raises(DeployError, **fields):
            JobClient(**valid | change).jobs()


@pytest.mark.slow
def test_proxy_variables_do_not_affect_loopback_and_are_left_alone(server, client, monkeypatch):
    monkeypatch.setenv("https_proxy", "http://127.0.0.1:1")
    monkeypatch.setenv("all_proxy", "socks4://127.0.0.1:1")
    monkeypatch.setenv("no_proxy", "[::1],fd00::/8")
    before = dict(os.environ)
    superlink.SuperLink(server.folder).self_test()
    assert JobClient.from_directory(server.folder).jobs() == []
    assert "arrays" in exchange(server, restart(client), SMALL)
    assert os.environ == before


@pytest.mark.slow
@pytest.mark.parametrize("seconds", [-170, -120, 120, 150])
def test_clocks_may_differ_by_two_minutes(server, client, monkeypatch, seconds):
    with monkeypatch.context() as patch:
        clock = Mock(now=lambda zone: datetime.now(zone) + timedelta(seconds=seconds))
        patch.setattr(flower_node, "datetime", clock)
        client.send_heartbeat()
        if abs(seconds) > 120:
            assert client.monitor.status.error_code == "wrong_clock"
            patch.undo()
            client.send_heartbeat()
        assert "arrays" in exchange(server, client, SMALL)


@pytest.mark.slow
def test_reply_does_not_expire_by_the_clock_of_the_client(server, client, monkeypatch):
    with requesting(server, client, SMALL) as replies:
        later = datetime.now(UTC) + timedelta(days=1)
        monkeypatch.setattr("flwr.app.message.message.now", lambda: later)
        handle_next(client)
    assert "arrays" in replies.result()[0].content


def restart(client):
    service = node.ClientService(client.folder)
    service.send_heartbeat()
    return service


def watch_headers(monkeypatch):
    """Return an event that is set once the ServerApp has pulled the header of a reply."""
    event, incoming = Event(), executor.IncomingMessage
    monkeypatch.setattr(executor, "IncomingMessage", lambda *parts: event.set() or incoming(*parts))
    return event


def intercept(monkeypatch, proxy):
    """Pass the clients' requests to ``proxy(request, forward)``."""
    send = httpx.HTTPTransport.handle_request

    def handle(transport, request):
        if superlink.NODE_KEY not in request.headers:
            return send(transport, request)
        return proxy(request, lambda: send(transport, request))

    monkeypatch.setattr(httpx.HTTPTransport, "handle_request", handle)
    monkeypatch.setattr(flower_node, "MAX_BACKOFF", 0)


@pytest.mark.slow
@pytest.mark.parametrize("reaches_server", [False, True])
def test_exchange_survives_a_failure_of_each_request(server, client, monkeypatch, reaches_server):
    seen = set()
    has_header = watch_headers(monkeypatch)

    def fail_once(request, forward):
        key = request.url.path, request.content
        if key in seen:
            return forward()
        seen.add(key)
        if not reaches_server:
            return httpx.Response(502, html="<h1>Bad Gateway</h1>")
        forward().read()
        if request.url.path.endswith("push-messages"):
            assert has_header.wait(10)
        raise httpx.ReadError("cut")

    content = random_content(260_000)  # The server would already have the chunks of an echo.
    client.worker.handle.side_effect = lambda message, *_: Message(content, reply_to=message)
    server.link.stop_runs()
    intercept(monkeypatch, fail_once)
    for code in ("unreachable", None):
        client.send_heartbeat()
        assert client.monitor.status.error_code == code
    with requesting(server, client, CHUNKED) as replies:
        with pytest.raises(httpx.TransportError):  # The service's loop pulls again.
            client.handle_request()
        handle_next(client)
    assert encode_content(replies.result()[0].content) == encode_content(content)
    assert client.worker.handle.call_count == 1


@pytest.mark.parametrize(
    ("content", "status"),
    [(CHUNKED, 413), *((random_content(5000), code) for code in (413, 502, 403, 400))],
)
@pytest.mark.slow
def test_client_stops_serving_until_its_reply_can_pass(
    server, client, monkeypatch, content, status
):
    def limit(request, forward):
        passes_content_filter = status == 403 and not any(request.content)
        if len(request.content) < 6000 or passes_content_filter:
            return forward()
        headers = {"content-type": "application/json"}
        return httpx.Response(status, headers=headers, content=iter([b"{}"]))

    code = "body_limit" if status == 413 else "upload_failed"
    with monkeypatch.context() as patch:
        intercept(patch, limit)
        refusal = read_refusal(exchange(server, client, content))
        assert refusal.code == code and is_transient(refusal)
        client = restart(client)
        assert read_refusal(exchange(server, client, SMALL)) == refusal
        assert client.worker.handle.call_count == 1
        client._state.jobs = {"0" * 16: node.APPROVED}
        client.send_heartbeat()
        assert server._heartbeats["a"].jobs["0" * 16] in refusal.reason
        assert client.monitor.status.error_code == code
        assert client.monitor._health(None).status_code == 503
    assert encode_content(exchange(server, client, content)) == encode_content(content)
    assert restart(client).monitor.status.error is None


@pytest.mark.slow
def test_upload_that_is_too_slow_for_flower_is_an_outage(server, client, monkeypatch):
    has_header = watch_headers(monkeypatch)

    def stall(request, forward):
        if request.url.path.endswith("push-object") and PROBE_HEADER not in request.headers:
            assert has_header.wait(10)
            for session in list(server.link.state._object_push_sessions.values()):
                session.expires_at -= timedelta(hours=1)
        return forward()

    content = random_content(270_000)
    client.worker.handle.side_effect = lambda message, *_: Message(content, reply_to=message)
    server.link.stop_runs()
    with monkeypatch.context() as patch:
        intercept(patch, stall)
        patch.setattr(flower_node, "MAX_UPLOAD_SECONDS", 0)
        with requesting(server, client, SMALL) as replies:
            handle_next(client)
        assert is_transient(RequestDispatcher._handle_reply(Mock(), None, *replies.result(), None))
        assert read_refusal(exchange(server, client, SMALL)).code == "upload_failed"
        assert client.worker.handle.call_count == 1
    assert "arrays" in exchange(server, client, SMALL)


@pytest.mark.slow
def test_reply_to_a_stopped_run_does_not_block_the_client(server, client):
    with requesting(server, client, SMALL, timeout=0.5):
        request, _ = wait_for(client.connection.receive)
    client.connection.send(Message(SMALL, reply_to=request))
    assert not server.link.state.pending_message_ids_by_dst
    assert "arrays" in exchange(server, client, SMALL)


@pytest.mark.slow
def test_roster_changes_take_effect_without_a_restart(server, client):
    other = node.ClientService(client.folder.with_name("b"))

    def refusal():
        server.step()
        other.send_heartbeat()
        return other.monitor.status.error_code

    roster = enrollment.admit(server.folder, enrollment.rotate_key(other.folder), 1)
    assert refusal() == "unknown_key"
    enrollment.trust(other.folder, server.folder / "roster.json", roster.fingerprint)
    assert refusal() is None
    enrollment.remove(server.folder, "b")
    assert refusal() == "unknown_key" and server.monitor.status.clients == {"a": True}


@pytest.mark.slow
@pytest.mark.long
def test_stock_supernode_exits_with_a_pointer_to_the_strategy(server, client, tmp_path):
    command = [
        *(Path(sys.executable).with_name("flower-supernode"), "--isolation=process"),
        *(f"--superlink={server.settings.local_address}", f"--port={free_ports(1)[0]}"),
        f"--root-certificates={client.folder / 'ca.crt'}",
        f"--auth-supernode-private-key={client.folder / 'node.key'}",
    ]
    quiet = {"FLWR_TELEMETRY_ENABLED": "0", "FLWR_DISABLE_UPDATE_CHECK": "1", "FLWR_HOME": tmp_path}
    result = subprocess.run(
        command, env=os.environ | quiet, capture_output=True, timeout=120, check=False
    )
    assert result.returncode and b"fedkd.flower" in result.stdout + result.stderr
