"""Diagnose connection and certificate problems."""

import errno
import socket
import ssl
from pathlib import Path

import httpx

from fedkd._utils.logs import printable
from fedkd.errors import DeployError
from fedkd.federation.deployment_settings import join_address
from fedkd.federation.network import find_proxy

# OpenSSL verification codes.
_OUTSIDE_VALIDITY = {9, 10}
_WRONG_HOST = {62, 64}


def diagnose(address: str, error: BaseException) -> DeployError:
    """Explain a failed request by its root cause. The code is ``unreachable`` for an outage."""
    is_proxy_error = isinstance(error, httpx.ProxyError)
    while not isinstance(error, OSError):
        cause = error.__cause__ or error.__context__
        if cause is None:
            break
        error = cause
    message = f"Cannot reach the server $value ({error})."
    code, hint = "unreachable", "Check that it is running and that its port is open."
    if isinstance(error, ssl.SSLCertVerificationError):
        message = f"Cannot verify the TLS certificate of $value ({error.verify_message})."
        code, hint = "wrong_ca", "Use the ca.crt of the server's deployment."
        if error.verify_code in _OUTSIDE_VALIDITY:
            code, hint = "certificate_expired", "Check the clock, or run `fedkd deploy renew`."
        elif error.verify_code in _WRONG_HOST:
            code, hint = "wrong_host", "Use the host given to `fedkd deploy invite --server`."
    elif type(error) is ssl.SSLError:
        code, hint = "no_tls", "It does not use TLS. Check the port in server.toml."
    elif find_proxy(address):
        hint += (
            " Also check the proxy in HTTPS_PROXY or ALL_PROXY, with its password and the ports "
            "that it allows, or add the server to NO_PROXY."
        )
    elif is_proxy_error:
        hint = "Check that it is running, and read the log of the reverse proxy in front of it."
    elif isinstance(error, socket.gaierror):
        code, hint = "unknown_host", "Check its host name."
    return DeployError(message, key="server", value=address, code=code, hint=hint)


def raise_for_refusal(response: httpx.Response) -> httpx.Response:
    """Return a successful response, or raise the server's reason as a :class:`DeployError`."""
    if response.is_success:
        return response
    fields = response.json() if response.text.startswith("{") else {}
    reason = printable(str(fields.get("detail", response.status_code)))
    key, code = (fields.get(name) and str(fields[name])[:100] for name in ("key", "reason"))
    raise DeployError(f"The server refused the request: {reason}", key=key, code=code)


def check_port_free(host: str, port: int, key: str = "port") -> None:
    """Raise :class:`DeployError` if this process cannot listen at the setting ``key``."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        socket.create_server((host, port), family=family).close()
    except OSError as error:
        reason = error.strerror
        code, hint = "invalid_address", "Use an address of this machine."
        if error.errno == errno.EADDRINUSE:
            reason = "the port is in use"
            code, hint = "port_in_use", f"Stop the process that uses it, or change `{key}`."
        elif error.errno == errno.EACCES:
            reason = "this user lacks the privilege for that port"
            code = "privileged_port"
            hint = (
                f"Have root run `sysctl net.ipv4.ip_unprivileged_port_start={port}`, or set "
                f"`{key}` to a port from 1024 up."
            )
        if key == "port":
            hint += " A new port in server.toml also goes into `server` in each client.toml."
        message = f"Cannot listen on $value: {reason}."
        address = join_address(host, port)
        raise DeployError(message, key=key, value=address, code=code, hint=hint) from error


def tls_context(ca: Path) -> ssl.SSLContext:
    """Return a TLS client context that trusts only the CA certificate ``ca``.

    Raises:
        DeployError: If the file is not a readable PEM certificate.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    try:
        context.load_verify_locations(ca)
    except OSError as error:  # Includes ssl.SSLError.
        message = "Cannot read a PEM certificate from $value."
        hint = "Copy ca.crt from the server's directory."
        raise DeployError(message, key="ca.crt", value=str(ca), hint=hint) from error
    return context
