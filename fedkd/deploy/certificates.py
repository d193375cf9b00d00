"""Keys and certificates: an authority of one's own, the server's certificate, a key a node.

The authority keeps a copy of the server's certificate, which is public, and renews it for the same
key: no secret travels.
"""

from __future__ import annotations

import ipaddress
import os
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from fedkd._utils.files import write_text
from fedkd.errors import DeployError, expected

CA_VALIDITY_DAYS, SERVER_VALIDITY_DAYS, EXPIRY_WARNING_DAYS = 1825, 397, 30
# The server's own helper processes reach it by these names.
LOOPBACK = ("localhost", "127.0.0.1", "::1")
_SECRET = 0o600
_CLOCK_SKEW = timedelta(hours=1)


@dataclass(frozen=True)
class CertificateAuthority:
    """A certificate authority in memory; its key is on disk in one folder only."""

    key: ec.EllipticCurvePrivateKey
    certificate: x509.Certificate


def make_authority(folder: Path, days: int = CA_VALIDITY_DAYS) -> CertificateAuthority:
    """Make a P-384 authority; write ``ca.key`` (0600) and ``ca.crt`` into ``folder``."""
    key = ec.generate_private_key(ec.SECP384R1())
    write_new_secret(folder / "ca.key", _pem(key))
    return _certify_authority(folder, key, days)


def make_server_certificate(
    folder: Path,
    authority: CertificateAuthority,
    hosts: Sequence[str],
    days: int = SERVER_VALIDITY_DAYS,
) -> None:
    """Make the key and certificate of a server known by ``hosts`` (names or addresses).

    Args:
        folder: gets ``server.key`` (0600) and ``server.crt``.
        authority: signs the certificate.
        hosts: names and addresses in it; those of loopback are always there.
        days: how long it is valid.
    """
    key = ec.generate_private_key(ec.SECP384R1())
    names = [_general_name(host) for host in dict.fromkeys((*hosts, *LOOPBACK))]
    write_new_secret(folder / "server.key", _pem(key))
    subject = x509.SubjectAlternativeName(names)
    _certify_server(folder, authority, key.public_key(), subject, days)


def renew_certificates(folder: Path) -> list[str]:
    """Renew the server's certificate in an authority's folder; return what is to be copied where.

    The authority's own comes first, for the same key, where it would end before the server's. A
    machine that still has the old one believes the server until that one ends.

    Args:
        folder: holds ``ca.key``, ``ca.crt`` and a copy of the server's ``server.crt``.

    Raises:
        DeployError: one of them is missing, or the server's certificate is another authority's.
    """
    key = _read_authority_key(folder / "ca.key")
    authority = CertificateAuthority(key, read_certificate(folder / "ca.crt"))
    server = read_certificate(folder / "server.crt")
    try:
        server.verify_directly_issued_by(authority.certificate)
    except (ValueError, TypeError, InvalidSignature) as error:
        relation = "be signed by the authority beside it"
        remedy = "the server.crt of this deployment's server"
        raise DeployError(
            expected("certificate", str(folder / "server.crt"), relation, remedy)
        ) from error
    copies = []
    if days_until_expiry(authority.certificate) < SERVER_VALIDITY_DAYS:
        old_end = _end(authority.certificate)
        authority = _certify_authority(folder, key, CA_VALIDITY_DAYS)
        copies.append(
            f"{folder / 'ca.crt'}: new, until {_end(authority.certificate)}. Copy it over the "
            f"ca.crt of the server, of each client and of whoever starts runs, before {old_end}."
        )
    public = server.public_key()
    assert isinstance(public, ec.EllipticCurvePublicKey)
    names = server.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    server = _certify_server(folder, authority, public, names, SERVER_VALIDITY_DAYS)
    copies.append(
        f"{folder / 'server.crt'}: new, until {_end(server)}. Copy it into the server's folder and "
        "there run `fedkd deploy down .` and `fedkd deploy up .`; clients need do nothing."
    )
    return copies


def days_until_expiry(certificate: x509.Certificate) -> float:
    """Return for how many days a certificate is still valid; below 0 once it has ended."""
    return (certificate.not_valid_after_utc - datetime.now(UTC)) / timedelta(days=1)


def read_certificate(file: Path) -> x509.Certificate:
    """Read a certificate in PEM form; raises :class:`DeployError` where there is none."""
    try:
        return x509.load_pem_x509_certificate(file.read_bytes())
    except (OSError, ValueError) as error:
        remedy = "the file that `fedkd deploy init` has made"
        raise DeployError(expected("certificate", str(file), "be in PEM form", remedy)) from error


def check_expiry(folder: Path) -> list[str]:
    """Return a warning for each certificate of an operator's folder that ends within 30 days.

    Raises :class:`DeployError` for one that has ended.
    """
    warnings = []
    for name in ("server.crt", "ca.crt"):
        if not (folder / name).is_file():
            continue
        certificate = read_certificate(folder / name)
        remedy = f"`fedkd deploy renew` where the authority is, and a copy of the {name} it makes"
        days, end = days_until_expiry(certificate), _end(certificate)
        if days < 0:
            raise DeployError(expected("end of", f"{folder / name}, {end}", "be later", remedy))
        if days < EXPIRY_WARNING_DAYS:
            warnings.append(f"warning: {name} ends on {end}, in {days:.0f} days. Try {remedy}.")
    return warnings


def make_node_key(path: Path, comment: str) -> bytes:
    """Write a P-384 private key (0600, OpenSSH form) to ``path``; return the public one's line."""
    key = ec.generate_private_key(ec.SECP384R1())
    secret = key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.OpenSSH,
        serialization.NoEncryption(),
    )
    write_new_secret(path, secret)
    public = key.public_key().public_bytes(
        serialization.Encoding.OpenSSH, serialization.PublicFormat.OpenSSH
    )
    return public + f" {comment}\n".encode()


def read_public_key(file: Path) -> bytes:
    """Return the public key in a file of the OpenSSH form as PEM, by which Flower knows a node.

    Raises :class:`DeployError` where the file holds none of the kind that ``make_node_key`` makes.
    """
    try:
        key = serialization.load_ssh_public_key(file.read_bytes())
    except (OSError, ValueError, UnsupportedAlgorithm):
        key = None
    if not isinstance(key, ec.EllipticCurvePublicKey):
        raise DeployError(
            expected("key", str(file), "be a node's public key", "node.pub of the client's folder")
        )
    return key.public_bytes(
        serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo
    )


def write_new_secret(path: Path, data: bytes) -> None:
    """Write a new file that only its owner may read, from its first byte on."""
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, _SECRET)
    with os.fdopen(descriptor, "wb") as file:
        file.write(data)


def _certify_authority(
    folder: Path, key: ec.EllipticCurvePrivateKey, days: int
) -> CertificateAuthority:
    """Sign an authority's certificate with its own key and write it as ``ca.crt``."""
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "fedkd certificate authority")])
    usage = x509.KeyUsage(
        digital_signature=False,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=True,
        crl_sign=True,
        encipher_only=False,
        decipher_only=False,
    )
    certificate = (
        _builder(name, name, key.public_key(), days)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .sign(key, hashes.SHA384())
    )
    _write_certificate(folder / "ca.crt", certificate)
    return CertificateAuthority(key, certificate)


def _certify_server(
    folder: Path,
    authority: CertificateAuthority,
    key: ec.EllipticCurvePublicKey,
    names: x509.SubjectAlternativeName,
    days: int,
) -> x509.Certificate:
    """Sign the certificate of the server with this public key and write it as ``server.crt``."""
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "fedkd server")])
    issuer_key = x509.AuthorityKeyIdentifier.from_issuer_public_key(authority.key.public_key())
    certificate = (
        _builder(subject, authority.certificate.subject, key, days)
        .add_extension(names, critical=False)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
        .add_extension(issuer_key, critical=False)
        .sign(authority.key, hashes.SHA384())
    )
    _write_certificate(folder / "server.crt", certificate)
    return certificate


def _read_authority_key(file: Path) -> ec.EllipticCurvePrivateKey:
    try:
        key = serialization.load_pem_private_key(file.read_bytes(), None)
    except (OSError, ValueError, TypeError, UnsupportedAlgorithm):
        key = None
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        remedy = "the folder `authority` that `fedkd deploy init` has made"
        raise DeployError(expected("key", str(file), "be an authority's private key", remedy))
    return key


def _end(certificate: x509.Certificate) -> str:
    return certificate.not_valid_after_utc.date().isoformat()


def _write_certificate(file: Path, certificate: x509.Certificate) -> None:
    write_text(file, certificate.public_bytes(serialization.Encoding.PEM).decode())


def _builder(
    subject: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePublicKey, days: int
) -> x509.CertificateBuilder:
    end = datetime.now(UTC) + timedelta(days=days)
    # A clock that is a little behind must not refuse a fresh certificate; a lifetime that has
    # passed already (in tests) must still begin before it ends.
    start = min(datetime.now(UTC), end) - _CLOCK_SKEW
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(start)
        .not_valid_after(end)
    )


def _general_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def _pem(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.NoEncryption(),
    )
