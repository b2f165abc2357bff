"""Collects the person IDs in an output's `comity/subject` column, before the project's own store writes it.

Comity builds an index from these IDs, to find the versions that contain a given person. If an asset declares the column
but the IDs can't be collected, the asset is refused. Comity's own stores collect the IDs elsewhere, when they read back
a new version before committing it (`steps/storage/declared_columns.py`).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, cast

import dagster as dg

from comity.dagster_bridge.gate.output_stores import get_output_manager
from comity.dagster_bridge.introspection.asset_facts import (
    SUBJECT,
    get_subject_column,
    read_column_declarations,
)
from comity.dagster_bridge.introspection.column_facts import DBT_ID
from comity.dagster_bridge.introspection.internals import StepExecutionContext
from comity.dagster_bridge.introspection.step_facts import (
    get_asset_metadata,
    get_step_asset_id,
    list_output_partitions,
)
from comity.node.client import CodedReason, StepResponse
from comity.protocol.serialization.name_escaping import add_indefinite_article
from comity.steps.lifecycle.errors import WriteRefused
from comity.steps.tables.formats import build_unwritable_error, is_spark_class, is_spark_frame_class

if TYPE_CHECKING:
    from comity.libraries.data_subjects.subject_index import SubjectSet


def require_indexable_subjects(
    context: StepExecutionContext, outputs: Iterable[tuple[str, dg.AssetKey]], response: StepResponse
) -> None:
    """Raise `WriteRefused` if an asset declares a `comity/subject` column but is a dbt model or returns no value.

    Comity wouldn't see such an asset's rows, so it couldn't index the people in them.
    """
    for output_name, key in outputs:
        if DBT_ID in get_asset_metadata(context, key) or get_output_manager(context, output_name) is None:
            require_no_subject_column(context, key, response)


def require_no_subject_column(
    context: StepExecutionContext, key: dg.AssetKey, response: StepResponse
) -> None:
    """Raise `WriteRefused` if an output whose rows Comity can't inspect declares a `comity/subject` column."""
    if get_subject_column(get_asset_metadata(context, key)):
        text = (
            f"{get_step_asset_id(context, key)} declares a subject column, but Comity cannot inspect its rows. Declare"
            " the column on an asset whose function returns the table."
        )
        raise WriteRefused(text, [CodedReason("subjects_not_indexed", message=text)], response)


def warn_subjects_not_indexed(context: StepExecutionContext, output_name: str) -> None:
    """Log a warning if an output declares a `comity/subject` column, but is being written without a permit.

    Without a permit, Comity doesn't index the person IDs in that column.
    """
    key = context.step.step_output_named(output_name).properties.asset_key
    if key is not None and SUBJECT in get_asset_metadata(context, key):
        text = (
            "Comity: No subject index was created for %s, because no policy is enforced for it. Before it can serve as"
            " an opt-out or consent list, materialize or adopt it under an enforced policy."
        )
        context.log.warning(text, key.to_user_string())


def collect_output_subjects(
    context: StepExecutionContext, key: dg.AssetKey, value: object, *, preserve_type: bool
) -> tuple[object, dict[str, SubjectSet]]:
    """Return an output's value to store, and the IDs of the people in each of its partitions.

    IDs are collected only if the asset's `comity/subject` metadata specifies their column. A lazy query is executed
    once here, so that the stored value and the IDs come from the same rows.

    Raises:
        `UnwritableError`: if the value is not a table, can't be split into its partitions, or has no person IDs. Also
            raised for a pandas-on-Spark DataFrame. A DuckDB relation has to be converted to another type, so it raises
            if `preserve_type` is true.
    """
    column = get_subject_column(get_asset_metadata(context, key))
    partitions = list_output_partitions(context, key)
    if not column:
        return value, {}
    from comity.steps.tables.arrow import convert_to_arrow, is_batch_reader, is_lazy_frame, is_table_source
    from comity.steps.tables.column_checks import split_into_partitions
    from comity.steps.tables.data_frames import READER, convert_to_kind, get_default_table_kind
    from comity.steps.tables.duckdb_types import is_duckdb_relation
    from comity.steps.tables.subjects import NOT_INDEXED

    if is_spark_frame_class(type(value)):
        from comity.steps.project_stores.spark_frames import collect_frame_subjects

        parts: Mapping[str, Any] = (
            _build_partition_filters(context, key) if partitions[1:] else {partitions[0]: {}}
        )
        return collect_frame_subjects(value, column, parts)
    if not is_table_source(value):
        raise build_unwritable_error(
            NOT_INDEXED,
            f"The asset declares a `{SUBJECT}` column, but its function returned"
            f" {add_indefinite_article(type(value).__name__)} instead of a table.",
        )
    if is_spark_class(type(value)) or (preserve_type and is_duckdb_relation(value)):
        text = (
            f"Comity cannot read the `{SUBJECT}` column from a pandas-on-Spark DataFrame or a restricted"
            " DuckDB relation."
        )
        raise build_unwritable_error(NOT_INDEXED, f"{text} Return a pandas, Polars, or Arrow table instead.")
    stays_reader = preserve_type and is_batch_reader(value)
    if is_lazy_frame(value) or is_batch_reader(value) or is_duckdb_relation(value):
        value = convert_to_kind(convert_to_arrow(value), get_default_table_kind(value))
    tables: Mapping[str, object] = {partitions[0]: value}
    if len(partitions) > 1:
        tables = split_into_partitions(value, _build_partition_filters(context, key))
    subjects = {partition: _collect_column_subjects(table, column) for partition, table in tables.items()}
    return (convert_to_kind(value, READER) if stays_reader else value), subjects


def _build_partition_filters(context: StepExecutionContext, key: dg.AssetKey) -> dict[str, Any]:
    filters = {
        partition: read_column_declarations(context, key, partition).partition_filter
        for partition in list_output_partitions(context, key)
    }
    if not all(filters.values()):
        message = (
            "Each partition has its own subject index, so Comity must be able to split the table by"
            " partition. Specify the partition column in `partition_expr`."
        )
        raise build_unwritable_error("partitions_not_mapped", message)
    return filters


def _collect_column_subjects(value: object, column: str) -> SubjectSet:
    from comity.steps.tables.arrow import convert_to_arrow, get_column_names, pd
    from comity.steps.tables.subjects import collect_subjects

    if isinstance(value, pd.DataFrame):
        # The store may accept an index, or other columns, that Arrow can't convert.
        frame = cast("Any", value)
        value = frame.loc[:, frame.columns == column].reset_index(drop=True)
    table = convert_to_arrow(value)
    return collect_subjects(column, get_column_names(table), lambda _: [table])
