"""Parses X.509 certificates and revocation lists from DER or PEM, and checks their signatures.

It uses Comity's own DER parser, so that all peers get the same result. `attestation/evidence/chains.py` builds the
chain from a certificate to a root.

Spec: docs/spec/hardware.md.
"""

from __future__ import annotations

import binascii
import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from functools import lru_cache
from typing import Final

from comity.attestation.evidence import byte_readers
from comity.attestation.evidence.byte_readers import (
    BITS,
    INTEGER,
    SEQUENCE,
    format_oid,
    quote_evidence_text,
    read_der_value,
    split_der_values,
    unwrap_der_value,
)
from comity.attestation.evidence.signatures import EcKey, EvidenceKey, RsaKey
from comity.attestation.evidence.verdict import InvalidEvidenceError
from comity.protocol.serialization.identifiers import sha256

_CURVES: Final = {"1.2.840.10045.3.1.7": 256, "1.3.132.0.34": 384, "1.3.132.0.35": 521}
_ECDSA: Final = {"1.2.840.10045.4.3.2": 256, "1.2.840.10045.4.3.3": 384, "1.2.840.10045.4.3.4": 512}
_PKCS1: Final = {"1.2.840.113549.1.1.11": 256, "1.2.840.113549.1.1.12": 384, "1.2.840.113549.1.1.13": 512}
_SHA2: Final = {"2.16.840.1.101.3.4.2.1": 256, "2.16.840.1.101.3.4.2.2": 384, "2.16.840.1.101.3.4.2.3": 512}
_EC = "1.2.840.10045.2.1"
_RSA = "1.2.840.113549.1.1.1"
_PSS = "1.2.840.113549.1.1.10"
_GENERAL_TIME = 0x18
_VERSION = 0xA0
_EXTENSIONS = 0xA3
_STRING_TAGS: Final = (0x0C, 0x13, 0x16)
"""The DER tags of UTF8String, PrintableString, and IA5String."""
_PEM: Final = re.compile(rb"-----BEGIN [A-Z0-9 ]{1,32}-----([A-Za-z0-9+/\s]*+)[=\s]*+-----END")
_PERCENT = re.compile(rb"%([0-9A-Fa-f]{2})")
_TIME = re.compile(rb"\d{8}(?:[01]\d|2[0-3])\d{4}Z")
_PARSE_ERRORS: Final = (InvalidEvidenceError, ValueError, LookupError)


@dataclass(frozen=True, slots=True, eq=False)
class SignedX509:
    """The fields that X.509 certificates and revocation lists have in common.

    Names are DER-encoded, and the validity period includes both `not_before` and `not_after`.
    """

    der: bytes
    issuer: bytes
    not_before: int
    not_after: int

    def is_valid_at(self, t: int) -> bool:
        return self.not_before <= t <= self.not_after

    def is_signed_by(self, key: EvidenceKey) -> bool:
        with suppress(*_PARSE_ERRORS):
            content, algorithm, bits = split_der_values(unwrap_der_value(self.der), SEQUENCE, SEQUENCE, BITS)
            name = format_oid(read_der_value(algorithm.body).body)
            signature = bits.body[1:]
            if bits.body[0] or algorithm.encoded not in content.body:
                return False
            if isinstance(key, EcKey):
                r, s = (
                    int.from_bytes(n.body)
                    for n in split_der_values(unwrap_der_value(signature), INTEGER, INTEGER)
                )
                return key.is_valid_signature(r, s, content.encoded, _ECDSA[name])
            if key and name == _PSS:
                sha = _SHA2[
                    format_oid(
                        read_der_value(
                            unwrap_der_value(read_der_value(split_der_values(algorithm.body)[1].body).body)
                        ).body
                    )
                ]
                return key.is_valid_signature(signature, content.encoded, sha, salt=sha // 8)
            return key is not None and key.is_valid_signature(signature, content.encoded, _PKCS1[name])
        return False


@dataclass(frozen=True, slots=True, eq=False)
class Certificate(SignedX509):
    """A parsed X.509 certificate.

    `key_digest` is the SHA-256 of the SubjectPublicKeyInfo. `extensions` maps each dotted object identifier to its
    value.
    """

    serial: int
    subject: bytes
    key: EvidenceKey
    key_digest: bytes
    extensions: Mapping[str, bytes]

    def may_issue(self, intermediates: int = 0) -> bool:
        """Check whether this is a CA certificate that allows `intermediates` more CAs between itself and a leaf."""
        with suppress(*_PARSE_ERRORS):
            authority, *limit = split_der_values(unwrap_der_value(self.extensions["2.5.29.19"]))
            usage = self.extensions.get("2.5.29.15")
            may_sign = usage is None or bool(unwrap_der_value(usage, BITS)[1] & 4)
            fits = all(intermediates <= int.from_bytes(max_path_length.body) for max_path_length in limit)
            return authority.tag == byte_readers.BOOLEAN and any(authority.body) and may_sign and fits
        return False


@dataclass(frozen=True, slots=True, eq=False)
class RevocationList(SignedX509):
    serials: frozenset[int]


def get_common_name(name: bytes) -> bytes:
    """Return the common name in a DER-encoded subject or issuer, or empty bytes if there is none."""
    with suppress(*_PARSE_ERRORS):
        for part in split_der_values(unwrap_der_value(name)):
            kind, value = split_der_values(read_der_value(part.body).body)
            if kind.body == b"\x55\4\3":
                return value.body
    return b""


@lru_cache(maxsize=1024)
def normalize_x509_name(name: bytes) -> tuple[tuple[bytes, ...], ...]:
    """Normalize an X.509 name for comparison under RFC 5280, ignoring string type, ASCII case, and extra spaces."""
    with suppress(*_PARSE_ERRORS):
        return tuple(
            tuple(sorted(map(_normalize_name_attribute, split_der_values(part.body))))
            for part in split_der_values(unwrap_der_value(name))
        )
    return ((name,),)


def _normalize_name_attribute(attribute: byte_readers.DerValue) -> bytes:
    kind, value = split_der_values(attribute.body)
    return kind.encoded + (
        b"\0" + b" ".join(value.body.lower().split()) if value.tag in _STRING_TAGS else value.encoded
    )


def quote_common_name(name: bytes) -> str:
    """Return the common name of an X.509 subject or issuer, quoted for use in a message."""
    return quote_evidence_text(get_common_name(name))


def _parse_der_time(time: byte_readers.DerValue) -> int:
    century = b"" if time.tag == _GENERAL_TIME else b"19" if time.body >= b"50" else b"20"
    if not _TIME.fullmatch(text := century + time.body):
        raise InvalidEvidenceError("form", "A timestamp in a certificate is malformed.")
    return int(datetime.fromisoformat(f"{text[:8].decode()}T{text[8:].decode()}").timestamp())


def _parse_public_key(info: bytes) -> EvidenceKey:
    algorithm, bits = split_der_values(info, SEQUENCE, BITS)
    name, *parameters = split_der_values(algorithm.body)
    if format_oid(name.body) in (_RSA, _PSS):
        return RsaKey(
            *(
                int.from_bytes(n.body)
                for n in split_der_values(unwrap_der_value(bits.body[1:]), INTEGER, INTEGER)
            )
        )
    curve = format_oid(parameters[0].body) if format_oid(name.body) == _EC else ""
    return EcKey(_CURVES[curve], bits.body[1:]) if curve in _CURVES else None


@lru_cache(maxsize=256)
def _parse_certificate_or_crl(der: bytes) -> Certificate | RevocationList:
    parts = split_der_values(split_der_values(unwrap_der_value(der), SEQUENCE, SEQUENCE, BITS)[0].body)
    if parts[0].tag != _VERSION:
        has_version = parts[0].tag == INTEGER
        _, issuer, start, end, *rest = parts[1:] if has_version else parts
        entries = split_der_values(rest[0].body) if rest and rest[0].tag == SEQUENCE else []
        serials = frozenset(int.from_bytes(read_der_value(entry.body).body) for entry in entries)
        return RevocationList(der, issuer.encoded, _parse_der_time(start), _parse_der_time(end), serials)
    _, serial, _, issuer, validity, subject, info, *rest = parts
    extension_values = (
        split_der_values(unwrap_der_value(rest[-1].body)) if rest and rest[-1].tag == _EXTENSIONS else []
    )
    pairs = [split_der_values(extension.body) for extension in extension_values]
    extensions = {
        format_oid(pair[0].body): pair[-1].body for pair in pairs if pair[-1].tag == byte_readers.OCTETS
    }
    if len(extensions) != len(pairs):
        raise InvalidEvidenceError("form", "A certificate has a duplicate or malformed extension.")
    first, last = map(_parse_der_time, split_der_values(validity.body))
    number = int.from_bytes(serial.body)
    key = _parse_public_key(info.body)
    digest = sha256(info.encoded)
    return Certificate(der, issuer.encoded, first, last, number, subject.encoded, key, digest, extensions)


def iter_der_documents(data: bytes) -> Iterator[Certificate | RevocationList]:
    """Yield concatenated DER certificates and revocation lists, stopping at the first bytes that are neither."""
    at = 0
    with suppress(*_PARSE_ERRORS):
        while at < len(data):
            yield (document := _parse_certificate_or_crl(read_der_value(data, at).encoded))
            at += len(document.der)


@lru_cache(maxsize=256)
def parse_x509_file(data: bytes) -> tuple[Certificate | RevocationList, ...]:
    """Parse all readable certificates and revocation lists in a DER or PEM file, in file order.

    PEM blocks may be surrounded by other text, encoded as UTF-16, or percent-encoded as in the HTTP headers from
    Intel's service.
    """
    documents = list(iter_der_documents(data))
    if not documents:
        text = _PERCENT.sub(lambda code: binascii.a2b_hex(code[1]), data.replace(b"\0", b""))
        for block in _PEM.findall(text):
            with suppress(binascii.Error):
                documents += iter_der_documents(binascii.a2b_base64(block + b"=="))
    return tuple(documents)


def parse_certificates(data: bytes) -> list[Certificate]:
    return [document for document in parse_x509_file(data) if isinstance(document, Certificate)]


class CertificatePool:
    """The distinct certificates and revocation lists in a set of files, sorted independently of file order."""

    def __init__(self, files: Iterable[bytes], extra_documents: Iterable[SignedX509] = ()) -> None:
        documents: list[SignedX509] = []
        for file in files:
            documents.extend(parse_x509_file(file))
        documents.extend(extra_documents)
        unique = {document.der: document for document in documents}
        ordered = [unique[der] for der in sorted(unique)]
        self.certificates = [document for document in ordered if isinstance(document, Certificate)]
        self.revocation_lists = [document for document in ordered if isinstance(document, RevocationList)]
