"""Says whether Comity applied the permit to a database table or only checked it: in its media type, and in words.

The media type of a table in an engine also names the dialect of the digest.

Spec: docs/spec/table.md section 6.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final, TypedDict

if TYPE_CHECKING:
    from comity.protocol.bodies.execution import Content

ENGINE_TABLE: Final = "application/vnd.comity.engine-table.v1"
_APPLIED: Final = "; permit=applied"
_CHECKED: Final = "; permit=checked"


def engine_type(dialect: str, *, is_applied: bool) -> str:
    """The media type of a table to which Comity has applied the permit, or that it has only checked."""
    return f"{ENGINE_TABLE}; dialect={dialect}{_APPLIED if is_applied else _CHECKED}"


def is_in_engine(media_type: str) -> bool:
    return media_type.startswith(ENGINE_TABLE)


def is_only_checked(media_type: str) -> bool:
    """Whether another program has written the table, so that Comity has withheld nothing from it."""
    return _CHECKED in media_type


def enforcement_of(media_type: str) -> str:
    """`applied` or `checked`; empty if the version is not a table in an engine."""
    return "checked" if is_only_checked(media_type) else "applied" if _APPLIED in media_type else ""


class Enforced(TypedDict, total=False):
    """How a version was held to its permit."""

    enforcement: str
    """For a table in an engine: `applied` if Comity has applied the permit, and `checked` if it has only checked the
    table that the step wrote. Missing for other versions."""
    seen: str
    """The same in words, and whether the record names content, only columns, or nothing. Missing with `enforcement`."""
    columns_not_allowed: list[str]
    """For a checked table: the columns that the permit does not allow. Comity has seen the table without them, and has
    withheld none. Missing for other versions."""


def enforced(content: Content, beyond: list[str]) -> tuple[list[str], Enforced]:
    """The columns that count as withheld from a version, and what else its record says. All views ask here.

    Args:
        beyond: the columns that its permit does not allow.
    """
    how, dialect = enforcement_of(content.media_type), re.search(r"dialect=([\w.-]+)", content.media_type)
    if not how:
        return beyond, {}
    where = f" in {dialect[1]}" if dialect else ""
    names = "its columns and its content hash"
    if content.bound_by == "nothing":
        names = "only its columns" if content.columns else "neither its columns nor its content"
    if how == "applied":
        seen = f"Comity applied the permit to the table{where}. The record names {names}."
        return beyond, {"enforcement": how, "seen": seen}
    seen = f"Comity only checked the table{where}, and did not write it. The record names {names}."
    return [], {"enforcement": how, "seen": seen, "columns_not_allowed": beyond}


def not_allowed(how: Enforced) -> str:
    """The sentence about the columns that a checked table may not have; empty if there are none."""
    names = ", ".join(how.get("columns_not_allowed", ()))
    return names and f"Comity saw the table without the columns that the permit does not allow: {names}."
