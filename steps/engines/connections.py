"""Opens the connection of a `comity.Table`, chooses its adapter, and builds the SQL that selects a partition's rows."""

from __future__ import annotations

import importlib
import logging
import pkgutil
import re
from collections.abc import Collection, Generator, Iterable, Mapping
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from functools import cache
from typing import Any, Final, TypeAlias, cast

from comity.node.client.step_schemas import DatasetLocation
from comity.protocol.errors import ComityError, ConfigError
from comity.protocol.serialization.name_escaping import add_indefinite_article, split_asset_name
from comity.steps.enforcement.column_names import match_known_names
from comity.steps.engines import adapters
from comity.steps.engines.engine_base import (
    Engine,
    EngineFailedError,
    EngineUnavailableError,
    HiddenRowsRefusal,
    TypeFamily,
)
from comity.steps.engines.table import ASSET_NAME_PLACEHOLDER, Table, TableName
from comity.steps.tables.formats import build_unwritable_error

PartitionFilter: TypeAlias = Mapping[str, str | tuple[datetime, datetime]]
"""A filter for the rows of one partition, which maps each column to a key or a time window. An empty filter selects all
rows.
"""

_CONNECTION_ATTRIBUTES: Final = (
    "spark_session",
    "get_connection",
    "get_engine",
    "get_client",
    "connect",
    "connection",
)
"""The attributes through which resources expose their connection."""
_UNWRAP_STEPS_MAX: Final = 12
"""The maximum number of steps from a resource to its connection. The limit stops an object that keeps returning itself.
"""
_SAFE_ERROR_PHRASES: Final = re.compile(
    r"refused|timed? ?out|authentication failed|does not exist|no such file|permission denied|could not set lock"
    r"|different configuration|too many|host name|certificate|environment variable|missing required config"
    r"|no password supplied|not permitted to log in|pg_hba.conf",
    re.IGNORECASE,
)
"""The only phrases from a connection error that a message may repeat. The rest of the error may contain a password."""
_MISCONFIGURED: Final = re.compile(
    r"^(Type|Name|Key|Attribute|Import|ModuleNotFound|Programming)Error|authentication failed|does not exist"
    r"|permission denied|certificate|environment variable|missing required config"
)
"""Matches the exception classes and `_SAFE_ERROR_PHRASES` of connection failures that a retry can't fix."""
_PERIOD_FORMATS: Final = {"%Y-%m-%d": 1, "%Y-%m": 31, "%Y": 366}
"""The formats of daily, monthly, and yearly partition keys, each with a number of days that reaches into the next
period.
"""


@dataclass(frozen=True, slots=True)
class ConnectedTable:
    """A table that may not exist yet, with an open connection to its engine and the step's logger."""

    engine: Engine
    name: TableName
    table: Table
    log: logging.Logger = field(default_factory=lambda: logging.getLogger("comity"))
    hidden_rows_refusal: HiddenRowsRefusal | None = None
    """How `open_snapshot` refuses the table if the database may hide some of it, or `None` if that is acceptable."""

    def warn(self, *messages: str) -> None:
        for message in messages:
            self.log.warning("Comity: %s", message)

    def __str__(self) -> str:
        return f"the table {self.sql}"

    @property
    def sql(self) -> str:
        return self.engine.quote_table_name(self.name)

    def get_dataset(self) -> DatasetLocation | None:
        """Return the table's OpenLineage dataset name, or `None` if the table doesn't exist."""
        with self.engine.open_read_transaction(f"Cannot inspect {self}"):
            name = self.engine.find_table(self.name)
            return self.engine.get_dataset(name) if name is not None else None

    @contextmanager
    def open_snapshot(self, *, hide_values: bool = False) -> Generator[None]:
        """Run the block in a read-only transaction in which to read the table's rows. The table may not exist."""
        engine = self.engine
        with engine.open_read_transaction(f"Cannot read {self}", hide_values=hide_values):
            engine.start_snapshot(self.sql)
            self._forbid_hidden_rows()
            yield

    def require_no_hidden_rows(self) -> None:
        """Apply `hidden_rows_refusal` without reading any rows."""
        with self.engine.open_read_transaction(f"Cannot read {self}", hide_values=True):
            self._forbid_hidden_rows()

    def _forbid_hidden_rows(self) -> None:
        if self.hidden_rows_refusal is not None and self.engine.find_table(self.name) is not None:
            self.engine.forbid_hidden_rows(self.sql, self.hidden_rows_refusal)

    def has_partition_rows(self, partition_filter: PartitionFilter) -> bool:
        """Check whether the table is known to contain any row that matches a partition's filter.

        Return `False` if the filter is empty.
        """
        with self.open_snapshot():
            if not partition_filter or self.engine.find_table(self.name) is None:
                return False
            return self.engine.has_rows(self.build_partition_subquery(partition_filter))

    def find_matching_assets(
        self, names: Collection[TableName], tables: Mapping[str, Table]
    ) -> dict[str, TableName]:
        """Find the assets that are stored in any of the given database tables, and map each to its table's name.

        Args:
            names: The fully qualified table names to look for.
            tables: The candidate assets, each mapped to the `Table` that it declares.
        """
        engine = self.engine
        table_names = {name[-1].casefold() for name in names}
        declared_names = {
            asset: table.split_name(engine.resolve_unquoted_name, asset) for asset, table in tables.items()
        }
        with engine.open_read_transaction("Cannot look up the assets' tables"):
            full_names = {
                asset: engine.find_table(name)
                for asset, name in declared_names.items()
                if name[-1].casefold() in table_names
            }
        return {asset: name for asset, name in full_names.items() if name is not None and name in names}

    def list_partition_filters(self, partition: str, likely_column: str) -> list[PartitionFilter]:
        """List the filters that may select a partition. Only the project knows the column, so the digest decides."""
        columns = list(self.engine.get_column_types(self.sql)) if partition else []
        columns.sort(key=lambda name: name != likely_column)
        return [*({name: partition} for name in columns), {}]

    def build_partition_subquery(self, partition_filter: PartitionFilter, within: str = "") -> str:
        """Return a SQL table expression for the rows of one partition.

        The rows come from this table, or from `within`, which is a table expression with the same columns.
        """
        rows = within or self.sql
        return (
            f"(select * from {rows} comity_rows where {self.build_partition_condition(partition_filter, rows)})"
            if partition_filter
            else rows
        )

    def build_other_rows_subquery(self, partition_filters: Iterable[PartitionFilter], rows: str) -> str:
        """Return a SQL subquery that selects the rows of a table or query that are in none of the given partitions."""
        inside = " or ".join(
            f"({self.build_partition_condition(partition_filter, rows)})"
            for partition_filter in partition_filters
        )
        return f"(select * from {rows} comity_rows where case when {inside} then 0 else 1 end = 1)"

    def build_partition_condition(self, partition_filter: PartitionFilter, rows: str) -> str:
        """Return the SQL condition that selects the rows of one partition.

        Timestamps without a time zone are interpreted in the time zone of the partitions.

        Raises:
            `UnwritableError`: if `rows` doesn't have the partition column.
        """
        engine = self.engine
        types = self.engine.get_column_types(rows)
        conditions = list[str]()
        for declared, key in partition_filter.items():
            (name,) = match_known_names([declared], list(types), engine.fold_case)
            if name not in types:
                problem = (
                    f"The partition column {declared!r} is missing from the table or is withheld by the"
                    " permit."
                )
                raise build_unwritable_error("partitions_not_mapped", problem)
            column = engine.quote_identifier(name)
            family = engine.get_type_family(types[name])
            value_or_period = (
                parse_partition_period(key) if isinstance(key, str) and family in ("time", "zoned") else key
            )
            if isinstance(value_or_period, str):
                text = column if family == "text" else engine.cast(column, "text")
                conditions.append(f"{text} = {engine.quote_literal(value_or_period)}")
                continue
            time_family: TypeFamily = "zoned" if family == "zoned" else "time"
            times = [
                edge.astimezone(UTC) if family == "zoned" else edge.replace(tzinfo=None)
                for edge in value_or_period
            ]
            start, end = (engine.cast(f"'{edge.isoformat(' ')}'", time_family) for edge in times)
            time = column if family in ("time", "zoned") else engine.cast(column, time_family)
            conditions.append(f"{time} >= {start} and {time} < {end}")
        return " and ".join(conditions)


def parse_partition_period(key: str) -> str | tuple[datetime, datetime]:
    """Convert a daily, monthly, or yearly partition key to its UTC time window. Return any other key unchanged."""
    for date_format, days in _PERIOD_FORMATS.items():
        with suppress(ValueError, OverflowError):
            start = datetime.strptime(key, date_format).replace(tzinfo=UTC)
            end = start + timedelta(days)
            return start, end if days == 1 else end.replace(day=1)
    return key


@contextmanager
def open_table(table: Table, asset: str) -> Generator[ConnectedTable]:
    """Connect to the engine of an asset's table, and yield the table with its open connection.

    Raises:
        `ConfigError`: if the table's connection doesn't resolve to a supported engine.
        `EngineFailedError`: if the engine can't be reached.
    """
    with connect_engine(
        table.connection, str(table).replace(ASSET_NAME_PLACEHOLDER, split_asset_name(asset)[-1])
    ) as engine:
        yield ConnectedTable(engine, table.split_name(engine.resolve_unquoted_name, asset), table)


@contextmanager
def connect_engine(connection: object, what: str) -> Generator[Engine]:
    """Resolve a connection, a resource, or a connection factory to an engine, and yield the engine.

    Raises the same errors as `open_table`.
    """
    stack = ExitStack()
    engine = None
    reasons = ""
    try:
        try:
            engine = _resolve_engine(connection, what, stack)
        except ComityError:
            raise
        except Exception as exc:  # noqa: BLE001  # the project's own code may raise anything
            reasons = ", ".join(
                dict.fromkeys([type(exc).__name__, *_SAFE_ERROR_PHRASES.findall(str(exc).lower())])
            )
        if engine is None:
            error_class = EngineFailedError if _MISCONFIGURED.search(reasons) else EngineUnavailableError
            raise error_class(
                f"Cannot open the connection for {what} ({reasons}). The driver's error message is hidden,"
                " because it may contain a password. To see it, open the connection manually."
            )
        yield engine
    finally:
        # Drop the connection, because a traceback may keep the engine alive, and DuckDB locks its file for as long as a
        # connection exists.
        if engine is not None:
            engine.connection = None
        # The transaction is over. Close without passing on any exception, because some resources close their connection
        # only if there was no error.
        with suppress(Exception):
            stack.close()


def _resolve_engine(source: Any, what: str, stack: ExitStack) -> Engine:
    if isinstance(source, str):
        raise ConfigError(
            f"The connection for {what} refers to the resource {source!r}, but resources are available only"
            " in Dagster. Pass a connection instead."
        )
    for _ in range(_UNWRAP_STEPS_MAX):
        if hasattr(source, "raw_connection"):
            source = stack.enter_context(closing(source.raw_connection())).driver_connection
        elif hasattr(source, "driver_connection"):
            source = source.driver_connection
        elif adapter := next(
            (engine for engine in list_engine_classes() if engine.accepts_connection(source)), None
        ):
            return adapter(source)
        elif attribute := next((name for name in _CONNECTION_ATTRIBUTES if hasattr(source, name)), None):
            source = getattr(source, attribute)
        elif isinstance(source, AbstractContextManager):
            source = stack.enter_context(cast("AbstractContextManager[object]", source))
        elif callable(source):
            source = source()
        else:
            break
    raise ConfigError(
        f"The connection for {what} is {add_indefinite_article(type(source).__name__)}, which Comity does not support."
        " Pass a function that opens a connection, or specify a method of the resource, such as"
        " 'warehouse.open'."
    )


@cache
def list_engine_classes() -> list[type[Engine]]:
    """Return all engine adapter classes, with the fallback adapter that accepts any connection last."""
    names = (f"{adapters.__name__}.{module.name}" for module in pkgutil.iter_modules(adapters.__path__))
    engines: list[type[Engine]] = [importlib.import_module(name).ENGINE for name in names]
    return sorted(engines, key=lambda engine: not engine.drivers)
