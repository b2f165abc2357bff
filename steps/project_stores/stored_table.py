"""Enforces a permit on a table that a project saves in its own store, both before and after the write.

Before the write, withheld data is removed, and the columns are aligned with any table already in the store. The table
keeps the Python type and the columns that the store expects.

After the write, the stored table is checked, because a store may retain old rows and an asset's function may write data
directly. The materialization record lists the stored table's columns. No record is created if the stored table contains
more than the permit allows.

Importing this module imports pandas and pyarrow.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable, Iterable, Iterator, Sequence, Sized
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from comity.libraries.data_subjects.subject_index import canonicalize_subject
from comity.node.client import PermittedOutput
from comity.node.client.permit_values import PermitValues
from comity.protocol.bodies.engine_media_types import is_engine_table
from comity.protocol.decision_inputs.value_obligations import REPLACEMENTS, ROW_FILTERS, ColumnObligation
from comity.protocol.serialization.name_escaping import add_indefinite_article
from comity.steps.enforcement.checking import TableToCheck, require_within_permit
from comity.steps.enforcement.column_names import (
    find_allowed_columns,
    find_filter_columns,
    find_matching_columns,
    fold_case,
    match_known_names,
)
from comity.steps.enforcement.export_checks import ContactFindings, get_columns_to_scan
from comity.steps.enforcement.masking import satisfies_obligation
from comity.steps.enforcement.obligations import (
    ERROR_COLUMNS_MAX,
    NOT_ENFORCEABLE,
    CountObligation,
    has_output_constraints,
    is_withholding_data,
    require_uniform_partitions,
)
from comity.steps.enforcement.restriction import iter_nested_columns, restrict_table
from comity.steps.project_stores.enforceable import OutputUnderPermit, ValueSummary
from comity.steps.project_stores.stored_content import (
    DataLocation,
    ExistingTable,
    measure_declared_location,
    resolve_declared_location,
)
from comity.steps.storage.interfaces import UNBOUND, MeasuredVersion
from comity.steps.tables.arrow import Table, pa, pc, pd
from comity.steps.tables.data_frames import get_table_kind_for_class
from comity.steps.tables.duckdb_types import is_duckdb_relation
from comity.steps.tables.formats import UnwritableError, build_unwritable_error, is_spark_frame_class
from comity.steps.tables.pandas_types import STRING_TYPES
from comity.steps.tables.table_inspection import InspectedTable, find_column_names, inspect_table_value

if TYPE_CHECKING:
    from comity.steps.project_stores.spark_frames import FrameRows

_INDEX_COLUMN_NAME: Final = re.compile(r"|index|Unnamed: 0|__index_level_0__")
"""Matches the column names under which stores save a pandas row index."""


def restrict_for_store(
    value: Any,
    permitted: Sequence[PermittedOutput],
    output: OutputUnderPermit,
    find_existing_table: Callable[[Sequence[str]], ExistingTable | None],
    *,
    had_data: bool,
) -> tuple[Any, ValueSummary]:
    """Apply a permit to an output that is about to be stored, and return the permitted part and a summary of it.

    If nothing has to be withheld, the output is left as it is. If the summary has `column_sources`, the caller must
    apply them just before the store receives the value.

    Args:
        find_existing_table: a function that takes the names of the withheld columns. It returns the schema of the table
            already in the store, or `None` if new rows don't have to match an existing schema.

    Raises:
        `UnwritableError`: if the permit can't be enforced on the output, the permit differs between partitions, or the
            existing table has different columns.
    """
    first = output.permitted
    kind = value.__class__
    if is_spark_frame_class(kind):
        return _restrict_spark_frame_for_store(
            value, permitted, first, find_existing_table, had_data=had_data
        )
    is_known = get_table_kind_for_class(kind) is not None
    names = find_column_names(value) if is_known or first.columns else None
    if names is None and output.requires_inspection and not output.needs_declared_location(kind):
        raise build_unwritable_error(
            NOT_ENFORCEABLE,
            output.explain_uninspectable_columns(
                f"its function returned {add_indefinite_article(kind.__name__)} instead of a table"
            ),
        )
    is_counted = isinstance(value, Sized) and not is_duckdb_relation(value) if is_known else kind is list
    summary = ValueSummary(None, names, len(value) if is_counted else 0, had_data, is_counted=is_counted)
    part = restrict_table(value, first, preserve_type=True)
    if part.value is not value or part.table is not None:
        # The step lives as long as its run, so don't let the summary keep the table in memory.
        value = part.value
        summary = replace(summary, restricted=replace(part, table=None, value=None))
    if part.table is not None:
        require_uniform_partitions(permitted)
        summary = replace(
            summary, rows=part.table.num_rows, distinct=count_distinct_filter_values(part.table, first)
        )
    existing_table = find_existing_table(part.columns_withheld) if is_known else None
    if existing_table is None:
        return value, summary
    sources = _match_existing_columns(
        value, existing_table, part.columns_withheld, has_rows=bool(summary.rows) or is_duckdb_relation(value)
    )
    if sources and summary.restricted is not None:
        emptied = tuple(name for name, source in sources.items() if source is None)
        summary = replace(summary, restricted=replace(summary.restricted, columns_emptied=emptied))
    return value, replace(summary, had_data=True, column_sources=sources)


def _restrict_spark_frame_for_store(
    frame: Any,
    permitted: Sequence[PermittedOutput],
    first: PermittedOutput,
    find_existing_table: Callable[[Sequence[str]], ExistingTable | None],
    *,
    had_data: bool,
) -> tuple[Any, ValueSummary]:
    """Apply a permit to a Spark DataFrame that is about to be stored, and return the permitted part and a summary.

    The rows are counted only if the permit has obligations, or there is text to scan for PII. See `restrict_for_store`
    for the arguments and errors.
    """
    summary = ValueSummary(None, frame.columns, had_data=had_data)
    if not has_output_constraints(first):
        return frame, summary
    from comity.steps.project_stores.spark_frames import arrange_frame_columns, restrict_spark_frame

    part = restrict_spark_frame(frame, first)
    withheld = part.restricted.columns_withheld
    if withheld or is_withholding_data(first):
        require_uniform_partitions(permitted)
        summary = ValueSummary(
            part.restricted, frame.columns, part.rows or 0, had_data, part.distinct, part.rows is not None
        )
    if (existing_table := find_existing_table(withheld)) is None:
        return part.frame, summary
    # Spark's writers already reject different columns, unless they replace the table or change its schema.
    existing_table = replace(existing_table, may_differ=not existing_table.name)
    sources = _match_existing_columns(part.frame, existing_table, withheld, has_rows=True)
    aligned = part.frame if sources is None else arrange_frame_columns(part.frame, sources, frame)
    return aligned, replace(summary, had_data=True)


def _match_existing_columns(
    value: Any, existing_table: ExistingTable, withheld: Sequence[str], *, has_rows: bool
) -> dict[str, str | None] | None:
    """Map each of the existing table's columns, in order, to a column of `value`, or to `None` if it is withheld.

    Return `None` if `value` can be stored as it is.
    """
    names = (
        list(map(str, value.columns)) if isinstance(value, pd.DataFrame) else find_column_names(value) or []
    )
    levels = set(find_column_names(value) or ()).difference(names)
    columns = [name for name in existing_table.columns if name not in levels]
    # An empty table may have no columns either, such as `[]` in a JSON file.
    if columns == names or not existing_table.columns or not (names or has_rows):
        return None
    returned = [*names, *withheld]
    sources = dict(zip(columns, match_known_names(columns, returned, fold_case), strict=True))
    missing = [name for name, source in sources.items() if source not in returned]
    new = [name for name in names if name not in sources.values()]
    if missing or new:
        if existing_table.may_differ:
            return None
        differs = (("is missing", missing), ("adds", new))
        parts = [
            f"{what} {', '.join(map(repr, names[:ERROR_COLUMNS_MAX]))}" for what, names in differs if names
        ]
        raise build_unwritable_error(
            "columns_changed",
            f"The new table does not match the existing table in the database: it {' and '.join(parts)}."
            " Drop or add those columns in the existing table first, or return the same columns as before.",
        )
    required = [
        name for name, source in sources.items() if source in withheld and name in existing_table.required
    ]
    if has_rows and required:
        raise build_unwritable_error(
            "columns_changed",
            f"The permit withholds {', '.join(map(repr, required[:ERROR_COLUMNS_MAX]))}, which the database table"
            f" declares as NOT NULL. Drop the constraint first, for example with `ALTER TABLE {existing_table.name}"
            f" ALTER COLUMN {required[0]} DROP NOT NULL`, or use GovernedDuckDBIOManager.",
        )
    return {name: None if source in withheld else source for name, source in sources.items()}


def count_distinct_filter_values(table: Table, permitted: PermittedOutput) -> dict[str, int]:
    """Return the number of distinct values in each column that the permit uses to filter rows."""
    return {
        name: len(_get_distinct_strings(table, name))
        for name in find_filter_columns(table.column_names, permitted)
    }


def verify_declared_location(
    location: DataLocation, output: OutputUnderPermit, summary: ValueSummary, *, requires_inspection: bool
) -> MeasuredVersion:
    """Check a partition's data at its declared location against the permit, and return its digest and metadata.

    Raises:
        `UnwritableError`: if the data contains more than the permit allows. With `requires_inspection`, also if the
            location has no readable table.
        Exception: anything raised by the location, if it is a user-supplied function.
    """
    partition = output.permitted.partition
    try:
        data = resolve_declared_location(location, partition)
        content, _ = measure_declared_location(data if isinstance(data, Path) else lambda *_: data, partition)
    except Exception as exc:
        if requires_inspection:
            reason = f"its declared location cannot be read ({type(exc).__name__})"
            raise build_unwritable_error(
                NOT_ENFORCEABLE, output.explain_uninspectable_columns(reason)
            ) from exc
        raise
    seen = inspect_table_value(data) if has_output_constraints(output.permitted) else None
    if seen is None and requires_inspection:
        raise build_unwritable_error(
            NOT_ENFORCEABLE,
            output.explain_uninspectable_columns("its declared location does not contain a table"),
        )
    if seen is not None and requires_inspection and not seen.count_rows():
        # The location may expose only its table's columns, without any rows.
        allowed = find_allowed_columns(seen.names, output.permitted, fold_case)
        if forbidden := set(seen.names).difference(allowed):
            name = min(forbidden)
            text = (
                f"The table at the asset's declared location contains column {name!r}, which the permit does"
                " not allow."
            )
            raise build_unwritable_error("column_not_permitted", text, column=name)
    return (
        content
        if seen is None
        else verify_stored_table(content, seen, output, replace(summary, had_data=True))
    )


def check_declared_location_if_written(
    output: OutputUnderPermit, summary: ValueSummary, *, requires_inspection: bool
) -> None:
    """Check the data at an asset's declared location, in case the asset's function wrote there directly.

    This is for a function that also returns a value. If the data at the location fails the check against the permit,
    `UnwritableError` is raised. Any other error is taken to mean that the function wrote nothing there, and is ignored.
    """
    try:
        if output.location is not None:
            verify_declared_location(
                output.location, output, summary, requires_inspection=requires_inspection
            )
    except UnwritableError:
        raise
    except Exception:  # noqa: BLE001  # the project's code may raise any exception
        # The function didn't write anything to the location.
        return


def verify_stored_table(
    measurement: MeasuredVersion, seen: InspectedTable, output: OutputUnderPermit, summary: ValueSummary
) -> MeasuredVersion:
    """Check a stored table against the permit, and return the table's digest and metadata.

    The result is a copy of `measurement`, which already holds the digest, with the row count and the permitted columns
    added.

    Raises:
        `UnwritableError`: if the table contains data that the permit doesn't allow.
    """
    if seen.spark_frame is None:
        return _verify_against_permit(measurement, _StoredTable(seen, output, summary))
    if is_engine_table(measurement.media_type) and measurement.bound_by == "table":
        seen = replace(seen, count_rows=partial(int, measurement.rows))
    from comity.steps.project_stores.spark_frames import FrameRows, open_frame_as_view

    with open_frame_as_view(seen.spark_frame, redact=True) as (engine, rows):
        stored = _StoredSparkTable(seen, output, summary, FrameRows(engine, rows, "older"))
        return _verify_against_permit(measurement, stored)


def _verify_against_permit(measurement: MeasuredVersion, stored: _StoredTable) -> MeasuredVersion:
    # Comity has already applied the obligations to the new rows, but a store may merge them into older rows.
    obligations = list(stored.output.permitted.obligations) if stored.summary.had_data else []
    try:
        if (
            any(obligation.code not in REPLACEMENTS for obligation in obligations)
            and not stored.has_older_rows()
        ):
            obligations = [obligation for obligation in obligations if obligation.code in REPLACEMENTS]
        columns = require_within_permit(stored, replace(stored.output.permitted, obligations=obligations))
    except UnwritableError as exc:
        if not exc.cause.code.startswith("staged_"):
            raise
        advice = "Remove the rows that earlier runs wrote, and materialize the asset again."
        raise build_unwritable_error(
            "column_not_permitted", str(exc), advice, **exc.cause.parameters
        ) from None
    except Exception as exc:  # noqa: BLE001  # the error message may contain data
        text = f"Cannot check the stored table against the permit ({type(exc).__name__})."
        raise build_unwritable_error(NOT_ENFORCEABLE, text) from None
    if measurement is UNBOUND:
        return measurement
    if stored.has_store_added_column:
        return replace(measurement, columns=())
    with contextlib.suppress(Exception):
        measurement = replace(measurement, rows=stored.seen.count_rows())
    return replace(measurement, columns=columns)


class _StoredTable(TableToCheck):
    """A table that was read back from a project's store, to be checked against the permit.

    The store may have changed the column types or the case of the column names, or added empty columns.

    Attributes:
        has_store_added_column: whether the store added a column that the asset's definition doesn't declare.
    """

    def __init__(self, seen: InspectedTable, output: OutputUnderPermit, summary: ValueSummary) -> None:
        withheld = summary.restricted.columns_withheld if summary.restricted is not None else ()
        super().__init__(seen.names, seen.read_columns, "older", fold_case, withheld, "The table")
        self.seen = seen
        self.output = output
        self.summary = summary
        self.has_store_added_column = False

    def find_nested_columns(self, names: Iterable[str]) -> Iterator[str]:
        if not self.summary.had_data:
            return
        allowed = set(names)
        if self.seen.get_schemas is not None:
            allowed &= {name for schema in self.seen.get_schemas() for name in iter_nested_columns(schema)}
        if allowed:
            for part in self.iter_batches(sorted(allowed)):
                nested = (name for name in iter_nested_columns(part.schema) if name in allowed)
                yield from (name for name in nested if part.column(name).null_count < part.num_rows)

    def require_columns_absent(self, names: Sequence[str]) -> None:
        summary = self.summary
        returned = [*(self.summary.names or ()), *self.withheld]
        for name in names:
            is_added = summary.names is not None and not find_matching_columns(returned, name)
            if not self._has_values(
                name, ignore_row_numbers=is_added and bool(_INDEX_COLUMN_NAME.fullmatch(name))
            ):
                continue
            may_be_store_column = is_added and not self.output.is_strict
            if may_be_store_column and (not summary.had_data or self.seen.count_rows() <= summary.rows):
                self.has_store_added_column = True
                return
            text = (
                f"The stored table still contains values in column {name!r}, which the permit does not allow."
            )
            advice = "Remove those values, and materialize the asset again."
            raise build_unwritable_error("column_not_permitted", text, advice, column=name)

    def satisfies_obligation(self, column_obligation: ColumnObligation, values: PermitValues) -> bool:
        if column_obligation.code in ROW_FILTERS:
            return super().satisfies_obligation(column_obligation, values)
        return all(
            satisfies_obligation(pa.chunked_array([texts]), column_obligation, values)
            for texts in self._iter_distinct_strings(column_obligation.column)
        )

    def scan_for_pii(self, permitted: PermittedOutput) -> ContactFindings:
        """Scan the stored table for PII if it has older rows. The new rows were scanned before they were stored."""
        if not self.summary.had_data or not get_columns_to_scan(self.names, permitted):
            return {}
        return self._scan_all_rows(permitted) if self.has_older_rows() else {}

    def _scan_all_rows(self, permitted: PermittedOutput) -> ContactFindings:
        return super().scan_for_pii(permitted)

    def has_older_rows(self) -> bool:
        """Check whether the stored table contains rows other than those that were just written."""
        return self.seen.count_rows() > self.summary.rows or any(
            len(pc.unique(pa.chunked_array(list(self._iter_distinct_strings(name)), pa.string()))) > count
            for column, count in self.summary.distinct.items()
            for name in find_matching_columns(self.names, column)
        )

    def _has_values(self, name: str, *, ignore_row_numbers: bool) -> bool:
        filled = filter(len, self._iter_distinct_strings(name))
        return any(not (ignore_row_numbers and pc.all(pc.utf8_is_decimal(texts)).as_py()) for texts in filled)

    def _iter_distinct_strings(self, name: str) -> Iterator[Any]:
        return (_get_distinct_strings(part, name).cast(pa.string()) for part in self.iter_batches([name]))


class _StoredSparkTable(_StoredTable):
    """A stored table that is checked against the permit inside Spark, so that only counts reach this process."""

    def __init__(
        self, seen: InspectedTable, output: OutputUnderPermit, summary: ValueSummary, rows: FrameRows
    ) -> None:
        super().__init__(seen, output, summary)
        self._rows = rows

    def satisfies_obligation(self, column_obligation: ColumnObligation, values: PermitValues) -> bool:
        if column_obligation.code in ROW_FILTERS:
            return self._rows.satisfies_obligation(column_obligation, values)
        return self._rows.satisfies_obligation(
            column_obligation, values, lambda batch: _get_distinct_strings(pa.table({"": batch}), "")
        )

    def find_nested_columns(self, names: Iterable[str]) -> Iterator[str]:
        return self._rows.find_nested_columns(names)

    def _scan_all_rows(self, permitted: PermittedOutput) -> ContactFindings:
        return self._rows.scan_for_pii(permitted)

    def count_rows_below_minimum(self, obligation: CountObligation) -> int:
        return self._rows.count_rows_below_minimum(obligation)

    def has_older_rows(self) -> bool:
        distinct = self.summary.distinct
        before = {
            name: count
            for column, count in distinct.items()
            for name in find_matching_columns(self.names, column)
        }
        now = self._rows.count_rows_and_distinct_values(list(before))
        return any(count > new for count, new in zip(now, [self.summary.rows, *before.values()], strict=True))

    def _has_values(self, name: str, *, ignore_row_numbers: bool) -> bool:
        del ignore_row_numbers
        engine = self._rows.engine
        filled = f"count(nullif(cast({engine.quote_identifier(name)} as string), ''))"
        return engine.compute_aggregates(self._rows.source, [filled])[0] > 0


def _get_distinct_strings(part: Table, name: str) -> Any:
    """Return a column's distinct, non-empty values as strings.

    Values are compared as strings because a store may return different types than it received.
    """
    if name not in part.column_names:
        return pa.array([], pa.string())
    column = part.column(name).drop_null()
    if column.type in STRING_TYPES:
        texts = pc.unique(column)
    else:
        with contextlib.suppress(pa.ArrowException):
            column = pc.unique(column)
        pairs = ((canonicalize_subject(value), value) for value in column.to_pylist())
        texts = pa.array([str(value) if text is None else text for text, value in pairs], pa.string())
    return texts.filter(pc.not_equal(texts, ""))
