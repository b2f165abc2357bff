"""Parses the names and patterns of assets (`AssetName`), and escapes the names of assets and columns for records.

Records name assets in ASCII, so that no two names look alike, and columns without invisible characters. Any other
character is escaped, and `unescape_asset_names` and `unescape_column_name` restore it. Every name that a record can hold
stays as it is.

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
"""Characters that a rule cannot have in the value of a term. A value of digits alone would be a number."""
_VOWEL_SOUND: Final = re.compile(r"[aio]|e(?!u)|u(?![a-z][aeiou]|[iu])", re.IGNORECASE)


class AssetName(msgspec.Struct, frozen=True):
    """The name of an asset, or a pattern of assets. Both fields are escaped as in records.

    Attributes:
        member: the domain of the writer, `*` in a pattern for every member, or empty if the name has none.
        path: the rest of the name, such as `study/released`.
    """

    member: str
    path: str

    @classmethod
    def from_id(cls, asset: str) -> AssetName:
        """Parse an id or a pattern from a record. The first part is the member, also if no path follows."""
        member, _, path = asset.partition("/")
        return cls(member, path)

    @classmethod
    def from_user_input(
        cls, text: str, own_member: str = "", domains: Container[str] | None = None
    ) -> AssetName:
        """Parse a name as people write it. It belongs to `own`, unless it has a member (`has_member_prefix`)."""
        escaped = escape_asset_name(text)
        return cls.from_id(escaped) if has_member_prefix(text, domains) else cls(own_member, escaped)

    @classmethod
    def from_user_pattern(cls, text: str, own_member: str, domains: Collection[str] = ()) -> AssetName:
        """Parse a pattern as people write it. `*` and `own` count as members, beside the known `domains`."""
        escaped = escape_asset_pattern(text)
        if has_member_prefix(text, ("*", own_member, *domains)) or (not domains and has_member_prefix(text)):
            return cls.from_id(escaped)
        return cls(own_member, escaped)

    @property
    def id(self) -> str:
        """The name as records hold it. Without a member, this is the path."""
        return f"{self.member}/{self.path}" if self.member else self.path

    @property
    def parts(self) -> tuple[str, ...]:
        """The parts of the path."""
        return split_asset_name(self.path)

    @property
    def unescaped_path(self) -> str:
        """The path as people wrote it."""
        return unescape_asset_names(self.path)

    @property
    def unescaped_parts(self) -> tuple[str, ...]:
        """The parts of the path as people wrote them."""
        return split_asset_name(self.unescaped_path)

    def to_relative_name(self, own_member: str) -> str:
        """The path of an asset of `own`, and the id of any other asset."""
        return self.path if self.member == own_member else self.id


class AssetPartitionKey(NamedTuple):
    """An asset and one of its partitions, as a form or a record names them. An empty partition is the whole asset."""

    asset: str
    partition: str

    def strip_member(self) -> AssetPartitionKey:
        """The slot as its writer names it. `asset` must be an id."""
        return AssetPartitionKey(AssetName.from_id(self.asset).path, self.partition)


def has_member_prefix(text: str, domains: Container[str] | None = None) -> bool:
    """Whether a name begins with a member: one of `domains`, or any part with a dot if the domains are not known."""
    first, slash, _ = text.partition("/")
    return bool(slash) and ("." in first if domains is None else first in domains)


def parse_asset_partition(text: str) -> tuple[str, str | None]:
    """The parts of `ASSET` or `ASSET@PARTITION`, as people type it. Without the sign, the partition is None."""
    asset, at_sign, partition = text.partition("@")
    return asset, partition if at_sign else None


def split_asset_name(name: str) -> tuple[str, ...]:
    """The parts of a name or a pattern in any form, with the member if it has one. No part is escaped or restored."""
    return tuple(name.split("/"))


def escape_asset_name(name: str) -> str:
    """An asset's name as records hold it: a part with other characters is written in base64url.

    A name that is already spelled this way does not change.
    """
    return "/".join(_escape_segment(part) for part in split_asset_name(name))


def escape_asset_pattern(pattern: str) -> str:
    """A pattern of assets as records hold it.

    A star within a part, as in `monthly*`, stays as it is. So the result is not a valid pattern, and is refused.
    """
    return "/".join(part if "*" in part else _escape_segment(part) for part in split_asset_name(pattern))


def qualify_asset_pattern(
    pattern: str, *, member: str, domains: Collection[str] = (), of_everybody: bool = False
) -> str:
    """A pattern of assets as people write it, as records hold it: the own assets of `member` need no domain.

    Args:
        domains: the domains in which members write assets. If they are not known, each first part with a dot is one.
        of_everybody: whether `**` alone means the assets of all members.

    Raises:
        ConfigError: it is not a pattern.
    """
    if of_everybody and pattern == "**":
        return "*/**"
    if pattern in domains:
        raise ConfigError(
            f"{pattern} is a member, not an asset pattern. To match all of its assets, use '{pattern}/**'."
        )
    name = AssetName.from_user_pattern(pattern, member, domains)
    try:
        # Unlike `name.id`, this is refused if the member is empty.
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
    """The text with the names of assets as people wrote them."""
    return _ESCAPED.sub(_unescape_segment, text) if _ESCAPE_PREFIX in text else text


def quote_asset_for_shell(name: str) -> str:
    """A name as people wrote it, as one word of a command for a POSIX shell.

    No escape is left in it: restored later, within the command, it could end the word.
    """
    unescaped = unescape_asset_names(name)
    return shlex.quote(name) if unescaped == name else quote_asset_for_shell(unescaped)


def _unescape_segment(match: re.Match[str]) -> str:
    encoded = match[1]
    try:
        part = urlsafe_b64decode(encoded + "=" * (-len(encoded) % 4)).decode()
    except ValueError:
        return match[0]
    # Only a part that this module has written is an escape; any other part is an ordinary name. A part has no slash, so
    # that no name looks like a longer one.
    return part if "/" not in part and _escape_segment(part) == match[0] else match[0]


def escape_column_name(name: str) -> str:
    """A column's name as records hold it: a line break, say, is `_x000A_`, as spreadsheets write it."""
    return _COLUMN_CHARS_TO_ESCAPE.sub(lambda match: f"_x{ord(match[0]):04X}_", name)


def escape_column_for_rule(name: str) -> str:
    """A column's name as a rule names it: `Fälle` as in `min_count(column=F_x00E4_lle, least=5)`."""
    return _RULE_CHARS_TO_ESCAPE.sub(
        lambda match: "".join(f"_x{ord(character):04X}_" for character in match[0]), escape_column_name(name)
    )


def unescape_column_name(name: str) -> str:
    """The name that a table has, of a column in a record."""
    return _ESCAPED_CHARACTER.sub(lambda match: chr(int(match[1], 16)), name)


def add_indefinite_article(noun: str) -> str:
    """A name after its indefinite article: `an officer`, `a user`, `a DataFrame`."""
    return f"an {noun}" if _VOWEL_SOUND.match(noun) else f"a {noun}"
