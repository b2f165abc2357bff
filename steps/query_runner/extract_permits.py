"""Applies a permit to the table of an extract, leaving out the obligations that can't be applied a second time."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from comity.node.client import CodedReason, PermittedOutput
from comity.node.client.permit_values import PermitValues
from comity.protocol.decision_inputs.masked_columns import UpstreamMasking, format_list_filter
from comity.protocol.decision_inputs.value_obligations import (
    LIST_FILTERS,
    REPLACEMENTS,
    VALUE_OBLIGATIONS,
    expand_class_to_columns,
    resolve_obligation_columns,
)
from comity.steps.enforcement.column_names import find_matching_columns, fold_case, match_known_names
from comity.steps.enforcement.restriction import restrict_table
from comity.steps.tables.arrow import convert_to_arrow, pa
from comity.steps.tables.parquet_batches import ParquetTable, to_batch_reader


def get_permit_values(permitted: PermittedOutput) -> PermitValues:
    return (permitted.values or PermitValues()).for_output(permitted.asset)


def _list_remaining_obligations(permitted: PermittedOutput) -> list[CodedReason]:
    """Return the permit's obligations that still have to be applied when building an extract.

    A row filter is omitted if it was already applied when the source table was written, and the stored table no longer
    allows it to be evaluated.
    """
    met = get_permit_values(permitted).earlier.get(permitted.asset, UpstreamMasking()).met
    remaining = list[CodedReason]()
    for obligation in permitted.obligations:
        name = (
            format_list_filter(obligation.code, obligation.parameters.get("list"))
            if obligation.code in LIST_FILTERS
            else obligation.code
        )
        met_columns, columns = met.get(name, []), resolve_obligation_columns(obligation.parameters)
        if not met_columns:
            remaining.append(obligation)
        elif f"class={obligation.parameters.get('class')}" not in met_columns:
            others = (column for column in columns if fold_case(column) not in met_columns)
            parameters = (
                expand_class_to_columns(obligation.parameters, others) if columns else [obligation.parameters]
            )
            remaining += (replace(obligation, parameters=part) for part in parameters)
    return remaining


def apply_permit_to_table(value: Any, permitted: PermittedOutput, met: Sequence[CodedReason]) -> Any:
    """Apply a permit to a table for an extract, and return the permitted rows and columns.

    `met` lists the obligations that were already applied when the table was written. Some of them can't be fully
    reapplied, because the columns that they need may have been dropped since:

    - A minimum group size or minimum count is skipped for any column that the table no longer has.
    - A minimum number of distinct people per group needs the people's IDs. It is rechecked only if this permit's other
      obligations could remove more rows.
    """
    value = to_batch_reader(value) if isinstance(value, ParquetTable) else value
    if not isinstance(value, pa.RecordBatchReader):
        value = convert_to_arrow(value)
        # Many databases return column names in uppercase.
        names = match_known_names(value.column_names, permitted.columns, fold_case)
        value = value if names == value.column_names else value.rename_columns(names)
    met_group_obligations = [
        (obligation.code, obligation.parameters)
        for obligation in met
        if obligation.code not in VALUE_OBLIGATIONS
    ]
    remaining = [
        part
        for obligation in _list_remaining_obligations(permitted)
        for part in (
            _narrow_to_present_columns(obligation, value.schema.names)
            if (obligation.code, obligation.parameters) in met_group_obligations
            else [obligation]
        )
    ]
    already_met = [
        (obligation.code, obligation.parameters) for obligation in met if obligation.code not in LIST_FILTERS
    ]
    for obligation in met:
        if obligation.code not in VALUE_OBLIGATIONS:
            already_met += [
                (part.code, part.parameters)
                for part in _narrow_to_present_columns(obligation, value.schema.names)
            ]
    if all(
        obligation.code in REPLACEMENTS or (obligation.code, obligation.parameters) in already_met
        for obligation in remaining
    ):
        remaining = [obligation for obligation in remaining if "distinct" not in obligation.parameters]
    return restrict_table(value, replace(permitted, obligations=remaining)).table


def _narrow_to_present_columns(obligation: CodedReason, names: Sequence[str]) -> list[CodedReason]:
    """Reduce a minimum group size or minimum count obligation to the columns that a table has.

    `names` lists the table's columns. Return an empty list if the table has none of the obligation's columns.
    """
    columns = resolve_obligation_columns(obligation.parameters)
    present = [column for column in columns if find_matching_columns(names, column)]
    if present == columns:
        return [obligation]
    return [
        replace(obligation, parameters=parameters)
        for parameters in expand_class_to_columns(obligation.parameters, present)
    ]
