"""Reads and writes `roots.toml` for `comity verify --roots`, and computes and checks its fingerprint.

The file identifies the coalition and the newest epoch that an auditor trusts. The auditor must get the file through a
different channel than the bundle, and people compare the file's fingerprint to confirm it. An auditor who already knows
the fingerprint can instead take the roots from a bundle.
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
"""The shortest fingerprint prefix that people may compare, which is 128 bits. With a shorter prefix, an attacker could
find matching roots by brute force.
"""
_HEX: Final = frozenset("0123456789abcdef")
_FILE_HEADER: Final = """\
# Roots of a Comity coalition, for `comity verify --roots`.
# Get this file, or its fingerprint, from the coalition itself, and never together with a bundle.
"""


class Roots(CanonicalStruct, frozen=True):
    """The identity of a coalition, and the newest of its epochs that a verifier trusts.

    Attributes:
        coalition: the ID of the first (genesis) epoch record.
        epoch_number: the number of the newest trusted epoch.
        epoch: the ID of that epoch's record.
        name: the coalition's display name, which is not an identifier.
        made: the time when that epoch was drafted, in Unix seconds. It doesn't depend on when the roots file is
            written, so all members write identical files.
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
    """Return the fingerprint that people compare for a coalition's roots: the SHA-256 of their canonical encoding."""
    return sha256(encode(roots))


def build_roots(epochs: Sequence[SignedRecord], number: int) -> Roots:
    """Build the roots that pin the epoch at index `number` of a chain, without verifying anything.

    Raises:
        `DecodeError`: if that record is not an epoch.
    """
    pinned = epochs[number]
    body = decode_body(pinned, Epoch)
    return Roots(epochs[0].id, pinned.header.number, pinned.id, body.coalition_name, body.started)


def require_fingerprint(expected: str, roots: Roots, source: str = "roots.toml") -> None:
    """Check that `roots` match a fingerprint that the user provided, ignoring whitespace and letter case.

    Raises:
        `ConfigError`: if `expected` is not a fingerprint or is too short a prefix of a fingerprint.
        `VerificationError`: with the reason `roots_other`, if the fingerprint doesn't match.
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
    """Parse a roots file. `source` is the name to show in error messages.

    Raises:
        `ConfigError`: if the text is longer than `ROOTS_BYTES_MAX` or isn't TOML, if a key is missing or unknown, if a
            value is invalid, or if epoch 0 is pinned with an ID other than the coalition's. The message reports the
            line and key.
    """
    try:
        document = parse_toml(text, ROOTS_BYTES_MAX, source)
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


def format_roots(roots: Roots) -> str:
    """Format roots as the text of a `roots.toml` file that `parse_roots` can read back."""
    return (
        f"{_FILE_HEADER}"
        f"# Fingerprint: {compute_roots_fingerprint(roots).hex()}\n\n"
        f"name = {quote_toml_string(roots.name)}\n"
        f"coalition = {quote_toml_string(roots.coalition.hex())}\n"
        f"epoch_number = {roots.epoch_number}\n"
        f"epoch = {quote_toml_string(roots.epoch.hex())}\n"
        f"made = {format_utc_timestamp(roots.made)}\n"
    )
