"""Prepares a site's table once for many pooled queries, and runs each query's filter and grouping in DuckDB.

Preparation has three parts:

- Convert the columns to the names and types that the coalition has defined for the table.
- Sort the rows by person.
- Give each row a number that stays the same across versions of the table.
"""

from __future__ import annotations

import contextlib
import hashlib
import hmac
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cached_property, partial
from typing import Any, Final, NamedTuple

import duckdb
import msgspec
from msgspec.structs import replace

from comity.protocol.pooling.aggregates import GROUPS_MAX, PooledQueryError, QueryPlan
from comity.protocol.pooling.terms import Column, TableTerms
from comity.steps.pooling.column_conversion import ConvertedColumns, convert_to_table_terms, find_site_column
from comity.steps.pooling.layers import Array, GroupedRows, hash_splitmix64, np
from comity.steps.pooling.measures import Measure
from comity.steps.pooling.relations import NumericColumn, RelationFinder
from comity.steps.pooling.response_history import NumberedVersion, ResponseHistory, RowNumbering
from comity.steps.pooling.row_numbers import hash_column_values
from comity.steps.pooling.time_zones import describe_time_zone_use, explain_time_zone_change
from comity.steps.tables.arrow import Table, replace_view_types
from comity.steps.tables.duckdb_types import quote_identifier
from comity.steps.tables.pandas_types import pa, pc, pd
from comity.steps.tables.parquet_reader import restore_spark_time_zones

OTHER_COLUMNS_MAX: Final = 16
"""The maximum number of columns outside the table definition that are used to recognize rows. Each adds four bytes per
row to the response history.
"""
_SETTINGS: Final[dict[str, Any]] = {
    "temp_directory": "",
    "threads": 1,
    "autoinstall_known_extensions": False,
    "autoload_known_extensions": False,
    "python_enable_replacements": False,
}


class DataCut(NamedTuple):
    """An offer's data cut. If `is_new` is true, the cut is created from the table's current rows."""

    name: str
    is_new: bool = False


class SiteTable:
    """A site's offered table, prepared for pooled queries.

    The constructor takes the original table (`source`), the result of applying a permit to it (`permitted_rows`), and
    each permitted row's index in the original (`positions`). The original table is used to identify people and rows.
    The values that queries group by and sum come from the permitted rows.

    Attributes:
        column_errors: a message for the operator about each column that queries can't use.
        assumptions: messages for the operator about the time zone that was assumed.
        is_unrecognized: true if these rows can't be matched to an earlier version for which aggregates were released.
            The site then responds as if it had lost its history of released aggregates.
        rows_after_cut: the number of rows that are excluded because they were added after the data cut.
        lacks_cut: true if the site has no record of which rows the data cut includes. The site then responds to no
            queries.
    """

    def __init__(
        self,
        source: Table,
        permitted_rows: Table,
        positions: Any,
        terms: TableTerms,
        columns: Mapping[str, str],
        values: Mapping[str, Mapping[str, str]],
        history: ResponseHistory | None,
        *,
        zone: str = "",
        cut: DataCut | None = None,
    ) -> None:
        def convert_in_time_zone(zone: str) -> ConvertedColumns:
            zoned_table = restore_spark_time_zones(permitted_rows, source.schema) if zone else permitted_rows
            return convert_to_table_terms(zoned_table, replace(terms, person=None), columns, values, zone)

        def has_same_dates(earlier_zone: str) -> bool:
            if earlier_zone == zone or convert_in_time_zone(earlier_zone).table.equals(
                convert_in_time_zone(zone).table
            ):
                return True
            if history and history.latest_layer_id:
                self.assumptions.append(explain_time_zone_change(earlier_zone))
            return False

        self.terms = terms
        self.column_errors = dict[str, str]()
        self.assumptions = list[str]()
        self.numbering: RowNumbering | None = None
        self.is_unrecognized = False
        indexes = np.asarray(positions, np.int64)
        person, numbers = (
            by_row[indexes]
            for by_row in self._identify_rows(source, columns, values, history, zone, has_same_dates)
        )
        self.lacks_cut = False
        self.rows_after_cut = 0
        if cut is not None:
            is_in_cut = self._flag_rows_in_data_cut(cut, history, numbers)
            permitted_rows, person, numbers = (
                permitted_rows.filter(pa.array(is_in_cut)),
                person[is_in_cut],
                numbers[is_in_cut],
            )
        converted = convert_in_time_zone(zone)
        self.column_errors = converted.errors | self.column_errors
        self.assumptions[:0] = describe_time_zone_use(converted.zoned_columns, zone)
        self.rows = len(person)
        self.persons = int(np.count_nonzero(np.bincount(person)[1:]))
        order = np.argsort(person, kind="stable")
        self.person = person[order].astype(np.int32)
        self.numbers = numbers[order].astype(np.int32)
        self.hashed_row_numbers = hash_splitmix64(self.numbers).view(np.int64)
        self.all_rows = GroupedRows(np.arange(self.rows), np.ones(self.rows, np.uint8), self.person, 2)
        self.filled: dict[str, Array] = {}
        self.measures: dict[str, Measure] = {}
        self._cells: dict[str, Any] = {}
        self._encoded: dict[str, Any] = {}
        offered = [column for column in terms.columns if column.name in converted.sources]
        for column in offered:
            cells = self._cells[column.name] = (
                converted.table.column(column.name).take(order).combine_chunks()
            )
            self.filled[column.name] = cells.is_valid().to_numpy(zero_copy_only=False)
        self._build_measures(offered, converted.sources, history)
        self._database = duckdb.connect(config=_SETTINGS)
        self._database.execute("SET enable_external_access = false; SET lock_configuration = true")

    def _build_measures(
        self, offered: Sequence[Column], sources: Mapping[str, str], history: ResponseHistory | None
    ) -> None:
        keys = [self._cells[column.name] for column in offered if column.key]
        for column in offered:
            cells = self._cells[column.name]
            if column.measure and history and self.numbering:
                column_index = self.numbering.places.get(sources[column.name])
                names = (f"column {column_index}", f"measure {column.name.casefold()}")
                compute_hashes = partial(_hash_values_by_row_number, cells, self.numbers, history.key)
                self.measures[column.name] = Measure(column, cells, names, compute_hashes, keys)

    @cached_property
    def relations(self) -> RelationFinder:
        """A finder for linear relations among the table's numeric columns, such as `change = after - before`.

        It covers both the columns that queries can sum and the numeric columns that they can group by.
        """
        numeric: dict[str, NumericColumn] = {}
        for name, cells in self._cells.items():
            if name in self.measures:
                numeric[name] = NumericColumn(self.measures[name].values, self.filled[name])
            elif pa.types.is_decimal(cells.type) or cells.type in (pa.int64(), pa.float64(), pa.bool_()):
                values = cells.cast(pa.float64(), safe=False).fill_null(0).to_numpy()
                numeric[name] = NumericColumn(values, self.filled[name])
        return RelationFinder(numeric, np.argsort(self.hashed_row_numbers))

    def list_sum_families(self, names: Iterable[str]) -> tuple[str, ...]:
        """Return the labels (families) under which the response history stores the sums of these columns."""
        measures = (self.measures[name] for name in sorted(names) if name in self.measures)
        return tuple(family for measure in measures for family in measure.get_aggregate_kind("sum").families)

    def _identify_rows(
        self,
        source: Table,
        columns: Mapping[str, str],
        values: Mapping[str, Mapping[str, str]],
        history: ResponseHistory | None,
        zone: str,
        has_same_dates: Callable[[str], bool],
    ) -> tuple[Array, Array]:
        """Return two arrays for the rows of the table `source`: each row's person (as a number) and its row number.

        Row numbers come from the site's history of released aggregates, and stay the same across table versions. If
        that history can't supply them, each row's position in `source` is used instead.
        """
        numbers = np.arange(source.num_rows)
        person = numbers + 1
        ids = None
        if history is not None and history.is_full:
            history = None
        encoded_settings = msgspec.json.encode([self.terms, columns, values, zone], order="sorted")
        digest = (
            hmac.digest(history.key, encoded_settings + hash_arrow_table(source).encode(), "sha256")
            if history
            else b""
        )
        if history and (last := history.find_last_version(digest)):
            self.numbering = last.numbering
            return np.frombuffer(last.persons, "<i4"), np.frombuffer(last.numbers, "<i4")
        if self.terms.person:
            identified = convert_to_table_terms(source, replace(self.terms, columns=()), columns, values)
            self.column_errors.update(identified.errors)
            if not identified.sources:
                return np.zeros_like(numbers), numbers
            ids = identified.table.column(0)
            person = pc.dictionary_encode(ids.combine_chunks()).indices.fill_null(-1).to_numpy() + 1
        if history is None or not person.any():
            return person, numbers
        by_column, person_column = self._hash_source_columns(source, ids, columns, history)
        numbered = history.assign_row_numbers(self.terms.name, by_column, person_column, zone, has_same_dates)
        self.is_unrecognized = numbered is None
        if numbered is not None:
            self.numbering, numbers = numbered
            as_bytes = (array.astype("<i4").tobytes() for array in (numbers, person))
            history.save_last_version(NumberedVersion(digest, numbered[0], *as_bytes))
        return person, numbers

    def _flag_rows_in_data_cut(self, cut: DataCut, history: ResponseHistory | None, numbers: Array) -> Array:
        """Return a mask of the rows that the data cut includes.

        The mask is all false if the site has no record of which rows those are.
        """
        by_number = None
        if history and self.numbering:
            by_number = history.get_data_cut_mask(cut.name, self.numbering.ledger, is_new=cut.is_new)
        if by_number is None:
            self.lacks_cut = True
            return np.zeros(len(numbers), bool)
        self.rows_after_cut = int((~by_number[numbers]).sum())
        return by_number[numbers]

    def _hash_source_columns(
        self, source: Table, ids: Any, columns: Mapping[str, str], history: ResponseHistory
    ) -> tuple[dict[str, Array], str]:
        """Hash each column's values, so that the table's rows can be matched to those of its earlier versions.

        Returns a pair: the hashes by column name, and the name of the person ID column.
        """
        offered = [name for column in self.terms.names if (name := find_site_column(source, column, columns))]
        # pandas and R write row positions to these columns, and a position doesn't identify a row.
        others = [
            name for name in source.column_names if not name.startswith(("Unnamed: ", "__index_level_"))
        ]
        others = [name for name in others if name not in offered][:OTHER_COLUMNS_MAX]
        person = "" if ids is None else offered[0]
        hashes: dict[str, Array] = {}
        for name in (*offered, *others):
            # Nested and binary values can't be converted to strings.
            with contextlib.suppress(pa.ArrowException, KeyError):
                cells = ids if name == person else replace_view_types(source.select([name])).column(0)
                hashes[name] = hash_column_values(cells, history.key)
        return hashes, person

    def filter_and_group(self, plan: QueryPlan) -> tuple[GroupedRows, list[Any]]:
        """Apply a query plan's filter and grouping, and return the grouped rows and their labels.

        The labels are a list with one array for each grouping expression, which contains the expression's value for
        each row as a string. Groups are sorted by label, with nulls last.
        """
        if not (plan.where or plan.groups):
            return self.all_rows, []
        rows = np.arange(self.rows)
        if plan.where:
            passes, indexes = self._evaluate_sql(f"coalesce(({plan.where}), false)")
            rows = np.flatnonzero(passes.to_numpy(zero_copy_only=False)[indexes])
        cell = np.zeros(len(rows), np.int64)
        end = 1
        texts = list[Any]()
        for group in plan.groups:
            labels, indexes = self._evaluate_sql(f"CAST(({group.sql}) AS VARCHAR)")
            ranks = pc.rank(labels, tiebreaker="dense").to_numpy().astype(np.int32) - 1
            width = int(ranks.max(initial=0)) + 1
            cell *= width
            cell += ranks.take(indexes[rows])
            end *= width
            if end > GROUPS_MAX:
                cell, distinct = pd.factorize(cell, sort=True)
                end = len(distinct)
            texts.append(pa.DictionaryArray.from_arrays(indexes, labels, safe=False))
        return GroupedRows.from_unsorted(rows, cell + 1, self.person[rows], end + 1), texts

    def _evaluate_sql(self, sql: str) -> tuple[Any, Array]:
        """Evaluate a SQL expression on the table, and return its results and each row's index into those results.

        An expression over one column is evaluated only once for each distinct value.
        """
        arguments = {name: cells for name, cells in self._cells.items() if quote_identifier(name) in sql}
        if len(arguments) > 1:
            indexes = np.arange(self.rows)
        elif arguments:
            ((name, cells),) = arguments.items()
            if name not in self._encoded:
                self._encoded[name] = pc.dictionary_encode(cells, null_encoding="encode")
            arguments = {name: self._encoded[name].dictionary}
            indexes = self._encoded[name].indices.to_numpy()
        else:
            arguments = {"_": pa.array([0])}
            indexes = np.zeros(self.rows, np.int32)
        try:
            results = pa.table(self._database.from_arrow(pa.table(arguments)).project(sql).arrow())
        except (duckdb.Error, pa.ArrowException, OSError):
            # DuckDB's error message may contain a value from the table.
            raise PooledQueryError(
                "The site could not evaluate a filter or GROUP BY expression. Simplify the expression."
            ) from None
        return results.column(0).combine_chunks(), indexes


def hash_arrow_table(table: Table) -> str:
    """Return the SHA-256 hex digest of an Arrow table's schema and serialized record batches."""
    digest = hashlib.sha256(table.schema.serialize())
    for batch in table.to_batches(max_chunksize=262_144):
        digest.update(batch.serialize())
        # A serialized batch contains only the indices of a dictionary column, so hash the dictionary too.
        for cells in (cells for cells in batch.columns if pa.types.is_dictionary(cells.type)):
            digest.update(pa.record_batch([cells.dictionary], ["values"]).serialize())
    return digest.hexdigest()


def _hash_values_by_row_number(cells: Any, numbers: Array, key: bytes) -> bytes:
    hashes = np.zeros(numbers.max() + 1, "<u4")
    hashes[numbers] = hash_column_values(pa.chunked_array([cells]), key)
    return bytes(hashes.tobytes())
