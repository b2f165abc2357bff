"""Escapes control and invisible characters for terminals and JSON, and quotes arguments for the shell.

A partition key, step name, or reason in a record is arbitrary text chosen by the record's author. On a terminal, such
text could move the cursor, reverse the reading direction, or start a line that looks like Comity's own output.
"""

from __future__ import annotations

import json
import re
from typing import Any, Final, cast

from comity.protocol.serialization.name_escaping import quote_asset_for_shell, unescape_asset_names

_IGNORABLE: Final = (
    "\u034f\u115f\u1160\u17b4\u17b5\u180b-\u180f\u3164\ufe00-\ufe0f\uffa0\U000e0100-\U000e01ef"
)
"""Letters and marks that render as nothing but that `str.isprintable` accepts: Hangul fillers, Khmer inherent vowels,
joiners, and variation selectors. They have the Unicode property Default_Ignorable_Code_Point
(DerivedCoreProperties.txt, Unicode 17). UAX 44 defines the property, and UAX 31 advises against using these characters
in names. `str.isprintable` rejects all other characters with this property.
"""
_BLANK: Final = "\u2800\U00013441\U00013442\U00016fe4\U0001d159"
"""Characters that lack Default_Ignorable_Code_Point but whose names in UnicodeData.txt indicate an empty glyph: the
Braille blank pattern, the Egyptian hieroglyph full and half blanks, the Khitan small script filler, and the null
notehead.
"""
_INVISIBLE: Final = re.compile(f"[{_IGNORABLE}{_BLANK}]")
_NOT_PRINTABLE_ASCII: Final = re.compile(r"[^ -~]")
_PLAIN_TOKEN: Final = re.compile(r"[A-Za-z0-9_./:@+=~-]+")
_SPACES: Final = re.compile(r"  +")


def escape_invisible(text: str) -> str:
    r"""Replace every invisible character in `text` with an escape such as `\x1b`, `\n`, or `\u202e`.

    Invisible characters are Unicode's control, format, private-use, unassigned, and surrogate characters, every
    separator except the space, and any letters, marks, and symbols that render as nothing. Visible characters are
    unchanged, except that asset IDs are converted to the names that users gave the assets.
    """
    text = unescape_asset_names(text)
    if is_visible(text):
        return text
    return _NOT_PRINTABLE_ASCII.sub(_escape_character, text)


def is_visible(text: str) -> bool:
    """Check whether every character in `text` is visible or is a space."""
    return text.isprintable() and _INVISIBLE.search(text) is None


def escape_inline(text: str) -> str:
    """Escape invisible characters and repeated spaces in untrusted text that is shown within a line.

    Repeated spaces are escaped because they could push the rest of the text onto what looks like a new line.
    """
    return _SPACES.sub(lambda match: r"\x20" * len(match.group()), escape_invisible(text))


def quote_if_needed(text: str) -> str:
    """Format untrusted text for a message, escaping and quoting it unless it is a single plain word.

    The quotes show the reader where the text ends.
    """
    if _PLAIN_TOKEN.fullmatch(text):
        return text
    escaped = escape_inline(text).replace('"', '\\"')
    return f'"{escaped}"'


def quote_for_shell(text: object) -> str:
    """Quote a path or name as a single POSIX shell argument, for a command that is shown to the user."""
    return quote_asset_for_shell(str(text))


def _escape_character(match: re.Match[str]) -> str:
    character = match[0]
    return character if is_visible(character) else character.encode("unicode_escape").decode("ascii")


def _escape_json_character(match: re.Match[str]) -> str:
    character = match[0]
    return character if character == "\n" or is_visible(character) else json.dumps(character)[1:-1]


def restore_asset_names(value: Any) -> Any:
    """Return a copy of a JSON value in which asset IDs are replaced with the names that users gave the assets."""
    if isinstance(value, str):
        return unescape_asset_names(value)
    if isinstance(value, dict):
        fields = cast("dict[str, Any]", value)
        return {unescape_asset_names(name): restore_asset_names(field) for name, field in fields.items()}
    if isinstance(value, list | tuple):
        return [restore_asset_names(entry) for entry in cast("list[Any]", value)]
    return value


def format_safe_json(value: Any, *, indent: int | None = None) -> str:
    """Serialize a value as JSON that is safe to display, with invisible characters written as JSON escapes."""
    text = json.dumps(value, ensure_ascii=False, sort_keys=False, indent=indent)
    if indent is None and is_visible(text):
        return text
    # Any raw line break comes from indentation, because JSON escapes line breaks inside strings.
    return _NOT_PRINTABLE_ASCII.sub(_escape_json_character, text)
