"""Formats and parses the values in Comity's TOML files: dates, digests, public keys, and quoted strings.

`protocol/serialization/toml_document.py` parses whole files. There is no general-purpose writer, because each module
writes its own file.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import asdict, is_dataclass
from datetime import UTC, datetime, timedelta
from typing import Annotated, Any, Final, cast

import msgspec

from comity.protocol.bodies.governance import PublicKey
from comity.protocol.serialization.identifiers import DIGEST_BYTES

DATE_DESCRIPTION: Final = "a UTC timestamp in whole seconds, such as 2026-03-01T12:00:00Z"
DIGEST_DESCRIPTION: Final = f"{2 * DIGEST_BYTES} lowercase hex digits"
KEY_DESCRIPTION: Final = '{ suite = "ed25519", public = "64 hex digits" }'
_DIGEST: Final = re.compile(f"[0-9a-f]{{{2 * DIGEST_BYTES}}}")
_UNIX_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)


def quote_toml_string(text: str) -> str:
    """Quote `text` as a TOML basic string.

    JSON escaping covers every character that TOML requires to be escaped, except DEL.
    """
    return json.dumps(text, ensure_ascii=False).replace("\x7f", "\\u007f")


def format_toml_value(value: Any) -> str:
    """Format a string, path, number, digest, or public key, or a tuple or mapping of them, as a TOML literal.

    Paths are written as strings, and bytes as hex strings.
    """
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, int):
        return str(value)
    if isinstance(value, bytes):
        return quote_toml_string(value.hex())
    if isinstance(value, PublicKey):
        return f"{{ suite = {quote_toml_string(value.suite)}, public = {format_toml_value(value.value)} }}"
    if is_dataclass(value) and not isinstance(value, type):
        return (
            f"{{ {', '.join(f'{name} = {format_toml_value(part)}' for name, part in asdict(value).items() if part)}"
            f" }}"
        )
    if isinstance(value, Mapping):
        table = cast("Mapping[str, Any]", value)
        return (
            "{"
            + ", ".join(
                f"{quote_toml_string(name)} = {format_toml_value(part)}" for name, part in table.items()
            )
            + "}"
        )
    if isinstance(value, tuple):
        return f"[{', '.join(map(format_toml_value, cast('Sequence[Any]', value)))}]"
    return quote_toml_string(str(value))


def format_table_setting(setting: str, key: str, value: str) -> str:
    """Format a setting whose value is a table with one string, such as `without_listed = { id = "optouts" }`."""
    is_bare = key.isascii() and key.isidentifier()
    return f"{setting} = {{ {key if is_bare else quote_toml_string(key)} = {quote_toml_string(value)} }}"


def format_utc_timestamp(seconds: int) -> str:
    """Format Unix seconds as a UTC timestamp, such as `2026-03-01T12:00:00Z`."""
    return (_UNIX_EPOCH + timedelta(seconds=seconds)).strftime("%Y-%m-%dT%H:%M:%SZ")


def to_unix_seconds(value: object) -> int:
    """Convert a `datetime` to whole seconds since 1970.

    Raises:
        ValueError: if the value is not a UTC `datetime` in whole seconds, or is before 1970.
    """
    if not isinstance(value, datetime) or value.utcoffset() != timedelta(0) or value.microsecond:
        raise ValueError(f"not {DATE_DESCRIPTION}")
    seconds = (value - _UNIX_EPOCH) // timedelta(seconds=1)
    if seconds < 0:
        raise ValueError("the date is before 1970")
    return seconds


def parse_hex_digest(value: object) -> bytes:
    """Parse a SHA-256 digest written as lowercase hex, or raise `ValueError` for any other value."""
    if not isinstance(value, str) or not _DIGEST.fullmatch(value):
        raise ValueError(f"not {DIGEST_DESCRIPTION}")
    return bytes.fromhex(value)


class _TomlPublicKey(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    suite: str
    public: Annotated[str, msgspec.Meta(pattern=r"^(?:\s*[0-9A-Fa-f]{2})+\s*\Z")]


def parse_public_key(value: object) -> PublicKey:
    """Parse a public key from a TOML table with the keys `suite` and `public`, or raise `ValueError`."""
    toml_key = msgspec.convert(value, _TomlPublicKey)
    return msgspec.convert({"suite": toml_key.suite, "value": bytes.fromhex(toml_key.public)}, PublicKey)
