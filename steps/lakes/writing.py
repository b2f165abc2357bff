"""Checks appends, merges and compactions of Delta and Iceberg tables: old rows before the work, new files after.

An append neither hashes nor reads old files if the previous record covers exactly these files. The media type of that
record names the restrictions that its rows and its files have met.
"""

from __future__ import annotations

import contextlib
import hashlib
import re
from collections.abc import Callable, Collection, Generator, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import chain, islice
from typing import Any, Final

from comity.node.client import NodeError, PermittedOutput, ReadRequest, ReadResponse
from comity.node.client.permit_values import PermitValues
from comity.protocol.decision_inputs.masked_columns import KEYS_DIFFER
from comity.protocol.decision_inputs.value_obligations import LISTS, REPLACEMENTS, WITHOUT_FLAGGED
from comity.steps.enforcement.checking import require_within, result_in
from comity.steps.enforcement.column_names import allowed_names, any_case, groups_for, named, replaced_names
from comity.steps.enforcement.export_checks import columns_to_search
from comity.steps.enforcement.masking import meets
from comity.steps.enforcement.obligations import (
    MIN_GROUP_ROWS,
    NOT_ENFORCEABLE,
    as_met,
    changes_in,
    counts_persons,
    is_searched,
    keeps,
    limits,
    withheld_groups,
)
from comity.steps.enforcement.restriction import RestrictedTable
from comity.steps.lakes.hidden_columns import beyond_permit
from comity.steps.lakes.partitions import PartitionSelector, rows_inside
from comity.steps.lakes.schema_fitting import fitted, misfit
from comity.steps.lakes.snapshot import DataFile, FileColumn, FileHashes, LakeSnapshot
from comity.steps.lifecycle.errors import StepError, WriteRefused, unanswered
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.project_stores.enforceable import OutputUnderPermit, ValueSummary
from comity.steps.project_stores.stored_table import require_placed, within_permit
from comity.steps.storage.content_digest import content_digest
from comity.steps.storage.interfaces import UNBOUND, MeasuredVersion, with_older_rows
from comity.steps.tables.arrow import is_query, is_reader, pa, shows_no_value
from comity.steps.tables.data_frames import kind_of_class
from comity.steps.tables.formats import UnwritableError, pluralize, unwritable
from comity.steps.tables.table_inspection import InspectedTable, seen_in

SNAPSHOTS_MAX: Final = 100
"""Snapshots that are searched for the one before a compaction. Each costs a look at the table's log."""
DROP_FIRST: Final = (
    "Drop the table, which deletes its existing rows, and then materialize all partitions of the asset again."
)
_MET_BYTES: Final = 16
"""Bytes of the hash of the restrictions in a media type, which has to stay short."""


@dataclass(frozen=True, slots=True)
class WriteMode:
    """The way in which a table is written, as its writer declares it. The check afterwards does not rely on it.

    Attributes:
        rebuild: tells the user how to replace the rows of the table.
        retype: tells the user how to give the table other columns.
        partition_columns: the columns by which the writer finds the rows of a partition.
    """

    rebuild: str
    retype: str
    keeps_rows: bool
    replaces_schema: bool = False
    merge_on: Sequence[str] = ()
    partition_columns: Sequence[str] = ()


class LakeOutput:
    """One partition of an output whose work has begun.

    The partitions in `together` share one value, and `where` selects the rows of this one.
    The methods raise `UnwritableError`.
    """

    def __init__(
        self,
        course: StepLifecycle,
        held: OutputUnderPermit,
        opened: Callable[[], LakeSnapshot | None],
        together: Collection[LakeOutput] = (),
        where: PartitionSelector | None = None,
    ) -> None:
        self._together, self._where = together, where or {}
        self._course, self._held, self._opened = course, held, opened
        self._mode: WriteMode | None = None
        self._before: LakeSnapshot | None = None
        self._replaced: LakeSnapshot | None = None
        """The snapshot before a write that replaces the schema."""
        self._old = frozenset[DataFile]()
        """The files whose rows are known to meet the permit."""
        self._empty: set[str] = set()
        """The columns in which old rows were seen to have no value, so that they have no class to keep."""
        self._hashes: FileHashes = {}

    def require_room(self, mode: WriteMode) -> None:
        """Check that the table can take rows under the permit, and that the rows which stay meet it."""
        if mode == self._mode:
            return
        self._mode, permitted = mode, self._held.permitted
        _require_keys_kept(mode, permitted)
        with readable():
            # Such a write may mend a table that cannot be read.
            with contextlib.suppress(Exception):
                self._replaced = self._opened() if mode.replaces_schema else None
            lake = self._before = None if mode.replaces_schema else self._opened()
            if lake is not None and self._held.restricts and (why := misfit(lake.schema, permitted)):
                raise unwritable("columns_changed", f"The schema of {lake.name} {why}. {mode.retype}")
            if lake is None or not mode.keeps_rows or not lake.files:
                return
            self._hashes = lake.noted()
            is_noted = bool(self._hashes)
            is_recorded = self._compare_with_record(lake.content(self._hashes)).admitted
            if is_noted and not is_recorded:
                self._hashes = {}
                is_recorded = self._compare_with_record(lake.content(self._hashes)).admitted
            previous = self._compare_with_record(UNBOUND)
            try:
                self._require_same_keys(previous)
                is_met = self._restrictions_tag(lake) == _restrictions_tag_in(previous)
                if not (is_met and is_recorded):
                    self._require_old_rows(lake, is_met=is_met)
            except UnwritableError as exc:
                rules = f" ({self._held.rules()})" if exc.cause.code != KEYS_DIFFER else ""
                problem = (
                    f"This write would keep existing rows in {lake.name} that do not satisfy the"
                    f" permit{rules}. {exc.problem} Comity never modifies existing rows. Update or delete"
                    f" them yourself, or rebuild the table. {mode.rebuild}"
                )
                raise unwritable(exc.cause.code, problem, **exc.cause.parameters) from None
            if not is_recorded or self._files_met(lake) not in previous.media_type:
                self._require_files(lake, lake.files)
            self._old = lake.files
            self._empty = set() if is_met else set(filter(lake.is_empty, lake.schema.names))

    @shows_no_value
    def require_none_flagged(self, whole: Any) -> None:
        """Check that a merge filters out no row that has an old one. That would stay, as if nobody had flagged it."""
        lake, keys = self._before, list(self._mode.merge_on) if self._mode else []
        flags = [term for term in self._held.permitted.obligations if term.code == WITHOUT_FLAGGED]
        if lake is None or not (self._old and keys and flags):
            return
        if is_reader(whole) or (seen := seen_in(whole)) is None:
            raise unwritable(
                NOT_ENFORCEABLE,
                "To merge under a permit that filters out flagged rows, Comity must read the new rows"
                " twice, but the value that the step returned can be read only once. Return an in-memory"
                " table.",
            )
        old = lake.table(keys)
        changes = changes_in(flags, seen.names)
        for flag, name in ((change, name) for change in changes for name in named(seen.names, change.column)):
            for new in seen.parts(list(dict.fromkeys([*keys, name]))):
                rows = (
                    new.select(keys).cast(old.schema).append_column("", pa.array(range(len(new)), pa.int64()))
                )
                known = new[name].take(rows.join(old, keys, join_type="left semi")[""])
                if not meets(known, flag, PermitValues()):
                    problem = (
                        f"A row is flagged in column {name!r}, but the merge would keep its existing version"
                        f" in {lake.name}. Comity never modifies existing rows. Delete the rows with the"
                        " flagged keys from the table, or overwrite the table."
                    )
                    raise unwritable("staged_values_not_permitted", problem, column=name)

    def fitted(self, value: Any, kept: RestrictedTable | None) -> Any:
        """The restricted value as the table takes it."""
        if kept is None or not limits(self._held.permitted) or kind_of_class(value.__class__) is None:
            return value
        schema = self._before.schema if self._before is not None else pa.schema([])
        replaced = replaced_names(schema.names, self._held.permitted)
        value = fitted(value, schema, kept.columns_withheld, replaced)
        if self._before and self._old and self._mode and self._mode.merge_on and self._group_terms():
            self._require_groups_stay(self._before, value, list(self._mode.merge_on))
        return value

    def stored(self, given: ValueSummary, lake: LakeSnapshot | None = None) -> MeasuredVersion:
        """The content after the write, of this snapshot or the newest. Only the new files are hashed and read."""
        if self._held.place is not None and self._held.must_see:
            require_placed(self._held, given, must_see=False)
        with readable():
            lake = lake or self._opened()
            if lake is None:
                raise FileNotFoundError
            content, new, gone = lake.content(self._hashes), lake.files - self._old, self._old - lake.files
            self._require_new_rows(lake, given, content)
            # A merge writes old rows into new files.
            moved = self._before.rows(gone) if self._before is not None else 0
            has_old = bool(self._old) or (given.is_counted and content.rows > given.rows)
            if limits(self._held.permitted):
                known = replace(given, rows=given.rows + moved, distinct={} if gone else given.distinct)
                checked = within_permit(content, lake.seen(new), self._held, replace(known, had_data=True))
                content = replace(checked, rows=content.rows)
                self._require_files(lake, new if self._has_old_fields(lake) else lake.files)
                # A merge can take rows out of a group, and so can the bounds of a partition.
                if self._group_terms() and (gone or lake.rows(new) < given.rows):
                    self._checked(content, lake, self._about_groups())
        lake.note(self._hashes)
        met = self._restrictions_tag(lake) + self._files_met(lake) if content.columns else ""
        older = [name for name in content.columns if has_old and not named(self._empty, name)]
        content = replace(content, media_type=content.media_type + met, older_columns=older)
        return with_older_rows(content, kept=has_old)

    def adopted(self, lake: LakeSnapshot, measurement: MeasuredVersion) -> MeasuredVersion:
        """The content of a table as it is, as after a compaction. All its rows have to meet the permit."""
        previous, permitted = self._compare_with_record(UNBOUND), self._held.permitted
        met = (
            _restrictions_tag_in(previous)
            if _restrictions_tag_in(previous) and self._was_compacted(lake)
            else ""
        )
        try:
            self._require_same_keys(previous, must_know=True)
            measurement = self._checked(
                measurement, lake, as_met(permitted) if met == self._restrictions_tag(lake) else permitted
            )
        except UnwritableError as exc:
            raise unwritable(
                exc.cause.code,
                f"The existing rows in {lake.name} do not satisfy the permit. {exc.problem}",
                "Rebuild the table.",
            ) from None
        with readable():
            self._require_files(lake, lake.files)
        return with_older_rows(replace(measurement, media_type=measurement.media_type + met), kept=True)

    @shows_no_value
    def require_partitions(self, value: Any) -> None:
        """Check before the write that some rows belong to the run's partitions, and that these cut no group."""
        if not self._where or kind_of_class(value.__class__) is None:
            return
        # A stream cannot be read twice, and `save` may add a partition's column.
        seen = None if is_reader(value) or is_query(value) else seen_in(value)
        if seen is None or not set(self._where) <= set(seen.names):
            return
        groups = groups_for(seen.names, self._held.permitted) if self._group_terms() else []
        grouped = {name for group in groups for name in group.columns}
        for rows in seen.parts([name for name in seen.names if name in self._where or name in grouped]):
            inside = {output: output._rows_inside(rows) for output in (self, *self._together)}  # noqa: SLF001
            if len(rows) and not any(map(len, inside.values())):
                raise _outside_error(self._where, len(rows), "Nothing was written.")
            if not grouped or grouped.difference(seen.names):
                return
            for output, new in inside.items():
                if len(new) < len(rows):
                    output._require_groups_in(new)  # noqa: SLF001

    def _rows_inside(self, rows: Any) -> Any:
        if self._before is None:
            return rows_inside(rows, self._where, pa.schema([]))
        return rows_inside(rows, self._before.selected, self._before.schema)

    def _require_groups_in(self, new: Any) -> None:
        if self._before is not None and self._old:
            old = self._before.table(new.column_names)
            new = pa.concat_tables([old, new.cast(old.schema)])
        held = replace(self._held, permitted=self._about_groups())
        seen = InspectedTable(new.column_names, lambda: len(new), lambda names: [new.select(names)])
        try:
            within_permit(UNBOUND, seen, held, ValueSummary(names=seen.names, had_data=True))
        except UnwritableError as exc:
            problem = (
                "Some rows belong to another partition, and this partition would not satisfy the permit"
                f" without them. {exc.problem} Write only the rows that belong to the partition."
            )
            raise unwritable(exc.cause.code, problem, **exc.cause.parameters) from None

    def _about_groups(self) -> PermittedOutput:
        """The permit's obligations about groups. Their check has to know if the ids of persons are replaced."""
        permitted = self._held.permitted
        codes = (MIN_GROUP_ROWS, *(REPLACEMENTS if counts_persons(permitted) else ()))
        return replace(permitted, obligations=[term for term in permitted.obligations if term.code in codes])

    def _require_new_rows(self, lake: LakeSnapshot, given: ValueSummary, content: MeasuredVersion) -> None:
        """If the step has given rows, this partition or one that shares its value must have taken some."""
        if given.is_counted and not given.rows:
            return
        # Without a look before the write, only the last record shows that nothing has changed.
        is_unchanged = self._mode is None and self._compare_with_record(content).admitted
        if not is_unchanged and self._has_taken_rows(lake):
            return
        if any(other._has_taken_rows(other._opened()) for other in self._together):  # noqa: SLF001
            return
        rows = given.rows or self._late_count(lake, given)
        if not rows:
            return
        missing = f"Comity found none of these rows in {lake.name}."
        if lake.selected and not self._has_branched(lake):
            raise _outside_error(lake.where, rows, missing)
        problem = (
            f"The step wrote {pluralize(rows, 'row')}. {missing} The table has no new files. Write to the table's main"
            " branch, or publish your branch before the write returns. If the write is a merge, declare its"
            " merge keys."
        )
        raise unwritable("output_not_bound", problem, asset=self._held.permitted.asset)

    def _late_count(self, lake: LakeSnapshot, given: ValueSummary) -> int:
        """The rows of a lazy value. Counting may run its query again, so it comes last."""
        if given.count is None:
            problem = (
                f"There are no new files in {lake.name}, and Comity cannot count the rows that the step"
                " wrote. Return a pandas, Polars, or Arrow table."
            )
            raise unwritable("output_not_bound", problem, asset=self._held.permitted.asset)
        return given.count()

    def _has_taken_rows(self, lake: LakeSnapshot | None) -> bool:
        if lake is None or not lake.files:
            return False
        before = self._before or self._replaced
        if before is None or lake.files - before.files:
            return True
        if self._has_branched(lake):
            return False
        # A merge of rows that the table has already writes no file.
        return bool(self._mode and self._mode.merge_on)

    def _has_branched(self, lake: LakeSnapshot) -> bool:
        before = self._before or self._replaced
        return before is not None and bool(lake.other_snapshots - before.other_snapshots)

    def _has_old_fields(self, lake: LakeSnapshot) -> bool:
        """Whether the write has left the columns of old files under the names by which they were checked."""
        return self._before is None or set(self._before.fields) <= set(lake.fields)

    def _require_files(self, lake: LakeSnapshot, files: Collection[DataFile]) -> None:
        """Check the values that some files keep beside the rows and columns which a reader gets."""
        if not self._held.is_strict:
            return
        checked = {data.file for data in self._old}
        columns = chain.from_iterable(self._unchecked_columns(lake, data) for data in files)
        if excess := next(beyond_permit(columns, self._held.permitted, self._held.declared), None):
            column, error = excess
            emptied = [column.shown_as] if column.shown_as else []
            fact = str(error) + "".join(
                f" The column has since been renamed to {name!r}." for name in emptied if name != column.name
            )
            raise self._kept_in_files_error(lake, error, fact, emptied)
        if any(data.hides_rows for data in files if data.file not in checked):
            try:
                self._checked(UNBOUND, lake, seen=lake.seen_with_deleted_rows())
            except UnwritableError as exc:
                fact = f"This check includes rows hidden by a deletion vector or a delete file. {exc.problem}"
                raise self._kept_in_files_error(lake, exc, fact, []) from None

    def _unchecked_columns(self, lake: LakeSnapshot, data: DataFile) -> Iterator[FileColumn]:
        is_renamed = data in self._old
        for column in lake.columns_in(data.file.name):
            if is_renamed or column.origin != "shown" or pa.types.is_nested(column.type):
                yield column
        for file in data.deletes:
            if not file.name.endswith(".puffin"):
                yield from (replace(column, shown_as="") for column in lake.columns_in(file.name))

    def _kept_in_files_error(
        self, lake: LakeSnapshot, error: UnwritableError, fact: str, emptied: Sequence[str]
    ) -> UnwritableError:
        problem = (
            f"The current files of {lake.name} contain data that the permit does not allow"
            f" ({self._held.rules()}). {fact} Comity never modifies existing files. To purge the values,"
            f" rewrite the files: {lake.rewriting(emptied)}"
        )
        code = "column_not_permitted" if error.cause.code.startswith("staged_") else error.cause.code
        return unwritable(code, problem, **error.cause.parameters)

    def _checked(
        self,
        measurement: MeasuredVersion,
        lake: LakeSnapshot,
        permitted: PermittedOutput | None = None,
        seen: InspectedTable | None = None,
    ) -> MeasuredVersion:
        """The content with its permitted columns, after a look at all rows."""
        held = replace(self._held, permitted=permitted or self._held.permitted)
        summary = ValueSummary(
            names=list(allowed_names(lake.schema.names, held.permitted, any_case)), had_data=True
        )
        return within_permit(measurement, seen or lake.seen(lake.files), held, summary)

    def _require_old_rows(self, lake: LakeSnapshot, *, is_met: bool) -> None:
        """Old rows must pass the permit's checks, or be a compaction of a version with the same restrictions."""
        try:
            self._checked(UNBOUND, lake)
        except UnwritableError:
            # The comparison needs all rows in memory, so it comes last.
            if not (is_met and self._was_compacted(lake)):
                raise

    def _was_compacted(self, lake: LakeSnapshot) -> bool:
        """Whether an earlier snapshot is the recorded one, and has the same rows. Rows cannot show every obligation."""
        rows, hashes = lake.rows(lake.files), dict(self._hashes)
        # Earlier snapshots may have expired.
        with contextlib.suppress(Exception):
            for snapshot in islice(lake.earlier(), SNAPSHOTS_MAX):
                if snapshot.rows(snapshot.files) != rows:
                    continue
                if self._compare_with_record(snapshot.content(hashes)).admitted:
                    return content_digest(snapshot.table()) == content_digest(lake.table())
        return False

    def _compare_with_record(self, measurement: MeasuredVersion) -> ReadResponse:
        return compare_with_record(self._course, self._held.permitted, measurement)

    def _require_same_keys(self, previous: ReadResponse, *, must_know: bool = False) -> None:
        """Refuse pseudonyms under another key than the previous record names.

        One set of keys has to contain the other. A record without keys passes, unless `must_know`.
        """
        now, before = self._course.begun(self._held.permitted).pseudonym_keys(), previous.pseudonym_keys
        if now and (before or must_know) and not (set(now) <= set(before) or set() < set(before) <= set(now)):
            problem = "No record identifies the key that was used for the existing pseudonyms"
            if before:
                problem = "The existing pseudonyms were created with a different key"
            raise unwritable(KEYS_DIFFER, f"{problem}, so one person could end up with two pseudonyms.")

    def _restrictions_tag(self, lake: LakeSnapshot) -> str:
        """The part of a media type that names the restrictions, with the entries of their lists."""
        permitted = self._held.permitted
        allowed = allowed_names(lake.schema.names, permitted, any_case)
        terms = sorted((term.code, str(sorted(term.parameters.items()))) for term in permitted.obligations)
        hashing = hashlib.sha256(
            ascii([[name for name in lake.schema.names if name not in allowed], terms]).encode()
        )
        if is_searched(permitted):
            hashing.update(
                ascii(["searched", sorted(columns_to_search(lake.schema.names, permitted))]).encode()
            )
        lists = (permitted.values or PermitValues()).lists
        for name in sorted(
            str(term.parameters["list"]) for term in permitted.obligations if term.code in LISTS
        ):
            if name in lists:
                for part in (lists[name].key, lists[name].hashes):
                    hashing.update(hashlib.sha256(part).digest())
        return f"; met={hashing.digest()[:_MET_BYTES].hex()}"

    def _files_met(self, lake: LakeSnapshot) -> str:
        """As `_restrictions_tag`, for files, which can have columns beyond the schema. Earlier releases wrote none."""
        permitted = self._held.permitted
        terms = [
            self._restrictions_tag(lake),
            permitted.columns,
            permitted.withheld_keys,
            permitted.all_columns,
        ]
        terms += [sorted(permitted.ended), self._held.is_strict]
        return f"; files={hashlib.sha256(ascii(terms).encode()).digest()[:_MET_BYTES].hex()}"

    def _group_terms(self) -> list[Any]:
        return [term for term in self._held.permitted.obligations if term.code == MIN_GROUP_ROWS]

    @shows_no_value
    def _require_groups_stay(self, lake: LakeSnapshot, value: Any, keys: list[str]) -> None:
        """Check before a merge that it leaves no small group behind: it can move rows to other groups."""
        seen, permitted = seen_in(value), replace(self._held.permitted, obligations=self._group_terms())
        groups = groups_for(seen.names if seen is not None else (), permitted)
        names = list(dict.fromkeys([*keys, *(name for obliged in groups for name in obliged.columns)]))
        old = lake.table(names)
        if seen is None:
            return
        for new in (part.cast(old.schema) for part in seen.parts(names)):
            merged = pa.concat_tables(
                [old.join(new.select(keys), keys, join_type="left anti").cast(old.schema), new]
            )
            result = replace(result_in(merged, "older"), what="The merged table")
            require_within(result, permitted)


def compare_with_record(
    course: StepLifecycle, permitted: PermittedOutput, content: MeasuredVersion
) -> ReadResponse:
    """The node's comparison of a content with the newest record of an output."""
    realm = course.answer.apart
    form = ReadRequest("", permitted.asset, content.digest, content.size, permitted.partition, realm=realm)
    try:
        return course.client.read(form)
    except NodeError as exc:
        raise unanswered(WriteRefused, f"Cannot read the record for {permitted.asset}", exc) from exc


def _require_keys_kept(mode: WriteMode, permitted: PermittedOutput) -> None:
    """Check that the permit leaves alone the columns by which a writer finds old rows."""
    merging = (
        "Overwrite the table on each run, or merge on a column that the permit leaves unchanged."
        f" {mode.rebuild}"
    )
    for names, role, cure in (
        (mode.merge_on, "merge key", merging),
        (
            mode.partition_columns,
            "partition column",
            "Partition by a different column.",
        ),
    ):
        allowed, replaced = allowed_names(names, permitted, any_case), replaced_names(names, permitted)
        if lost := [name for name in names if name in replaced or name not in allowed]:
            name = lost[0]
            what = "masks" if name in allowed else "withholds"
            why = (
                f"The permit {what} the {role} {name!r}, so new rows could not be matched with existing"
                f" rows. {cure}"
            )
            raise unwritable(NOT_ENFORCEABLE, why)
    if not mode.merge_on:
        return
    for obligation in withheld_groups(permitted):
        if obligation.code == MIN_GROUP_ROWS:
            what = "masks" if keeps(permitted, obligation.column) else "withholds"
            why = (
                "A merge can shrink groups below the minimum size, and Comity cannot check them, because"
                f" the permit {what} column {obligation.column!r}."
            )
            raise unwritable(NOT_ENFORCEABLE, f"{why} Append or overwrite instead.")


def _outside_error(where: PartitionSelector, rows: int, outcome: str) -> UnwritableError:
    problem = (
        f"Found {pluralize(rows, 'row')} outside this run's partitions, based on the values of"
        f" {', '.join(map(repr, where))}. {outcome}"
    )
    return unwritable("staged_rows_of_another_partition", problem, rows=rows)


def _restrictions_tag_in(previous: ReadResponse) -> str:
    return "".join(re.findall(r"; met=\w+", previous.media_type))


@contextlib.contextmanager
def readable() -> Generator[None]:
    """Turn the errors of a format's library into `UnwritableError`. Their text may hold values."""
    try:
        yield
    except (UnwritableError, StepError):
        raise
    except Exception as exc:  # noqa: BLE001  # each library has errors of its own
        problem = (
            f"Cannot read the asset's Delta or Iceberg table ({type(exc).__name__}). Check the table's log"
            " and data files."
        )
        raise unwritable("file_unusable", problem) from None
