"""Verifies AWS Nitro Enclaves attestation documents, which are CBOR maps wrapped in COSE_Sign1.

Spec: docs/spec/hardware.md.
"""

from __future__ import annotations

from typing import Annotated, Any, Final, Literal

import msgspec

from comity.attestation.evidence.byte_readers import ByteCursor, compare_nonce
from comity.attestation.evidence.certificates import CertificatePool, parse_certificates
from comity.attestation.evidence.chains import ChainSearch
from comity.attestation.evidence.signatures import is_valid_raw_ecdsa
from comity.attestation.evidence.verdict import EvidenceVerdict, InvalidEvidenceError, VerifierContext
from comity.protocol.decision_inputs.evidence import HardwareEvidence

ROOTS: Final = (bytes.fromhex("f2caf5ecc6190b4a8399b78bc58a2bbcd0382375db8a1bfd78a82743874fd225"),)
AGE_MAX: Final = 3 * 3600
"""The number of seconds for which a document is valid after it is created. Its certificate has the same lifetime."""
AHEAD_MAX: Final = 300
"""The number of seconds by which an enclave's clock may be ahead."""

_ES384: Final = b"\xa1\x01\x38\x22"
_NUMBER = 0
_BYTES = 2
_TEXT = 3
_ARRAY = 4
_MAP = 5
_SIZED = 24
_OPEN = 31
_NULL = 0xF6
_DEPTH_MAX = 3
_Envelope = tuple[bytes, Any, bytes, bytes]


class _Document(msgspec.Struct, frozen=True):
    digest: Literal["SHA384"]
    timestamp: int
    pcrs: dict[int, Annotated[bytes, msgspec.Meta(min_length=48, max_length=48)]]
    certificate: bytes
    cabundle: Annotated[list[bytes], msgspec.Meta(max_length=16)]
    nonce: bytes | None = None


def _read_cbor(cursor: ByteCursor, depth: int = 0) -> Any:
    """Read one value in the CBOR subset that Nitro uses: unsigned integers, bytes, text, null, arrays, and maps."""
    if (first := cursor.read_uint_be(1)) == _NULL:
        return None
    kind, size = divmod(first, 32)
    open_ended = size == _OPEN and kind in (_ARRAY, _MAP)
    is_supported = kind in (_NUMBER, _BYTES, _TEXT, _ARRAY, _MAP) and (open_ended or size <= _SIZED + 3)
    if not is_supported or depth > _DEPTH_MAX:
        raise InvalidEvidenceError("form", "The document uses CBOR features that AWS does not generate.")
    if size >= _SIZED and not open_ended:
        size = cursor.read_uint_be(1 << size - _SIZED)
    if kind == _NUMBER:
        return size
    if kind in (_BYTES, _TEXT):
        return cursor.read_bytes(size) if kind == _BYTES else cursor.read_bytes(size).decode("latin-1")
    values: list[Any] = []
    count = size if kind == _ARRAY else 2 * size
    while not cursor.data.startswith(b"\xff", cursor.at) if open_ended else len(values) < count:
        values.append(_read_cbor(cursor, depth + 1))
    cursor.read_bytes(1 if open_ended else 0)
    if kind == _ARRAY:
        return values
    if 2 * len({key for key in values[::2] if isinstance(key, int | str)}) != len(values):
        raise InvalidEvidenceError("form", "The document contains a map with a duplicate or malformed key.")
    return dict(zip(values[::2], values[1::2], strict=True))


def _decode_cbor_as(data: bytes, schema: Any) -> Any:
    value = _read_cbor(cursor := ByteCursor(data, "The document"))
    cursor.require_end()
    try:
        return msgspec.convert(value, schema, builtin_types=(bytes,))
    except msgspec.ValidationError:
        raise InvalidEvidenceError("form", "A field in the document is missing or malformed.") from None


def _parse_signed_document(report: bytes) -> tuple[_Document, bytes, bytes]:
    """Parse a Nitro attestation, and return the document, the bytes that were signed, and the signature."""
    header, unsigned, payload, signature = _decode_cbor_as(report.removeprefix(b"\xd2"), _Envelope)
    document: _Document = _decode_cbor_as(payload, _Document)
    if (header, unsigned) != (_ES384, {}) or len(payload) >> 16 or not {0, 1, 2} <= set(document.pcrs):
        raise InvalidEvidenceError(
            "form",
            "This is not a Nitro attestation document signed with ES384 and containing registers 0 to 2."
            " Those registers store the measurements of the AWS enclave's software.",
        )
    # A document is always longer than 255 bytes, so its length is always encoded in two bytes.
    signed = b"\x84\x6aSignature1\x44%b\x40\x59%b%b" % (header, len(payload).to_bytes(2), payload)
    return document, signed, signature


def read_document_timestamp(report: bytes) -> int | None:
    """Return the unverified timestamp of a Nitro document in Unix seconds, or `None` if it can't be parsed."""
    try:
        return _parse_signed_document(report)[0].timestamp // 1000
    except InvalidEvidenceError:
        return None


def verify(quoted: HardwareEvidence, context: VerifierContext, verdict: EvidenceVerdict) -> None:
    document, signed, signature = _parse_signed_document(quoted.report)
    if not (leaves := parse_certificates(document.certificate)):
        raise InvalidEvidenceError("form", "The document's certificate cannot be parsed.")
    verdict.add_line("form", "This is an AWS Nitro Enclaves attestation document.")
    if not is_valid_raw_ecdsa(leaves[0].key, signature, signed, 384):
        raise InvalidEvidenceError("signature", "The document's signature does not match its certificate.")
    verdict.add_line("signature", "The document's signature matches its certificate.")
    issued = document.timestamp // 1000
    pool = CertificatePool((*document.cabundle, *context.endorsements))
    search = ChainSearch(pool, {*ROOTS, *context.roots}, issued, context.edition)
    search.find_chain(leaves[0]).report_root(verdict, "AWS", ROOTS)
    if context.t - issued > AGE_MAX:
        raise InvalidEvidenceError(
            "chain",
            f"The document is {context.t - issued} s old. Documents expire after 3 hours.",
            depends_on_time=True,
        )
    if issued - context.t > AHEAD_MAX:
        raise InvalidEvidenceError(
            "chain",
            f"The document's timestamp is {issued - context.t} s ahead of the verification time. Check the"
            " clocks.",
            depends_on_time=True,
        )
    verdict.add_line("chain", "The document is at most 3 hours old.")
    compare_nonce(document.nonce or b"", context.nonce, verdict)
    if not any(document.pcrs[0]):
        raise InvalidEvidenceError("debug", "The enclave is running in debug mode (register 0 is all zeros).")
    verdict.add_line("debug", "The enclave is not running in debug mode.")
    for index, value in sorted(document.pcrs.items()):
        (verdict.boot if index in (0, 1, 2) else verdict.registers)[f"pcr{index}"] = value
