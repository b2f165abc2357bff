"""Records how a permit was enforced on a database table, and describes this to users.

Either Comity applied the permit to the table, or another program wrote the table and Comity only checked it. The
distinction is stored in the media type of the table's version. The media type also specifies the SQL dialect in which
the table's digest was computed.

Spec: docs/spec/table.md section 6.
"""

# Annotations are not postponed here: on Python 3.14, msgspec cannot resolve those that a TypedDict in another module
# inherits.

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
"""The media type suffix for a view that is restricted or exported. Rows that appear in it later are not scanned."""
CHANGED_ROWS_SUFFIX: Final = "; changed-rows=kept"
"""The media type suffix for a dbt model that has kept rows which no longer matched the table's last record."""
VIEW_MESSAGE: Final = "The table is a view, so Comity scanned its rows only at build time."


def build_engine_media_type(dialect: str, *, is_applied: bool) -> str:
    """Build the media type of a database table, stating whether Comity applied the permit or only checked it."""
    return f"{ENGINE_TABLE}; dialect={dialect}{_APPLIED if is_applied else _CHECKED}"


def format_scans_parameter(*, counted: bool, searched: bool, hashed: bool) -> str:
    """Format the media type parameter that lists what Comity did with the rows of a table in a metered warehouse."""
    scans = [name for name, is_done in (("count", counted), ("pii", searched), ("hash", hashed)) if is_done]
    return f"; scans={'+'.join(scans) or 'none'}"


def _describe_scans(media_type: str) -> str:
    if not (scans := re.search(r"; scans=([a-z+]+)", media_type)):
        return ""
    if scans[1] == "none":
        return "Comity did not count its rows or scan them for PII."
    if "pii" in scans[1].split("+"):
        return "Comity scanned its values for PII."
    return "Comity did not scan its values for PII, which it does only for unmasked text in exports."


def is_engine_table(media_type: str) -> bool:
    return media_type.startswith(ENGINE_TABLE)


def is_postgresql_table(media_type: str) -> bool:
    return media_type.startswith(f"{ENGINE_TABLE}; dialect=postgresql;")


def is_written_externally(media_type: str) -> bool:
    """Check whether the media type says that another program wrote the table, so Comity withheld nothing."""
    return _CHECKED in media_type


def get_enforcement_mode(media_type: str) -> str:
    """Return `applied` or `checked` for a database table's media type, or an empty string for other types."""
    return "checked" if is_written_externally(media_type) else "applied" if _APPLIED in media_type else ""


class EnforcementDetails(TypedDict, total=False):
    """Details of how a permit was enforced on an asset version."""

    enforcement: str
    """For a database table, `applied` if Comity applied the permit, or `checked` if Comity only checked the table that
    the step wrote. Absent for other versions.
    """
    seen: str
    """A description of the enforcement, including whether the record covers the table's content, only its columns, or
    neither. Absent if `enforcement` is absent.
    """
    columns_not_allowed: list[str]
    """The columns that the permit disallows and that were not in the step's table. Absent if the record doesn't say
    which columns that table had.
    """
    columns_unnamed: int
    """The number of additional withheld columns that the record doesn't list by name. Absent for a table that was only
    checked, and whenever `columns_not_allowed` is absent.
    """


def summarize_enforcement(
    version: "MaterializationRecord", disallowed: list[str]
) -> tuple[list[str], EnforcementDetails]:
    """Return the columns withheld from an asset version, and details of how its permit was enforced.

    All code that displays withheld columns uses this function.

    Args:
        disallowed: the columns that the version's permit doesn't allow. They are reported as withheld, unless the
            version's record shows which columns were actually removed.
    """
    withheld, details = summarize_content_enforcement(version.content, disallowed)
    if "seen" in details and (scans := _describe_scans(version.content.media_type)):
        details["seen"] += f" {scans}"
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
    content: "Content", disallowed: list[str]
) -> tuple[list[str], EnforcementDetails]:
    """Return a version's withheld columns and how its permit was enforced, based only on its content metadata.

    `content` is the part of the materialization record that has the data's digest, columns, and media type.
    `summarize_enforcement` is more precise, because it reads the whole record. This variant is used for audit reports
    in format version 5 or earlier.
    """
    enforcement = get_enforcement_mode(content.media_type)
    dialect = re.search(r"dialect=([\w.-]+)", content.media_type)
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
    """Format a sentence that lists the disallowed columns that Comity confirmed to be absent from a table.

    This applies to a table that another program wrote and Comity only checked. Return an empty string if there are no
    such columns.
    """
    names = ", ".join(details.get("columns_not_allowed", ()))
    return names and f"When Comity checked the table, it did not contain these disallowed columns: {names}."


def format_withheld_columns(names: Sequence[str], unnamed: int) -> str:
    """Format the names of a version's withheld columns, plus the number that its record doesn't name."""
    count = (
        f"{unnamed:,} {'more ' if names else ''}column{'' if unnamed == 1 else 's'} not named in any record"
    )
    return " and ".join(filter(None, (", ".join(names), count if unnamed else "")))
