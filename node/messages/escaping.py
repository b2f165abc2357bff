"""Escapes control and invisible characters of records for terminals and JSON, and quotes words for the shell.

A partition, a step or a reason has the text that its author wrote. On a terminal, such a text could move the cursor,
turn the direction of reading, or begin a line that looks like one of Comity's.
"""

from __future__ import annotations

import json
import re
from typing import Any, Final, cast

from comity.protocol.serialization.name_escaping import quote_asset_for_shell, unescape_asset_names

_IGNORABLE: Final = (
    "\u034f\u115f\u1160\u17b4\u17b5\u180b-\u180f\u3164\ufe00-\ufe0f\uffa0\U000e0100-\U000e01ef"
)
"""Letters and marks that are drawn as nothing, but that `str.isprintable` takes for visible: fillers of Hangul,
inherent vowels of Khmer, joiners and variation selectors. They have Unicode's property Default_Ignorable_Code_Point
(DerivedCoreProperties.txt, Unicode 17). UAX 44 says what it means, and UAX 31 advises against them in names.
`str.isprintable` rejects all other characters with this property."""
_BLANK: Final = "\u2800\U00013441\U00013442\U00016fe4\U0001d159"
"""Signs without that property whose glyph is empty by their name in UnicodeData.txt: Braille pattern blank, full and
half blank of Egyptian hieroglyphs, filler of Khitan small script, null notehead."""
_INVISIBLE: Final = re.compile(f"[{_IGNORABLE}{_BLANK}]")
_NOT_PRINTABLE_ASCII: Final = re.compile(r"[^ -~]")
_PLAIN_TOKEN: Final = re.compile(r"[A-Za-z0-9_./:@+=~-]+")
_SPACES: Final = re.compile(r"  +")


def escape_invisible(text: str) -> str:
    r"""Return the text with an escape for every character that cannot be seen: `\x1b`, `\n`, `\u202e`.

    These are Unicode's control, format, private, unassigned and surrogate characters, every separator except the space,
    and letters, marks and signs that are drawn as nothing. Visible characters stay as they are, except in ids of
    assets: those are shown as the names that people gave.
    """
    text = unescape_asset_names(text)
    if is_visible(text):
        return text
    return _NOT_PRINTABLE_ASCII.sub(_escape_character, text)


def is_visible(text: str) -> bool:
    """Return whether every character can be seen, or is the space."""
    return text.isprintable() and _INVISIBLE.search(text) is None


def escape_inline(text: str) -> str:
    """Return a free text for use within a line: like `visible`, and with escapes for blanks in a row.

    Without these escapes, a text could fill a line with blanks.
    """
    return _SPACES.sub(lambda match: r"\x20" * len(match.group()), escape_invisible(text))


def quote_if_needed(text: str) -> str:
    """Return a free text for use among others: a plain word as it is, any other text in quotes that show its end."""
    if _PLAIN_TOKEN.fullmatch(text):
        return text
    escaped = escape_inline(text).replace('"', '\\"')
    return f'"{escaped}"'


def quote_for_shell(text: object) -> str:
    """Return a path or name as one word of a command that is shown to people, for a POSIX shell."""
    return quote_asset_for_shell(str(text))


def _escape_character(match: re.Match[str]) -> str:
    character = match[0]
    return character if is_visible(character) else character.encode("unicode_escape").decode("ascii")


def _escape_json_character(match: re.Match[str]) -> str:
    character = match[0]
    return character if character == "\n" or is_visible(character) else json.dumps(character)[1:-1]


def restore_asset_names(value: Any) -> Any:
    """Return a JSON value in which assets have the names that people gave them, as in `visible`."""
    if isinstance(value, str):
        return unescape_asset_names(value)
    if isinstance(value, dict):
        fields = cast("dict[str, Any]", value)
        return {unescape_asset_names(name): restore_asset_names(field) for name, field in fields.items()}
    if isinstance(value, list | tuple):
        return [restore_asset_names(entry) for entry in cast("list[Any]", value)]
    return value


def format_safe_json(value: Any, *, indent: int | None = None) -> str:
    """Return JSON that is safe to show: characters that cannot be seen are escaped as in JSON."""
    text = json.dumps(value, ensure_ascii=False, sort_keys=False, indent=indent)
    if indent is None and is_visible(text):
        return text
    # The only line breaks in JSON are those between its lines.
    return _NOT_PRINTABLE_ASCII.sub(_escape_json_character, text)
