"""Edits values in hand-written TOML files, preserving their comments, line endings, and byte order mark.

Line numbers are compiled into signed policies, so an edit must not move anything else. tomlkit therefore gets only the
lines from the key to the next table header. In a whole file, it would regroup the `[[assets]]` entries that other
tables separate, and add a key below the comments that introduce the next table.
"""

from __future__ import annotations

import re
import stat
from codecs import BOM_UTF8
from collections.abc import Sequence
from pathlib import Path
from typing import Any, cast

from comity.node.node_dir.private_files import write_file
from comity.protocol.serialization.toml_document import KeyPath, TomlDocument


class _Excerpt:
    """The lines from an existing key to the next table header, parsed by tomlkit. `parent[name]` is the key's value."""

    def __init__(self, document: TomlDocument, key: KeyPath) -> None:
        import tomlkit

        lines = [f"{line}\n" for line in document.text.removesuffix("\n").split("\n")]
        first = (document.find_key_line(key) or 1) - 1
        headers = [line - 1 for line in document.list_header_lines()]
        if first in headers:
            raise document.build_error(
                key, "cannot edit this table; rewrite it as an inline table on one line"
            )
        end = next((header for header in headers if header > first), len(lines))
        self.above = "".join(lines[:first])
        self._statements = tomlkit.parse("".join(lines[first:end]))
        self._below = "".join(lines[end:])

        # The first statement may have a dotted key, or contain the key in an inline table.
        outermost = next(iter(self._statements))
        start = max(index for index, name in enumerate(key) if name == outermost)
        parent = cast("Any", self._statements)
        for name in key[start:-1]:
            parent = parent[name]
        self.parent: Any = parent
        self.name = key[-1]

    def format_document(self) -> str:
        return self.above + self._statements.as_string() + self._below


def set_toml_value(document: TomlDocument, key: str | KeyPath, value: str) -> str:
    """Return the document's text with `key` set to `value`, a TOML literal.

    A key that is not at the top level must already exist. Comments inside a replaced array move above the key.

    Raises:
        `ConfigError`: if the value is a table with a header.
    """
    import tomlkit
    from tomlkit.items import Array

    key_path = (key,) if isinstance(key, str) else key
    if document.find_key_line(key_path) is None:
        return f"{key} = {value}\n{document.text}"
    excerpt = _Excerpt(document, key_path)
    previous = excerpt.parent[excerpt.name]
    if isinstance(previous, Array):
        # Overwrite the items first, because a string may contain a `#`.
        for index in range(len(previous)):
            previous[index] = 0
        excerpt.above += "".join(re.findall(r"#.*\n", previous.as_string()))
    excerpt.parent[excerpt.name] = tomlkit.value(value)
    return excerpt.format_document()


def append_toml_items(document: TomlDocument, key: KeyPath, items: Sequence[str]) -> str:
    """Return the document's text with `items`, which are TOML literals, appended to an array or inline table.

    Each new array item gets its own line, so that it is easy to see in a diff.

    Raises:
        `ConfigError`: if the value is neither an array nor an inline table.
    """
    import tomlkit
    from tomlkit.items import Array, InlineTable

    excerpt = _Excerpt(document, key)
    container = excerpt.parent[excerpt.name]
    if isinstance(container, InlineTable):
        for item in items:
            container.append(*tomlkit.key_value(item))
    elif isinstance(container, Array):
        for item in items:
            container.add_line(tomlkit.value(item), indent="    ")
        if not re.search(r"\n\s*\]\Z", container.as_string()):
            container.add_line(indent="")
    else:
        raise document.build_error(key, "cannot add items to this value; rewrite it as an array in brackets")
    return excerpt.format_document()


def overwrite_toml_file(path: Path, text: str) -> None:
    """Write edited text to an existing file, keeping the file's mode, line endings, and byte order mark."""
    path = path.resolve()
    original = path.read_bytes()
    if b"\r\n" in original:
        text = text.replace("\n", "\r\n")
    encoding = "utf-8-sig" if original.startswith(BOM_UTF8) else "utf-8"
    write_file(path, text.encode(encoding), mode=stat.S_IMODE(path.stat().st_mode))
