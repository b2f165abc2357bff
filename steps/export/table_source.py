"""Reads a table in PostgreSQL, DuckDB, or Snowflake as the source of an export, or as its filter list."""

from __future__ import annotations

from collections.abc import Generator, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import cached_property
from itertools import permutations
from typing import Any, Final

from comity.node.client import CodedReason, PermittedOutput
from comity.node.client.step_schemas import DatasetLocation
from comity.node.client.stored_data_schemas import WriteEvidence
from comity.protocol.decision_inputs.value_obligations import PSEUDONYM
from comity.protocol.errors import ConfigError
from comity.steps.enforcement.column_names import resolve_column_obligations
from comity.steps.enforcement.obligations import build_invalid_column_error
from comity.steps.engines.connections import ConnectedTable
from comity.steps.engines.database_source import (
    DatabaseSource,
    HashedPartition,
    UnverifiedRowsError,
    open_database_source,
)
from comity.steps.engines.engine_base import PARTIAL_LIST, HiddenRowsRefusal
from comity.steps.engines.reading import is_table_media_type
from comity.steps.engines.step_written_tables import is_view
from comity.steps.engines.table import Table, TableName
from comity.steps.export.database_urls import get_duckdb_path, open_engine
from comity.steps.export.shared_snapshot import SharedSnapshot
from comity.steps.export.source import ColumnReader, Source, SourceIdentity
from comity.steps.lifecycle.errors import ReadRefused
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.project_stores.stored_content import ProjectStoreInput
from comity.steps.python_api.location_base import AssetLocation
from comity.steps.storage.duckdb.storage import LoadedTable
from comity.steps.storage.duckdb.store import DuckDB
from comity.steps.storage.input_asset import InputAsset
from comity.steps.storage.interfaces import UNBOUND, FileMissingError, MeasuredVersion, StoredVersion
from comity.steps.tables.arrow import convert_to_arrow, pa

_DIALECTS: Final = ("postgresql", "duckdb", "snowflake")
_PARTIAL_SOURCE: Final = HiddenRowsRefusal(
    "export_not_sendable", "If you intend to export only what this login can see, add `--allow-row-security`."
)


class TableSource(Source):
    """A table or view. If it has a record, every row must belong to a recorded partition.

    Args:
        is_list: Whether the table is a filter list, which is read whole or not at all.
        allows_hidden_rows: Whether the user accepts that the database hides rows of a table that isn't a list.
        snapshot: The snapshot to read from, if the table shares one with other tables of the same `location`.
    """

    def __init__(
        self,
        location: str,
        table: str,
        *,
        is_list: bool = False,
        allows_hidden_rows: bool = False,
        snapshot: SharedSnapshot | None = None,
    ) -> None:
        self._snapshot = snapshot
        try:
            self._table = Table(table, "unused")
        except ConfigError:
            raise ConfigError(
                f"Invalid table name {table!r:.80}. Write it as in SQL, such as analytics.customers. To export a"
                " query, create a view for it."
            ) from None
        self._url = location
        self._is_list = is_list
        source_refusal = None if allows_hidden_rows else _PARTIAL_SOURCE
        self._hidden_rows_refusal = PARTIAL_LIST if is_list else source_refusal
        self._duckdb_path = get_duckdb_path(location)
        self._stack = ExitStack()
        self._is_view = False
        self._dataset_name = ""
        self._partition_column = ""
        self._stored_tables: list[Any] = []

    @contextmanager
    def _connect(self) -> Generator[ConnectedTable]:
        with self._snapshot.connect() if self._snapshot else open_engine(self._url) as engine:
            name = self._table.split_name(engine.resolve_unquoted_name)
            yield ConnectedTable(engine, name, self._table, hidden_rows_refusal=self._hidden_rows_refusal)

    def identify(self) -> SourceIdentity:
        with self._connect() as target:
            if target.engine.dialect not in _DIALECTS:
                raise ConfigError(
                    "The --from server is not supported. Comity reads PostgreSQL 12 or later, but not other servers"
                    " that use its protocol, such as Redshift or CockroachDB. Unload the table to a Parquet file, and"
                    " export that file."
                )
            if (dataset := target.get_dataset()) is None:
                raise FileMissingError(f"Cannot find {target}. Check --table, and the login's privileges.")
            self._is_view = is_view(target)
            target.require_no_hidden_rows()
        self._dataset_name = dataset.name
        return SourceIdentity(f"{dataset.namespace}, table {dataset.name}", [dataset])

    def find_view_sources(self) -> list[DatasetLocation]:
        # A list isn't sent, so it has no classes to lose.
        if self._is_list or not self._is_view:
            return []
        with self._connect() as target, target.engine.open_read_transaction(f"Cannot inspect {target}"):
            engine = target.engine
            names = list(filter(None, [engine.find_table(target.name)]))
            unknown: list[DatasetLocation] = []
            # The list grows during the loop.
            for name in names:
                if (sources := engine.list_view_sources(name)) is not None:
                    names.extend(sorted(sources.difference(names)))
                elif dataset := engine.get_dataset(names[0]):
                    unknown = [DatasetLocation(dataset.namespace, "")]
            return [*filter(None, map(engine.get_dataset, names[1:])), *unknown]

    @contextmanager
    def open_snapshot(self) -> Generator[None]:
        try:
            yield
        finally:
            # The next snapshot must not use this one's connection, hashes, or rows.
            vars(self).pop("_source", None)
            self._stored_tables.clear()
            # Nothing was written, so a lost connection no longer matters.
            with suppress(Exception):
                self._stack.close()

    @cached_property
    def _source(self) -> DatabaseSource:
        """The table, in a transaction that starts only now, so that nothing is locked during a wait for a permit."""
        self._start_shared_snapshot()
        target = self._stack.enter_context(self._connect())
        return self._stack.enter_context(open_database_source(target))

    def _start_shared_snapshot(self) -> None:
        if self._snapshot is not None and not self._is_list:
            self._snapshot.start()

    def to_input_asset(self, lifecycle: StepLifecycle, location: AssetLocation) -> InputAsset[Any]:
        name = location.name
        media_type = lifecycle.fetch_recorded_media_type(name, location.asset.partition)
        if self._duckdb_path is not None and not is_table_media_type(media_type):
            self._start_shared_snapshot()
            store = DuckDB(self._duckdb_path)
            stored = store.primary_storage.get_dataset_location(location.asset.slot)
            # The store would return the asset's rows, whichever table was named.
            if stored is None or not self._has_rows_of(tuple(stored.name.split(".")[-2:])):
                raise _build_changed_error(f"{self._table} is not where {location.asset.name} is stored")
            return store.get_input_asset(name, location.asset.slot.path)

        def measure_partition(partition: str) -> tuple[MeasuredVersion, object]:
            if not media_type:
                return UNBOUND, None

            def is_match(hashed: HashedPartition) -> bool:
                # The whole table comes last. The step compares it with the record, and reports any difference.
                if not hashed.partition_filter:
                    return True
                return lifecycle.compare_with_record(name, partition, hashed.content).admitted

            found = self._source.find_partition(partition, media_type, is_match, self._partition_column)
            if found is None:
                raise _build_changed_error(f"{self._table} doesn't contain {location.asset.name}")
            self._partition_column = found.column
            return found.content, None

        return ProjectStoreInput(name, measure_partition, partners=location.is_partner_asset)

    def _has_rows_of(self, name: TableName) -> bool:
        """Check whether the source is the DuckDB table `name`, or a view that returns it unchanged."""
        is_same = name == tuple(self._dataset_name.split(".")[-2:])
        if is_same or not self._is_view:
            return is_same
        with self._connect() as target, target.open_snapshot(hide_values=True):
            engine = target.engine
            other = engine.quote_table_name(name)
            columns = list(engine.get_column_types(target.sql).items())
            if engine.find_table(name) is None or columns != list(engine.get_column_types(other).items()):
                return False
            pairs = permutations([target.sql, other])
            return not any(engine.has_rows(f"(from {one} except all from {two})") for one, two in pairs)

    def describe_writes(self, asset: str) -> WriteEvidence:
        # The node knows a view's sources from its record.
        return WriteEvidence({asset: []} if self._is_view else {})

    def accept_version(self, version: StoredVersion[Any]) -> None:
        if isinstance(version.content, LoadedTable):
            self._stored_tables.append(convert_to_arrow(version.content.to_typed_table()))

    def open_reader(self) -> Any:
        if self._stored_tables:
            return pa.concat_tables(self._stored_tables).to_reader()
        try:
            reader = self._source.open_reader()
        except UnverifiedRowsError as exc:
            raise _build_changed_error(str(exc)) from None
        return pa.RecordBatchReader.from_batches(reader.schema, _iter_batches(reader))

    def open_column_reader(self) -> ColumnReader | None:
        source = self._source
        engine = source.target.engine
        access = source.get_column_access()
        readable = [name for name, is_readable in access.items() if is_readable]

        def read(positions: Sequence[int], batch_rows: int) -> Any:
            engine.batch_rows_max = batch_rows
            return source.open_reader(source.build_column_subquery([readable[each] for each in positions]))

        def format_grant(names: Sequence[str]) -> str:
            (login,) = engine.fetch_first_column("select current_user")
            columns = ", ".join(map(engine.quote_identifier, names))
            return f"GRANT SELECT ({columns}) ON {source.target.sql} TO {engine.quote_identifier(login)}"

        unreadable = [name for name, is_readable in access.items() if not is_readable]
        return ColumnReader(len(readable), read, unreadable, format_grant) if readable else None

    def count_rows(self) -> int:
        return self._source.count_rows()

    def require_consistent_pseudonyms(self, permitted: PermittedOutput) -> None:
        if self._stored_tables or not any(each.code == PSEUDONYM for each in permitted.obligations):
            return
        sent = permitted.filter_allowed_columns(self._source.get_column_access())
        for obligation in resolve_column_obligations(sent, permitted):
            if obligation.code == PSEUDONYM and self._source.has_equal_spellings(obligation.column):
                lowercase = (
                    f"lower(cast({self._source.target.engine.quote_identifier(obligation.column)} as text))"
                )
                raise build_invalid_column_error(
                    obligation,
                    "the database ignores case in that column, and the same value occurs in several spellings, which"
                    f" would get different pseudonyms. In the table or in a view, normalize it to `{lowercase}`.",
                )


def _iter_batches(reader: Any) -> Iterator[Any]:
    try:
        yield from reader
    except UnverifiedRowsError as exc:
        raise _build_changed_error(str(exc)) from None


def _build_changed_error(problem: str) -> ReadRefused:
    text = f"The source was rejected, because {problem}."
    return ReadRefused(text, [CodedReason("content_changed", message=text)])
