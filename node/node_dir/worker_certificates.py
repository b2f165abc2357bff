"""Creates, renews, and loads the TLS certificates for the worker port, and provides the value of `COMITY_CA`.

The node creates its own certificate authority (CA), which is valid for years, and a server certificate, which it renews
automatically. Only workers trust this CA. An organization can supply its own certificate instead.
"""

from __future__ import annotations

import base64
import ipaddress
import ssl
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_pem_private_key,
)
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from comity.node.node_dir.address import split_host_port
from comity.node.node_dir.config import Config
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.private_files import read_file, read_private_file, write_file
from comity.protocol.errors import ConfigError

AUTHORITY_DAYS: Final = 3_650
"""The CA's lifetime in days. When the CA expires, every worker must be given the new CA certificate."""
SERVER_DAYS: Final = 90
RENEW_DAYS: Final = 30
"""The node renews the server certificate this many days before it expires."""
BACKDATE_MARGIN: Final = timedelta(days=1)
"""Certificates are backdated by a day, because a worker's clock may be behind."""
FILE_BYTES_MAX: Final = 1_048_576
LOOPBACK_NAMES: Final = ("127.0.0.1", "::1", "localhost")
"""Names in every server certificate that the node issues, for workers that run as other users on its machine."""


@dataclass(frozen=True, slots=True)
class _CertificateAuthority:
    """The certificate and private key of the node's own certificate authority."""

    certificate: x509.Certificate
    key: ec.EllipticCurvePrivateKey


def list_server_hostnames(config: Config) -> tuple[str, ...]:
    """Return the hostnames and IP addresses at which workers can reach the node, with the preferred one first."""
    host = split_host_port(config.workers_listen)[0]
    configured_names = config.workers_names or (
        (host,) if not ipaddress.ip_address(host).is_unspecified else ()
    )
    return tuple(dict.fromkeys((*configured_names, *LOOPBACK_NAMES)))


def encode_worker_ca_certificate(home: NodeDirectory, config: Config, now: int) -> str:
    """Return the value for `COMITY_CA`: the CA certificate that workers trust, as a single line of base64.

    Raises:
        `ConfigError`: if a file cannot be read or written, or contains no certificate.
    """
    if config.workers_ca_file:
        certificate = _load_certificates(home.path / config.workers_ca_file)[-1]
    else:
        certificate = _load_or_create_ca(home, now).certificate
    return base64.b64encode(certificate.public_bytes(Encoding.DER)).decode()


def ensure_server_certificate_files(home: NodeDirectory, config: Config, now: int) -> tuple[Path, Path]:
    """Return the paths of the worker port's certificate and key, renewing the node's own certificate if it is due.

    Raises:
        `ConfigError`: if a file is missing or invalid.
    """
    if config.workers_certificate_file:
        return home.path / config.workers_certificate_file, home.path / config.workers_key_file
    path = home.worker_server
    issuer = _load_or_create_ca(home, now)
    names = list_server_hostnames(config)
    if not _is_certificate_current(path, issuer, names, now):
        write_file(path, _issue_server_pem(issuer, names, now))
    return path, path


def load_server_certificate(home: NodeDirectory, config: Config) -> x509.Certificate:
    """Load the TLS certificate that the node presents to workers.

    Raises:
        `ConfigError`: if the certificate is missing or cannot be read.
    """
    custom_file = config.workers_certificate_file
    return _load_certificates(home.path / custom_file if custom_file else home.worker_server)[0]


def get_certificate_hosts(certificate: x509.Certificate) -> frozenset[str]:
    """Return the hostnames and IP addresses for which a certificate is valid."""
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return frozenset()
    return frozenset(
        (*names.get_values_for_type(x509.DNSName), *map(str, names.get_values_for_type(x509.IPAddress)))
    )


def load_certificate_into_context(context: ssl.SSLContext, files: tuple[Path, Path]) -> None:
    """Load a certificate and its key into an SSL context, which then presents the certificate on new connections.

    Raises:
        `ConfigError`: if the files cannot be read, or the key does not match the certificate.
    """
    try:
        context.load_cert_chain(*files, password=_reject_password_prompt)
    except (OSError, ValueError) as exc:
        reason = exc.strerror if isinstance(exc, OSError) and not isinstance(exc, ssl.SSLError) else exc
        raise ConfigError(
            f"Can't load {files[0]} and {files[1]} as a PEM certificate and its private key: {reason}"
        ) from exc


def _reject_password_prompt() -> str:
    raise ValueError("the key is encrypted, and the node can't prompt for a password")


def _load_certificates(path: Path) -> list[x509.Certificate]:
    try:
        return x509.load_pem_x509_certificates(read_file(path, FILE_BYTES_MAX)[0])
    except ValueError as exc:
        raise ConfigError(f"{path} doesn't contain a PEM certificate.") from exc


def _load_or_create_ca(home: NodeDirectory, now: int) -> _CertificateAuthority:
    path = home.worker_authority
    if not path.exists():
        _create_ca(path, now)
    data = read_private_file(path, FILE_BYTES_MAX, "private key")
    try:
        key = load_pem_private_key(data, password=None)
        certificate = x509.load_pem_x509_certificate(data)
    except (ValueError, TypeError) as exc:
        raise ConfigError(f"{path} is corrupted. {_RECREATE_CA_HINT}") from exc
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise ConfigError(f"{path} contains an unsupported type of key. {_RECREATE_CA_HINT}")
    if certificate.not_valid_after_utc.timestamp() <= now:
        raise ConfigError(f"The CA certificate in {path} has expired. {_RECREATE_CA_HINT}")
    return _CertificateAuthority(certificate, key)


_RECREATE_CA_HINT: Final = (
    "Delete the file, restart the node, and issue new worker tokens with `comity worker issue`."
)


def _create_ca(path: Path, now: int) -> None:
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "Comity node, for its workers")])
    certificate = (
        _create_certificate_builder(name, name, key, now, AUTHORITY_DAYS)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_build_key_usage(signs_certificates=True), critical=True)
        .sign(key, SHA256())
    )
    path.parent.mkdir(mode=0o700, exist_ok=True)
    try:
        write_file(path, _encode_pem(key, certificate), replace=False)
    except ConfigError:
        # A CLI command and the node may both try to create the CA at the same time. The first to write the file wins.
        if not path.exists():
            raise


def _issue_server_pem(issuer: _CertificateAuthority, names: Sequence[str], now: int) -> bytes:
    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "Comity node")])
    authority = x509.AuthorityKeyIdentifier.from_issuer_public_key(issuer.key.public_key())
    certificate = (
        _create_certificate_builder(subject, issuer.certificate.subject, key, now, SERVER_DAYS)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_build_key_usage(signs_certificates=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
        .add_extension(x509.SubjectAlternativeName(list(map(_to_general_name, names))), critical=False)
        .add_extension(authority, critical=False)
        .sign(issuer.key, SHA256())
    )
    return _encode_pem(key, certificate)


def _is_certificate_current(
    path: Path, issuer: _CertificateAuthority, names: Sequence[str], now: int
) -> bool:
    """Check whether a certificate file was issued by this CA, covers exactly `names`, and is not due for renewal."""
    if not path.exists():
        return False
    try:
        certificate = _load_certificates(path)[0]
        certificate.verify_directly_issued_by(issuer.certificate)
    except (ConfigError, ValueError, TypeError, InvalidSignature):
        return False
    renew_at = certificate.not_valid_after_utc - timedelta(days=RENEW_DAYS)
    return get_certificate_hosts(certificate) == frozenset(names) and renew_at.timestamp() > now


def _create_certificate_builder(
    subject: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePrivateKey, now: int, days: int
) -> x509.CertificateBuilder:
    at = datetime.fromtimestamp(now, UTC)
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(at - BACKDATE_MARGIN)
        .not_valid_after(at + timedelta(days=days))
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def _build_key_usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


def _to_general_name(name: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(name))
    except ValueError:
        return x509.DNSName(name)


def _encode_pem(key: ec.EllipticCurvePrivateKey, certificate: x509.Certificate) -> bytes:
    private = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    return private + certificate.public_bytes(Encoding.PEM)
