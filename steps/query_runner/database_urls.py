"""Finds an asset version in the PostgreSQL databases whose URLs the `[agents] data` setting lists.

Names only suggest which tables to try, and hosts are never compared, so a URL may refer to a replica or a pooler. A
table is verified and then streamed in one read-only snapshot.

No message repeats any part of a URL, or the driver's error about a connection, because either may contain a password.
"""

from __future__ import annotations

import importlib
import threading
from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import Any, Final

from comity.libraries.os_utils.request_pipe import POLL_INTERVAL_S
from comity.node.client import PermittedOutput
from comity.node.client.runner_pipe import DatabaseLoginsJob, DatabaseVersion
from comity.protocol.bodies.engine_media_types import is_postgresql_table
from comity.steps.enforcement.column_names import (
    find_filter_columns,
    find_matching_columns,
    fold_case,
    match_known_names,
)
from comity.steps.engines.connections import ConnectedTable, connect_engine
from comity.steps.engines.database_source import (
    DatabaseSource,
    list_postgresql_candidates,
    open_database_source,
)
from comity.steps.engines.engine_base import Engine, EngineFailedError
from comity.steps.engines.postgresql_snapshots import connect_read_only
from comity.steps.engines.table import Table
from comity.steps.query_runner.sources import CANDIDATE_TABLES_MAX, PartitionLookup
from comity.steps.storage.content_digest import TABLE_CONTENT_MEDIA_TYPE
from comity.steps.storage.interfaces import FileError, FileMissingError
from comity.steps.tables.arrow import pa
from comity.steps.tables.formats import UnhashableError, build_unwritable_error

_DETECT_DISCONNECT_SQL: Final = """
select set_config(name, '1000', true) from pg_settings
where name = 'client_connection_check_interval' and version() ilike '%linux%'
"""
"""Makes PostgreSQL 14 and later stop a statement if this process is killed. Not every platform has the setting."""
_NO_URL_MESSAGE: Final = (
    "The table is in PostgreSQL. Add the database's URL to `data` under [agents] in node.toml, or map the"
    " asset with `comity.Table` in a Dagster project that is listed there"
)
_PARTITION_HINT: Final = (
    ". A URL can't be used for partitions that have several dimensions, or time windows other than days,"
    " months, and years in UTC. For those, add the Dagster project to `data`"
)


class DatabaseUrls:
    """The PostgreSQL databases in which to look for an asset's data.

    `read` returns an Arrow batch reader, which is valid until the next call to `read` or `release`.
    """

    def __init__(self, is_canceled: Callable[[], bool]) -> None:
        self.logins = DatabaseLoginsJob([])
        self._is_canceled = is_canceled
        self._stack = ExitStack()
        self._partition_column = ""

    def release(self) -> None:
        """End the current snapshot, and close its connection."""
        with suppress(FileError):
            self._stack.close()

    def read(self, request: PartitionLookup) -> object | None:
        version = request.table.database_versions.get(request.partition)
        if not self.logins.urls and version is not None and version.table_name:
            raise FileMissingError(_NO_URL_MESSAGE)
        if not self.logins.urls or not request.table.is_own:
            return None
        if version is None or not (
            is_postgresql_table(version.media_type) or version.media_type.startswith(TABLE_CONTENT_MEDIA_TYPE)
        ):
            return None
        self.release()
        problems: list[str] = []
        for number, url in enumerate(self.logins.urls, 1):
            try:
                with ExitStack() as stack:
                    engine = stack.enter_context(self._connect(url))
                    reader: object = self._search_database(engine, request, version, stack)
                    self._stack = stack.pop_all()
                    return reader
            except FileError as exc:
                problems.append(f"Database URL {number} under [agents]: {exc}")
        raise FileError("; ".join(problems))

    @contextmanager
    def _connect(self, url: str) -> Generator[Engine]:
        try:
            driver: Any = importlib.import_module("psycopg2")
        except ImportError:
            raise FileError("The PostgreSQL driver is missing. Install the `postgresql` extra.") from None
        open_connection = partial(connect_read_only, driver, url, self.logins.default_password)
        with connect_engine(open_connection, "this URL") as engine, self._watch_for_cancellation(engine):
            yield engine

    @contextmanager
    def _watch_for_cancellation(self, engine: Engine) -> Generator[None]:
        """Cancel the connection's statements on the server for as long as the job is canceled."""
        finished = threading.Event()

        def watch() -> None:
            while not finished.wait(POLL_INTERVAL_S):
                if self._is_canceled():
                    with suppress(Exception):
                        engine.connection.cancel()

        thread = threading.Thread(target=watch, daemon=True)
        thread.start()
        try:
            yield
        finally:
            finished.set()
            thread.join()

    def _search_database(
        self, engine: Engine, request: PartitionLookup, version: DatabaseVersion, stack: ExitStack
    ) -> Any:
        """Return a reader for the first table that matches the record, and leave its transaction open on `stack`."""
        names = list_postgresql_candidates(engine, request.path[-1], version.table_name, CANDIDATE_TABLES_MAX)
        problems: list[str] = []
        for name in names:
            target = ConnectedTable(engine, name, Table(name, engine.connection))
            try:
                with ExitStack() as snapshot:
                    source = snapshot.enter_context(open_database_source(target, self._is_canceled))
                    reader = self._open_verified_reader(source, request, version)
                    stack.push(snapshot.pop_all())
                    return reader
            except (FileError, UnhashableError) as exc:
                problems.append(str(exc))
        if names and version.table_name.endswith("." + ".".join(names[0])):
            # Errors about other tables of the same name could lead someone to grant access to them.
            raise FileError(problems[0])
        missing = f"The table {version.table_name or request.path[-1]} does not exist in this database"
        raise FileError("; ".join(problems) or missing)

    def _open_verified_reader(
        self, source: DatabaseSource, request: PartitionLookup, version: DatabaseVersion
    ) -> Any:
        target = source.target
        target.engine.run(_DETECT_DISCONNECT_SQL)
        found = source.find_partition(
            request.partition,
            version.media_type,
            lambda hashed: request.matches_record(hashed.content),
            self._partition_column,
            version.rows,
        )
        if found is None:
            hint = _PARTITION_HINT if request.partition else ""
            raise FileError(f"The rows of {target} differ from the record{hint}")
        self._partition_column = found.column
        rows = target.build_partition_subquery(found.partition_filter)
        reader = source.open_reader(_select_needed_columns(target.engine, rows, request))
        return pa.RecordBatchReader.from_batches(reader.schema, self._iter_batches(reader))

    def _iter_batches(self, reader: Any) -> Iterator[Any]:
        try:
            yield from reader
        except EngineFailedError:
            raise build_unwritable_error(
                "data_unreadable",
                "The database stopped sending the table's rows, or replaced the table. Try again.",
            ) from None
        self.release()


def _select_needed_columns(engine: Engine, rows: str, request: PartitionLookup) -> str:
    """Return a subquery that has the record's column names, and nulls in the columns that the permit doesn't need.

    Those columns aren't dropped, because the checks for nested fields look for the names of withheld columns.
    """
    columns = list(engine.get_column_types(rows))
    names = match_known_names(columns, request.table.columns, fold_case)
    needed = names if request.permitted is None else _list_needed_columns(names, request.permitted)
    cells: list[str] = []
    for column, name in zip(columns, names, strict=True):
        value = engine.quote_identifier(column) if name in needed else "null::boolean"
        cells.append(f"{value} as {engine.quote_identifier(name)}")
    return f"(select {', '.join(cells)} from {rows} comity_rows)"  # noqa: S608  # the names are quoted


def _list_needed_columns(names: list[str], permitted: PermittedOutput) -> list[str]:
    """List the columns that a permit allows, and those that its row filters and minimum group sizes read."""
    needed = [*permitted.filter_allowed_columns(names), *find_filter_columns(names, permitted)]
    for obligation in permitted.obligations:
        needed += find_matching_columns(names, str(obligation.parameters.get("distinct", "")))
    return needed
