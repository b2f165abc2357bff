"""Checks data that Comity didn't write against a permit, for `comity adopt` and `comity inspect`.

Nobody applied the permit to this data, so the rows themselves have to prove it (the row origin `older`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from comity.node.client import CodedReason, PermittedOutput
from comity.protocol.decision_inputs.setting_names import get_setting_name
from comity.protocol.decision_inputs.value_obligations import LIST_FILTERS, PSEUDONYM, REPLACEMENTS
from comity.steps.enforcement.column_names import resolve_column_obligations
from comity.steps.enforcement.obligations import (
    NOT_ENFORCEABLE,
    has_output_constraints,
    is_withholding_data,
    needs_pii_scan,
)
from comity.steps.tables.formats import UnwritableError, build_unwritable_error

if TYPE_CHECKING:
    from comity.steps.tables.table_inspection import InspectedTable


def require_no_pseudonyms(names: Sequence[str], permitted: PermittedOutput) -> None:
    """Raise `UnwritableError` if the permit pseudonymizes a column, because no value shows which key produced it."""
    for obligation in resolve_column_obligations(names, permitted):
        if obligation.code == PSEUDONYM:
            problem = (
                f"The rows can't prove that column {obligation.column!r} contains this node's pseudonyms."
            )
            raise build_unwritable_error(NOT_ENFORCEABLE, problem)


def is_restriction_checked(restriction: CodedReason, permitted: PermittedOutput) -> bool:
    """Check whether a restriction in a record is one of a permit's own obligations."""
    return any(
        obligation.code == restriction.code
        and restriction.parameters.items() <= obligation.parameters.items()
        for obligation in permitted.obligations
    )


def require_restrictions_kept(restrictions: Iterable[CodedReason], permitted: PermittedOutput) -> None:
    """Raise `UnwritableError` if a record lists a restriction that checking the permit wouldn't prove.

    A new record inherits these `restrictions` from the replaced one, so it would state them without evidence.
    """
    for restriction in restrictions:
        if not is_restriction_checked(restriction, permitted):
            problem = (
                f"Its record states that `{get_setting_name(restriction.code)}` was applied upstream or under an"
                " earlier policy, which the changed rows can't prove."
            )
            raise build_unwritable_error(NOT_ENFORCEABLE, problem)


def require_permitted_index(value: Any, permitted: PermittedOutput) -> None:
    """Raise `UnwritableError` if a pandas table has data in an unnamed index or in its labels, as a step would."""
    from comity.steps.enforcement.frame_labels import require_permitted_labels
    from comity.steps.tables.arrow import convert_to_arrow, pd
    from comity.steps.tables.frame_layout import read_layout

    if not isinstance(value, pd.DataFrame) or not has_output_constraints(permitted):
        return
    frame: Any = value
    if not isinstance(frame.index, pd.RangeIndex) or frame.columns.nlevels > 1 or frame.columns.name:
        table = convert_to_arrow(frame)
        require_permitted_labels(table, read_layout(table.schema), permitted)


def list_values_outside_rows(value: Any, table: InspectedTable, permitted: PermittedOutput) -> list[str]:
    """Describe the parts of a table that could contain withheld values, but that no check of its rows reads.

    For example, a categorical ID column still lists the people whose rows somebody has deleted by hand.
    """
    from comity.steps.tables.arrow import pa, pd
    from comity.steps.tables.pandas_types import list_free_form_metadata

    if table.spark_frame is not None or not (is_withholding_data(permitted) or needs_pii_scan(permitted)):
        return []
    if isinstance(value, pd.DataFrame):
        frame: Any = value
        has_attrs = bool(frame.attrs)
        names = list(table.names)
    else:
        schemas = (
            list(table.get_schemas())
            if table.get_schemas
            else [part.schema for part in table.read_columns(table.names)]
        )
        has_attrs = any(b"PANDAS_ATTRS" in (schema.metadata or ()) for schema in schemas)
        fields = (field for schema in schemas for field in schema)
        names = sorted({field.name for field in fields if pa.types.is_dictionary(field.type)})
    found = ["the data frame's `attrs`"] if has_attrs else []
    if isinstance(value, pa.Table) and needs_pii_scan(permitted) and list_free_form_metadata(value.schema):
        found.append("the Arrow schema's metadata")
    if names and (permitted.obligations or needs_pii_scan(permitted)):
        columns = (column for part in table.read_columns(names) for column in part.columns)
        if any(pa.types.is_dictionary(column.type) and _has_unused_categories(column) for column in columns):
            found.append("categories that no row uses")
    return found


def _has_unused_categories(column: Any) -> bool:
    from comity.steps.tables.parquet_types import unify_categories

    array = unify_categories(column)
    return len(array.indices.drop_null().unique()) < len(array.dictionary)


def check_provable_obligations(
    check: Callable[[PermittedOutput], object], permitted: PermittedOutput
) -> list[str]:
    """Check data against everything in a permit that its rows can prove, and list the obligations that they can't.

    An inspection has no filter lists and no pseudonym keys, so it checks only the format of pseudonyms.

    Raises:
        `UnwritableError`: as raised by `check` for a violation, or because it can't check the data at all.
    """
    skipped = [obligation for obligation in permitted.obligations if obligation.code in LIST_FILTERS]
    provable = [obligation for obligation in permitted.obligations if obligation not in skipped]
    if not _can_prove(check, replace(permitted, obligations=provable)):
        masks = [obligation for obligation in provable if obligation.code in REPLACEMENTS]
        check(replace(permitted, obligations=masks))
        skipped += [
            obligation
            for obligation in provable
            if obligation not in masks
            and not _can_prove(check, replace(permitted, obligations=[*masks, obligation]))
        ]
    has_pseudonyms = any(obligation.code == PSEUDONYM for obligation in provable)
    return [
        *describe_unchecked_obligations(skipped),
        *(["the key of its pseudonyms"] if has_pseudonyms else []),
    ]


def describe_unchecked_obligations(obligations: Iterable[CodedReason]) -> list[str]:
    descriptions = (
        f"the list filter {obligation.parameters.get('list')}"
        if obligation.code in LIST_FILTERS
        else f"`{get_setting_name(obligation.code)}` on a withheld or masked column"
        for obligation in obligations
    )
    return list(dict.fromkeys(descriptions))


def _can_prove(check: Callable[[PermittedOutput], object], permitted: PermittedOutput) -> bool:
    try:
        check(permitted)
    except UnwritableError as exc:
        if exc.cause.code != NOT_ENFORCEABLE:
            raise
        return False
    return True
