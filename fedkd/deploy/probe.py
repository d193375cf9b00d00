"""Diagnose connection and certificate problems."""

from __future__ import annotations

import socket
import ssl
from pathlib import Path

import httpx

from fedkd.deploy.settings import join_address, split_address
from fedkd.errors import DeployError
from fedkd.logs import printable

TIMEOUT = 10.0
_OUTSIDE_VALIDITY, _WRONG_HOST = {9, 10}, {62, 64}  # OpenSSL verification codes.


def check_server(address: str, ca: Path) -> None:
    """Test the TLS connection to ``HOST:PORT``, trusting only the CA certificate ``ca``.

    Raises:
        DeployError: If the connection fails. Its ``code`` identifies the cause.
    """
    host, port = split_address(address)
    context = tls_context(ca)
    try:
        with (
            socket.create_connection((host, port), TIMEOUT) as plain,
            context.wrap_socket(plain, server_hostname=host),
        ):
            return
    except ssl.SSLCertVerificationError as error:
        raise _certificate_error(address, error) from error
    except (ssl.SSLError, ConnectionResetError) as error:
        message = "The server $value does not accept TLS connections."
        hint = "Check that the port matches the one in server.toml."
        raise DeployError(message, key="server", value=address, code="no_tls", hint=hint) from error
    except socket.gaierror as error:
        message = "Cannot resolve the host name of the server $value."
        raise DeployError(message, key="server", value=address, code="unknown_host") from error
    except OSError as error:
        raise DeployError(
            f"Cannot reach the server $value ({error}).",
            key="server",
            value=address,
            code="unreachable",
            hint="Run `fedkd deploy status` on the server and check that its port is open.",
        ) from error


def diagnose(address: str, ca: Path, cause: Exception) -> DeployError:
    """Explain a failed request. The code is ``unreachable`` if a retry may succeed."""
    try:
        check_server(address, ca)
    except DeployError as error:
        if error.code != "no_tls" or "WRONG_VERSION" in str(cause):  # An outage also resets TLS.
            return error
    message = f"Lost the connection to the server $value ({cause!r})."
    return DeployError(message, key="server", value=address, code="unreachable")


def raise_for_refusal(response: httpx.Response) -> httpx.Response:
    """Return a successful response, or raise the server's reason as a :class:`DeployError`."""
    if response.is_success:
        return response
    fields = response.json() if response.text.startswith("{") else {}
    reason = printable(str(fields.get("detail", response.status_code)))
    key, code = (fields.get(name) and str(fields[name])[:100] for name in ("key", "reason"))
    raise DeployError(f"The server refused the request: {reason}", key=key, code=code)


def check_port_free(host: str, port: int) -> None:
    """Raise :class:`DeployError` if the port is already in use."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with socket.socket(family, socket.SOCK_STREAM) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((host, port))
        except OSError as error:
            message, address = "The port $value is in use.", join_address(host, port)
            hint = "Stop the process that uses it, or change the port."
            raise DeployError(message, key="port", value=address, hint=hint) from error


def tls_context(ca: Path) -> ssl.SSLContext:
    """Return a TLS client context that trusts only the CA certificate ``ca``."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    try:
        context.load_verify_locations(ca)
    except OSError as error:  # Includes ssl.SSLError.
        message = "Cannot read a PEM certificate from $value."
        hint = "Pass the deployment's ca.crt with --ca."
        raise DeployError(message, key="--ca", value=str(ca), hint=hint) from error
    return context


def _certificate_error(address: str, error: ssl.SSLCertVerificationError) -> DeployError:
    if error.verify_code in _OUTSIDE_VALIDITY:
        code = "certificate_expired"
        hint = "Check the system clock, or run `fedkd deploy renew` on the CA directory."
    elif error.verify_code in _WRONG_HOST:
        code, hint = "wrong_host", "Use the host that was passed to `fedkd deploy init --server`."
    else:
        code, hint = "wrong_ca", "Use the ca.crt of the server's deployment."
    message = f"Cannot verify the TLS certificate of the server $value ({error.verify_message})."
    return DeployError(message, key="server", value=address, code=code, hint=hint)
