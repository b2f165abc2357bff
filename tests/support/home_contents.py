"""The files and tables that a home has, to compare them with their declared fates."""

from __future__ import annotations

import re
import sqlite3
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path

from comity.node.retention_rules import TABLES, find_file_retention_rule

OF_TESTS = re.compile(
    r"(data|results|previews)/.+|[^/]+\.(pem|pub\.json|key|credential|env)|(next|old|webhook)\.[a-z]+"
)
"""Files that tests put into homes, as people do."""


def files_in(home: Path) -> dict[str, Path]:
    paths = {path.relative_to(home).as_posix(): path for path in home.rglob("*") if not path.is_dir()}
    return {name: path for name, path in paths.items() if not OF_TESTS.fullmatch(name)}


def tables_in(home: Path) -> Iterator[tuple[str, str, sqlite3.Connection]]:
    """Each database by its name, with each of its tables. A database that a test has damaged has none."""
    for path in sorted(home.glob("*.sqlite3")):
        with (
            suppress(sqlite3.DatabaseError),
            closing(sqlite3.connect(f"file:{path}?mode=ro", uri=True)) as connection,
        ):
            listing = "SELECT name FROM sqlite_schema WHERE type = 'table' AND name NOT LIKE 'sqlite%'"
            yield from ((path.name, name, connection) for (name,) in connection.execute(listing).fetchall())


def without_fate(home: Path) -> list[str]:
    tables = (f"{table} in {database}" for database, table, _ in tables_in(home) if table not in TABLES)
    return sorted([*(name for name in files_in(home) if find_file_retention_rule(name) is None), *tables])
