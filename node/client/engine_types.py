"""The media type of a table in an engine. It names the dialect of the digest, and who has kept to the permit.

Spec: docs/spec/table.md section 6.
"""

from __future__ import annotations

from typing import Final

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
