"""Loads the templates for `comity audit --template`.

A template lists the requirements of a law or a review, each with the records that address it.
"""

from __future__ import annotations

from functools import cache
from typing import Any, Final

import msgspec

from comity.node.audit.legacy.formats import LAST_LEGACY_FORMAT, read_legacy_templates
from comity.node.audit.wording import NEWEST_FORMAT, read_frozen_toml

FIRST_OVERLAY_FORMAT: Final = 8
"""The first format whose template file contains only the differences from the previous format."""


class Requirement(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One requirement of a law or a review, in an audit report template.

    The report's HTML page shows each requirement. If `by` is set, the page also shows counts of the relevant rows.

    Attributes:
        at: where the requirement appears in the source document.
        answer: what the records show about the requirement.
        cannot: what the records cannot show about the requirement.
        by: the row fields to group the counts by. When grouping by `classes_left` (the exported classes), rows that
            have no exported classes are skipped.
        outcomes: the outcomes of the rows to count.
    """

    at: str
    demand: str
    answer: str = ""
    cannot: str = ""
    by: tuple[str, ...] = ()
    outcomes: tuple[str, ...] = ()


class ReportTemplate(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """An audit report template, which lists the requirements of one source document, such as a law.

    Attributes:
        leaves_out: the parts of the source that none of the requirements summarizes.
        applies: a note on when or to what the source document applies, such as the date on which a law takes effect or
            the systems that it excludes.
    """

    title: str
    source: str
    leaves_out: str
    demands: tuple[Requirement, ...]
    applies: str = ""


def _apply_change(requirements: list[dict[str, Any]], change: dict[str, Any] | list[dict[str, Any]]) -> None:
    """Update the requirements that have the same `at`. A list has separate fields for each of them, in order."""
    changes = change if isinstance(change, list) else [change] * len(requirements)
    for requirement, fields in zip(requirements, changes, strict=True):
        requirement.update(fields)


@cache
def load_templates(format_version: int = NEWEST_FORMAT) -> dict[str, ReportTemplate]:
    """Return the audit report templates by name, in the wording of the given report format version."""
    if format_version <= LAST_LEGACY_FORMAT:
        return msgspec.convert(
            read_legacy_templates(format_version, read_frozen_toml), dict[str, ReportTemplate]
        )
    templates = read_frozen_toml(f"templates_{format_version}.toml")
    if format_version >= FIRST_OVERLAY_FORMAT:
        overlay = templates
        templates = msgspec.to_builtins(load_templates(format_version - 1))
        for name, changes in overlay.items():
            for at, change in changes.items():
                requirements = [entry for entry in templates[name]["demands"] if entry["at"] == at]
                _apply_change(requirements, change)
    return msgspec.convert(templates, dict[str, ReportTemplate])
