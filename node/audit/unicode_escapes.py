"""Escapes invisible characters in reports identically on every Python version, whatever its Unicode version."""

from __future__ import annotations

import re
from typing import Final
from unicodedata import ucd_3_2_0

from comity.protocol.serialization.name_escaping import unescape_asset_names

_INVISIBLE_CHARACTERS: Final = re.compile(
    r"[\x00-\x1f\x7f-\xa0\xad\u034f\u0600-\u0605\u061c\u06dd\u070f\u0890\u0891\u08e2\u115f\u1160\u1680\u17b4\u17b5"
    r"\u180b-\u180f\u2000-\u200f\u2028-\u202f\u205f-\u206f\u2800\u3000\u3164\ud800-\uf8ff\ufe00-\ufe0f\ufeff\uffa0"
    r"\ufff0-\ufffb\U000110bd\U000110cd\U00013430-\U00013442\U00016fe4\U0001bca0-\U0001bca3\U0001d159"
    r"\U0001d173-\U0001d17a\U000e0000-\U0010ffff]"
)


def _escape(character: str) -> str:
    return character.encode("unicode_escape").decode("ascii")


def escape_invisible_characters(text: str) -> str:
    """Escape invisible characters in text for an audit report's HTML page.

    Unassigned Unicode code points are left unchanged, because a browser draws a visible box for them. This differs from
    `escape_invisible`, which escapes them too.
    """
    return _INVISIBLE_CHARACTERS.sub(lambda match: _escape(match[0]), unescape_asset_names(text))


def escape_new_unicode_characters(text: str) -> str:
    """Escape characters added after Unicode 3.2, which another Python version may not recognize.

    `text` should already have been escaped with `escape_invisible`.
    """
    return "".join(
        _escape(character) if ucd_3_2_0.category(character) == "Cn" else character for character in text
    )
