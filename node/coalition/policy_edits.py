"""Writes the decisions of `comity policy review` into the text of `policy.toml`. All comments stay."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any, Final

from comity.node.coalition.governance_files import FILE_BYTES_MAX
from comity.protocol.decision_inputs.column_classes import names_among
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.identifiers import pattern_matches
from comity.protocol.serialization.name_escaping import AssetName, pattern_spelled
from comity.protocol.serialization.toml_document import TomlDocument, parse_toml, with_items, with_value
from comity.protocol.serialization.toml_values import quote

_OWN_TABLE: Final = re.compile(r"\s*\[\[?\s*assets\s*\.")
"""The header of a table within an entry, such as `[assets.mask]`."""


class PolicyEditor:
    """The text of a policy file, while it is edited."""

    def __init__(self, document: TomlDocument) -> None:
        self.document = document

    def _replace(self, text: str) -> None:
        self.document = parse_toml(text, FILE_BYTES_MAX, self.document.source)

    def _position_of(self, asset: str) -> int | None:
        patterns = (pattern_spelled(entry["pattern"]) for entry in self.document.values.get("assets", ()))
        return next(
            (place for place, pattern in enumerate(patterns) if pattern_matches(pattern, asset)), None
        )

    def entry_for(self, asset: str) -> Mapping[str, Any]:
        """The first entry that matches an asset; empty if there is none."""
        position = self._position_of(asset)
        return {} if position is None else self.document.values["assets"][position]

    def close(self, data_class: str) -> None:
        """Close a data class, and let the classes of its columns begin at their sources."""
        self._replace(with_value(self.document, "closed", f"[{quote(data_class)}]"))
        header = re.compile(rf"(?m)^\[column_classes\.{data_class}\]")
        tables = self.document.values.get("column_classes", {}).values()
        if all(isinstance(table, dict) for table in tables) and "[column_classes]" not in self.document.text:
            self._replace(header.sub("[column_classes]", self.document.text))

    def place(self, asset: str, data_class: str) -> None:
        """Give an asset an entry of its own with a data class."""
        self._set(self._own_entry(asset), "data_class", quote(data_class))

    def decide(self, asset: str, lines: Mapping[str, Sequence[str]]) -> None:
        """Add columns to lines such as `keep` and `withhold` of an asset's own entry. It then has `keep`."""
        position = self._own_entry(asset)
        kept = self.entry_for(asset).get("keep", [])
        if gone := names_among(kept, lines.get("withhold", ())):
            self._set(position, "keep", f"[{', '.join(quote(name) for name in kept if name not in gone)}]")
        for line, names in reversed({"keep": (), **lines}.items()):
            if line not in self.entry_for(asset):
                self._set(position, line, "[]")
            listed = self.entry_for(asset)[line]
            items = [quote(name) for name in names if not names_among([name], listed)]
            if isinstance(listed, dict):
                # An empty text stands for a missing value.
                items = [f'{item} = ""' for item in items]
            if items:
                self._replace(with_items(self.document, ("assets", position, line), items))

    def _set(self, position: int, key: str, value: str) -> None:
        if key in self.document.values["assets"][position]:
            self._replace(with_value(self.document, ("assets", position, key), value))
            return
        lines, below = (
            self.document.text.split("\n"),
            self.document.line_of(("assets", position, "data_class")) or 0,
        )
        self._replace("\n".join([*lines[:below], f"{key} = {value}", *lines[below:]]))

    def _own_entry(self, asset: str) -> int:
        """The position of an entry for this asset alone. A new one copies the lines of the wider entry below it."""
        position, own = self._position_of(asset), quote(f"*/{AssetName.of_id(asset).written_path}")
        if position is None:
            self._replace(
                f'{self.document.text.rstrip()}\n\n[[assets]]\npattern = {own}\ndata_class = "internal"\n'
            )
            return len(self.document.values["assets"]) - 1
        lines, first = self.document.text.split("\n"), (self.document.line_of(("assets", position)) or 1) - 1
        if not lines[first].lstrip().startswith("[["):
            raise ConfigError(
                f"Can't edit {self.document.source} automatically. Give each asset entry its own [[assets]]"
                " header instead of using an inline table."
            )
        pattern = AssetName.of_id(self.entry_for(asset)["pattern"])
        if "*" not in pattern.path:
            return position
        copied = [line for line in lines[first : self._end_of(first)] if line.strip()[:1] not in ("", "#")]
        while first and lines[first - 1].lstrip().startswith("#"):
            first -= 1
        self._replace("\n".join([*lines[:first], *copied, "", *lines[first:]]))
        self._set(position, "pattern", own.replace("*", pattern.member, 1))
        return position

    def _end_of(self, header: int) -> int:
        """The index of the line after the entry that begins at an index."""
        lines = self.document.text.split("\n")
        later = (line - 1 for line in self.document.header_lines() if line - 1 > header)
        return next((index for index in later if not _OWN_TABLE.match(lines[index])), len(lines))
