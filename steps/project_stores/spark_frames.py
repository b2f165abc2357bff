"""Restricts, checks, and hashes Spark DataFrames for a project's own store, leaving the rows in Spark's executors."""

# ruff: noqa: S608  # the statements are built from quoted names

from __future__ import annotations

import contextlib
from collections.abc import Callable, Generator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

from comity.node.client import PermittedOutput
from comity.node.client.permit_values import PermitValues
from comity.protocol.bodies.engine_media_types import build_engine_media_type
from comity.protocol.decision_inputs.value_obligations import FIXED, PSEUDONYM, ColumnObligation
from comity.steps.enforcement.checking import require_within_permit
from comity.steps.enforcement.column_names import find_allowed_columns, find_filter_columns, fold_case
from comity.steps.enforcement.export_checks import require_no_pii
from comity.steps.enforcement.obligations import NOT_ENFORCEABLE, is_withholding_data, validate_obligations
from comity.steps.engines.adapters.spark import SparkEngine, free_checkpoint
from comity.steps.engines.connections import ConnectedTable, PartitionFilter
from comity.steps.engines.contents import EngineRows, measure_rows
from comity.steps.engines.engine_base import ColumnFunction
from comity.steps.engines.exports import has_text_to_scan
from comity.steps.engines.restricting import build_withheld_report, restrict_query
from comity.steps.engines.table import Query, Table
from comity.steps.storage.interfaces import UNBOUND, MeasuredVersion
from comity.steps.tables.formats import build_unwritable_error, is_spark_batch_frame

if TYPE_CHECKING:
    from comity.libraries.data_subjects.subject_index import SubjectSet
    from comity.steps.enforcement.restriction import RestrictedTable


@dataclass(frozen=True, slots=True)
class PermittedFrame:
    """A Spark DataFrame with a permit applied, and a report of what was withheld.

    Attributes:
        rows: the row count, or `None` if the DataFrame hasn't been computed.
        distinct: the number of distinct values in each column that an obligation filters on.
    """

    frame: Any
    restricted: RestrictedTable
    rows: int | None = None
    distinct: Mapping[str, int] = field(default_factory=dict[str, int])


class FrameRows(EngineRows):
    """A Spark DataFrame's rows, for checking against a permit. The executors run the checks and return only counts."""

    def satisfies_obligation(
        self,
        column_obligation: ColumnObligation,
        values: PermitValues,
        convert: ColumnFunction = lambda batch: batch,
    ) -> bool:
        """Check whether every value in the obligation's column satisfies the obligation.

        `convert` is applied to each batch of values first, and can convert them to another type.
        """
        from comity.steps.enforcement.masking import satisfies_obligation
        from comity.steps.tables.arrow import pa

        if column_obligation.code == PSEUDONYM or (
            column_obligation.code == FIXED and not column_obligation.option
        ):
            return super().satisfies_obligation(column_obligation, values)

        def check_batch(batch: Any) -> Any:
            return pa.repeat(
                satisfies_obligation(pa.chunked_array([convert(batch)]), column_obligation, values),
                len(batch),
            )

        is_satisfied_sql = self.engine.apply_python_function(
            self.source, column_obligation.column, check_batch, "boolean"
        ).expression
        return not self.engine.count_rows(
            f"(select 1 from {self.source} comity_rows where not {is_satisfied_sql})"
        )

    def count_rows_and_distinct_values(self, names: Sequence[str]) -> list[int]:
        """Return the number of rows, followed by the number of distinct values in each column in `names`."""
        distinct = (f"count(distinct {self.engine.quote_identifier(name)})" for name in names)
        return self.engine.compute_aggregates(self.source, ["count(*)", *distinct])


@contextlib.contextmanager
def open_frame_as_view(frame: Any, *, redact: bool) -> Generator[tuple[SparkEngine, str]]:
    """Register a Spark DataFrame as a view, and yield the Spark engine and the view's name.

    If `redact` is true, error messages that could contain data are hidden, as in `Engine.format_error`.

    Raises:
        `UnwritableError`: if the DataFrame is streaming.
        `EngineFailedError`: if Spark fails.
    """
    if frame.isStreaming:
        text = (
            "Comity cannot check a streaming Spark DataFrame, because it is unbounded. Use a batch"
            " DataFrame instead."
        )
        raise build_unwritable_error(NOT_ENFORCEABLE, text)
    engine = SparkEngine(frame.sparkSession)
    with (
        engine.translate_errors("Spark failed to compute the DataFrame", hide_values=redact),
        engine.open_transaction(writes=False),
    ):
        yield engine, engine.create_temporary_view(frame)


@contextlib.contextmanager
def open_frame_as_query(frame: Any, target: ConnectedTable) -> Generator[Query]:
    """Yield a SQL query that selects all rows of a Spark DataFrame.

    Raises:
        `UnwritableError`: if `target` is not in the DataFrame's Spark session.
    """
    with open_frame_as_view(_strip_ml_metadata(frame), redact=True) as (_, rows):
        if target.engine.dialect != SparkEngine.dialect or target.engine.find_table((rows,)) is None:
            text = (
                f"The DataFrame belongs to a different Spark session than {target}. Use the same session for"
                " both, or use `load` and `save`."
            )
            raise build_unwritable_error("not_a_table", text)
        yield Query(f"select * from {rows}")


def restrict_spark_frame(frame: Any, permitted: PermittedOutput) -> PermittedFrame:
    """Apply a permit to a Spark DataFrame.

    Obligations are applied eagerly, because Spark loses the table's old rows if a write fails. An export with text
    columns that must be scanned for PII is computed eagerly too, so that the store receives exactly the scanned rows.

    Raises:
        `UnwritableError`: if the DataFrame can't be made to satisfy the permit.
        `EngineFailedError`: if Spark fails.
    """
    validate_obligations(permitted.obligations)
    frame = _strip_ml_metadata(frame) if is_withholding_data(permitted) else frame
    with open_frame_as_view(frame, redact=is_withholding_data(permitted)) as (engine, rows):
        part = restrict_query(engine, rows, permitted)
        if not permitted.obligations and not has_text_to_scan(engine, rows, permitted):
            return PermittedFrame(
                frame.drop(*part.withheld), build_withheld_report(part.withheld, 0, permitted)
            )
        # The checkpoint contains neither the withheld values nor the function that has the secret key.
        checkpoint = engine.checkpoint_query(part.build_select(), eager=True)
        try:
            checked = FrameRows(
                engine, engine.create_temporary_view(checkpoint), "restricted", "The DataFrame"
            )
            require_within_permit(checked, permitted)
            require_no_pii(checked.scan_for_pii(permitted), permitted)
            names = find_filter_columns(checked.names, permitted)
            count, *distinct = checked.count_rows_and_distinct_values(names)
        except BaseException:
            free_checkpoint(checkpoint)
            raise
    restricted = build_withheld_report(
        part.withheld, 0 if part.original_row_count is None else part.original_row_count - count, permitted
    )
    return PermittedFrame(checkpoint, restricted, count, dict(zip(names, distinct, strict=True)))


@contextlib.contextmanager
def redact_spark_errors() -> Generator[None]:
    """Hide the text of Spark errors that are raised while the project's code writes a DataFrame.

    The DataFrame's query plan still reads the withheld columns, so an error could contain their values.
    """
    try:
        yield
    except Exception as exc:
        cause: BaseException | None = exc
        while cause is not None and type(cause).__module__.partition(".")[0] not in ("pyspark", "py4j"):
            cause = cause.__context__
        if cause is None:
            raise
        with SparkEngine(None).translate_errors("Spark failed to write the DataFrame", hide_values=True):
            raise cause from None


def _strip_ml_metadata(frame: Any) -> Any:
    """Remove Spark ML's `ml_attr` metadata from a DataFrame's columns.

    Spark ML stores one column's values in another column's metadata, which would be written to Parquet files.
    """
    labeled = {col.name for col in frame.schema if "ml_attr" in col.metadata}
    quote = SparkEngine(None).quote_identifier
    bare = (
        frame[quote(name)].alias(name, metadata={"ml_attr": {}}) if name in labeled else frame[quote(name)]
        for name in frame.columns
    )
    return frame.select(*bare) if labeled else frame


def arrange_frame_columns(frame: Any, sources: Mapping[str, str | None], original_frame: Any) -> Any:
    """Select and rename a Spark DataFrame's columns, as `arrange_columns` does for other tables.

    `sources` maps each new column name to an existing column name. If a name maps to `None`, an all-null column is
    created, with the type of the same-named column in the DataFrame `original_frame`.
    """
    quote = SparkEngine(None).quote_identifier
    types = {name.lower(): kind for name, kind in original_frame.dtypes}
    return frame.selectExpr(
        *(
            f"{f'cast(null as {types[new.lower()]})' if old is None else quote(old)} as {quote(new)}"
            for new, old in sources.items()
        )
    )


def release_checkpoint(frame: Any, loaded: Any) -> None:
    """Free the Spark checkpoint behind a DataFrame that has been stored, unless the checkpoint may still be in use.

    `loaded` is the value that was read back from the store. If its query plan reads from any Spark checkpoint, this
    function does nothing. In that case, Spark frees the DataFrame's checkpoint some time after nothing refers to it
    anymore.
    """
    with contextlib.suppress(Exception):
        plan = loaded._jdf.queryExecution().analyzed().toString() if is_spark_batch_frame(loaded) else ""  # noqa: SLF001
        if "LogicalRDD" not in plan:
            free_checkpoint(frame)


def measure_spark_frame(frame: Any) -> MeasuredVersion:
    """Return the digest, row count, and columns of a Spark DataFrame.

    Raises:
        `EngineFailedError`: if Spark fails.
    """
    # Redact errors, because it isn't known yet what kind of values the DataFrame contains.
    with open_frame_as_view(frame, redact=True) as (engine, rows):
        return measure_rows(engine, rows, is_applied=False)


def measure_columns_only(frame: Any, permitted: PermittedOutput) -> MeasuredVersion:
    """Describe a Spark DataFrame by its permitted columns only, without a digest.

    Use this for a DataFrame that is never read back from its store.
    """
    columns = tuple(find_allowed_columns(frame.columns, permitted, fold_case).values())
    return replace(
        UNBOUND, media_type=build_engine_media_type(SparkEngine.dialect, is_applied=True), columns=columns
    )


def collect_frame_subjects(
    frame: Any, column: str, parts: Mapping[str, PartitionFilter]
) -> tuple[Any, dict[str, SubjectSet]]:
    """Collect the IDs of the people (data subjects) in each partition of a Spark DataFrame.

    `column` is the column that contains the IDs. The DataFrame is checkpointed first so that its rows can't change, and
    the checkpointed DataFrame is returned along with the IDs. Raises the same errors as `restrict_spark_frame`.
    """
    with open_frame_as_view(frame, redact=True) as (engine, rows):
        checkpoint = engine.checkpoint_query(f"select * from {rows}", eager=True)
        target = ConnectedTable(engine, (engine.create_temporary_view(checkpoint),), Table("frame", engine))
        return checkpoint, {
            partition: EngineRows(
                engine, target.build_partition_subquery(partition_filter), "restricted"
            ).collect_subjects(column)
            for partition, partition_filter in parts.items()
        }


def load_with_merged_schema(frame: Any, load: Callable[[], object]) -> object:
    """Call `load` with Spark's schema merging enabled, so that the table has the columns of all its files.

    By default, the Spark session of `frame` takes the schema from a single file.
    """
    settings = frame.sparkSession.conf
    before = {
        name: settings.get(name) for name in ("spark.sql.parquet.mergeSchema", "spark.sql.orc.mergeSchema")
    }
    try:
        for name in before:
            settings.set(name, "true")
        return load()
    finally:
        for name, value in before.items():
            settings.set(name, value)
