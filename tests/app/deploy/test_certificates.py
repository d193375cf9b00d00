"""TLS certificates, node keys and connection diagnostics."""

import errno
import shutil
import socket
import ssl
import stat
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from unittest.mock import Mock

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.verification import PolicyBuilder, Store, VerificationError

from fedkd.app.deploy.certificates import (
    CA_VALIDITY_DAYS,
    SERVER_VALIDITY_DAYS,
    check_expiry,
    days_until_expiry,
    make_authority,
    make_node_key,
    make_server_certificate,
    renew_certificates,
)
from fedkd.app.deploy.probe import check_port_free, diagnose, tls_context
from fedkd.errors import DeployError
from fedkd.federation.deployment_settings import split_address
from tests.errors import raises


def certificate(path: Path) -> x509.Certificate:
    return x509.load_pem_x509_certificate(path.read_bytes())


@contextmanager
def listening(handle: Callable[[socket.socket], None]) -> Iterator[int]:
    """Yield the port of a loopback server that passes each connection to ``handle``."""
    with socket.create_server(("127.0.0.1", 0)) as listener:

        def serve() -> None:
            while True:
                try:
                    connection, _ = listener.accept()
                except OSError:
                    return
                with connection:
                    handle(connection)

        thread = threading.Thread(target=serve, daemon=True)
        thread.start()
        yield listener.getsockname()[1]
        listener.shutdown(socket.SHUT_RDWR)
    thread.join(10)


@contextmanager
def tls_server(folder: Path) -> Iterator[int]:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(folder / "server.crt", folder / "server.key")

    def handle(connection: socket.socket) -> None:
        try:
            context.wrap_socket(connection, server_side=True).close()
        except OSError:
            return

    with listening(handle) as port:
        yield port


def check_server(address: str, ca: Path) -> None:
    """Complete a TLS handshake, or raise the diagnosis of its failure."""
    (host, port), context = split_address(address), tls_context(ca)
    try:
        with socket.create_connection((host, port), 10) as plain:
            context.wrap_socket(plain, server_hostname=host).close()
    except OSError as error:
        raise diagnose(address, error) from error


def test_server_certificate_is_valid_only_for_configured_host_and_loopback(
    deployment_dir: Path,
) -> None:
    leaf = certificate(deployment_dir / "server" / "server.crt")
    store = Store([certificate(deployment_dir / "server" / "ca.crt")])
    verifier = PolicyBuilder().store(store).time(datetime.now(UTC))
    for host in ("fedkd.example.org", "localhost"):
        chain = verifier.build_server_verifier(x509.DNSName(host)).verify(leaf, [])
        assert chain[0] == leaf
    with pytest.raises(VerificationError):
        verifier.build_server_verifier(x509.DNSName("example.org")).verify(leaf, [])


def test_ca_signs_server_certificate_and_forbids_intermediate_cas(deployment_dir: Path) -> None:
    ca = certificate(deployment_dir / "authority" / "ca.crt")
    assert ca.extensions.get_extension_for_class(x509.BasicConstraints).value.path_length == 0
    assert isinstance(ca.public_key(), ec.EllipticCurvePublicKey)
    assert ca.public_key().curve.name == "secp384r1"
    certificate(deployment_dir / "server" / "server.crt").verify_directly_issued_by(ca)


def test_server_certificate_supports_ip_address(tmp_path: Path) -> None:
    make_server_certificate(tmp_path, make_authority(tmp_path), ["192.0.2.7"])
    names = certificate(tmp_path / "server.crt").extensions.get_extension_for_class(
        x509.SubjectAlternativeName
    )
    assert "192.0.2.7" in [str(a) for a in names.value.get_values_for_type(x509.IPAddress)]


def test_node_key_uses_p384_and_owner_only_permissions(tmp_path: Path) -> None:
    line = make_node_key(tmp_path / "node.key", "food")
    assert stat.S_IMODE((tmp_path / "node.key").stat().st_mode) == 0o600
    secret = serialization.load_ssh_private_key((tmp_path / "node.key").read_bytes(), None)
    public = serialization.load_ssh_public_key(line)
    assert isinstance(public, ec.EllipticCurvePublicKey)
    assert public.curve.name == "secp384r1"
    assert secret.public_key() == public


def test_make_node_key_does_not_overwrite_existing_key(tmp_path: Path) -> None:
    make_node_key(tmp_path / "node.key", "food")
    before = (tmp_path / "node.key").read_bytes()
    with pytest.raises(FileExistsError):
        make_node_key(tmp_path / "node.key", "food")
    assert (tmp_path / "node.key").read_bytes() == before


def test_connection_accepts_valid_certificate(tmp_path: Path) -> None:
    make_server_certificate(tmp_path, make_authority(tmp_path), ["localhost"])
    with tls_server(tmp_path) as port:
        check_server(f"127.0.0.1:{port}", tmp_path / "ca.crt")


def test_client_accepts_a_gateway_only_after_appending_its_ca(tmp_path: Path) -> None:
    make_authority(tmp_path)
    (gateway := tmp_path / "gateway").mkdir()
    make_server_certificate(gateway, make_authority(gateway), [])
    ca = tmp_path / "ca.crt"
    with tls_server(gateway) as port:
        with raises(DeployError, code="wrong_ca"):
            check_server(f"127.0.0.1:{port}", ca)
        ca.write_text(ca.read_text() + (gateway / "ca.crt").read_text())
        check_server(f"127.0.0.1:{port}", ca)
    assert check_expiry(tmp_path) == []


@pytest.mark.parametrize(
    ("days", "same_ca", "code"), [(30, False, "wrong_ca"), (-1, True, "certificate_expired")]
)
def test_connection_distinguishes_wrong_ca_from_expired_certificate(
    tmp_path: Path, days: int, same_ca: bool, code: str
) -> None:
    make_server_certificate(tmp_path, make_authority(tmp_path), [], days)
    ca = tmp_path / "ca.crt"
    if not same_ca:
        (tmp_path / "other").mkdir()
        make_authority(tmp_path / "other")
        ca = tmp_path / "other" / "ca.crt"
    with tls_server(tmp_path) as port, raises(DeployError, code=code):
        check_server(f"127.0.0.1:{port}", ca)


@pytest.mark.parametrize(
    ("authority_days", "server_days", "renewed"),
    [
        (CA_VALIDITY_DAYS, 3, ["server.crt"]),
        (CA_VALIDITY_DAYS, -1, ["server.crt"]),
        (20, 10, ["ca.crt", "server.crt"]),
    ],
)
def test_renewed_certificate_verifies_against_old_and_new_ca(
    tmp_path: Path, authority_days: int, server_days: int, renewed: list[str]
) -> None:
    client, server = tmp_path / "client", tmp_path / "authority"  # The CA doubles as the server.
    client.mkdir()
    server.mkdir()
    authority = make_authority(server, authority_days)
    make_server_certificate(server, authority, ["192.0.2.7"], server_days)
    shutil.copyfile(server / "ca.crt", client / "ca.crt")
    before, key = certificate(server / "server.crt"), (server / "server.key").read_bytes()
    old = {file: file.read_bytes() for file in sorted(server.glob("*.crt"))}
    assert len(renew_certificates(server)) == len(renewed)
    assert [file.name for file in old if file.read_bytes() != old[file]] == renewed
    after = certificate(server / "server.crt")
    assert after.extensions.get_extension_for_class(
        x509.SubjectAlternativeName
    ) == before.extensions.get_extension_for_class(x509.SubjectAlternativeName)
    assert (server / "server.key").read_bytes() == key
    assert days_until_expiry(after) == pytest.approx(SERVER_VALIDITY_DAYS, abs=0.1)
    assert days_until_expiry(certificate(server / "ca.crt")) > days_until_expiry(after)
    with tls_server(server) as port:
        for trusted in (client, server):
            check_server(f"127.0.0.1:{port}", trusted / "ca.crt")


def test_check_expiry_warns_within_30_days_and_raises_after_expiry(tmp_path: Path) -> None:
    authority = make_authority(tmp_path)
    for days, expected in ((31, []), (29, [("certificate_expiring", "server.crt")])):
        make_server_certificate(tmp_path, authority, [], days)
        (tmp_path / "server.key").unlink()
        assert [(w.code, w.details["file"]) for w in check_expiry(tmp_path)] == expected
    make_server_certificate(tmp_path, authority, [], -1)
    with raises(DeployError, code="certificate_expired"):
        check_expiry(tmp_path)


def test_renewal_requires_the_issuing_ca_key(tmp_path: Path) -> None:
    with raises(DeployError, key="key", value=str(tmp_path / "ca.key")):
        renew_certificates(tmp_path)
    (tmp_path / "other").mkdir()
    make_authority(tmp_path)
    make_server_certificate(tmp_path, make_authority(tmp_path / "other"), [])
    before = (tmp_path / "server.crt").read_bytes()
    with raises(DeployError, key="certificate", value=str(tmp_path / "server.crt")):
        renew_certificates(tmp_path)
    assert (tmp_path / "server.crt").read_bytes() == before


def test_connection_rejects_hostname_mismatch(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("fedkd.app.deploy.certificates.LOOPBACK", ())
    make_server_certificate(tmp_path, make_authority(tmp_path), ["elsewhere.example.org"])
    with tls_server(tmp_path) as port:
        for host in ("127.0.0.1", "localhost"):
            with raises(DeployError, code="wrong_host"):
                check_server(f"{host}:{port}", tmp_path / "ca.crt")


def test_connection_distinguishes_plain_http_closed_port_and_unknown_host(tmp_path: Path) -> None:
    make_authority(tmp_path)
    ca = tmp_path / "ca.crt"

    def plain(connection: socket.socket) -> None:
        connection.recv(65536)
        connection.sendall(b"HTTP/1.0 400 Bad Request\r\n\r\n")

    with listening(plain) as port, raises(DeployError, code="no_tls"):
        check_server(f"127.0.0.1:{port}", ca)
    with raises(DeployError, code="unreachable"):
        check_server(f"127.0.0.1:{port}", ca)
    with raises(DeployError, code="unknown_host"):
        check_server("nowhere.invalid:8443", ca)


@pytest.mark.parametrize("address", ["localhost", "localhost:0", "localhost:x", "http://a:1", ""])
def test_connection_rejects_malformed_address(address: str, tmp_path: Path) -> None:
    with raises(DeployError, key="server", value=address, code=None):
        check_server(address, tmp_path / "ca.crt")


def test_connection_rejects_missing_or_corrupt_ca_file(tmp_path: Path) -> None:
    with raises(DeployError, key="ca.crt"):
        check_server("localhost:1", tmp_path / "ca.crt")
    (tmp_path / "ca.crt").write_text("no certificate")
    with raises(DeployError, key="ca.crt"):
        check_server("localhost:1", tmp_path / "ca.crt")


def test_check_port_free_raises_only_while_port_is_in_use() -> None:
    with socket.create_server(("127.0.0.1", 0)) as busy:
        port = busy.getsockname()[1]
        with raises(DeployError, key="port", value=f"127.0.0.1:{port}"):
            check_port_free("127.0.0.1", port)
    check_port_free("127.0.0.1", port)


@pytest.mark.parametrize(
    ("number", "code"),
    [
        (errno.EACCES, "privileged_port"),
        (errno.EADDRINUSE, "port_in_use"),
        (errno.EADDRNOTAVAIL, "invalid_address"),
    ],
)
def test_unusable_port_is_reported_with_its_cause(monkeypatch, number, code) -> None:
    monkeypatch.setattr(socket, "create_server", Mock(side_effect=OSError(number, "")))
    with raises(DeployError, key="monitor", code=code):
        check_port_free("127.0.0.1", 443, "monitor")
