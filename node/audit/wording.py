"""Loads the fixed ("frozen") phrases of each audit report format from the `frozen` directory.

`comity verify` renders a report's rows and HTML page again and compares the bytes. All text in the rows and the page
must therefore come from a `Wording` object. Never use a string literal or a message that commands print, because those
can change at any time. Text that a report only stores, such as `coverage` in `statement.json`, is not rendered again
and may change.

A new format is required to change a released format's phrases or templates, or to add a sentence for a new cause code.
To create a format, add files with the phrases and template fields that differ from the previous format, increment
`NEWEST_FORMAT`, allow the new number in `FolderStatement`, and write new test vectors.

Spec: docs/spec/report.md section 9.
"""

from __future__ import annotations

import tomllib
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache
from importlib.resources import files
from typing import Any, Final

from comity.node.audit.legacy.formats import LAST_LEGACY_FORMAT, read_legacy_phrases
from comity.node.store.history import HeaderSummary
from comity.protocol.serialization.toml_values import format_utc_timestamp

NEWEST_FORMAT: Final = 10


@dataclass(frozen=True, slots=True)
class Wording:
    """The phrases of one audit report format, as `str.format` templates by section and name."""

    sections: Mapping[str, Mapping[str, str]]

    def __call__(self, key: str, /, **values: object) -> str:
        """Fill in the phrase whose key is `SECTION.NAME`. If `count` is 1, prefer the singular variant `NAME_one`."""
        section, _, name = key.partition(".")
        phrases = self.sections[section]
        singular = phrases.get(f"{name}_one") if values.get("count") == 1 else None
        return (singular or phrases[name]).format_map(values)

    def format_name(self, section: str, code: str) -> str:
        """Return the display name of a record kind or a column."""
        return self.sections[section].get(code) or code.replace("_", " ")

    def describe_record(self, header: HeaderSummary, record: bytes) -> str:
        """Return a reference to a record, with its kind, ID, and time."""
        kind = self.format_name("kind", header.kind)
        return self("record.dated", kind=kind, id=record.hex(), at=format_utc_timestamp(header.at))


@cache
def load_wording(format_version: int) -> Wording:
    """Load the frozen phrases for the given audit report format version."""
    if format_version <= LAST_LEGACY_FORMAT:
        return Wording(read_legacy_phrases(format_version, read_frozen_toml))
    sections = read_frozen_toml(f"phrases_{format_version}.toml")
    for name, phrases in load_wording(format_version - 1).sections.items():
        sections[name] = {**phrases, **sections.get(name, {})}
    return Wording(sections)


def read_frozen_toml(name: str) -> dict[str, Any]:
    """Parse a TOML file from the `frozen` directory, which contains the wording of each audit report format."""
    return tomllib.loads((files("comity.node.audit") / "frozen" / name).read_text(encoding="utf-8"))
