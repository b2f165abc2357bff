"""Reads and writes `roots.toml` for `comity verify --roots`, and computes and compares its fingerprint.

The file pins the coalition and the newest epoch that a verifier trusts.
The verifier gets this file through another channel than the bundle. People compare its fingerprint. A bundle can
replace the file only for a verifier that knows the fingerprint.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Final

from comity.protocol.bodies.governance import Epoch
from comity.protocol.errors import ConfigError, VerificationError
from comity.protocol.limits import ROOTS_BYTES_MAX
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.encoding import CanonicalStruct, encode
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.identifiers import Digest, Natural, ShortText, Timestamp, sha256
from comity.protocol.serialization.toml_document import ROOTS, TomlFormat, parse_toml
from comity.protocol.serialization.toml_values import (
    DATE_DESCRIPTION,
    DIGEST_DESCRIPTION,
    format_utc_timestamp,
    parse_hex_digest,
    quote_toml_string,
    to_unix_seconds,
)

FINGERPRINT_DIGITS: Final = 64
FINGERPRINT_DIGITS_MIN: Final = 32
"""The least that people compare: 128 bits. An attacker could find other roots with a shorter beginning by trying."""
_HEX: Final = frozenset("0123456789abcdef")
_FILE_HEADER: Final = """\
# Roots of a Comity coalition, for `comity verify --roots`.
# Get this file, or its fingerprint, from the coalition itself, and never together with a bundle.
"""


class Roots(CanonicalStruct, frozen=True):
    """A coalition, and the newest of its epochs that the reader trusts.

    Attributes:
        coalition: id of the genesis epoch record.
        epoch_number, epoch: number and id of the pinned epoch record.
        name: what people call the coalition. It identifies nothing.
        made: when the pinned epoch was drafted, in whole seconds since 1970: all members write the same roots.
    """

    coalition: Annotated[
        Digest, TomlFormat(f"the ID of the genesis epoch record, as {DIGEST_DESCRIPTION}", parse_hex_digest)
    ]
    epoch_number: Annotated[Natural, TomlFormat("a non-negative integer")]
    epoch: Annotated[
        Digest,
        TomlFormat(f"the ID of the record for that epoch number, as {DIGEST_DESCRIPTION}", parse_hex_digest),
    ]
    name: Annotated[ShortText, TomlFormat("a string of at most 255 characters")]
    made: Annotated[Timestamp, TomlFormat(DATE_DESCRIPTION, to_unix_seconds)]


def compute_roots_fingerprint(roots: Roots) -> bytes:
    """SHA-256 over the canonical encoding. People compare it."""
    return sha256(encode(roots))


def build_roots(epochs: Sequence[SignedRecord], number: int) -> Roots:
    """The roots that pin one epoch of a chain. Nothing is verified. Raises: DecodeError: the record is no epoch."""
    pinned = epochs[number]
    body = decode_body(pinned, Epoch)
    return Roots(epochs[0].id, pinned.header.number, pinned.id, body.coalition_name, body.started)


def require_fingerprint(expected: str, roots: Roots, source: str = "roots.toml") -> None:
    """Compare roots with the fingerprint that somebody was told. Spaces and capital letters do not matter.

    Raises:
        ConfigError: the text is not a fingerprint, or too short a part of one.
        VerificationError: `roots_other`: the fingerprint is that of other roots.
    """
    digits = "".join(expected.split()).lower()
    if not FINGERPRINT_DIGITS_MIN <= len(digits) <= FINGERPRINT_DIGITS or not _HEX.issuperset(digits):
        raise ConfigError(
            f"Invalid fingerprint {expected[: 2 * FINGERPRINT_DIGITS]!r}. Provide all {FINGERPRINT_DIGITS} hex"
            f" digits, or at least the first {FINGERPRINT_DIGITS_MIN}."
        )
    actual = compute_roots_fingerprint(roots).hex()
    if not actual.startswith(digits):
        raise VerificationError(
            "roots_other",
            f"the fingerprint of {source} is {actual}, which does not match the one you provided",
        )


def parse_roots(text: str | bytes, source: str = "roots.toml") -> Roots:
    """Read a roots file. `source` names it in errors.

    Raises:
        ConfigError: longer than `ROOTS_BYTES_MAX`, not TOML, a key is missing or unknown, or a value is not
            what it has to be; the message names line and key. Or the genesis is pinned under another id than the
            coalition.
    """
    try:
        document = parse_toml(_decode_if_utf16(text), ROOTS_BYTES_MAX, source)
    except ConfigError as exc:
        raise ConfigError(f"Expected {ROOTS}: {exc}") from exc
    document.require_kind(ROOTS)
    roots: Roots = document.read(Roots)
    if roots.epoch_number == 0 and roots.epoch != roots.coalition:
        raise document.build_error(
            ("epoch",),
            "epoch 0 is the genesis epoch, which creates the coalition, so its ID must equal the coalition"
            " ID",
        )
    return roots


def _decode_if_utf16(text: str | bytes) -> str | bytes:
    """Decode a file that `>` of Windows PowerShell wrote. Return any other text unchanged."""
    if isinstance(text, str):
        return text
    try:
        return text.decode("utf-16") if text.startswith((b"\xff\xfe", b"\xfe\xff")) else text
    except UnicodeDecodeError:
        return text


def format_roots(roots: Roots) -> str:
    """The text of a roots file, from which `parse_roots` reads the same."""
    return (
        f"{_FILE_HEADER}"
        f"# Fingerprint: {compute_roots_fingerprint(roots).hex()}\n\n"
        f"name = {quote_toml_string(roots.name)}\n"
        f"coalition = {quote_toml_string(roots.coalition.hex())}\n"
        f"epoch_number = {roots.epoch_number}\n"
        f"epoch = {quote_toml_string(roots.epoch.hex())}\n"
        f"made = {format_utc_timestamp(roots.made)}\n"
    )
