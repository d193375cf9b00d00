"""The choice of a proxy, and what a connection accepts from the proxies on its way."""

import gzip
import os
import ssl
import traceback
import tracemalloc
import zlib
from unittest.mock import Mock

import httpx
import pytest

from fedkd.errors import DeployError
from fedkd.federation import network
from tests.errors import raises

PROXY = "http://proxy:3128"
SERVER = "fedkd.example.org:8443"
LIMIT = 100_000


@pytest.fixture(autouse=True)
def no_proxies_or_pauses(monkeypatch):
    monkeypatch.setattr(network, "RETRY_PAUSES", (0, 0))
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)


def response(status=200, body=b"ok", kind="application/json", encoding="identity"):
    headers = {"content-type": kind, "content-encoding": encoding}
    return httpx.Response(status, headers=headers, content=iter([body[:1], body[1:]]))


def request(method, *responses, headers=None):
    transport = network.CheckedTransport(httpx.MockTransport(Mock(side_effect=responses)), LIMIT)
    return httpx.Client(transport=transport).request(method, f"https://{SERVER}/", headers=headers)


@pytest.mark.parametrize(
    ("variables", "expected"),
    [
        ({"HTTPS_PROXY": PROXY, "ALL_PROXY": "socks5://other"}, PROXY),
        ({"https_proxy": "proxy:3128", "HTTPS_PROXY": "http://other"}, PROXY),
        ({"all_proxy": PROXY, "NO_PROXY": "ample.org,[::1],fd00::/8,example.org:80,."}, PROXY),
        ({"HTTP_PROXY": PROXY, "grpc_proxy": PROXY}, None),
        *(
            ({"HTTPS_PROXY": PROXY, "no_proxy": f"other, {entry}"}, None)
            for entry in ("*", "Example.org", ".example.org", "*.example.org", SERVER)
        ),
    ],
)
def test_proxy_variables_apply_to_all_but_loopback(monkeypatch, variables, expected):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert network.find_proxy(SERVER) == expected
    assert not any(map(network.find_proxy, ("localhost:1", "127.0.0.1:1", "[::1]:1")))


def test_no_proxy_takes_networks(monkeypatch):
    monkeypatch.setenv("HTTPS_PROXY", PROXY)
    monkeypatch.setenv("NO_PROXY", "10.0.0.0/8,fd00::/8")
    proxies = map(network.find_proxy, ("10.1.2.3:1", "[fd00::7]:1", "11.1.2.3:1"))
    assert list(proxies) == [None, None, PROXY]


@pytest.mark.parametrize("url", ["ftp://me:hunter2@proxy", "http://me:hunter2/@proxy"])
def test_invalid_proxy_is_refused_without_its_password(monkeypatch, url):
    monkeypatch.setenv("HTTPS_PROXY", url)
    with pytest.raises(DeployError) as caught:
        network.open_http(SERVER, ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), LIMIT)
    assert caught.value.code == "invalid_proxy"
    assert "hunter2" not in "".join(traceback.format_exception(caught.value))


@pytest.mark.parametrize(
    ("encoding", "encode"),
    [("identity", bytes), ("gzip", gzip.compress), ("deflate", zlib.compress)],
)
def test_size_limit_applies_to_the_decompressed_body(encoding, encode):
    body = bytes(LIMIT)
    assert request("GET", response(body=encode(body), encoding=encoding)).content == body
    with raises(DeployError, code="message_too_large"):
        request("GET", response(body=encode(body + b"!"), encoding=encoding))


def test_decompression_bomb_is_never_expanded():
    bomb = response(body=gzip.compress(bytes(200 * LIMIT)), encoding="gzip")
    tracemalloc.start()
    try:
        with raises(DeployError, code="message_too_large"):
            request("GET", bomb)
        assert tracemalloc.get_traced_memory()[1] < 20 * LIMIT
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(
    "fault",
    [
        *({"status": status} for status in (408, 429, 502, 503, 504)),
        *({"status": status, "kind": "text/html"} for status in (200, 302, 403, 500)),
        {"status": 404, "kind": "text/plain"},
        {"body": gzip.compress(b"cut short")[:-4], "encoding": "gzip"},
        {"encoding": "br"},
    ],
)
def test_proxy_errors_are_outages_and_a_submission_is_never_repeated(fault):
    assert request("GET", response(**fault), httpx.ReadError("cut"), response()).text == "ok"
    with pytest.raises(httpx.TransportError):
        request("POST", response(**fault), response())


@pytest.mark.parametrize("kind", ["text/plain", "application/json"])
def test_download_is_repeated_after_an_internal_error(kind):
    assert request("GET", response(500, kind=kind), response()).is_success


def test_success_that_a_filter_reports_for_a_reply_is_an_outage():
    headers = {"accept": "application/protobuf"}
    assert request("POST", response(kind="application/protobuf"), headers=headers).is_success
    with pytest.raises(httpx.TransportError):
        request("POST", response(kind="text/plain"), headers=headers)
