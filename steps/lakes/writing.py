"""Checks appends, merges, and compactions of Delta and Iceberg tables against the permit.

Existing rows are checked before the write, and new files after it. An append can skip reading and hashing the existing
files if the table's previous materialization record covers exactly those files. To make that possible, each record says
which restrictions its files were checked against. It stores hashes of the restrictions as parameters in its media type
field.
"""

from __future__ import annotations

import contextlib
import hashlib
import re
from collections.abc import Callable, Collection, Generator, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import chain, islice
from typing import Any, Final

from comity.libraries.phrases import format_count
from comity.node.client import NodeError, PermittedOutput, ReadRequest, ReadResponse
from comity.node.client.permit_values import PermitValues
from comity.protocol.decision_inputs.masked_columns import KEYS_DIFFER
from comity.protocol.decision_inputs.value_obligations import LIST_FILTERS, REPLACEMENTS, WITHOUT_FLAGGED
from comity.steps.enforcement.checking import require_within_permit, wrap_arrow_table
from comity.steps.enforcement.column_names import (
    find_allowed_columns,
    find_matching_columns,
    find_replaced_columns,
    fold_case,
    resolve_count_obligations,
)
from comity.steps.enforcement.existing_data import require_no_pseudonyms
from comity.steps.enforcement.export_checks import get_columns_to_scan
from comity.steps.enforcement.masking import satisfies_obligation
from comity.steps.enforcement.obligations import (
    MIN_GROUP_ROWS,
    NOT_ENFORCEABLE,
    find_unverifiable_count_obligations,
    has_output_constraints,
    has_person_count_obligation,
    is_column_allowed,
    needs_pii_scan,
    parse_column_obligations,
    with_obligations_satisfied,
)
from comity.steps.enforcement.restriction import RestrictedTable
from comity.steps.lakes.hidden_columns import iter_permit_violations
from comity.steps.lakes.partitions import PartitionSelector, filter_partition_rows
from comity.steps.lakes.schema_fitting import conform_to_schema, explain_schema_mismatch
from comity.steps.lakes.snapshot import DataFile, FileColumn, FileHashes, LakeSnapshot
from comity.steps.lifecycle.errors import StepError, WriteRefused, translate_node_error
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.project_stores.enforceable import OutputUnderPermit, ValueSummary
from comity.steps.project_stores.stored_table import check_declared_location_if_written, verify_stored_table
from comity.steps.storage.content_digest import compute_content_digest
from comity.steps.storage.interfaces import UNBOUND, MeasuredVersion, mark_older_rows
from comity.steps.tables.arrow import is_batch_reader, is_lazy_frame, pa, redact_errors
from comity.steps.tables.data_frames import get_table_kind_for_class
from comity.steps.tables.formats import UnwritableError, build_unwritable_error
from comity.steps.tables.table_inspection import InspectedTable, inspect_table_value

SNAPSHOTS_MAX: Final = 100
"""The number of earlier snapshots to search for the one before a compaction. Each requires reading the table's log."""
DROP_TABLE_ADVICE: Final = (
    "Drop the table, which deletes its existing rows, and then materialize all partitions of the asset again."
)
_TAG_HASH_BYTES: Final = 16
"""The length of the restrictions hash in a media type. It is truncated because a media type must stay short."""


@dataclass(frozen=True, slots=True)
class WriteMode:
    """A declaration of how a step's code will write to a Delta or Iceberg table, such as by appending or merging.

    The check after the write doesn't rely on this declaration.

    Attributes:
        rebuild_advice: instructions for the user on how to replace the table's rows.
        retype_advice: instructions for the user on how to change the table's columns.
        partition_columns: the columns that the writing code uses to find a partition's rows.
    """

    rebuild_advice: str
    retype_advice: str
    keeps_rows: bool
    replaces_schema: bool = False
    merge_on: Sequence[str] = ()
    partition_columns: Sequence[str] = ()


class LakeOutput:
    """The permit checks for one partition of a Delta or Iceberg output that a step has started to write.

    A step may return one value that contains the rows of several partitions. The filter `where` then selects this
    partition's rows from that value. Methods raise `UnwritableError` if a check fails.
    """

    def __init__(
        self,
        lifecycle: StepLifecycle,
        output: OutputUnderPermit,
        load_snapshot: Callable[[], LakeSnapshot | None],
        sibling_partitions: Collection[LakeOutput] = (),
        where: PartitionSelector | None = None,
    ) -> None:
        self._sibling_partitions = sibling_partitions
        self._where = where or {}
        self._lifecycle = lifecycle
        self._output = output
        self._load_snapshot = load_snapshot
        self._mode: WriteMode | None = None
        self._snapshot_before: LakeSnapshot | None = None
        self._replaced_snapshot: LakeSnapshot | None = None
        """The snapshot from before a write that replaces the schema."""
        self._verified_files = frozenset[DataFile]()
        """The existing files whose rows are known to satisfy the permit."""
        self._empty_columns: set[str] = set()
        """The columns that are null in all existing rows, and so have no earlier class to carry over."""
        self._hashes: FileHashes = {}

    def validate_before_write(self, mode: WriteMode) -> None:
        """Check that the table's schema can store the permitted rows, and that any retained rows satisfy the permit."""
        if mode == self._mode:
            return
        self._mode, permitted = mode, self._output.permitted
        _require_key_columns_unchanged(mode, permitted)
        with translate_lake_errors():
            # Ignore errors, because a write that replaces the schema may repair an unreadable table.
            with contextlib.suppress(Exception):
                self._replaced_snapshot = self._load_snapshot() if mode.replaces_schema else None
            lake = self._snapshot_before = None if mode.replaces_schema else self._load_snapshot()
            if (
                lake is not None
                and self._output.is_restricted
                and (reason := explain_schema_mismatch(lake.schema, permitted))
            ):
                raise build_unwritable_error(
                    "columns_changed", f"The schema of {lake.name} {reason}. {mode.retype_advice}"
                )
            if lake is None or not mode.keeps_rows or not lake.files:
                return
            self._hashes = lake.load_hash_cache()
            has_cached_hashes = bool(self._hashes)
            is_recorded = self._compare_with_record(lake.measure_content(self._hashes)).admitted
            if has_cached_hashes and not is_recorded:
                self._hashes = {}
                is_recorded = self._compare_with_record(lake.measure_content(self._hashes)).admitted
            previous = self._compare_with_record(UNBOUND)
            try:
                self._require_same_pseudonym_keys(previous)
                has_same_restrictions = self._compute_restrictions_tag(lake) == _extract_restrictions_tag(
                    previous
                )
                if not (has_same_restrictions and is_recorded):
                    self._require_existing_rows_permitted(lake, has_same_restrictions=has_same_restrictions)
            except UnwritableError as exc:
                rules = (
                    f" ({self._output.describe_withholding_reasons()})"
                    if exc.cause.code != KEYS_DIFFER
                    else ""
                )
                problem = (
                    f"This write would keep existing rows in {lake.name} that do not satisfy the"
                    f" permit{rules}. {exc.problem} Comity never modifies existing rows. Update or delete"
                    f" them yourself, or rebuild the table. {mode.rebuild_advice}"
                )
                raise build_unwritable_error(exc.cause.code, problem, **exc.cause.parameters) from None
            if not is_recorded or self._compute_file_restrictions_tag(lake) not in previous.media_type:
                self._require_hidden_data_permitted(lake, lake.files)
            self._verified_files = lake.files
            self._empty_columns = (
                set() if has_same_restrictions else set(filter(lake.is_column_empty, lake.schema.names))
            )

    @redact_errors
    def require_no_flagged_existing_rows(self, unrestricted_value: Any) -> None:
        """Reject a merge that would leave the old version of a newly flagged row in the table.

        A permit can require that rows be removed if a flag column is set. Leaving such a row out of the merge isn't
        enough if its merge key is already in the table. The old version of the row would remain, as if it had never
        been flagged.
        """
        lake = self._snapshot_before
        keys = list(self._mode.merge_on) if self._mode else []
        flags = [
            obligation
            for obligation in self._output.permitted.obligations
            if obligation.code == WITHOUT_FLAGGED
        ]
        if lake is None or not (self._verified_files and keys and flags):
            return
        if is_batch_reader(unrestricted_value) or (view := inspect_table_value(unrestricted_value)) is None:
            raise build_unwritable_error(
                NOT_ENFORCEABLE,
                "To merge under a permit that filters out flagged rows, Comity must read the new rows"
                " twice, but the value that the step returned can be read only once. Return an in-memory"
                " table.",
            )
        old = lake.read_table(keys)
        changes = parse_column_obligations(flags, view.names)
        for flag, name in (
            (change, name) for change in changes for name in find_matching_columns(view.names, change.column)
        ):
            for new in view.read_columns(list(dict.fromkeys([*keys, name]))):
                rows = (
                    new.select(keys).cast(old.schema).append_column("", pa.array(range(len(new)), pa.int64()))
                )
                existing_row_flags = new[name].take(rows.join(old, keys, join_type="left semi")[""])
                if not satisfies_obligation(existing_row_flags, flag, PermitValues()):
                    problem = (
                        f"A row is flagged in column {name!r}, but the merge would keep its existing version"
                        f" in {lake.name}. Comity never modifies existing rows. Delete the rows with the"
                        " flagged keys from the table, or overwrite the table."
                    )
                    raise build_unwritable_error("staged_values_not_permitted", problem, column=name)

    def conform_to_table(self, value: Any, restricted: RestrictedTable | None) -> Any:
        """Return the restricted data converted to the existing table's column order and types.

        For a merge, also check that no group would fall below the minimum size.
        """
        if (
            restricted is None
            or not has_output_constraints(self._output.permitted)
            or get_table_kind_for_class(value.__class__) is None
        ):
            return value
        schema = self._snapshot_before.schema if self._snapshot_before is not None else pa.schema([])
        replaced = find_replaced_columns(schema.names, self._output.permitted)
        value = conform_to_schema(value, schema, restricted.columns_withheld, replaced)
        if (
            self._snapshot_before
            and self._verified_files
            and self._mode
            and self._mode.merge_on
            and self._get_group_size_obligations()
        ):
            self._require_group_sizes_after_merge(self._snapshot_before, value, list(self._mode.merge_on))
        return value

    def verify_after_write(self, summary: ValueSummary, lake: LakeSnapshot | None = None) -> MeasuredVersion:
        """Check a completed write against the permit, and return the table's new digest and row count.

        The snapshot to check is passed as `lake`, and defaults to the latest. Only the new files are hashed and read.
        """
        if self._output.location is not None and self._output.requires_inspection:
            check_declared_location_if_written(self._output, summary, requires_inspection=False)
        with translate_lake_errors():
            lake = lake or self._load_snapshot()
            if lake is None:
                raise FileNotFoundError
            content, new_files, removed_files = (
                lake.measure_content(self._hashes),
                lake.files - self._verified_files,
                self._verified_files - lake.files,
            )
            self._require_new_rows(lake, summary, content)
            # A merge rewrites existing rows into new files.
            moved_rows = (
                self._snapshot_before.count_rows(removed_files) if self._snapshot_before is not None else 0
            )
            has_old = bool(self._verified_files) or (summary.is_counted and content.rows > summary.rows)
            if has_output_constraints(self._output.permitted):
                adjusted_summary = replace(
                    summary,
                    rows=summary.rows + moved_rows,
                    distinct={} if removed_files else summary.distinct,
                )
                checked = verify_stored_table(
                    content,
                    lake.as_table_view(new_files),
                    self._output,
                    replace(adjusted_summary, had_data=True),
                )
                content = replace(checked, rows=content.rows)
                self._require_hidden_data_permitted(
                    lake, new_files if self._has_all_previous_fields(lake) else lake.files
                )
                # A merge can remove rows from a group, and so can the boundaries of a partition.
                if self._get_group_size_obligations() and (
                    removed_files or lake.count_rows(new_files) < summary.rows
                ):
                    self._check_all_rows(content, lake, self._build_group_size_permit())
        lake.save_hash_cache(self._hashes)
        tag = (
            self._compute_restrictions_tag(lake) + self._compute_file_restrictions_tag(lake)
            if content.columns
            else ""
        )
        older_columns = [
            name
            for name in content.columns
            if has_old and not find_matching_columns(self._empty_columns, name)
        ]
        content = replace(content, media_type=content.media_type + tag, older_columns=older_columns)
        return mark_older_rows(content, has_older_rows=has_old)

    def verify_existing_table(self, lake: LakeSnapshot, measurement: MeasuredVersion) -> MeasuredVersion:
        """Check that all rows of an existing Delta or Iceberg table satisfy the permit.

        This is for recording a table as it stands, for example after a compaction. Return the description of the
        table's content, including its digest, for the materialization record.
        """
        previous = self._compare_with_record(UNBOUND)
        permitted = self._output.permitted
        tag = (
            _extract_restrictions_tag(previous)
            if _extract_restrictions_tag(previous) and self._was_compacted(lake)
            else ""
        )
        try:
            self._require_same_pseudonym_keys(previous, require_recorded_keys=True)
            if tag == self._compute_restrictions_tag(lake):
                permitted = with_obligations_satisfied(permitted)
            measurement = self._check_all_rows(measurement, lake, permitted)
            require_no_pseudonyms(lake.schema.names, permitted)
        except UnwritableError as exc:
            raise build_unwritable_error(
                exc.cause.code,
                f"The existing rows in {lake.name} do not satisfy the permit. {exc.problem}",
                "Rebuild the table.",
            ) from None
        with translate_lake_errors():
            self._require_hidden_data_permitted(lake, lake.files)
        return mark_older_rows(
            replace(measurement, media_type=measurement.media_type + tag), has_older_rows=True
        )

    @redact_errors
    def validate_partition_rows(self, value: Any) -> None:
        """Check, before a write, that the new rows fit the partitions that the run writes.

        At least one row must belong to one of those partitions. If the permit sets a minimum group size, each group
        must also meet that minimum within each partition.
        """
        if not self._where or get_table_kind_for_class(value.__class__) is None:
            return
        # Skip the check if the value is a stream, which can't be read twice, or lacks a partition column, which `save`
        # may add later.
        view = None if is_batch_reader(value) or is_lazy_frame(value) else inspect_table_value(value)
        if view is None or not set(self._where) <= set(view.names):
            return
        groups = (
            resolve_count_obligations(view.names, self._output.permitted)
            if self._get_group_size_obligations()
            else []
        )
        grouped = {name for group in groups for name in group.columns}
        for rows in view.read_columns(
            [name for name in view.names if name in self._where or name in grouped]
        ):
            inside = {
                output: output._filter_partition_rows(rows)  # noqa: SLF001
                for output in (self, *self._sibling_partitions)
            }
            if len(rows) and not any(map(len, inside.values())):
                raise _build_outside_partition_error(self._where, len(rows), "Nothing was written.")
            if not grouped or grouped.difference(view.names):
                return
            for output, new in inside.items():
                if len(new) < len(rows):
                    output._require_group_sizes_in_partition(new)  # noqa: SLF001

    def _filter_partition_rows(self, rows: Any) -> Any:
        if self._snapshot_before is None:
            return filter_partition_rows(rows, self._where, pa.schema([]))
        return filter_partition_rows(rows, self._snapshot_before.file_selector, self._snapshot_before.schema)

    def _require_group_sizes_in_partition(self, new: Any) -> None:
        if self._snapshot_before is not None and self._verified_files:
            old = self._snapshot_before.read_table(new.column_names)
            new = pa.concat_tables([old, new.cast(old.schema)])
        output = replace(self._output, permitted=self._build_group_size_permit())
        view = InspectedTable(new.column_names, lambda: len(new), lambda names: [new.select(names)])
        try:
            verify_stored_table(UNBOUND, view, output, ValueSummary(names=view.names, had_data=True))
        except UnwritableError as exc:
            problem = (
                "Some rows belong to another partition, and this partition would not satisfy the permit"
                f" without them. {exc.problem} Write only the rows that belong to the partition."
            )
            raise build_unwritable_error(exc.cause.code, problem, **exc.cause.parameters) from None

    def _build_group_size_permit(self) -> PermittedOutput:
        """Return a copy of the output's permit that is reduced to its minimum group size obligations.

        If a minimum counts distinct people, the copy keeps the masks too, because checking that minimum depends on
        whether person IDs are masked.
        """
        permitted = self._output.permitted
        codes = (MIN_GROUP_ROWS, *(REPLACEMENTS if has_person_count_obligation(permitted) else ()))
        return replace(
            permitted,
            obligations=[obligation for obligation in permitted.obligations if obligation.code in codes],
        )

    def _require_new_rows(self, lake: LakeSnapshot, summary: ValueSummary, content: MeasuredVersion) -> None:
        """Raise an error if the step produced rows, but none of them arrived in the partitions that the step writes."""
        if summary.is_counted and not summary.rows:
            return
        # If the table wasn't inspected before the write, only the last record can show that nothing changed.
        is_unchanged = self._mode is None and self._compare_with_record(content).admitted
        if not is_unchanged and self._has_received_rows(lake):
            return
        if any(other._has_received_rows(other._load_snapshot()) for other in self._sibling_partitions):  # noqa: SLF001
            return
        rows = summary.rows or self._count_lazy_rows(lake, summary)
        if not rows:
            return
        missing = f"Comity found none of these rows in {lake.name}."
        if lake.file_selector and not self._has_new_branch_snapshots(lake):
            raise _build_outside_partition_error(lake.where, rows, missing)
        problem = (
            f"The step wrote {format_count(rows, 'row')}. {missing} The table has no new files. Write to the"
            " table's main branch, or publish your branch before the write returns. If the write is a merge,"
            " declare its merge keys."
        )
        raise build_unwritable_error("output_not_bound", problem, asset=self._output.permitted.asset)

    def _count_lazy_rows(self, lake: LakeSnapshot, summary: ValueSummary) -> int:
        """Count the rows of a lazy value. This is a last resort, because counting may rerun the value's query."""
        if summary.count is None:
            problem = (
                f"There are no new files in {lake.name}, and Comity cannot count the rows that the step"
                " wrote. Return a pandas, Polars, or Arrow table."
            )
            raise build_unwritable_error("output_not_bound", problem, asset=self._output.permitted.asset)
        return summary.count()

    def _has_received_rows(self, lake: LakeSnapshot | None) -> bool:
        if lake is None or not lake.files:
            return False
        before = self._snapshot_before or self._replaced_snapshot
        if before is None or lake.files - before.files:
            return True
        if self._has_new_branch_snapshots(lake):
            return False
        # Merging rows that the table already contains doesn't write a file.
        return bool(self._mode and self._mode.merge_on)

    def _has_new_branch_snapshots(self, lake: LakeSnapshot) -> bool:
        before = self._snapshot_before or self._replaced_snapshot
        return before is not None and bool(lake.other_snapshots - before.other_snapshots)

    def _has_all_previous_fields(self, lake: LakeSnapshot) -> bool:
        """Check whether the table still has all of the columns that it had before the write, under the same names.

        If it doesn't, the table's older files have to be checked against the permit again.
        """
        return self._snapshot_before is None or set(self._snapshot_before.fields) <= set(lake.fields)

    def _require_hidden_data_permitted(self, lake: LakeSnapshot, files: Collection[DataFile]) -> None:
        """Check the data that files contain but readers don't see, such as dropped columns and deleted rows."""
        if not self._output.is_strict:
            return
        checked = {data_file.file for data_file in self._verified_files}
        columns = chain.from_iterable(self._iter_unchecked_columns(lake, data_file) for data_file in files)
        if violation := next(
            iter_permit_violations(columns, self._output.permitted, self._output.declared), None
        ):
            column, error = violation
            columns_to_clear = [column.current_name] if column.current_name else []
            detail = str(error) + "".join(
                f" The column has since been renamed to {name!r}."
                for name in columns_to_clear
                if name != column.name
            )
            raise self._build_hidden_data_error(lake, error, detail, columns_to_clear)
        if any(data_file.has_deleted_rows for data_file in files if data_file.file not in checked):
            try:
                self._check_all_rows(UNBOUND, lake, view=lake.as_table_view_with_deleted_rows())
            except UnwritableError as exc:
                detail = (
                    f"This check includes rows hidden by a deletion vector or a delete file. {exc.problem}"
                )
                raise self._build_hidden_data_error(lake, exc, detail, []) from None

    def _iter_unchecked_columns(self, lake: LakeSnapshot, data_file: DataFile) -> Iterator[FileColumn]:
        is_renamed = data_file in self._verified_files
        for column in lake.iter_file_columns(data_file.file.name):
            if is_renamed or column.origin != "shown" or pa.types.is_nested(column.type):
                yield column
        for file in data_file.deletes:
            if not file.name.endswith(".puffin"):
                yield from (replace(column, current_name="") for column in lake.iter_file_columns(file.name))

    def _build_hidden_data_error(
        self, lake: LakeSnapshot, error: UnwritableError, detail: str, columns_to_clear: Sequence[str]
    ) -> UnwritableError:
        problem = (
            f"The current files of {lake.name} contain data that the permit does not allow"
            f" ({self._output.describe_withholding_reasons()})."
            f" {detail} Comity never modifies existing files. To purge the values,"
            f" rewrite the files: {lake.format_rewrite_statement(columns_to_clear)}"
        )
        code = "column_not_permitted" if error.cause.code.startswith("staged_") else error.cause.code
        return build_unwritable_error(code, problem, **error.cause.parameters)

    def _check_all_rows(
        self,
        measurement: MeasuredVersion,
        lake: LakeSnapshot,
        permitted: PermittedOutput | None = None,
        view: InspectedTable | None = None,
    ) -> MeasuredVersion:
        """Check all of the table's rows against the permit, and return the measurement with its permitted columns."""
        output = replace(self._output, permitted=permitted or self._output.permitted)
        summary = ValueSummary(
            names=list(find_allowed_columns(lake.schema.names, output.permitted, fold_case)), had_data=True
        )
        return verify_stored_table(measurement, view or lake.as_table_view(lake.files), output, summary)

    def _require_existing_rows_permitted(self, lake: LakeSnapshot, *, has_same_restrictions: bool) -> None:
        """Check that the rows that are already in the table satisfy the permit.

        Rows that fail the check are still accepted if both of these are true:

        - The table's last recorded version was written under the same restrictions.
        - The table has only been compacted since then.
        """
        try:
            self._check_all_rows(UNBOUND, lake)
        except UnwritableError:
            # Detecting a compaction loads all rows into memory, so it is tried last.
            if not (has_same_restrictions and self._was_compacted(lake)):
                raise

    def _was_compacted(self, lake: LakeSnapshot) -> bool:
        """Check whether compaction is the only change to the table since its latest materialization record."""
        return is_only_compacted(
            lake, lambda content: self._compare_with_record(content).admitted, dict(self._hashes)
        )

    def _compare_with_record(self, measurement: MeasuredVersion) -> ReadResponse:
        return compare_with_record(self._lifecycle, self._output.permitted, measurement)

    def _require_same_pseudonym_keys(
        self, previous: ReadResponse, *, require_recorded_keys: bool = False
    ) -> None:
        """Raise `UnwritableError` if new rows would be pseudonymized with a different key than the existing rows.

        A write may use several keys. The check passes if the table's previous record lists all of this write's keys, or
        if this write uses all of the record's keys. If the record lists no keys, the check passes unless
        `require_recorded_keys` is set.
        """
        current_keys = self._lifecycle.get_started_output(self._output.permitted).list_pseudonym_key_ids()
        previous_keys = previous.pseudonym_keys
        if (
            current_keys
            and (previous_keys or require_recorded_keys)
            and not (
                set(current_keys) <= set(previous_keys) or set() < set(previous_keys) <= set(current_keys)
            )
        ):
            problem = "No record identifies the key that was used for the existing pseudonyms"
            if previous_keys:
                problem = "The existing pseudonyms were created with a different key"
            raise build_unwritable_error(
                KEYS_DIFFER, f"{problem}, so one person could end up with two pseudonyms."
            )

    def _compute_restrictions_tag(self, lake: LakeSnapshot) -> str:
        """Return a hash of the permit's restrictions, so that a record can show which restrictions its rows meet.

        The hash also covers the entries of the permit's filter lists. It is formatted as `; met=HASH`, to be appended
        to the record's media type.
        """
        permitted = self._output.permitted
        allowed = find_allowed_columns(lake.schema.names, permitted, fold_case)
        obligations = sorted(
            (obligation.code, str(sorted(obligation.parameters.items())))
            for obligation in permitted.obligations
        )
        hashing = hashlib.sha256(
            ascii([[name for name in lake.schema.names if name not in allowed], obligations]).encode()
        )
        if needs_pii_scan(permitted):
            hashing.update(
                ascii(["searched", sorted(get_columns_to_scan(lake.schema.names, permitted))]).encode()
            )
        lists = (permitted.values or PermitValues()).lists
        for name in sorted(
            str(obligation.parameters["list"])
            for obligation in permitted.obligations
            if obligation.code in LIST_FILTERS
        ):
            if name in lists:
                for part in (lists[name].key, lists[name].hashes):
                    hashing.update(hashlib.sha256(part).digest())
        return f"; met={hashing.digest()[:_TAG_HASH_BYTES].hex()}"

    def _compute_file_restrictions_tag(self, lake: LakeSnapshot) -> str:
        """Return a hash of the permit's restrictions, so that a record can show which restrictions its files meet.

        The hash is formatted as `; files=HASH`, to be appended to the record's media type. Records written by older
        Comity releases don't have it.

        `_compute_restrictions_tag` returns a similar hash for the visible rows. The files need their own, because they
        can contain columns that aren't in the table's schema.
        """
        permitted = self._output.permitted
        tag_inputs = [
            self._compute_restrictions_tag(lake),
            permitted.columns,
            permitted.withheld_keys,
            permitted.all_columns,
        ]
        tag_inputs += [sorted(permitted.ended), self._output.is_strict]
        return f"; files={hashlib.sha256(ascii(tag_inputs).encode()).digest()[:_TAG_HASH_BYTES].hex()}"

    def _get_group_size_obligations(self) -> list[Any]:
        return [
            obligation
            for obligation in self._output.permitted.obligations
            if obligation.code == MIN_GROUP_ROWS
        ]

    @redact_errors
    def _require_group_sizes_after_merge(self, lake: LakeSnapshot, value: Any, keys: list[str]) -> None:
        """Check that a pending merge, which can move rows between groups, leaves no group below the minimum size."""
        view = inspect_table_value(value)
        permitted = replace(self._output.permitted, obligations=self._get_group_size_obligations())
        groups = resolve_count_obligations(view.names if view is not None else (), permitted)
        names = list(dict.fromkeys([*keys, *(name for group in groups for name in group.columns)]))
        old = lake.read_table(names)
        if view is None:
            return
        for new in (part.cast(old.schema) for part in view.read_columns(names)):
            merged = pa.concat_tables(
                [old.join(new.select(keys), keys, join_type="left anti").cast(old.schema), new]
            )
            result = replace(wrap_arrow_table(merged, "older"), what="The merged table")
            require_within_permit(result, permitted)


def is_only_compacted(
    lake: LakeSnapshot, matches_record: Callable[[MeasuredVersion], bool], hashes: FileHashes
) -> bool:
    """Check whether an earlier snapshot of a table matches its record, and has the same rows as the table has now.

    The record is then evidence that the rows meet its obligations, including those that can't be verified by inspecting
    the rows. `hashes` caches the digests of the table's files.
    """
    rows = lake.count_rows(lake.files)
    # Earlier snapshots may have expired.
    with contextlib.suppress(Exception):
        for snapshot in islice(lake.iter_earlier_snapshots(), SNAPSHOTS_MAX):
            if snapshot.count_rows(snapshot.files) == rows and matches_record(
                snapshot.measure_content(hashes)
            ):
                return compute_content_digest(snapshot.read_table()) == compute_content_digest(
                    lake.read_table()
                )
    return False


def compare_with_record(
    lifecycle: StepLifecycle, permitted: PermittedOutput, content: MeasuredVersion
) -> ReadResponse:
    """Ask the node whether a table's digest and size match the latest materialization record of an output."""
    realm = lifecycle.response.apart
    request = ReadRequest("", permitted.asset, content.digest, content.size, permitted.partition, realm=realm)
    try:
        return lifecycle.client.verify_input(request)
    except NodeError as exc:
        raise translate_node_error(
            WriteRefused, f"Cannot read the record for {permitted.asset}", exc
        ) from exc


def _require_key_columns_unchanged(mode: WriteMode, permitted: PermittedOutput) -> None:
    """Check that the permit neither masks nor withholds the merge keys or partition columns that identify rows."""
    merge_remedy = (
        "Overwrite the table on each run, or merge on a column that the permit leaves unchanged."
        f" {mode.rebuild_advice}"
    )
    for names, role, remedy in (
        (mode.merge_on, "merge key", merge_remedy),
        (
            mode.partition_columns,
            "partition column",
            "Partition by a different column.",
        ),
    ):
        allowed = find_allowed_columns(names, permitted, fold_case)
        replaced = find_replaced_columns(names, permitted)
        if affected_columns := [name for name in names if name in replaced or name not in allowed]:
            name = affected_columns[0]
            verb = "masks" if name in allowed else "withholds"
            reason = (
                f"The permit {verb} the {role} {name!r}, so new rows could not be matched with existing"
                f" rows. {remedy}"
            )
            raise build_unwritable_error(NOT_ENFORCEABLE, reason)
    if not mode.merge_on:
        return
    for obligation in find_unverifiable_count_obligations(permitted):
        if obligation.code == MIN_GROUP_ROWS:
            verb = "masks" if is_column_allowed(permitted, obligation.column) else "withholds"
            reason = (
                "A merge can shrink groups below the minimum size, and Comity cannot check them, because"
                f" the permit {verb} column {obligation.column!r}."
            )
            raise build_unwritable_error(NOT_ENFORCEABLE, f"{reason} Append or overwrite instead.")


def _build_outside_partition_error(where: PartitionSelector, rows: int, outcome: str) -> UnwritableError:
    problem = (
        f"Found {format_count(rows, 'row')} outside this run's partitions, based on the values of"
        f" {', '.join(map(repr, where))}. {outcome}"
    )
    return build_unwritable_error("staged_rows_of_another_partition", problem, rows=rows)


def _extract_restrictions_tag(previous: ReadResponse) -> str:
    return "".join(re.findall(r"; met=\w+", previous.media_type))


@contextlib.contextmanager
def translate_lake_errors() -> Generator[None]:
    """Convert errors from the Delta or Iceberg library into `UnwritableError`.

    The original message is dropped, because it may contain data values.
    """
    try:
        yield
    except (UnwritableError, StepError):
        raise
    except Exception as exc:  # noqa: BLE001  # each library has its own exception types
        problem = (
            f"Cannot read the asset's Delta or Iceberg table ({type(exc).__name__}). Check the table's log"
            " and data files."
        )
        raise build_unwritable_error("file_unusable", problem) from None
