"""Loads `comity audit --template`: the demands of a law or a review, each beside the records that answer it."""

from __future__ import annotations

from functools import cache

import msgspec

from comity.node.audit.legacy.formats import LAST_LEGACY_FORMAT, read_legacy_templates
from comity.node.audit.wording import NEWEST_FORMAT, read_frozen_toml


class Requirement(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One demand of a law or a review. `at` is its place in the source.

    Attributes:
        answer, cannot: what the records show of it, and what they cannot show.
        by, outcomes: the page counts the rows with these outcomes by these fields. It skips rows without
            `classes_left` if that is one of the fields.
    """

    at: str
    demand: str
    answer: str = ""
    cannot: str = ""
    by: tuple[str, ...] = ()
    outcomes: tuple[str, ...] = ()


class ReportTemplate(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The demands of one source.

    Attributes:
        leaves_out: the parts of the source that no demand summarizes.
        applies: limits of the source itself.
    """

    title: str
    source: str
    leaves_out: str
    demands: tuple[Requirement, ...]
    applies: str = ""


@cache
def load_templates(format_version: int = NEWEST_FORMAT) -> dict[str, ReportTemplate]:
    """The templates in the words of one form of reports."""
    if format_version <= LAST_LEGACY_FORMAT:
        return msgspec.convert(
            read_legacy_templates(format_version, read_frozen_toml), dict[str, ReportTemplate]
        )
    return msgspec.convert(read_frozen_toml(f"templates_{format_version}.toml"), dict[str, ReportTemplate])
