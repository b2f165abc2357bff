"""Defines the types for digests and for names of members, people, assets, and classes, and matches asset patterns.

Names and digests are validated where they enter the system. Names are SPIFFE IDs (https://github.com/spiffe/spiffe,
SPIFFE-ID section 2), in which people have opaque identifiers. A member is identified by its trust domain, and the name
of everything that it owns starts with that domain. All names are lowercase ASCII, so that two different names can't
look alike.

Spec: docs/spec/names.md.
"""

from __future__ import annotations

import hashlib
import re
from typing import Annotated, Any, Final, TypeAlias

import msgspec

from comity.protocol.limits import INT_MAX, INT_MIN, NAME_BYTES_MAX, SALT_BYTES

DIGEST_BYTES: Final = 32

Digest: TypeAlias = Annotated[bytes, msgspec.Meta(min_length=DIGEST_BYTES, max_length=DIGEST_BYTES)]
"""A SHA-256 digest, such as a record ID."""

RecordId: TypeAlias = Digest
KeyId: TypeAlias = Digest
Salt: TypeAlias = Annotated[bytes, msgspec.Meta(min_length=SALT_BYTES, max_length=SALT_BYTES)]

Int: TypeAlias = Annotated[int, msgspec.Meta(ge=INT_MIN, le=INT_MAX)]
Natural: TypeAlias = Annotated[int, msgspec.Meta(ge=0, le=INT_MAX)]
Timestamp: TypeAlias = Annotated[int, msgspec.Meta(ge=0, le=253_402_300_799)]
"""Whole seconds since 1970-01-01T00:00:00Z, up to the end of the year 9999."""

PartsPerMillion: TypeAlias = Annotated[int, msgspec.Meta(ge=0, le=1_000_000)]

_LABEL = r"[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?"
_SEGMENT = r"[a-z0-9](?:[a-z0-9._-]{0,126}[a-z0-9])?"
_MEMBER = rf"{_LABEL}(?:\.{_LABEL})*"

MemberId: TypeAlias = Annotated[str, msgspec.Meta(pattern=rf"^{_MEMBER}\Z", max_length=NAME_BYTES_MAX)]
"""An organization's trust domain, such as `clinic-north.example`."""

Recipient: TypeAlias = Annotated[
    str, msgspec.Meta(pattern=rf"^(?:\*|{_MEMBER})\Z", max_length=NAME_BYTES_MAX)
]
"""A member that receives copies of data, or `*` for every member."""

SpiffeId: TypeAlias = Annotated[
    str, msgspec.Meta(pattern=rf"^spiffe://{_MEMBER}(?:/{_SEGMENT})+\Z", max_length=NAME_BYTES_MAX)
]
"""The ID of a node, person, agent, or code location, such as `spiffe://clinic-north.example/operator/7f3a`."""

_ASSET_SEGMENT = r"[A-Za-z0-9_](?:[A-Za-z0-9._-]{0,126}[A-Za-z0-9_])?"
AssetId: TypeAlias = Annotated[
    str, msgspec.Meta(pattern=rf"^{_MEMBER}(?:/{_ASSET_SEGMENT})+\Z", max_length=NAME_BYTES_MAX)
]
"""The writer's trust domain followed by the asset's path, such as `clinic-north.example/released`."""

AssetPattern: TypeAlias = Annotated[
    str,
    msgspec.Meta(
        pattern=rf"^(?:\*|{_MEMBER})(?:/{_ASSET_SEGMENT})*(?:/\*\*|/\*)?\Z", max_length=NAME_BYTES_MAX
    ),
]
"""An asset ID that may contain wildcards. The first segment can be `*` (any member), and the last can be `*` (one
segment) or `**` (all remaining segments).
"""

ClassName: TypeAlias = Annotated[
    str, msgspec.Meta(pattern=rf"^{_SEGMENT}(?:/{_SEGMENT})*\Z", max_length=NAME_BYTES_MAX)
]
"""The name of an authority class or data class, such as `health/data-steward`."""

Realm: TypeAlias = Annotated[
    str, msgspec.Meta(pattern=rf"^(?:production|preview/{_SEGMENT})\Z", max_length=NAME_BYTES_MAX)
]
"""An environment: either `production`, or `preview/<name>`, whose results never reach production."""

UNPRINTABLE_CHARS: Final = r"\x00-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069"
"""The contents of a regex character class for characters that move the cursor or change the text direction: the C0,
DEL, and C1 control characters, the line and paragraph separators, and the bidi controls of UAX #9. A string could use
them to overwrite text that is displayed next to it.
"""
PRINTABLE_PATTERN: Final = rf"^[^{UNPRINTABLE_CHARS}]*\Z"

ShortText: TypeAlias = Annotated[str, msgspec.Meta(pattern=PRINTABLE_PATTERN, max_length=NAME_BYTES_MAX)]
"""A short string from a person or a program, which may contain any Unicode character that is not in
`UNPRINTABLE_CHARS`.
"""
Code: TypeAlias = Annotated[str, msgspec.Meta(pattern=r"^[a-z][a-z0-9_]{0,63}\Z")]
"""The stable code of a cause, need, obligation, or claim."""

PRODUCTION: Final = "production"

_DOMAIN_PREFIX = re.compile(rf"^(?:spiffe://)?({_MEMBER})(?:/|\Z)")


def sha256(data: bytes) -> bytes:
    return hashlib.sha256(data).digest()


def get_member_id(name: str) -> str:
    """Return the member's trust domain at the start of a SPIFFE ID or asset ID, or an empty string if absent."""
    match = _DOMAIN_PREFIX.match(name)
    return match.group(1) if match else ""


def matches_type(value: object, value_type: Any) -> bool:
    """Check whether `value` satisfies a constrained type, such as `SpiffeId` or `Digest`."""
    try:
        # Without `builtin_types`, msgspec would accept a Base64 string as bytes.
        msgspec.convert(value, value_type, strict=True, builtin_types=(bytes,))
    except msgspec.ValidationError:
        return False
    return True


def matches_pattern(pattern: str, asset: str) -> bool:
    """Check whether an asset ID matches an `AssetPattern`."""
    if "*" not in pattern:
        return pattern == asset
    pattern_parts = pattern.split("/")
    segments = asset.split("/")
    if pattern_parts[0] not in ("*", segments[0]):
        return False
    for index, part in enumerate(pattern_parts[1:], start=1):
        if part == "**":
            return len(segments) > index
        if index >= len(segments) or part not in ("*", segments[index]):
            return False
    return len(pattern_parts) == len(segments)


def is_pattern_within(inner: str, outer: str) -> bool:
    """Check whether every asset that matches the pattern `inner` also matches the pattern `outer`.

    The result is exact for the `AssetPattern` grammar.
    """
    left = inner.split("/")
    right = outer.split("/")
    if right[0] != "*" and left[0] != right[0]:
        return False
    for index, part in enumerate(right[1:], start=1):
        if part == "**":
            return len(left) > index
        if index >= len(left) or left[index] == "**":
            return False
        if part != "*" and left[index] != part:
            return False
    return len(left) == len(right)


def are_patterns_overlapping(one: str, other: str) -> bool:
    """Check whether at least one asset ID matches both patterns."""
    left = one.split("/")
    right = other.split("/")
    for first, second in zip(left, right, strict=False):
        if "**" in (first, second):
            return True
        if first != second and "*" not in (first, second):
            return False
    return len(left) == len(right)
