"""Simulates tampering by a partner, by anyone who can write to the shared folder, or by a node's operator.

A file can have one value changed or be replaced by an older version. An operator can also delete a decision from a
node's store.
"""

from __future__ import annotations

import io
import shutil
import sqlite3
from collections.abc import Generator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import pandas as pd

_DELETE_AND_RENUMBER_SQL: Final = """
DELETE FROM leaves WHERE id IN (SELECT id FROM records WHERE row IN gone);
DELETE FROM subjects WHERE row IN gone;
DELETE FROM records WHERE row IN gone;

CREATE TEMP TABLE kept AS SELECT row_number() OVER (ORDER BY position) - 1, id FROM leaves;
DELETE FROM leaves;
INSERT INTO leaves SELECT * FROM kept;

CREATE TEMP TABLE numbers AS SELECT row, row_number() OVER (PARTITION BY log ORDER BY own_index) - 1 AS number
FROM records WHERE own_index IS NOT NULL;
UPDATE records SET own_index = NULL;
UPDATE records SET own_index = numbers.number FROM numbers WHERE numbers.row = records.row;

DELETE FROM subtrees;
DELETE FROM checkpoints;
DELETE FROM witnessed;
"""
"""Deletes the rows listed in the table `gone`, renumbers the rest to close the gaps, and drops the signatures that
would reveal the change.
"""


@dataclass(frozen=True, slots=True)
class Tampering:
    """A description of one value that was changed in a file, and whether the file is still readable."""

    path: Path
    column: str
    row: int
    before: Any
    after: Any
    still_readable: bool


@contextmanager
def temporarily_change_value(path: Path, column: str) -> Generator[Tampering]:
    """Change one value in a Parquet file for the duration of the `with` block.

    The file keeps its owner, its mode, and its sidecar file.
    """
    original = path.read_bytes()
    table = pd.read_parquet(path)
    row = len(table) // 2
    before = table[column].iloc[row]
    after = before + 1
    table.loc[row, column] = after
    try:
        table.to_parquet(path, index=False)
        reloaded = pd.read_parquet(path)
        readable = reloaded.equals(table) and not reloaded.equals(pd.read_parquet(io.BytesIO(original)))
        yield Tampering(path, column, row, before.item(), after.item(), readable)
    finally:
        path.write_bytes(original)


@dataclass(frozen=True, slots=True)
class Replay:
    """A file that was replaced by an older version. `differ` is true if the two versions have different bytes."""

    path: Path
    differ: bool


@contextmanager
def temporarily_restore_old_file(path: Path, older: bytes, sidecar: Path, beside: bytes) -> Generator[Replay]:
    """Replace a file and its sidecar with older contents for the duration of the `with` block.

    Both files keep their owner and mode.
    """
    newest = path.read_bytes()
    newest_sidecar = sidecar.read_bytes()
    try:
        path.write_bytes(older)
        sidecar.write_bytes(beside)
        yield Replay(path, older != newest)
    finally:
        path.write_bytes(newest)
        sidecar.write_bytes(newest_sidecar)


def copy_without_intent(home: Path, copy: Path, intent: bytes) -> None:
    """Copy a node directory, and delete an intent and all its votes and decisions from the copy.

    The node may be running.
    """
    shutil.copytree(home, copy, ignore=shutil.ignore_patterns("*.sqlite3*", "*.sock"))
    for path in home.rglob("*.sqlite3"):
        target = copy / path.relative_to(home)
        target.touch(0o600)
        with closing(sqlite3.connect(path)) as original, closing(sqlite3.connect(target)) as store:
            original.backup(store)
            if path.name.startswith("store"):
                rows_query = "SELECT row FROM subjects WHERE subject = :id UNION SELECT row FROM records WHERE id = :id"
                store.execute(f"CREATE TEMP TABLE gone AS {rows_query}", {"id": intent})
                store.executescript(_DELETE_AND_RENUMBER_SQL)
