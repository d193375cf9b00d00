"""HTTPS requests to a deployed server, through any forward and reverse proxies on the way.

Clients and the coordinator's commands all connect with :func:`open_http`, so they choose a proxy,
limit sizes and recognize outages alike. Proxy variables are only read. Their values may contain a
password, so no message quotes them.
"""

import ipaddress
import ssl
import time
import zlib
from contextlib import closing, suppress
from http import HTTPStatus
from urllib.request import getproxies

import httpx

from fedkd.errors import DeployError
from fedkd.federation.deployment_settings import split_address

# Processes on the server's machine connect through these names.
LOOPBACK = ("localhost", "127.0.0.1", "::1")
BODY_LIMIT = "body_limit"  # The error code for HTTP 413.
UPLOAD_FAILED = "upload_failed"  # The error code for any other upload that keeps failing.
WRONG_CLOCK = "wrong_clock"  # The error code for a signature outside the replay window.
RETRY_PAUSES = (0.5, 1.0, 2.0, 4.0)  # in seconds
_INTERRUPTIONS = (httpx.ProxyError, httpx.ReadError, httpx.WriteError, httpx.RemoteProtocolError)
_GZIP_OR_ZLIB = zlib.MAX_WBITS | 32  # With this, zlib detects the format from its header.


def open_http(server: str, tls: ssl.SSLContext, max_bytes: int) -> httpx.Client:
    """Return an HTTP client for the server. It follows no redirects.

    Its requests raise ``httpx.TransportError`` for an outage, which includes a proxy's error page,
    and :class:`DeployError` if the request or the response is too large.

    Args:
        server: Address as ``HOST:PORT``.
        tls: Verifies the server's certificate, also through a proxy.
        max_bytes: Size limit of each response, both as sent and after decompression.

    Raises:
        DeployError: If the address or the proxy's URL is invalid.
    """
    # A failed handshake in a proxy's tunnel can keep its place in the pool, which must not fill up.
    limits = httpx.Limits(max_connections=None)
    try:
        network = httpx.HTTPTransport(verify=tls, proxy=find_proxy(server), limits=limits)
    except ImportError, ValueError, httpx.InvalidURL:
        raise DeployError(
            "Cannot use the proxy in $key or ALL_PROXY.",
            key="HTTPS_PROXY",
            code="invalid_proxy",
            hint="Write http://HOST:PORT, and percent-encode any user name and password. "
            "For socks5://HOST:PORT, run `pip install socksio`.",
        ) from None  # The cause may quote the password.
    return httpx.Client(
        base_url=f"https://{server}",
        headers={"accept-encoding": "gzip"},
        transport=CheckedTransport(network, max_bytes),
        trust_env=False,
    )


def find_proxy(server: str) -> str | None:
    """Return the URL of the environment's proxy for ``HOST:PORT``, or None to connect directly.

    As in curl, ``HTTPS_PROXY`` precedes ``ALL_PROXY``, lowercase names precede uppercase ones, and
    ``NO_PROXY`` lists exceptions. Loopback is always one, since a proxy would connect to itself.
    """
    host, port = split_address(server.lower())
    proxies = getproxies()
    url = proxies.get("https") or proxies.get("all")
    exceptions = proxies.get("no", "").lower().replace(",", " ").split()
    if not url or host in LOOPBACK or any(_matches(entry, host, port) for entry in exceptions):
        return None
    return url if "://" in url else f"http://{url}"


def _matches(entry: str, host: str, port: int) -> bool:
    """Return whether an entry of ``NO_PROXY`` covers a host, by its name, domain or network."""
    name = entry.removeprefix("https://").removesuffix(f":{port}").strip("[]*.")
    with suppress(ValueError):
        return ipaddress.ip_address(host) in ipaddress.ip_network(name, strict=False)
    return entry == "*" or f".{host}".endswith(f".{name}")


class CheckedTransport(httpx.BaseTransport):
    """Passes on only the server's own responses, complete, decompressed and within a size limit.

    Args:
        network: The transport that sends the requests.
        max_bytes: Size limit of each response, both as sent and after decompression.
    """

    def __init__(self, network: httpx.BaseTransport, max_bytes: int) -> None:
        self._network = network
        self._max_bytes = max_bytes

    def handle_request(self, request: httpx.Request) -> httpx.Response:
        """Send a request, and repeat it for a few seconds if it is interrupted."""
        if request.method != "POST":  # Repeating a submission could queue a second job.
            for pause in RETRY_PAUSES:
                with suppress(*_INTERRUPTIONS):
                    return self._send(request)
                time.sleep(pause)
        return self._send(request)

    def close(self) -> None:
        """Close all connections."""
        self._network.close()

    def _send(self, request: httpx.Request) -> httpx.Response:
        with closing(self._network.handle_request(request)) as response:
            if response.status_code == HTTPStatus.REQUEST_ENTITY_TOO_LARGE:
                raise upload_error(BODY_LIMIT)
            # The health check is the one route on which the server itself answers with 503.
            if _is_from_proxy(request, response) and request.url.path != "/health":
                raise httpx.ProxyError(
                    f"a proxy answered instead, with HTTP {response.status_code}"
                )
            if response.status_code == HTTPStatus.INTERNAL_SERVER_ERROR and request.method == "GET":
                raise httpx.ProxyError("it or a proxy failed with HTTP 500")
            received = bytearray()
            for chunk in response.iter_raw():
                received += chunk
                check_size(len(received), self._max_bytes)
        body = bytes(received)
        if body and response.headers.get("content-encoding", "identity") != "identity":
            body = _decompress(body, self._max_bytes)
        headers = {"content-type": response.headers.get("content-type", "")}
        return httpx.Response(response.status_code, headers=headers, content=body)


def _is_from_proxy(request: httpx.Request, response: httpx.Response) -> bool:
    """Return whether a response cannot be the server's, such as a gateway error or a login page."""
    status = response.status_code
    content_type = response.headers.get("content-type", "")
    is_busy = status in (HTTPStatus.REQUEST_TIMEOUT, HTTPStatus.TOO_MANY_REQUESTS)
    if is_busy or status >= HTTPStatus.BAD_GATEWAY or "html" in content_type:
        return True
    if status == HTTPStatus.OK:  # A filter may swallow an upload, and report success.
        return "protobuf" in request.headers.get("accept", "") and "protobuf" not in content_type
    # The server explains each refusal in JSON. Only its own crashes are plain text.
    is_refusal = not response.is_success and status != HTTPStatus.INTERNAL_SERVER_ERROR
    return is_refusal and "json" not in content_type


def _decompress(body: bytes, max_bytes: int) -> bytes:
    """Decompress a body. Unlike httpx, stop as soon as it exceeds ``max_bytes``."""
    decoder = zlib.decompressobj(_GZIP_OR_ZLIB)
    with suppress(zlib.error):
        content = decoder.decompress(body, max_bytes + 1)
        check_size(len(content), max_bytes)
        if decoder.eof and not decoder.unused_data:
            return content
    raise httpx.ProxyError("a proxy cut the response short, or compressed it other than with gzip")


def check_size(size: float, max_bytes: float) -> None:
    """Raise :class:`DeployError` if a message is larger than ``max_bytes``."""
    if size > max_bytes:
        message = f"The message exceeds the size limit of {max_bytes:,.0f} bytes."
        hint = "Lower `run.chunk_size`, or raise `max_message_mb` on the receiving machine."
        raise DeployError(message, code="message_too_large", hint=hint)


def upload_error(code: str) -> DeployError:
    """Explain ``BODY_LIMIT`` or ``UPLOAD_FAILED``.

    A client sends this text to the coordinator, so it says nothing about the upload, not even its
    size. The limit that it asks for fits Flower's largest chunk.
    """
    if code == BODY_LIMIT:
        message = "A proxy refuses uploads to the server as too large (HTTP 413)."
    else:
        message = "A proxy or firewall keeps interrupting uploads to the server."
    hint = "Let it pass any request body of up to 6 MB (nginx: `client_max_body_size 6m`)."
    return DeployError(message, code=code, hint=hint)
