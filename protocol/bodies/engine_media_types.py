"""Says whether Comity applied the permit to a database table or only checked it: in its media type, and in words.

The media type of a table in an engine also names the dialect of the digest.

Spec: docs/spec/table.md section 6.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final, TypedDict

from comity.protocol.decision_inputs.column_classes import fold_case

if TYPE_CHECKING:
    from comity.protocol.bodies.execution import Content, MaterializationRecord

ENGINE_TABLE: Final = "application/vnd.comity.engine-table.v1"
_APPLIED: Final = "; permit=applied"
_CHECKED: Final = "; permit=checked"
VIEW_SUFFIX: Final = "; view=when-built"
"""Follows the media type of an export that is a view. Its later rows are not searched."""
VIEW_MESSAGE: Final = "The table is a view, so Comity scanned its rows only at build time."


def build_engine_media_type(dialect: str, *, is_applied: bool) -> str:
    """The media type of a table to which Comity has applied the permit, or that it has only checked."""
    return f"{ENGINE_TABLE}; dialect={dialect}{_APPLIED if is_applied else _CHECKED}"


def is_engine_table(media_type: str) -> bool:
    return media_type.startswith(ENGINE_TABLE)


def is_written_externally(media_type: str) -> bool:
    """Whether another program has written the table, so that Comity has withheld nothing from it."""
    return _CHECKED in media_type


def get_enforcement_mode(media_type: str) -> str:
    """`applied` or `checked`; empty if the version is not a table in an engine."""
    return "checked" if is_written_externally(media_type) else "applied" if _APPLIED in media_type else ""


class EnforcementDetails(TypedDict, total=False):
    """How a version was held to its permit."""

    enforcement: str
    """For a table in an engine: `applied` if Comity has applied the permit, and `checked` if it has only checked the
    table that the step wrote. Missing for other versions."""
    seen: str
    """The same in words, and whether the record names content, only columns, or nothing. Missing with `enforcement`."""
    columns_not_allowed: list[str]
    """The columns that the permit does not allow, and that the step's table did not have. Missing if the record does
    not say which columns that table had."""
    columns_unnamed: int
    """The number of further withheld columns, which the record does not name. Missing for a checked table, and with
    `columns_not_allowed`."""


def summarize_enforcement(
    version: MaterializationRecord, disallowed: list[str]
) -> tuple[list[str], EnforcementDetails]:
    """The columns that count as withheld from a version, and what else its record says. All views ask here.

    Args:
        beyond: the columns that its permit does not allow. They count as withheld if the record says no more.
    """
    withheld, details = summarize_content_enforcement(version.content, disallowed)
    if VIEW_SUFFIX in version.content.media_type:
        details["seen"] = f"{details.get('seen', '')} {VIEW_MESSAGE}".lstrip()
    if not version.returned or is_written_externally(version.content.media_type):
        return withheld, details
    withheld_names = set(map(fold_case, version.withheld))
    details["columns_not_allowed"] = [name for name in disallowed if fold_case(name) not in withheld_names]
    details["columns_unnamed"] = max(
        0, version.returned - len(version.content.columns) - len(version.withheld)
    )
    positions = {fold_case(name): position for position, name in enumerate(disallowed)}
    return sorted(version.withheld, key=lambda name: positions.get(fold_case(name), len(positions))), details


def summarize_content_enforcement(
    content: Content, disallowed: list[str]
) -> tuple[list[str], EnforcementDetails]:
    """As `enforced`, from the content alone. Reports up to form 5 know no more."""
    enforcement, dialect = (
        get_enforcement_mode(content.media_type),
        re.search(r"dialect=([\w.-]+)", content.media_type),
    )
    if not enforcement:
        return disallowed, {}
    where = f" in {dialect[1]}" if dialect else ""
    record_contents = "includes its column names and content hash"
    if content.bound_by == "nothing":
        record_contents = (
            "includes only its column names"
            if content.columns
            else "includes neither its column names nor a content hash"
        )
    if enforcement == "applied":
        message = f"Comity applied the permit to the table{where}. The record {record_contents}."
        return disallowed, {"enforcement": enforcement, "seen": message}
    message = f"Comity checked the table{where} but did not write it. The record {record_contents}."
    return [], {"enforcement": enforcement, "seen": message, "columns_not_allowed": disallowed}


def format_disallowed_columns(details: EnforcementDetails) -> str:
    """The sentence about the columns that a table may not have, and did not have; empty if there are none."""
    names = ", ".join(details.get("columns_not_allowed", ()))
    return names and f"When Comity checked the table, it did not contain these disallowed columns: {names}."


def format_withheld_columns(names: Sequence[str], unnamed: int) -> str:
    """The withheld columns of a version, with those that its record only counts."""
    count = (
        f"{unnamed:,} {'more ' if names else ''}column{'' if unnamed == 1 else 's'} not named in any record"
    )
    return " and ".join(filter(None, (", ".join(names), count if unnamed else "")))
