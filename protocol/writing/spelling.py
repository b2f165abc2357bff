"""Escapes special characters in names of assets and columns for records, restores them, and completes typed patterns.

Records name assets in ASCII, so that no two names look alike, and columns without invisible characters. Any other
character is escaped, and `assets_as_written` and `column_as_written` restore it. Every name that a record can hold
stays as it is.

Spec: docs/spec/names.md section 8.
"""

from __future__ import annotations

import re
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Collection
from typing import Final

import msgspec

from comity.protocol.errors import ConfigError
from comity.protocol.writing.identifiers import UNSHOWN, AssetPattern

_PART: Final = re.compile(r"[A-Za-z0-9_](?:[A-Za-z0-9._-]*[A-Za-z0-9_])?")
_MARK: Final = "_u-"
_ESCAPED: Final = re.compile(r"(?<![A-Za-z0-9._-])_u-([A-Za-z0-9_-]+)_(?![A-Za-z0-9._-])")
_UNSEEN: Final = re.compile(f"[{UNSHOWN}]|_(?=x[0-9A-F]{{4}}_)")
_ESCAPED_CHARACTER: Final = re.compile(r"_x([0-9A-F]{4})_")
_NOT_IN_TERMS: Final = re.compile(r"[^!#-'*+\--:<>-\[\]-~\U00010000-\U0010FFFF]|\A-?[0-9](?=[0-9]*\Z)")
"""Characters that a rule cannot have in the value of a term. A value of digits alone would be a number."""
_VOWEL_SOUND: Final = re.compile(r"[aio]|e(?!u)|u(?![a-z][aeiou]|[iu])", re.IGNORECASE)


def asset_spelled(name: str) -> str:
    """An asset's name as records hold it: a part with other characters is written in base64url.

    A name that is already spelled this way does not change.
    """
    return "/".join(_part_spelled(part) for part in name.split("/"))


def pattern_spelled(pattern: str) -> str:
    """A pattern of assets as records hold it.

    A star within a part, as in `monthly*`, stays as it is. So the result is not a valid pattern, and is refused.
    """
    return "/".join(part if "*" in part else _part_spelled(part) for part in pattern.split("/"))


def whole_pattern(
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
    first, slash, _ = pattern.partition("/")
    if not slash and first in domains:
        raise ConfigError(f"{pattern} is a member: write '{pattern}/**' for all of its assets")
    is_whole = slash and (first in ("*", member, *domains) or (not domains and "." in first))
    spelled = pattern_spelled(pattern)
    try:
        return msgspec.convert(spelled if is_whole else f"{member}/{spelled}", AssetPattern)
    except msgspec.ValidationError as exc:
        raise ConfigError(
            f"{pattern!r:.80} is not a pattern of assets: write 'released', 'reports/*' for one level, "
            "'reports/**' for everything below, or '*/released' for that of each member"
        ) from exc


def _part_spelled(part: str) -> str:
    if part in ("", "*", "**") or _PART.fullmatch(part):
        return part
    encoded = urlsafe_b64encode(part.encode(errors="surrogatepass")).decode().rstrip("=")
    return f"{_MARK}{encoded}_"


def assets_as_written(text: str) -> str:
    """The text with the names of assets as people wrote them."""
    return _ESCAPED.sub(_part_as_written, text) if _MARK in text else text


def _part_as_written(match: re.Match[str]) -> str:
    encoded = match[1]
    try:
        part = urlsafe_b64decode(encoded + "=" * (-len(encoded) % 4)).decode()
    except ValueError:
        return match[0]
    # Only a part that this module has written is an escape; any other part is an ordinary name. A part has no slash, so
    # that no name looks like a longer one.
    return part if "/" not in part and _part_spelled(part) == match[0] else match[0]


def column_spelled(name: str) -> str:
    """A column's name as records hold it: a line break, say, is `_x000A_`, as spreadsheets write it."""
    return _UNSEEN.sub(lambda match: f"_x{ord(match[0]):04X}_", name)


def column_in_term(name: str) -> str:
    """A column's name as a rule names it: `Fälle` as in `min_count(column=F_x00E4_lle, least=5)`."""
    return _NOT_IN_TERMS.sub(
        lambda match: "".join(f"_x{ord(character):04X}_" for character in match[0]), column_spelled(name)
    )


def column_as_written(name: str) -> str:
    """The name that a table has, of a column in a record."""
    return _ESCAPED_CHARACTER.sub(lambda match: chr(int(match[1], 16)), name)


def with_article(noun: str) -> str:
    """A name after its indefinite article: `an officer`, `a user`, `a DataFrame`."""
    return f"an {noun}" if _VOWEL_SOUND.match(noun) else f"a {noun}"


def is_whole(asset: str) -> bool:
    """Whether an asset is named with the member that writes it."""
    first, slash, _ = asset.partition("/")
    return bool(slash) and "." in first
