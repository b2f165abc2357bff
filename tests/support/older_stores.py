"""Converts a node's store to the schema of an older release, for upgrade tests, and runs SQL on stores."""

from __future__ import annotations

import re
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

from comity.node.store.tables import iter_schema_statements
from comity.protocol.bodies.control_changes import compute_control_subject


def downgrade_store(store: Path, schema: int) -> None:
    """Downgrade a closed store to `schema` by dropping newer tables and the records that mark where its logs begin."""
    with closing(sqlite3.connect(store)) as connection, connection:
        begins = "FROM subjects WHERE subject = ?", (compute_control_subject("log_begins"),)
        for (row,) in connection.execute(f"SELECT row {begins[0]}", begins[1]).fetchall():
            ((index,),) = connection.execute(
                "DELETE FROM records WHERE row = ? RETURNING own_index", (row,)
            ).fetchall() or [(None,)]
            connection.execute(
                "UPDATE records SET own_index = -own_index WHERE log = 'execution' AND own_index > ?",
                (index,),
            )
            connection.execute("UPDATE records SET own_index = -own_index - 1 WHERE own_index < 0")
        connection.execute(f"DELETE {begins[0]}", begins[1])
        for table in re.findall(r"CREATE TABLE (\w+)", "".join(iter_schema_statements(schema))):
            connection.execute(f"DROP TABLE {table}")
        connection.execute("UPDATE facts SET value = ? WHERE name = 'schema'", (str(schema),))


def execute_sql(store: Path, statement: str, *values: object) -> list[Any]:
    with closing(sqlite3.connect(store)) as connection, connection:
        return connection.execute(statement, values).fetchall()


def find_non_feed_cursor_rows(store: Path) -> list[Any]:
    """Return the rows of the `cursors` table that don't represent a position in a node's feed."""
    return [
        (peer, incarnation)
        for peer, incarnation in execute_sql(store, "SELECT peer, incarnation FROM cursors")
        if not re.fullmatch(r"spiffe://\S+/node/\S+( \d+)?", peer) or len(incarnation) != 16
    ]
