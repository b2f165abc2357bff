"""Lists the files and tables in a node directory, to check that each has a backup, restore, and pruning rule."""

from __future__ import annotations

import re
import sqlite3
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path

from comity.node.retention_rules import TABLES, find_file_retention_rule

TEST_CREATED_FILES = re.compile(
    r"(data|results|previews)/.+|[^/]+\.(pem|pub\.json|key|credential|env)|(next|old|webhook)\.[a-z]+"
)
"""Matches the files that tests put into node directories, as users do."""


def list_node_files(home: Path) -> dict[str, Path]:
    paths = {path.relative_to(home).as_posix(): path for path in home.rglob("*") if not path.is_dir()}
    return {name: path for name, path in paths.items() if not TEST_CREATED_FILES.fullmatch(name)}


def iter_node_tables(home: Path) -> Iterator[tuple[str, str, sqlite3.Connection]]:
    """Yield the database name, table name, and connection for each SQLite table in a node directory.

    A database that a test has corrupted is skipped.
    """
    for path in sorted(home.glob("*.sqlite3")):
        with (
            suppress(sqlite3.DatabaseError),
            closing(sqlite3.connect(f"file:{path}?mode=ro", uri=True)) as connection,
        ):
            listing = "SELECT name FROM sqlite_schema WHERE type = 'table' AND name NOT LIKE 'sqlite%'"
            yield from ((path.name, name, connection) for (name,) in connection.execute(listing).fetchall())


def find_items_without_retention_rule(home: Path) -> list[str]:
    tables = (
        f"{table} in {database}" for database, table, _ in iter_node_tables(home) if table not in TABLES
    )
    return sorted(
        [*(name for name in list_node_files(home) if find_file_retention_rule(name) is None), *tables]
    )
