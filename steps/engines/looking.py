"""A table that a step writes by itself. Comity looks at it before and after the work, and never changes it.

Loaders keep nested fields in columns such as `user__email`, and nested lists in child tables such as `issues__labels`.
Both count as parts of the table.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import Final

from comity.node.client import PermittedOutput
from comity.steps.engines.connections import Belongs, Target
from comity.steps.engines.contents import NESTED, EngineRows, children_of, measured, require_hashable
from comity.steps.engines.restricting import require_flat
from comity.steps.engines.table import Name
from comity.steps.permits.names import allowed_names, any_case, groups_for, require_columns
from comity.steps.permits.obligations import (
    NAMED_MAX,
    NOT_ENFORCEABLE,
    changes_values,
    withheld_groups,
    withholds,
)
from comity.steps.storage.port import Measured, with_older_rows
from comity.steps.tables.formats import UnwritableError, unwritable

_OF_LOADERS: Final = frozenset(
    {"_dlt_id", "_dlt_load_id", "_dlt_parent_id", "_dlt_root_id", "_dlt_list_idx", "_sling_loaded_at"}
)
"""The columns in which dlt and Sling keep their own ids and times. No policy has to list them."""


def require_checkable(permitted: PermittedOutput, declared: Collection[str]) -> None:
    """Check that a look at a table could confirm its permit.

    Args:
        declared: the columns that the step says it writes.

    Raises:
        UnwritableError: it could not, or the permit withholds a declared column.
    """
    cure = "Hand Comity a comity.Query or a data frame"
    if changes_values(permitted) or withheld_groups(permitted):
        asked = "; ".join(term.in_words() for term in permitted.obligations)
        said = (
            f"the step writes its table by itself, and no look at a table confirms this obligation: {asked}"
        )
        raise unwritable(NOT_ENFORCEABLE, f"{said}. {cure}", asset=permitted.asset)
    allowed = permitted.allowed(declared)
    if beyond := ", ".join([repr(name) for name in declared if name not in allowed][:NAMED_MAX]):
        said = f"the step writes its table by itself and declares {beyond}, which the permit does not allow"
        raise unwritable(NOT_ENFORCEABLE, f"{said}. {cure}, or leave that out", asset=permitted.asset)


def look_before(target: Target, permitted: PermittedOutput, parts: Mapping[str, Belongs]) -> bool:
    """Check the table that exists. Returns whether it has rows of these partitions.

    Raises:
        UnwritableError: it has more than the permit allows.
        EngineError: the engine fails.
    """
    engine = target.engine
    require_hashable(target, permitted)
    if not engine.can_restrict and permitted.obligations:
        raise unwritable(NOT_ENFORCEABLE, f"Comity cannot check obligations in {engine.dialect}")
    with (
        engine.shielded(f"{target} cannot be read", hides=withholds(permitted)),
        engine.transaction(writes=False),
    ):
        if (name := engine.found(target.name)) is None:
            return False
        _within(target, name, permitted, parts)
        return any(
            engine.count(f"(select * from {target.rows(each)} comity_rows limit 1)")
            for each in parts.values()
        )


def look_after(
    target: Target, permitted: PermittedOutput, parts: Mapping[str, Belongs], subject: str, *, had_rows: bool
) -> dict[str, Measured]:
    """The content of each partition. If no column tells partitions apart, each has only the columns of the table.

    Raises:
        UnwritableError: there is no such table, or it has more than the permit allows.
        EngineError: the engine fails.
    """
    engine = target.engine
    require_checkable(permitted, ())
    require_hashable(target, permitted)
    with (
        engine.shielded(f"{target} cannot be read", hides=withholds(permitted)),
        engine.transaction(writes=False),
    ):
        if (name := engine.found(target.name)) is None:
            raise unwritable(
                NOT_ENFORCEABLE, f"{target} does not exist, so Comity has not seen what the step wrote"
            )
        columns, children, found = _within(target, name, permitted, parts), children_of(engine, name), {}
        for partition, belongs in parts.items():
            rows, is_own = target.rows(belongs), bool(belongs) or not partition
            hashes = target.table.digest and is_own
            content = measured(
                engine, rows, is_applied=False, hashes=hashes, children=None if belongs else children
            )
            content = replace(
                content,
                rows=content.rows if is_own else 0,
                columns=columns,
                older_columns=columns if had_rows else (),
                dataset=engine.dataset(name),
                subjects=EngineRows(engine, rows, "written").subjects(subject) if subject else None,
            )
            found[partition] = with_older_rows(content, kept=had_rows)
        return found


def _within(
    target: Target, name: Name, permitted: PermittedOutput, parts: Mapping[str, Belongs]
) -> list[str]:
    """Check a table and its child tables. Returns the columns for the record."""
    engine, columns = target.engine, dict[str, None]()
    for path, table in {"": target.sql, **children_of(engine, name)}.items():
        rows = EngineRows(engine, table, "written")
        require_flat(engine, rows.types, permitted)
        own = [each for each in rows.names if any_case(each) not in _OF_LOADERS]
        whole = {each: NESTED.join(filter(None, (path, each))) for each in own}
        recorded = _recorded(target, list(whole.values()), permitted)
        for column in rows.filled([each for each in own if whole[each] not in recorded]):
            raise _beyond(
                table, f"values in the column {column!r}", f"Drop that column of {table}", column=column
            )
        columns |= dict.fromkeys(recorded.values())
    for belongs in parts.values() if permitted.obligations else ():
        rows = EngineRows(engine, target.rows(belongs), "written")
        groups = groups_for(rows.names, permitted, engine.folded)
        require_columns(rows.names, groups)
        for each in groups:
            if count := rows.too_few(each):
                raise _beyond(
                    target.sql, f"{count} rows against {each.code} of {each.column!r}", "Delete these rows"
                )
    return list(columns)


def _recorded(target: Target, names: list[str], permitted: PermittedOutput) -> dict[str, str]:
    """The columns that a permit allows, each with its name in the record. A withheld name counts at any depth."""
    folded = target.engine.folded
    allowed = allowed_names(names, permitted, folded)
    for name in (each for each in names if NESTED in each):
        fields = list(filter(None, name.split(NESTED)))
        if not permitted.columns and len(allowed_names(fields, permitted, folded)) < len(set(fields)):
            allowed.pop(name, None)
        elif permitted.columns and permitted.all_columns and name not in allowed:
            # The permit lists the column that the field is nested in, and withholds no column.
            for known in allowed_names(fields[:1], permitted, folded).values():
                allowed[name] = known
    return allowed


def _beyond(table: str, what: str, cure: str, **parameters: str) -> UnwritableError:
    said = f"the table {table} has {what}, which the permit does not allow. Comity deletes nothing that a step writes"
    return unwritable(
        "column_not_permitted",
        f"{said}. {cure}, and change the step so that it leaves that out",
        **parameters,
    )
