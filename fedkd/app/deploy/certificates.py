"""The private certificate authority (CA), the server's TLS certificate and the node keys.

The CA keeps a copy of the server's certificate and renews it for the same public key, so renewal
never transfers a private key.
"""

import ipaddress
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID

from fedkd._utils.files import write_secret, write_text
from fedkd.errors import DeployError, Notice
from fedkd.federation.network import LOOPBACK
from fedkd.federation.protocol.signatures import public_key

CA_VALIDITY_DAYS = 1825
SERVER_VALIDITY_DAYS = 397
EXPIRY_WARNING_DAYS = 30
_CLOCK_SKEW = timedelta(hours=1)
_CA_NAME = x509.Name.from_rfc4514_string("CN=fedkd certificate authority")


def make_authority(folder: Path, days: int = CA_VALIDITY_DAYS) -> ec.EllipticCurvePrivateKey:
    """Write a P-384 CA's ``ca.key`` (mode 0600) and ``ca.crt``, and return the key."""
    key = _generate_key(folder / "ca.key", serialization.PrivateFormat.PKCS8)
    _certify_authority(folder, key, days)
    return key


def make_server_certificate(
    folder: Path,
    authority: ec.EllipticCurvePrivateKey,
    hosts: Sequence[str],
    days: int = SERVER_VALIDITY_DAYS,
) -> None:
    """Write ``server.key`` (mode 0600) and a ``server.crt`` valid for ``hosts`` and loopback.

    Args:
        folder: Server directory.
        authority: Private key of the deployment's CA, which signs the certificate.
        hosts: Host names and IP addresses by which the clients reach the server.
        days: Validity period in days.
    """
    names = [_general_name(host) for host in dict.fromkeys((*hosts, *LOOPBACK))]
    key = _generate_key(folder / "server.key", serialization.PrivateFormat.PKCS8)
    subject = x509.SubjectAlternativeName(names)
    _certify_server(folder, authority, key.public_key(), subject, days)


def renew_certificates(folder: Path) -> list[str]:
    """Renew the server's certificate in the CA directory and return copying instructions.

    The CA certificate is renewed too, with the same key, if it would expire first. Machines with
    the old CA certificate keep trusting the server until that certificate expires.

    Raises:
        DeployError: If ``ca.key``, ``ca.crt`` or ``server.crt`` is missing, or if a different CA
            signed ``server.crt``.
    """
    key = _read_authority_key(folder / "ca.key")
    authority = read_certificate(folder / "ca.crt")
    server = read_certificate(folder / "server.crt")
    try:
        server.verify_directly_issued_by(authority)
    except (ValueError, TypeError, InvalidSignature) as error:
        raise DeployError(
            "The certificate $value was signed by a different CA.",
            key="certificate",
            value=str(folder / "server.crt"),
            hint="Replace it with the server.crt of this deployment's server.",
        ) from error
    instructions = []
    if days_until_expiry(authority) < SERVER_VALIDITY_DAYS:
        old_end = _expiry(authority)
        authority = _certify_authority(folder, key, CA_VALIDITY_DAYS)
        instructions.append(
            f"Renewed {folder / 'ca.crt'} until {_expiry(authority)}. By {old_end}, "
            "copy it to the server, every client and every machine that submits runs."
        )
    public = server.public_key()
    assert isinstance(public, ec.EllipticCurvePublicKey)
    names = server.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    server = _certify_server(folder, key, public, names, SERVER_VALIDITY_DAYS)
    instructions.append(
        f"Renewed {folder / 'server.crt'} until {_expiry(server)}. Copy it to the server "
        "and restart the service there. Clients do not need it."
    )
    return instructions


def days_until_expiry(certificate: x509.Certificate) -> float:
    """Return the number of days until a certificate expires, negative if it has expired."""
    return (certificate.not_valid_after_utc - datetime.now(UTC)) / timedelta(days=1)


def read_certificate(file: Path) -> x509.Certificate:
    """Read a PEM certificate. Raise :class:`DeployError` if it is missing or invalid."""
    try:
        return x509.load_pem_x509_certificate(file.read_bytes())
    except (OSError, ValueError) as error:
        message = "Cannot read a PEM certificate from $value."
        hint = "Restore the file created by `fedkd deploy invite --server`."
        raise DeployError(message, key="certificate", value=str(file), hint=hint) from error


def check_expiry(folder: Path) -> list[Notice]:
    """Return warnings for certificates that expire within 30 days; raise if one has expired."""
    warnings = []
    for name in ("server.crt", "ca.crt"):
        if not (folder / name).is_file():
            continue
        certificate = read_certificate(folder / name)
        hint = f"Run `fedkd deploy renew` on the CA directory and copy the new {name} here."
        days = days_until_expiry(certificate)
        end = _expiry(certificate)
        if days < 0:
            message = f"The certificate {folder / name} expired on {end}."
            raise DeployError(message, code="certificate_expired", hint=hint)
        if days < EXPIRY_WARNING_DAYS:
            message = f"warning: {name} expires on {end}, in {days:.0f} days. {hint}"
            warnings.append(Notice(message, code="certificate_expiring", file=name))
    return warnings


def make_node_key(path: Path, comment: str) -> bytes:
    """Write a new P-384 private key (mode 0600) and return its public key, in OpenSSH format."""
    _generate_key(path, serialization.PrivateFormat.OpenSSH)
    return f"{public_key(path)} {comment}\n".encode()


def to_pem(text: str) -> bytes:
    """Convert a node's OpenSSH public key to PEM, the format that Flower uses."""
    key = serialization.load_ssh_public_key(text.encode())
    return key.public_bytes(
        serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo
    )


def _certify_authority(
    folder: Path, key: ec.EllipticCurvePrivateKey, days: int
) -> x509.Certificate:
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
    builder = (
        x509.CertificateBuilder()
        .subject_name(_CA_NAME)
        .public_key(key.public_key())
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )
    return _issue(folder / "ca.crt", builder, key, days)


def _certify_server(
    folder: Path,
    authority: ec.EllipticCurvePrivateKey,
    key: ec.EllipticCurvePublicKey,
    names: x509.SubjectAlternativeName,
    days: int,
) -> x509.Certificate:
    subject = x509.Name.from_rfc4514_string("CN=fedkd server")
    issuer_key = x509.AuthorityKeyIdentifier.from_issuer_public_key(authority.public_key())
    builder = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .public_key(key)
        .add_extension(names, critical=False)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
        .add_extension(issuer_key, critical=False)
    )
    return _issue(folder / "server.crt", builder, authority, days)


def _read_authority_key(file: Path) -> ec.EllipticCurvePrivateKey:
    try:
        key = serialization.load_pem_private_key(file.read_bytes(), None)
    except OSError, ValueError, TypeError, UnsupportedAlgorithm:
        key = None
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        message = "Cannot read the CA's private key from $value."
        hint = "Pass the `authority` directory created by `fedkd deploy invite --server`."
        raise DeployError(message, key="key", value=str(file), hint=hint)
    return key


def _expiry(certificate: x509.Certificate) -> str:
    return certificate.not_valid_after_utc.date().isoformat()


def _issue(
    file: Path, builder: x509.CertificateBuilder, authority: ec.EllipticCurvePrivateKey, days: int
) -> x509.Certificate:
    end = datetime.now(UTC) + timedelta(days=days)
    # Backdate for clock skew. The `min` lets tests create certificates that have already expired.
    start = min(datetime.now(UTC), end) - _CLOCK_SKEW
    builder = builder.issuer_name(_CA_NAME).serial_number(x509.random_serial_number())
    signed = builder.not_valid_before(start).not_valid_after(end).sign(authority, hashes.SHA384())
    write_text(file, signed.public_bytes(serialization.Encoding.PEM).decode())
    return signed


def _general_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def _generate_key(
    path: Path, key_format: serialization.PrivateFormat
) -> ec.EllipticCurvePrivateKey:
    key = ec.generate_private_key(ec.SECP384R1())
    pem = key.private_bytes(serialization.Encoding.PEM, key_format, serialization.NoEncryption())
    if path.exists():
        raise FileExistsError(path)
    write_secret(path, pem)
    return key
