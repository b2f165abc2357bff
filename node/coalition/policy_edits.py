"""Writes the decisions from `comity policy review` into `policy.toml`, preserving all comments."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any, Final

from comity.node.coalition.governance_files import FILE_BYTES_MAX
from comity.node.node_dir.toml_edits import append_toml_items, set_toml_value
from comity.protocol.decision_inputs.column_classes import filter_listed_columns
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.identifiers import matches_pattern
from comity.protocol.serialization.name_escaping import AssetName, escape_asset_pattern, unescape_asset_names
from comity.protocol.serialization.toml_document import TomlDocument, parse_toml
from comity.protocol.serialization.toml_values import quote_toml_string

_SUBTABLE_HEADER: Final = re.compile(r"\s*\[\[?\s*assets\s*\.")
"""Matches the header of a subtable of an `[[assets]]` entry, such as `[assets.mask]`."""


class PolicyEditor:
    """An in-memory editor for the text of a policy file."""

    def __init__(self, document: TomlDocument) -> None:
        self.document = document

    def _replace_text(self, text: str) -> None:
        self.document = parse_toml(text, FILE_BYTES_MAX, self.document.source)

    def _find_entry_index(self, asset: str) -> int | None:
        patterns = (
            escape_asset_pattern(entry["pattern"]) for entry in self.document.values.get("assets", ())
        )
        return next(
            (index for index, pattern in enumerate(patterns) if matches_pattern(pattern, asset)), None
        )

    def find_entry(self, asset: str) -> Mapping[str, Any]:
        """Return the first `[[assets]]` entry that matches `asset`, or an empty mapping if there is none."""
        position = self._find_entry_index(asset)
        return {} if position is None else self.document.values["assets"][position]

    def close_data_class(self, data_class: str) -> None:
        """Make a data class closed (deny-by-default), and apply its column classes to all assets.

        The `[column_classes.DATA_CLASS]` table becomes `[column_classes]` where possible, so that columns are already
        classified in the source tables.
        """
        self._replace_text(set_toml_value(self.document, "closed", f"[{quote_toml_string(data_class)}]"))
        header = re.compile(rf"(?m)^\[column_classes\.{data_class}\]")
        tables = self.document.values.get("column_classes", {}).values()
        if all(isinstance(table, dict) for table in tables) and "[column_classes]" not in self.document.text:
            self._replace_text(header.sub("[column_classes]", self.document.text))
        elif header.search(self.document.text) and "\n[column_classes]\n" in self.document.text:
            self._copy_classes_to_all_assets(data_class)

    def _copy_classes_to_all_assets(self, data_class: str) -> None:
        """Add the names in `[column_classes.DATA_CLASS]` to an existing `[column_classes]` table."""
        shared = self.document.values["column_classes"]
        header = "\n[column_classes]\n"
        for name, columns in shared[data_class].items():
            if name not in shared:
                self._replace_text(self.document.text.replace(header, f"{header}{name} = []\n", 1))
            if items := [
                quote_toml_string(column) for column in columns if column not in shared.get(name, ())
            ]:
                self._replace_text(append_toml_items(self.document, ("column_classes", name), items))

    def set_data_class(self, asset: str, data_class: str) -> None:
        """Set an asset's data class, first creating an entry for just that asset if there is none."""
        self._set_entry_value(self._ensure_exact_entry(asset), "data_class", quote_toml_string(data_class))

    def set_subject(self, asset: str, column: str) -> None:
        self._set_entry_value(self._ensure_exact_entry(asset), "subject", quote_toml_string(column))

    def add_column_decisions(self, asset: str, columns_by_key: Mapping[str, Sequence[str]]) -> None:
        """Add columns to settings such as `keep` and `withhold` in an asset's own policy entry.

        The entry is created if necessary. Afterward, it always has a `keep` allowlist, even if the list is empty.
        """
        self.add_entry_columns(self._ensure_exact_entry(asset), columns_by_key)

    def add_entry_columns(self, position: int, columns_by_key: Mapping[str, Sequence[str]]) -> None:
        """Add columns to settings such as `keep` and `withhold` in the entry at index `position`."""
        allowlist = self.document.values["assets"][position].get("keep", [])
        if removed := filter_listed_columns(allowlist, columns_by_key.get("withhold", ())):
            self._set_entry_value(
                position,
                "keep",
                f"[{', '.join(quote_toml_string(name) for name in allowlist if name not in removed)}]",
            )
        for key, names in reversed({"keep": (), **columns_by_key}.items()):
            if key not in self.document.values["assets"][position]:
                self._set_entry_value(position, key, "[]")
            listed = self.document.values["assets"][position][key]
            items = [quote_toml_string(name) for name in names if not filter_listed_columns([name], listed)]
            if isinstance(listed, dict):
                # An empty string represents a null value.
                items = [f'{item} = ""' for item in items]
            if items:
                self._replace_text(append_toml_items(self.document, ("assets", position, key), items))

    def ensure_entry_at(self, position: int, pattern: str, data_class: str) -> None:
        """Set the data class of the entry at index `position`, first inserting one if its pattern isn't `pattern`."""
        entries = self.document.values.get("assets", ())
        if position < len(entries) and escape_asset_pattern(entries[position]["pattern"]) == pattern:
            if entries[position]["data_class"] != data_class:
                self._set_entry_value(position, "data_class", quote_toml_string(data_class))
            return
        entry = (
            f"[[assets]]\npattern = {quote_toml_string(unescape_asset_names(pattern))}\n"
            f"data_class = {quote_toml_string(data_class)}\n"
        )
        if position == len(entries):
            self._replace_text(f"{self.document.text.rstrip()}\n\n{entry}")
            return
        lines = self.document.text.split("\n")
        first = (self.document.find_key_line(("assets", position)) or 1) - 1
        while first and lines[first - 1].lstrip().startswith("#"):
            first -= 1
        self._replace_text("\n".join([*lines[:first], entry, *lines[first:]]))

    def _set_entry_value(self, position: int, key: str, value: str) -> None:
        if key in self.document.values["assets"][position]:
            self._replace_text(set_toml_value(self.document, ("assets", position, key), value))
            return
        lines = self.document.text.split("\n")
        below = self.document.find_key_line(("assets", position, "data_class")) or 0
        self._replace_text("\n".join([*lines[:below], f"{key} = {value}", *lines[below:]]))

    def _ensure_exact_entry(self, asset: str) -> int:
        """Return the index of the entry for just this asset, creating the entry if necessary.

        If a wildcard entry matches the asset, the new entry is inserted above it and copies its settings.
        """
        position = self._find_entry_index(asset)
        exact_pattern = quote_toml_string(f"*/{AssetName.from_id(asset).unescaped_path}")
        if position is None:
            self._replace_text(
                f'{self.document.text.rstrip()}\n\n[[assets]]\npattern = {exact_pattern}\ndata_class = "internal"\n'
            )
            return len(self.document.values["assets"]) - 1
        lines = self.document.text.split("\n")
        first = (self.document.find_key_line(("assets", position)) or 1) - 1
        if not lines[first].lstrip().startswith("[["):
            raise ConfigError(
                f"Can't edit {self.document.source} automatically. Give each asset entry its own [[assets]]"
                " header instead of using an inline table."
            )
        pattern = AssetName.from_id(self.find_entry(asset)["pattern"])
        if "*" not in pattern.path:
            return position
        copied = [
            line for line in lines[first : self._find_entry_end(first)] if line.strip()[:1] not in ("", "#")
        ]
        while first and lines[first - 1].lstrip().startswith("#"):
            first -= 1
        self._replace_text("\n".join([*lines[:first], *copied, "", *lines[first:]]))
        self._set_entry_value(position, "pattern", exact_pattern.replace("*", pattern.member, 1))
        return position

    def copy_entry(self, position: int, asset: str) -> list[str]:
        """Return the lines of the entry at index `position`, with a pattern that matches only `asset`."""
        copy = PolicyEditor(self.document)
        copy._set_entry_value(
            position, "pattern", quote_toml_string(f"*/{AssetName.from_id(asset).unescaped_path}")
        )
        first = (copy.document.find_key_line(("assets", position)) or 1) - 1
        lines = copy.document.text.split("\n")[first : copy._find_entry_end(first)]
        return [line for line in lines if line.strip()[:1] not in ("", "#")]

    def _find_entry_end(self, header: int) -> int:
        """Return the index of the first line after the entry whose header is at line index `header`."""
        lines = self.document.text.split("\n")
        later = (line - 1 for line in self.document.list_header_lines() if line - 1 > header)
        return next((index for index in later if not _SUBTABLE_HEADER.match(lines[index])), len(lines))
