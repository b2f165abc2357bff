"""`comity/subject`: collects the data subjects of a value for a project's store, or refuses an unindexable asset.

Comity's own stores find the subjects when they read a staged version back (`steps/storage/declared_columns.py`).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, cast

import dagster as dg

from comity.dagster_bridge.gate.output_stores import manager_of
from comity.dagster_bridge.introspection.asset_facts import SUBJECT, declared_of, subject_column
from comity.dagster_bridge.introspection.column_facts import DBT_ID
from comity.dagster_bridge.introspection.internals import StepExecutionContext
from comity.dagster_bridge.introspection.step_facts import metadata_in, name_in, partitions_of
from comity.node.client import CodedReason, StepResponse
from comity.node.data_subjects.subject_index import SubjectSet
from comity.protocol.serialization.name_escaping import with_article
from comity.steps.lifecycle.errors import WriteRefused
from comity.steps.tables.formats import is_spark, is_spark_frame, unwritable


def require_indexable(
    context: StepExecutionContext, outputs: Iterable[tuple[str, dg.AssetKey]], answer: StepResponse
) -> None:
    """Raise `WriteRefused` if an asset names a column of subjects, and is a dbt model or has no value.

    Comity would not see its rows.
    """
    for output_name, key in outputs:
        if DBT_ID in metadata_in(context, key) or manager_of(context, output_name) is None:
            require_no_subjects(context, key, answer)


def require_no_subjects(context: StepExecutionContext, key: dg.AssetKey, answer: StepResponse) -> None:
    """Raise `WriteRefused` if an output whose rows Comity does not see names a column of subjects."""
    if subject_column(metadata_in(context, key)):
        text = (
            f"{name_in(context, key)} declares a subject column, but Comity cannot inspect its rows. Declare"
            " the column on an asset whose function returns the table."
        )
        raise WriteRefused(text, [CodedReason("subjects_not_indexed", message=text)], answer)


def say_not_indexed(context: StepExecutionContext, output_name: str) -> None:
    """Warn if an output that is made without a permit names a column of subjects."""
    key = context.step.step_output_named(output_name).properties.asset_key
    if key is not None and SUBJECT in metadata_in(context, key):
        text = "Comity: No subject index was created for %s, because no policy is enforced for it."
        context.log.warning(text, key.to_user_string())


def subjects_of(
    context: StepExecutionContext, key: dg.AssetKey, value: object, *, keeps_class: bool
) -> tuple[object, dict[str, SubjectSet]]:
    """The value to store and, if the asset names a column of subjects, the people in each partition.

    A query is executed here, once, so both have the same rows.

    Raises:
        UnwritableError: the value is not a table, cannot be split into its partitions, or has no subjects. Or it is
            pandas on Spark, or a DuckDB relation that the store has to get as a relation (`keeps_class`).
    """
    column, partitions = subject_column(metadata_in(context, key)), partitions_of(context, key)
    if not column:
        return value, {}
    from comity.steps.tables.arrow import arrow_table, gives_table, is_query, is_reader
    from comity.steps.tables.column_checks import split
    from comity.steps.tables.data_frames import READER, in_kind, kind_of
    from comity.steps.tables.duckdb_types import is_relation
    from comity.steps.tables.subjects import NOT_INDEXED

    if is_spark_frame(type(value)):
        from comity.steps.project_stores.spark_frames import frame_subjects

        parts: Mapping[str, Any] = _partition_filters(context, key) if partitions[1:] else {partitions[0]: {}}
        return frame_subjects(value, column, parts)
    if not gives_table(value):
        raise unwritable(
            NOT_INDEXED,
            f"The asset declares a `{SUBJECT}` column, but its function returned"
            f" {with_article(type(value).__name__)} instead of a table.",
        )
    if is_spark(type(value)) or (keeps_class and is_relation(value)):
        text = (
            f"Comity cannot read the `{SUBJECT}` column from a pandas-on-Spark DataFrame or a restricted"
            " DuckDB relation."
        )
        raise unwritable(NOT_INDEXED, f"{text} Return a pandas, Polars, or Arrow table instead.")
    stays_reader = keeps_class and is_reader(value)
    if is_query(value) or is_reader(value) or is_relation(value):
        value = in_kind(arrow_table(value), kind_of(value))
    tables: Mapping[str, object] = {partitions[0]: value}
    if len(partitions) > 1:
        tables = split(value, _partition_filters(context, key))
    subjects = {partition: _subjects_in_column(table, column) for partition, table in tables.items()}
    return (in_kind(value, READER) if stays_reader else value), subjects


def _partition_filters(context: StepExecutionContext, key: dg.AssetKey) -> dict[str, Any]:
    belongs = {
        partition: declared_of(context, key, partition).belongs for partition in partitions_of(context, key)
    }
    if not all(belongs.values()):
        message = (
            "Each partition has its own subject index, so Comity must be able to split the table by"
            " partition. Specify the partition column in `partition_expr`."
        )
        raise unwritable("partitions_not_mapped", message)
    return belongs


def _subjects_in_column(value: object, column: str) -> SubjectSet:
    from comity.steps.tables.arrow import arrow_table, column_names, pd
    from comity.steps.tables.subjects import subjects_in

    if isinstance(value, pd.DataFrame):
        # The store may take an index, or other columns, that Arrow cannot write.
        frame = cast("Any", value)
        value = frame.loc[:, frame.columns == column].reset_index(drop=True)
    table = arrow_table(value)
    return subjects_in(column, column_names(table), lambda _: [table])
