"""Applies a permit to an in-memory table: drops withheld columns, small groups, and rows with low counts.

Schema metadata and unused dictionary values (categories) are removed too, so that no byte of the result contains
withheld data. A large table is restricted batch by batch. Obligations on group sizes need the size of every group
before the first row is written, so their columns are read in a separate, earlier pass. Importing this module imports
pandas and pyarrow.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import chain
from typing import Any, Final, cast

import numpy as np

from comity.node.client import PermittedOutput, WithheldData
from comity.steps.enforcement import original_types
from comity.steps.enforcement.column_names import (
    find_needed_columns,
    find_replaced_columns,
    find_subject_column,
    require_count_columns,
    require_unambiguous_names,
    resolve_count_obligations,
)
from comity.steps.enforcement.empty_exports import restrict_empty_export
from comity.steps.enforcement.export_checks import ExportPiiScanner, validate_export_columns
from comity.steps.enforcement.frame_labels import require_permitted_labels
from comity.steps.enforcement.json_columns import is_json_type, is_permitted_json
from comity.steps.enforcement.masking import BatchMasker
from comity.steps.enforcement.nested_fields import (
    InspectedOutput,
    find_unrestrictable_columns,
    require_no_unrestrictable_columns,
)
from comity.steps.enforcement.obligations import (
    MIN_COUNT,
    MIN_GROUP_ROWS,
    PASSES_MAX,
    CountObligation,
    build_non_numeric_column_error,
    build_too_many_passes_error,
    has_class_replacement,
    is_withholding_data,
    map_person_id_columns,
    needs_pii_scan,
)
from comity.steps.enforcement.obligations import RestrictedTable as RestrictedTable  # noqa: PLC0414
from comity.steps.enforcement.person_ids import PersonCollector
from comity.steps.tables.arrow import (
    Table,
    convert_to_arrow,
    get_column_names,
    is_lazy_frame,
    pa,
    pc,
    pd,
    redact_errors,
    validate_column_names,
)
from comity.steps.tables.batches import BatchedTable, get_batch_source, read_first_batches, resume_batches
from comity.steps.tables.category_order import list_ordered_leaves
from comity.steps.tables.duckdb_types import read_type_markers
from comity.steps.tables.formats import UnwritableError, build_unwritable_error
from comity.steps.tables.frame_layout import flatten_frame, read_layout, with_layout
from comity.steps.tables.leaves import list_leaf_types, map_leaves
from comity.steps.tables.pandas_types import (
    STRING_TYPES,
    decode_dictionary,
    may_contain_any,
    strip_sensitive_metadata,
)
from comity.steps.tables.parquet_batches import ParquetTable, to_batch_reader
from comity.steps.tables.parquet_types import (
    is_interval,
    is_plain_extension_type,
    split_into_primitives,
    unify_categories,
)
from comity.steps.tables.table_inspection import find_column_names

GROUP_MERGE_THRESHOLD: Final = 1_048_576
"""The number of per-batch group counts that may accumulate in memory before they are merged into totals."""
REPORTED_VALUES_MAX: Final = 10_000
"""The maximum number of withheld values listed in the report for one obligation. The report is saved only in the node's
own store.
"""


def restrict_table(
    value: object, permitted: PermittedOutput, *, preserve_type: bool = False, preserve_order: bool = True
) -> RestrictedTable:
    """Apply a permit to a pandas, polars, Arrow, or DuckDB table, a stream of batches, or a Parquet file.

    The result is an Arrow table. A large table is returned in batches if `value` can be read in batches.

    Row filters run first, on the original values. Next, values are replaced (for example, masked), and rows with low
    counts or in small groups are removed, which means that groups are formed from the replaced values. The withheld
    columns are dropped last.

    Args:
        preserve_type: whether the result's `value` must have the same Python type as the input. If true, plain Python
            rows are also accepted as a table.
        preserve_order: whether the order of categories matters. If it does, a table with ordered categories is
            processed whole.

    Raises:
        `UnwritableError`: if the value is not a table, an obligation is unknown or can't be met, no permitted column
            remains, a column has nested fields that the permit can't refer to, or the type can't be preserved.
    """
    if (blank := restrict_empty_export(value, permitted)) is not None:
        return blank
    if preserve_type:
        return _restrict_preserving_type(value, permitted)
    if isinstance(value, ParquetTable):
        value = value.read_all() if isinstance(value.file, bytes) else to_batch_reader(value)
    source = get_batch_source(value)
    if source is None:
        return _restrict_whole_table(value, permitted)
    first, rest = read_first_batches(source.read(None))
    if rest is None:
        # The table is smaller than `LARGE_TABLE_BYTES`, so `first` contains every row. Avoid running a query twice.
        reads_once = is_lazy_frame(value) or not source.is_rereadable
        return _restrict_whole_table(pa.concat_tables(first) if reads_once and first else value, permitted)
    validate_export_columns(first[0].column_names, permitted)
    obligations = resolve_count_obligations(first[0].column_names, permitted)
    masker = BatchMasker(permitted, first[0].column_names, obligations)
    group_columns = {name for obligation in obligations for name in obligation.columns}
    needs_group_sizes = any(obligation.code == MIN_GROUP_ROWS for obligation in obligations)
    layout = read_layout(first[0].schema)
    has_new_layout = layout is not None and not layout.is_stored
    has_fragile_order = preserve_order and _may_lose_category_order(first[0].schema, permitted)
    if has_fragile_order or has_new_layout or (needs_group_sizes and not source.is_rereadable):
        # Ordered categories and index labels depend on all rows, and a reader can be consumed only once.
        return _restrict_whole_table(pa.concat_tables(chain(first, rest)), permitted)
    require_count_columns(first[0].column_names, obligations)
    names = first[0].column_names
    if not needs_group_sizes:
        people = PersonCollector(permitted, masker, names)
        return _restrict_in_one_pass(resume_batches(first, rest), permitted, people, obligations)
    del first, rest
    # The report lists the rows removed by filters, then by minimum group sizes. It is based on this first pass only.
    columns_to_count = sorted(group_columns | {condition.column for condition in masker.conditions})
    groups = count_groups(map(masker, source.read(columns_to_count)), obligations)
    withheld = (*masker.withheld, *groups.withheld)
    people = PersonCollector(permitted, masker, names)
    return _restrict_in_batches(map(people.mask, source.read(None)), permitted, groups, withheld, people)


def _restrict_in_one_pass(
    tables: Iterable[Table],
    permitted: PermittedOutput,
    people: PersonCollector,
    obligations: Sequence[CountObligation],
) -> RestrictedTable:
    """Apply a permit without a minimum group size lazily, counting the removed rows as the batches are read."""
    groups = GroupSizeFilter(obligations)
    withheld: list[WithheldData] = []

    def iter_masked_batches() -> Iterator[Table]:
        for table in map(people.mask, tables):
            groups.add_batch(table)
            yield table
        groups.select_allowed_groups()
        withheld.extend((*people.masker.withheld, *groups.withheld))

    return _restrict_in_batches(iter_masked_batches(), permitted, groups, withheld, people)


@redact_errors
def _restrict_whole_table(value: object, permitted: PermittedOutput) -> RestrictedTable:
    """Apply a permit to a table that is loaded into memory all at once.

    Rows are filtered, values are replaced, and low counts and small groups are removed. The withheld columns are
    dropped last, because the earlier stages may need them.
    """
    dropped = list[str]()
    if isinstance(value, pd.DataFrame):
        value, layout = flatten_frame(value)
        names = list(cast("Any", value).columns)
    else:
        value = convert_to_arrow(value)
        layout = read_layout(cast("Any", value).schema)
        names = get_column_names(value)
    validate_column_names(names, for_record=False)
    validate_export_columns(names, permitted)
    require_permitted_labels(value, layout, permitted)
    if isinstance(value, pd.DataFrame) and (permitted.columns or not permitted.all_columns):
        # Drop withheld columns first, so that a withheld column that Arrow can't convert doesn't cause a refusal.
        frame: Any = value
        needed_columns = find_needed_columns(names, permitted)
        if subject := find_subject_column(names, permitted):
            with suppress(UnwritableError):
                convert_to_arrow(frame[[subject]])
                needed_columns.add(subject)
        dropped = [name for name in names if name not in needed_columns]
        value = frame.drop(columns=dropped)
    table = with_layout(convert_to_arrow(value), layout)
    obligations = resolve_count_obligations(table.column_names, permitted)
    require_count_columns(table.column_names, obligations)
    masker = BatchMasker(permitted, [*table.column_names, *dropped], obligations)
    people = PersonCollector(permitted, masker, [*table.column_names, *dropped])
    table = people.mask(table)
    groups = count_groups([table], obligations)
    table = people.collect(groups.drop_person_columns(groups.filter_rows(table)))
    table, removed = _select_permitted_columns(table, permitted, dropped=dropped)
    validate_column_names(table.column_names)
    search = ExportPiiScanner(table.column_names, permitted)
    search.add_batch(table)
    search.require_no_pii()
    withheld = (*masker.withheld, *groups.withheld)
    return RestrictedTable(table, tuple(sorted(dropped + removed)), withheld, people=people)


@redact_errors
def _restrict_preserving_type(value: object, permitted: PermittedOutput) -> RestrictedTable:
    """Apply a permit to a value, and return the result in the value's original Python type.

    If the permit withholds nothing and needs no PII scan, the result contains the value unchanged.
    """
    names = (find_column_names(value) if permitted.columns or permitted.has_allowlist else None) or []
    forbidden_columns = sorted(
        set(names).difference(permitted.filter_allowed_columns(names)), key=names.index
    )
    require_unambiguous_names(names, permitted)
    is_scanned = needs_pii_scan(permitted) and original_types.can_restrict_type(type(value), permitted)
    if not (forbidden_columns or is_withholding_data(permitted) or is_scanned):
        return RestrictedTable(None, (), (), value)
    validate_export_columns(names, permitted)
    if not original_types.can_restrict_type(type(value), permitted):
        return RestrictedTable(
            None,
            tuple(forbidden_columns),
            (),
            original_types.drop_columns_from_dicts(value, permitted, names, forbidden_columns),
        )
    whole, numbered = original_types.load_for_restriction(value, permitted)
    restricted_table = _restrict_whole_table(whole, numbered)
    return replace(
        restricted_table,
        value=original_types.restore_original_type(value, whole, restricted_table.table, permitted),
    )


def _may_lose_category_order(schema: Any, permitted: PermittedOutput) -> bool:
    """Check whether a table's batches could end up with different lists of categories whose order is significant.

    The batches of a DuckDB enum all have the same list, unless the permit has their unused categories removed.
    """
    if any(pa.types.is_dictionary(field.type) and field.type.ordered for field in schema):
        return True
    is_unrestricted = permitted.mode != "restrict" and permitted.all_columns and not permitted.columns
    if is_unrestricted and not permitted.obligations and not needs_pii_scan(permitted):
        return False
    return any(list_ordered_leaves(schema, name) for name in schema.names)


def _restrict_in_batches(
    tables: Iterable[Table],
    permitted: PermittedOutput,
    groups: GroupSizeFilter,
    withheld: Sequence[WithheldData],
    people: PersonCollector,
) -> RestrictedTable:
    """Apply a permit to a table's batches lazily, given the group sizes from an earlier pass over the table.

    The table may have changed since that pass, so the groups are counted again as the batches are returned. After the
    last batch, the returned iterator raises an error in either of these cases:

    - A group turned out to be below the permit's minimum size.
    - The table is an export, and PII was found in a text column. No batch is returned once a finding is certain.
    """
    rest = iter(tables)
    head = next(rest)
    example = people.collect(groups.drop_person_columns(head.slice(0, 0)))
    example, removed = _select_permitted_columns(example, permitted)
    validate_column_names(example.column_names)

    def iter_permitted_batches() -> Iterator[Table]:
        recount = GroupSizeFilter(groups.obligations)
        search = ExportPiiScanner(example.column_names, permitted)
        for table in chain([head], rest):
            filtered_batch = groups.filter_rows(table)
            recount.add_batch(filtered_batch)
            filtered_batch, _ = _select_permitted_columns(
                people.collect(groups.drop_person_columns(filtered_batch)), permitted
            )
            search.add_batch(filtered_batch)
            if not search.has_certain_findings:
                yield filtered_batch
        search.require_no_pii()
        recount.select_allowed_groups()
        if recount.withheld:
            raise build_unwritable_error(
                "staged_rows_not_permitted",
                "The table returned different rows when it was read a second time, so its group sizes"
                " cannot be verified against the permit's minimum. Collect it into memory before returning"
                " it.",
            )

    return RestrictedTable(
        BatchedTable(example.schema, iter_permitted_batches()),
        tuple(sorted(removed)),
        withheld,
        people=people,
    )


def _select_permitted_columns(
    table: Table, permitted: PermittedOutput, *, dropped: Sequence[str] = ()
) -> tuple[Table, list[str]]:
    """Return a table with only its permitted columns, and the names of the removed columns.

    Unused values of dictionary-encoded columns are removed too. `dropped` lists the withheld columns that the caller
    has already removed.

    A column is rejected if it could hide withheld data in any of the following:

    - Nested fields, an extension type, or a dictionary whose unused values can't be removed.
    - JSON in which a key is the name of a withheld or replaced column.

    Raises:
        `UnwritableError`: if a column is rejected, or if no column is permitted.
    """
    removed: list[str] = []
    if permitted.columns or not permitted.all_columns:
        names = permitted.filter_allowed_columns(table.column_names)
        removed = [name for name in table.column_names if name not in names]
        if not names:
            raise build_unwritable_error(
                "columns_none_permitted", "The permit does not allow any of the table's columns."
            )
        table = table.select(names)
        if isinstance(permitted, InspectedOutput):
            return strip_sensitive_metadata(table), removed
        _require_no_hidden_fields(table, permitted, [*dropped, *removed])
    if has_class_replacement(permitted):
        replaced = find_replaced_columns(table.column_names, permitted)
        _require_no_hidden_fields(table, permitted, sorted({*replaced, *dropped, *removed}))
    if permitted.mode == "restrict" or permitted.obligations or dropped or removed:
        table = strip_sensitive_metadata(_drop_unused_dictionary_values(table))
    elif needs_pii_scan(permitted):
        table = strip_unscanned_values(table)
    return table, removed


def strip_unscanned_values(table: Table) -> Table:
    """Remove unused categories and free-form metadata, because the PII scan reads only the values in rows."""
    for position, field in enumerate(table.schema):
        if pa.types.is_dictionary(field.type):
            table = table.set_column(position, field, _compact_dictionary(table.column(position)))
        elif any(map(pa.types.is_dictionary, list_leaf_types(field.type))):
            table = table.set_column(position, field.name, map_leaves(table.column(position), _compact_leaf))
    return strip_sensitive_metadata(table)


def _compact_leaf(array: Any, _: int) -> Any:
    return _compact_dictionary(pa.chunked_array([array])) if pa.types.is_dictionary(array.type) else array


def count_groups(tables: Iterable[Table], obligations: Sequence[CountObligation]) -> GroupSizeFilter:
    """Count the size of each group across a table's batches, and return a `GroupSizeFilter` for the table.

    The filter removes the rows that fall below the minimums in `obligations`. Each batch must have the columns that
    those obligations read, and the person ID columns added by `add_person_id_columns`.
    """
    groups = GroupSizeFilter(obligations)
    for table in tables:
        groups.add_batch(table)
    groups.select_allowed_groups()
    return groups


class GroupSizeFilter:
    """A row filter that enforces minimum counts and minimum group sizes on a table that may arrive in batches.

    Call `add_batch` for every batch, then `select_allowed_groups`, and then `filter_rows`.

    Attributes:
        withheld: a report of the rows that each obligation removes.
    """

    def __init__(self, obligations: Sequence[CountObligation]) -> None:
        self.obligations = obligations
        self.withheld: list[WithheldData] = []
        self._low_count_reports: dict[str, WithheldData] = {}
        self._counts: list[Table] = []
        self._merge_threshold = GROUP_MERGE_THRESHOLD
        self._person_columns = list(map_person_id_columns(obligations).values())
        # For each column, the values whose rows are kept. A column has no entry if all rows are kept.
        self._allowed_values: dict[str, Any] = {}
        # For each multi-column grouping, the combinations of allowed values whose rows are kept.
        self._combinations: dict[tuple[str, ...], Any] = {}

    @redact_errors
    def add_batch(self, table: Table) -> None:
        """Add a batch's rows to the running group counts, except rows that fail a minimum count obligation."""
        for obligation in self._list_obligations_by_code(MIN_COUNT):
            low, low_numbers = _find_low_counts(table, obligation)
            if low.any():
                before = self._low_count_reports.get(
                    obligation.column, WithheldData(MIN_COUNT, obligation.column, 0, [])
                )
                names = sorted({*before.values, *low_numbers})[:REPORTED_VALUES_MAX]
                rows = before.rows + int(low.sum())
                self._low_count_reports[obligation.column] = WithheldData(
                    MIN_COUNT, obligation.column, rows, names
                )
                table = table.filter(pa.array(~low))
        columns = self._grouping_columns
        if not columns:
            return
        values = [_to_groupable_values(table.column(column)) for column in (*columns, *self._person_columns)]
        ones = pa.array(np.ones(table.num_rows, dtype="int64"))
        names = list(map(str, range(len(values) + 1)))
        self._counts.append(_sum_counts_by_group(pa.table([*values, ones], names=names)))
        if sum(counts.num_rows for counts in self._counts) > self._merge_threshold:
            self._counts = [_sum_counts_by_group(pa.concat_tables(self._counts))]
            self._merge_threshold = GROUP_MERGE_THRESHOLD + 2 * self._counts[0].num_rows

    @redact_errors
    def select_allowed_groups(self) -> None:
        """Decide which groups are large enough to keep, after all batches have been counted.

        A group must still have its minimum number of rows or people after other small groups are removed. Rows with a
        null in a grouping column are never kept.
        """
        self.withheld = list(self._low_count_reports.values())
        if not self._counts:
            return
        table = (
            self._counts[0]
            if len(self._counts) == 1
            else _sum_counts_by_group(pa.concat_tables(self._counts))
        )
        table = table.rename_columns([*self._grouping_columns, *self._person_columns, ""])
        keep_mask = np.ones(table.num_rows, dtype=bool)
        rows = table.column(table.num_columns - 1).to_numpy()
        self.withheld += _suppress_small_groups(table, self.obligations, keep_mask, rows)
        if not keep_mask.all():
            allowed_rows = table.filter(pa.array(keep_mask))
            self._allowed_values = {
                column: pc.unique(allowed_rows.column(column)) for column in self._grouping_columns
            }
            groupings = (
                obligation.group_columns
                for obligation in self.obligations
                if obligation.extra_columns and allowed_rows.num_rows
            )
            self._combinations = {
                columns: pc.unique(self._build_combination_keys(allowed_rows, columns))
                for columns in groupings
            }

    @redact_errors
    def filter_rows(self, table: Table) -> Table:
        """Return a batch without the rows that have a low count or belong to a small group."""
        for obligation in self._list_obligations_by_code(MIN_COUNT):
            low, _ = _find_low_counts(table, obligation)
            table = table.filter(pa.array(~low)) if low.any() else table
        for column, values in self._allowed_values.items():
            table = table.filter(pc.is_in(_to_groupable_values(table.column(column)), value_set=values))
        for columns, values in self._combinations.items():
            table = table.filter(pc.is_in(self._build_combination_keys(table, columns), value_set=values))
        return table

    def _build_combination_keys(self, table: Table, columns: Sequence[str]) -> Any:
        """Return a string for each row that identifies the row's combination of values in the given columns.

        Each value is represented by its position in the list of allowed values for its column.
        """
        indexes = (
            pc.index_in(_to_groupable_values(table.column(name)), self._allowed_values[name])
            for name in columns
        )
        return pc.binary_join_element_wise(*(index.cast(pa.string()) for index in indexes), " ")

    def drop_person_columns(self, table: Table) -> Table:
        """Return a batch without the temporary person ID columns that `add_person_id_columns` added."""
        return table.drop_columns(self._person_columns) if self._person_columns else table

    @property
    def _grouping_columns(self) -> list[str]:
        obligations = self._list_obligations_by_code(MIN_GROUP_ROWS)
        return sorted({name for obligation in obligations for name in obligation.group_columns})

    def _list_obligations_by_code(self, code: str) -> list[CountObligation]:
        return [obligation for obligation in self.obligations if obligation.code == code]


def _sum_counts_by_group(table: Table) -> Table:
    """Group a table by all columns except the last, and sum the last column, which contains row counts."""
    *keys, rows = table.column_names
    try:
        sums = table.group_by(keys).aggregate([(rows, "sum")])
    except pa.ArrowException:
        kinds = ", ".join(str(table.schema.field(key).type) for key in keys)
        text = f"Cannot group rows by columns of these types: {kinds}."
        raise build_unwritable_error("obligation_column_invalid", text) from None
    return sums.select([*keys, f"{rows}_sum"]).rename_columns([*keys, rows])


def _find_low_counts(table: Table, obligation: CountObligation) -> tuple[Any, list[str]]:
    """Find the rows whose value in a column of counts is below the minimum that an obligation sets.

    Return a boolean mask of those rows, and their counts as strings. A null count is treated as too low, because it
    doesn't prove that the minimum is met.
    """
    numbers = cast_to_floats(table.column(obligation.column), obligation.column)
    low = ~(numbers >= obligation.minimum)
    return low, sorted({_format_value(value) for value in numbers[low].tolist()})[:REPORTED_VALUES_MAX]


def _suppress_small_groups(
    table: Table, obligations: Sequence[CountObligation], keep_mask: Any, rows: Any
) -> list[WithheldData]:
    """Mark the rows of groups that are too small for removal, and return a report of those rows.

    Each obligation sets a minimum number of rows, or of distinct people, per group. A row with a null in a grouping
    column is always removed. Removing one group can make another too small, so the check repeats. The table is refused
    if `PASSES_MAX` passes are not enough.

    Args:
        table: a pre-aggregated table, in which each row represents one or more original rows.
        keep_mask: one boolean for each row of `table`, which is set to false in place to remove the row.
        rows: the number of original rows that each row of `table` represents.
    """
    minimums = [obligation for obligation in obligations if obligation.code == MIN_GROUP_ROWS]
    groups = {
        obligation.group_columns: _encode_groups(table, obligation.group_columns) for obligation in minimums
    }
    persons = {
        name: _encode_values(table.column(ids))[0] for name, ids in map_person_id_columns(minimums).items()
    }
    withheld: dict[tuple[str, ...], Any] = {columns: np.zeros_like(keep_mask) for columns in groups}
    for _ in range(PASSES_MAX):
        before = int(keep_mask.sum())
        for obligation in minimums:
            codes, values = groups[obligation.group_columns]
            countable = keep_mask & (codes >= 0)
            if obligation.person_column:
                countable &= persons[obligation.person_column] >= 0
                # Encode each (group, person) pair as one number, so that a person is counted once per group.
                pairs = pc.unique(
                    pa.array(codes[countable] * len(keep_mask) + persons[obligation.person_column][countable])
                ).to_numpy()
                counts = np.bincount(pairs // (len(keep_mask) or 1), minlength=len(values) or 1)
            else:
                weights = rows[countable]
                counts = cast("Any", np.bincount(codes[countable], weights, minlength=len(values) or 1))
            sizes = cast("Any", counts[np.maximum(codes, 0)])
            small = keep_mask & ((codes < 0) | (sizes < obligation.minimum))
            withheld[obligation.group_columns] |= small
            keep_mask[small] = False
        if int(keep_mask.sum()) == before:
            break
    else:
        raise build_too_many_passes_error()
    reports: list[WithheldData] = []
    for columns, (codes, values) in groups.items():
        removed = withheld[columns]
        if removed.any():
            labels = _list_group_labels(codes[removed], values)
            reports.append(WithheldData(MIN_GROUP_ROWS, ", ".join(columns), int(rows[removed].sum()), labels))
    return reports


def cast_to_floats(column: Any, name: str) -> Any:
    """Convert a column to a NumPy float array with NaN for nulls. Strings, such as CSV cells, are parsed."""
    try:
        return (
            decode_dictionary(column)
            .combine_chunks()
            .cast(pa.float64(), safe=False)
            .to_numpy(zero_copy_only=False)
        )
    except pa.ArrowException:
        raise build_non_numeric_column_error(name) from None


def _encode_groups(table: Table, columns: Sequence[str]) -> tuple[Any, list[str]]:
    """Group a table by `columns`, and return each row's group index and each group's label.

    The index is -1 for a row that has a null in any of the columns.
    """
    codes, values = _encode_values(table.column(columns[-1]))
    texts = [_format_value(value) for value in values.to_pylist()]
    if len(columns) == 1:
        return codes, texts
    outer, labels = _encode_groups(table, columns[:-1])
    pairs = pa.array(outer * len(texts) + codes, mask=(outer < 0) | (codes < 0))
    codes, values = _encode_values(pa.chunked_array([pairs]))
    return codes, [
        f"{labels[pair // len(texts)]} / {texts[pair % len(texts)]}" for pair in values.to_pylist()
    ]


def _encode_values(column: Any) -> tuple[Any, Any]:
    """Dictionary-encode a column, and return each row's index (-1 for null) and the array of distinct values."""
    array = _to_groupable_values(column).combine_chunks()
    if pa.types.is_null(array.type):
        return array.is_null().to_numpy(zero_copy_only=False).astype("int64") * -1, pa.nulls(0)
    try:
        encoded = array.dictionary_encode()
    except pa.ArrowException:
        raise build_unwritable_error(
            "obligation_column_invalid", f"Cannot group rows by a column of type {array.type}."
        ) from None
    return encoded.indices.fill_null(-1).to_numpy(zero_copy_only=False).astype("int64"), encoded.dictionary


def _to_groupable_values(column: Any) -> Any:
    """Convert a column to values that Arrow can group by. A null marks a row that belongs to no group."""
    column = decode_dictionary(column)
    if is_plain_extension_type(column.type):
        # Arrow cannot group by extension types.
        parts = split_into_primitives(pa.concat_arrays(column.chunks or [pa.nulls(0, column.type)]))
        if is_interval(column.type):
            parts = [pc.binary_join_element_wise(*(end.cast(pa.string()) for end in parts), " to ")]
        return pa.chunked_array(parts)
    if pa.types.is_floating(column.type):
        # Treat NaN as null: it isn't equal to anything, so it can't form a group.
        column = pc.if_else(pc.is_nan(column), None, column)
    return column


def _list_group_labels(codes: Any, values: list[str]) -> list[str]:
    names: set[str] = {values[code] if code >= 0 else "null" for code in codes.tolist()}
    return sorted(names)[:REPORTED_VALUES_MAX]


def _format_value(value: object) -> str:
    """Format a value for a report. A whole number has no decimal point, even if nulls turned it into a float."""
    if isinstance(value, float) and math.isnan(value):
        return "null"
    return str(int(value)) if isinstance(value, float) and value.is_integer() else str(value)


def _drop_unused_dictionary_values(table: Table) -> Table:
    """Remove unused values from a table's dictionary columns, because those values may be withheld data.

    Raises:
        `UnwritableError`: if a column has an unknown extension type, or a dictionary inside a dictionary or a union.
    """
    for position, field in enumerate(table.schema):
        if _contains_type(field.type, _is_opaque_extension_type):
            # An extension type can store data outside its values, and its parameters and storage can't be stripped.
            raise build_unwritable_error(
                "column_not_restrictable",
                f"Column {field.name!r} has an extension type, which may contain withheld values. Cast it to"
                " a primitive type.",
                column=field.name,
            )
        if not _contains_type(field.type, pa.types.is_dictionary):
            continue
        for leaf in list_leaf_types(field.type):
            if _contains_type(
                leaf.value_type if pa.types.is_dictionary(leaf) else leaf, pa.types.is_dictionary
            ):
                raise build_unwritable_error(
                    "column_not_restrictable",
                    f"Column {field.name!r} contains a nested dictionary-encoded type, which may contain"
                    " withheld values. Cast its categories to strings.",
                    column=field.name,
                )
        if pa.types.is_dictionary(field.type):
            column = _compact_dictionary(table.column(position))
        else:
            column = map_leaves(table.column(position), _compact_leaf)
        table = table.set_column(position, pa.field(field.name, column.type, field.nullable), column)
    return table


def _is_opaque_extension_type(kind: Any) -> bool:
    return isinstance(kind, pa.BaseExtensionType) and not (
        is_plain_extension_type(kind) or is_json_type(kind)
    )


def _compact_dictionary(column: Any) -> Any:
    """Remove the unused values from a dictionary column, preserving its row values, category order, and flags."""
    array = unify_categories(column)
    used = np.unique(array.indices.drop_null().to_numpy(zero_copy_only=False))
    position = np.zeros(len(array.dictionary) + 1, dtype="int64")
    position[used] = np.arange(len(used))
    codes = array.indices.fill_null(0).to_numpy(zero_copy_only=False)
    indices = pa.array(
        position[codes], type=array.type.index_type, mask=array.indices.is_null().to_numpy(False)
    )
    return pa.DictionaryArray.from_arrays(
        indices, array.dictionary.take(pa.array(used)), ordered=array.type.ordered
    )


def iter_nested_columns(schema: Any) -> Iterator[str]:
    """Yield the names of the columns that contain named fields, such as structs and JSON.

    DuckDB's JSON columns arrive as strings, so they are recognized by a marker in the schema metadata.
    """
    marked = {
        name for name, marks in read_type_markers(schema.metadata).items() if {"JSON", "VARIANT"} & set(marks)
    }
    return (field.name for field in schema if field.name in marked or _contains_type(field.type, _has_fields))


def _require_no_hidden_fields(table: Table, permitted: PermittedOutput, withheld: Sequence[str]) -> None:
    nested = (
        name
        for name in iter_nested_columns(table.schema)
        if not is_permitted_json(table.schema, name, [table], permitted, withheld)
    )
    require_no_unrestrictable_columns(nested, permitted)
    for name in find_unrestrictable_columns(_iter_columns_with_json_keys(table, withheld), permitted):
        text = (
            f"Column {name!r} contains a JSON key that is named like a withheld or replaced column. Remove that key"
            " in the source, or extract the other JSON fields into their own columns and drop this one."
        )
        raise build_unwritable_error("column_not_restrictable", text, column=name)


def _iter_columns_with_json_keys(table: Table, withheld: Sequence[str]) -> Iterator[str]:
    """Yield the string columns that contain JSON with a non-null value under one of the `withheld` names.

    This check is needed because pandas loads a JSON column as plain strings.
    """
    if not withheld:
        return
    field = rf'(?is)^\s*[\[{{].*"({"|".join(map(re.escape, withheld))})"\s*:\s*[^n\s]'
    for name in table.column_names:
        if table.column(name).type not in STRING_TYPES or not may_contain_any(table.column(name), b'"'):
            continue
        if pc.any(pc.match_substring_regex(table.column(name).cast(pa.large_string()), field)).as_py():
            yield name


def _has_fields(kind: Any) -> bool:
    """Check whether an Arrow type has named fields, as structs, unions, and JSON do.

    A map's keys can also act as field names. Arrow stores a map's entries as structs, so a caller detects maps by also
    checking a type's child types.
    """
    if isinstance(kind, pa.BaseExtensionType) and not is_plain_extension_type(kind):
        return is_json_type(kind) or _has_fields(kind.storage_type)
    return isinstance(kind, (pa.StructType, pa.UnionType))


def _contains_type(kind: Any, test: Callable[[Any], bool]) -> bool:
    stored = kind.storage_type if isinstance(kind, pa.BaseExtensionType) else kind
    fields = (stored.field(index).type for index in range(stored.num_fields))
    inner = [kind.value_type] if pa.types.is_dictionary(kind) else fields
    return test(kind) or any(_contains_type(inner_kind, test) for inner_kind in inner)
