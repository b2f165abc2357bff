"""Parses asset names and patterns (`AssetName`), and escapes asset and column names for use in records.

Records use only ASCII in asset names, so that two different names can't look alike, and allow no invisible characters
in column names. Other characters are escaped, and `unescape_asset_names` and `unescape_column_name` restore them. A
name that is already valid in a record is left unchanged.

Spec: docs/spec/names.md section 8.
"""

from __future__ import annotations

import re
import shlex
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Collection, Container
from typing import Final, NamedTuple

import msgspec

from comity.protocol.errors import ConfigError
from comity.protocol.serialization.identifiers import UNPRINTABLE_CHARS, AssetPattern

_UNESCAPED_SEGMENT: Final = re.compile(r"[A-Za-z0-9_](?:[A-Za-z0-9._-]*[A-Za-z0-9_])?")
_ESCAPE_PREFIX: Final = "_u-"
_ESCAPED: Final = re.compile(r"(?<![A-Za-z0-9._-])_u-([A-Za-z0-9_-]+)_(?![A-Za-z0-9._-])")
_COLUMN_CHARS_TO_ESCAPE: Final = re.compile(f"[{UNPRINTABLE_CHARS}]|_(?=x[0-9A-F]{{4}}_)")
_ESCAPED_CHARACTER: Final = re.compile(r"_x([0-9A-F]{4})_")
_RULE_CHARS_TO_ESCAPE: Final = re.compile(
    r"[^!#-'*+\--:<>-\[\]-~\U00010000-\U0010FFFF]|\A-?[0-9](?=[0-9]*\Z)"
)
"""Matches characters that can't appear in a parameter value in a rule. It also matches the start of an all-digit value,
which would be parsed as a number.
"""
_VOWEL_SOUND: Final = re.compile(r"[aio]|e(?!u)|u(?![a-z][aeiou]|[iu])", re.IGNORECASE)


class AssetName(msgspec.Struct, frozen=True):
    """An asset name or pattern, split into its member and path. Both fields are escaped as they are in records.

    Attributes:
        member: the writer's domain, `*` in a pattern that matches every member, or empty if the name has no member.
        path: the rest of the name, such as `study/released`.
    """

    member: str
    path: str

    @classmethod
    def from_id(cls, asset: str) -> AssetName:
        """Parse an asset ID or pattern from a record. The first segment is the member, even if no path follows."""
        member, _, path = asset.partition("/")
        return cls(member, path)

    @classmethod
    def from_user_input(
        cls, text: str, own_member: str = "", domains: Container[str] | None = None
    ) -> AssetName:
        """Parse and escape an asset name as a user typed it.

        The asset belongs to `own_member` unless the name starts with a member (see `has_member_prefix`).
        """
        escaped = escape_asset_name(text)
        return cls.from_id(escaped) if has_member_prefix(text, domains) else cls(own_member, escaped)

    @classmethod
    def from_user_pattern(cls, text: str, own_member: str, domains: Collection[str] = ()) -> AssetName:
        """Parse and escape an asset pattern as a user typed it.

        The text before the first slash is treated as a member's domain if it is `*`, this organization's domain
        (`own_member`), or one of the known `domains`.
        """
        escaped = escape_asset_pattern(text)
        if has_member_prefix(text, ("*", own_member, *domains)) or (not domains and has_member_prefix(text)):
            return cls.from_id(escaped)
        return cls(own_member, escaped)

    @property
    def id(self) -> str:
        """The full name as it appears in records, or only the path if there is no member."""
        return f"{self.member}/{self.path}" if self.member else self.path

    @property
    def parts(self) -> tuple[str, ...]:
        """The slash-separated segments of the path."""
        return split_asset_name(self.path)

    @property
    def unescaped_path(self) -> str:
        """The path in its original, unescaped spelling."""
        return unescape_asset_names(self.path)

    @property
    def unescaped_parts(self) -> tuple[str, ...]:
        """The segments of the path in their original, unescaped spelling."""
        return split_asset_name(self.unescaped_path)

    def to_relative_name(self, own_member: str) -> str:
        """Return only the path if the asset belongs to `own_member`, and otherwise the full asset ID."""
        return self.path if self.member == own_member else self.id


class AssetPartitionKey(NamedTuple):
    """An asset name and a partition key, as given in a request or record. An empty key means the whole asset."""

    asset: str
    partition: str

    def strip_member(self) -> AssetPartitionKey:
        """Return a copy with the member's domain removed from `asset`, which must be a full asset ID."""
        return AssetPartitionKey(AssetName.from_id(self.asset).path, self.partition)


def has_member_prefix(text: str, domains: Container[str] | None = None) -> bool:
    """Check whether an asset name starts with a member's domain.

    The first segment must be one of `domains`. If `domains` is `None`, any first segment that contains a dot qualifies.
    """
    first, slash, _ = text.partition("/")
    return bool(slash) and ("." in first if domains is None else first in domains)


def parse_asset_partition(text: str) -> tuple[str, str | None]:
    """Split `ASSET` or `ASSET@PARTITION` into the asset and the partition, which is `None` if there is no `@`."""
    asset, at_sign, partition = text.partition("@")
    return asset, partition if at_sign else None


def split_asset_name(name: str) -> tuple[str, ...]:
    """Split an asset name or pattern at slashes, keeping any member prefix and without escaping or unescaping."""
    return tuple(name.split("/"))


def escape_asset_name(name: str) -> str:
    """Escape an asset name for use in records, encoding each segment that has unsupported characters in base64url.

    A name that is already escaped is returned unchanged.
    """
    return "/".join(_escape_segment(part) for part in split_asset_name(name))


def escape_asset_pattern(pattern: str) -> str:
    """Escape an asset pattern for use in records.

    A segment that mixes `*` with other characters, such as `monthly*`, is left unchanged, so that validation rejects
    the resulting pattern.
    """
    return "/".join(part if "*" in part else _escape_segment(part) for part in split_asset_name(pattern))


def qualify_asset_pattern(
    pattern: str, *, member: str, domains: Collection[str] = (), of_everybody: bool = False
) -> str:
    """Convert a user's asset pattern to the escaped, fully qualified pattern that records use.

    A fully qualified pattern starts with a member's domain name.

    Args:
        member: the domain to add to a pattern that doesn't start with one.
        domains: the domains in which members write assets. If it is empty, any first segment that contains a dot is
            treated as a domain.
        of_everybody: whether `**` on its own matches the assets of all members.

    Raises:
        `ConfigError`: if `pattern` is not a valid asset pattern.
    """
    if of_everybody and pattern == "**":
        return "*/**"
    if pattern in domains:
        raise ConfigError(
            f"{pattern} is a member, not an asset pattern. To match all of its assets, use '{pattern}/**'."
        )
    name = AssetName.from_user_pattern(pattern, member, domains)
    try:
        # Unlike `name.id`, this string fails validation if the member is empty.
        return msgspec.convert(f"{name.member}/{name.path}", AssetPattern)
    except msgspec.ValidationError as exc:
        raise ConfigError(
            f"Invalid asset pattern {pattern!r:.80}. Use 'released' for one asset, 'reports/*' for one"
            " level, 'reports/**' for all levels, or '*/released' for that asset from every member."
        ) from exc


def _escape_segment(part: str) -> str:
    if part in ("", "*", "**") or _UNESCAPED_SEGMENT.fullmatch(part):
        return part
    encoded = urlsafe_b64encode(part.encode(errors="surrogatepass")).decode().rstrip("=")
    return f"{_ESCAPE_PREFIX}{encoded}_"


def unescape_asset_names(text: str) -> str:
    """Return `text` with every escaped asset name restored to its original spelling."""
    return _ESCAPED.sub(_unescape_segment, text) if _ESCAPE_PREFIX in text else text


def quote_asset_for_shell(name: str) -> str:
    """Restore an asset name's original spelling, and quote it as a single argument for a POSIX shell.

    In signed records, special characters in asset names are escaped. This function unescapes the name repeatedly until
    no escapes remain. Otherwise, code that later unescapes the whole shell command could restore a character that ends
    the quoted string.
    """
    unescaped = unescape_asset_names(name)
    return shlex.quote(name) if unescaped == name else quote_asset_for_shell(unescaped)


def _unescape_segment(match: re.Match[str]) -> str:
    encoded = match[1]
    try:
        part = urlsafe_b64decode(encoded + "=" * (-len(encoded) % 4)).decode()
    except ValueError:
        return match[0]
    # Treat the segment as an escape only if `_escape_segment` would have produced it. Otherwise, it is an ordinary
    # name. A decoded segment must not contain a slash, so that a name can't pose as a longer path.
    return part if "/" not in part and _escape_segment(part) == match[0] else match[0]


def escape_column_name(name: str) -> str:
    """Escape invisible characters in a column name for use in records.

    For example, a line break becomes `_x000A_`, as in spreadsheet files.
    """
    return _COLUMN_CHARS_TO_ESCAPE.sub(lambda match: f"_x{ord(match[0]):04X}_", name)


def escape_column_for_rule(name: str) -> str:
    """Escape a column name for use as a parameter value in a rule.

    For example, `Fälle` is escaped as in `min_count(column=F_x00E4_lle, least=5)`.
    """
    return _RULE_CHARS_TO_ESCAPE.sub(
        lambda match: "".join(f"_x{ord(character):04X}_" for character in match[0]), escape_column_name(name)
    )


def unescape_column_name(name: str) -> str:
    """Convert an escaped column name from a record back to the name that the table uses."""
    return _ESCAPED_CHARACTER.sub(lambda match: chr(int(match[1], 16)), name)


def add_indefinite_article(noun: str) -> str:
    """Prefix a noun with its indefinite article, as in `an officer`, `a user`, or `a DataFrame`."""
    return f"an {noun}" if _VOWEL_SOUND.match(noun) else f"a {noun}"
