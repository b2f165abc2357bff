"""Defines `comity.Table`, a table in a database engine, and `comity.Query`, the query that fills it."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import KW_ONLY, dataclass, field
from typing import Final, TypeAlias, cast

from comity.protocol.errors import ConfigError
from comity.protocol.serialization.name_escaping import split_asset_name

TableName: TypeAlias = tuple[str, ...]
"""The parts of a table name as its engine spells them: an optional database, an optional schema, and the table."""

PARTS_MAX: Final = 3
"""The maximum number of parts in a table name: database, schema, and table."""
ASSET_NAME_PLACEHOLDER: Final = "{name}"
_PART: Final = re.compile(r'"((?:[^"]|"")+)"|`((?:[^`]|``)+)`|((?:[\w$]|\{name\})+)')
_DOTTED: Final = re.compile(rf"(?:{_PART.pattern})(?:\.(?:{_PART.pattern}))*")


@dataclass(frozen=True, slots=True)
class Table:
    """A table in a database, a warehouse, or Spark. Comity writes and verifies it in place, using your connection.

    ```python
    connection = duckdb.connect("warehouse.duckdb")
    export = comity.Asset("partner_export", table=comity.Table("partner_export", connection))

    # In Dagster, store every asset in a table of the same name, using the `warehouse` resource.
    defs = govern(defs, data={"*": comity.Table("{name}", "warehouse")})
    ```

    Attributes:
        name: The table name as you would write it in SQL, such as `analytics.export` or `analytics."Q3.final"`. You can
            also pass a tuple of the exact name parts, without quotes. The placeholder `{name}` is replaced by the last
            segment of the asset's name.
        connection: An open connection, a SQLAlchemy engine, a Spark session, or a function that returns either one of
            these or a context manager. In Dagster, you can also pass a resource key, such as `"warehouse"`. If the
            resource connects through a custom attribute or method, append its name, as in `"warehouse.open"`. Comity
            closes the connection only if it comes from a context manager, and never passes it to the node.
        partition_column: The column that identifies each row's partition. In Dagster, you can also set this with the
            `partition_expr` metadata key.
        digest: Whether to compute a content hash. If `False`, records list the table's columns without a content hash,
            and steps don't read every row to verify the table. This requires `unbound = true` in the asset's policy
            entry.

    Raises:
        ConfigError: `name` is not a valid table name, or `connection` is a URL.
    """

    name: str | Sequence[str]
    connection: object = field(repr=False)
    _: KW_ONLY
    partition_column: str = ""
    digest: bool = True

    def __post_init__(self) -> None:
        parts = self.split_name(str)
        if not 0 < len(parts) <= PARTS_MAX or not all(part and "\0" not in part for part in parts):
            raise ConfigError(
                f"Invalid table name {self.name!r:.80}. Write it as in SQL, such as 'analytics.export', or"
                " pass a tuple of its parts, such as ('analytics', 'Q3 final')."
            )
        source = self.connection
        if source is None or (isinstance(source, str) and not all(map(str.isidentifier, source.split(".")))):
            # Don't include the string in the message, because it may contain a password.
            raise ConfigError(
                f"The connection for {self} must be a resource key, a connection object, or a function that"
                " opens a connection."
            )

    def __str__(self) -> str:
        return f"the table {self.name if isinstance(self.name, str) else '.'.join(self.name)}"

    def matches_name(self, text: str, asset: str) -> bool:
        """Check whether `text` is this table's name, with or without its schema, ignoring case."""
        parts = self.split_name(str, asset)
        return any(text.lower() == ".".join(parts[begin:]).lower() for begin in range(len(parts)))

    def split_name(self, unquoted: Callable[[str], str], asset: str = ASSET_NAME_PLACEHOLDER) -> TableName:
        """Split the table's name into its exact parts, or return an empty tuple if the name is malformed.

        Args:
            unquoted: Returns the name that the engine resolves an unquoted identifier to.
            asset: The asset's name, whose last segment replaces the `{name}` placeholder.
        """
        last = split_asset_name(asset)[-1]
        if not isinstance(self.name, str):
            parts = cast("Sequence[object]", self.name if isinstance(self.name, (tuple, list)) else ())
            return tuple(
                part.replace(ASSET_NAME_PLACEHOLDER, last) if isinstance(part, str) else "" for part in parts
            )
        return tuple(
            unquoted(identifier.replace(ASSET_NAME_PLACEHOLDER, last))
            if identifier
            else (quoted.replace('""', '"') or ticked.replace("``", "`")).replace(
                ASSET_NAME_PLACEHOLDER, last
            )
            for quoted, ticked, identifier in (
                _PART.findall(self.name) if _DOTTED.fullmatch(self.name) else ()
            )
        )


@dataclass(frozen=True, slots=True)
class Query:
    """A `SELECT` statement whose result becomes the new version of an asset that is stored in a `comity.Table`.

    ```python
    patients = comity.Asset("patients", table=comity.Table("patients", connection))
    export = comity.Asset("partner_export", table=comity.Table("partner_export", connection))

    with comity.step(inputs=[patients], outputs=[export]) as step:
        step.write("partner_export", comity.Query("select * from patients where days > 0"))
    ```

    Comity applies the permit to the query, runs it in the table's engine, and replaces the table's rows in a single
    transaction.

    Attributes:
        sql: A single read-only statement in the engine's SQL dialect.

    Raises:
        ConfigError: `sql` is not a string.
    """

    sql: str = field(repr=False)

    def __post_init__(self) -> None:
        sql = cast("object", self.sql)
        if not isinstance(sql, str):
            raise ConfigError(f"Query expects SQL as a string, got {type(sql).__name__}.")
