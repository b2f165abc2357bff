"""Checks a permit against hidden data: values in a Delta or Iceberg table's files that queries don't show.

Hidden data is found in dropped columns, under the former names of renamed columns, and in directory names. The digest
in a materialization record covers entire files, so the permit applies to hidden data just as it does to visible
columns.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from dataclasses import replace

from comity.node.client import PermittedOutput
from comity.protocol.decision_inputs.value_obligations import VALUE_OBLIGATIONS
from comity.steps.enforcement.checking import TableToCheck, require_within_permit
from comity.steps.enforcement.column_names import (
    find_allowed_columns,
    find_matching_columns,
    fold_case,
    resolve_column_obligations,
)
from comity.steps.enforcement.nested_fields import (
    find_unrestrictable_columns,
    require_no_unrestrictable_columns,
)
from comity.steps.enforcement.obligations import NOT_ENFORCEABLE
from comity.steps.enforcement.restriction import iter_nested_columns
from comity.steps.lakes.snapshot import FileColumn
from comity.steps.tables.arrow import pa, pc
from comity.steps.tables.formats import UnwritableError, build_unwritable_error
from comity.steps.tables.pandas_types import STRING_TYPES


def iter_permit_violations(
    columns: Iterable[FileColumn], permitted: PermittedOutput, declared_columns: Collection[str]
) -> Iterator[tuple[FileColumn, UnwritableError]]:
    """Yield each file column whose values violate the permit, together with the error.

    Minimum group sizes and minimum counts aren't checked.
    """
    value_obligations = [
        obligation for obligation in permitted.obligations if obligation.code in VALUE_OBLIGATIONS
    ]
    permitted = replace(permitted, obligations=value_obligations)
    for column in columns:
        try:
            if _is_column_restricted(column, permitted, declared_columns):
                _require_column_permitted(column, permitted)
        except UnwritableError as exc:
            yield column, exc


def _is_column_restricted(
    column: FileColumn, permitted: PermittedOutput, declared_columns: Collection[str]
) -> bool:
    """Check whether the permit restricts a column in any way. Unrestricted columns don't need to be read."""
    if column.origin == "unnamed":
        return bool(permitted.obligations) or not permitted.all_columns
    if find_allowed_columns([column.name], permitted, fold_case):
        if find_unrestrictable_columns(
            iter_nested_columns(pa.schema([(column.name, column.type)])), permitted
        ):
            return True
        return bool(resolve_column_obligations([column.name], permitted))
    if column.origin != "alias":
        return True
    if not permitted.columns:
        return True
    # An allowlist doesn't contain former names, so a former name counts only if a policy or the asset's definition
    # mentions it.
    if find_matching_columns([*permitted.ended, *declared_columns], column.name):
        return True
    classified_keys = "".join(keys.read + keys.made for keys in permitted.classed)
    return not replace(
        permitted, columns=[], all_columns=True, withheld_keys=classified_keys
    ).filter_allowed_columns([column.name])


def _require_column_permitted(column: FileColumn, permitted: PermittedOutput) -> None:
    values = column.read().drop_null()
    if values.type in STRING_TYPES:
        values = values.filter(pc.not_equal(values, ""))
    if not len(values):
        return
    if column.origin == "unnamed":
        raise build_unwritable_error(
            NOT_ENFORCEABLE,
            "A data file contains a dropped column whose name is no longer in the table's log. Without the"
            " name, Comity cannot check whether the permit allows that column.",
        )
    table = pa.table({column.name: values})
    require_within_permit(
        TableToCheck([column.name], lambda _: [table], "added_to", fold_case, what="A data file"), permitted
    )
    require_no_unrestrictable_columns(iter_nested_columns(table.schema), permitted)
