"""The SQL text of every statement that `Store` runs on the tables defined in `node/store/tables.py`.

Each parameter is named after its column. `{}` marks where `add_conditions` inserts optional conditions.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Mapping
from functools import cache
from typing import Final

from comity.node.store.state_rows import TableRow

METADATA_VALUE: Final = "SELECT value FROM facts WHERE name = :name"

# Records

INSERT_RECORD: Final = """
INSERT INTO records VALUES (
    :row, :id, :kind, :log, :coalition, :member, :key, :at, :adverse, :name, :number,
    :arrival, :own_index, :erased, :header, :signatures, :body
)
"""
INSERT_LEAF: Final = "INSERT INTO leaves VALUES (:position, :id)"
LAST_LEAF: Final = "SELECT max(position) FROM leaves"
LEAVES: Final = (
    "SELECT CAST(id AS BLOB) FROM leaves WHERE position >= :first AND position < :end ORDER BY position"
)
SET_OWN_INDEX: Final = "UPDATE records SET own_index = :own_index WHERE row = :row"
SET_BODY: Final = "UPDATE records SET body = :body WHERE row = :row"
LAST_ROW: Final = "SELECT max(row) FROM records"
LAST_ARRIVAL: Final = """
SELECT max(arrival) FROM records WHERE coalition = :coalition AND arrival IS NOT NULL
"""
LAST_OWN_INDEX: Final = """
SELECT max(own_index) FROM records WHERE coalition = :coalition AND log = :log AND own_index IS NOT NULL
"""

RECORD: Final = "SELECT id, header, signatures, body FROM records WHERE id = :id"
RECORD_ROW: Final = "SELECT row, own_index, body IS NULL FROM records WHERE id = :id"
IDS: Final = "SELECT id, kind FROM records WHERE id BETWEEN :first AND :last ORDER BY id LIMIT :limit"
RECORDS_BY_KIND: Final = """
SELECT id, header, signatures, body FROM records
WHERE kind = :kind{} ORDER BY at DESC, id DESC LIMIT :limit
"""
COUNT: Final = """
SELECT count(*) FROM (
    SELECT id FROM records WHERE kind = :kind AND at >= :since AND (at, id) < (:at, :id) LIMIT :limit
) AS counted
"""
# The unary plus makes SQLite answer the query from the index alone.
ROW_NUMBERS: Final = "SELECT row FROM records WHERE kind = :kind AND at >= :since AND +row > :after"
DECISIONS_BY_DAY: Final = """
SELECT at / :day_s AS day, kind, count(*) FROM records
WHERE kind IN ('permit', 'refusal') AND at >= :begin AND at < :end GROUP BY day, kind
"""
FEED: Final = """
SELECT arrival, id, header, signatures, body FROM records
WHERE coalition = :coalition AND arrival > :after ORDER BY arrival LIMIT :limit
"""
OWN_LOG: Final = """
SELECT id FROM records
WHERE coalition = :coalition AND log = :log AND own_index >= :first ORDER BY own_index LIMIT :limit
"""

INSERT_SUBJECT: Final = "INSERT INTO subjects VALUES (:subject, :row)"
INDEX_UNDER_SUBJECT: Final = "INSERT OR IGNORE INTO subjects SELECT :subject, row FROM records WHERE id = :id"
RECORDS_BY_SUBJECT: Final = """
SELECT id, header, signatures, body FROM subjects JOIN records USING (row)
WHERE subject = :subject AND id > :after{} ORDER BY id LIMIT :limit
"""
_SELECT_RECORD_ROWS: Final = "SELECT row, id, kind, member, at, header, body FROM"
_NEXT_PAGE: Final = "AND row > :after ORDER BY row LIMIT :limit"
ROWS_BY_SUBJECT: Final = (
    f"{_SELECT_RECORD_ROWS} subjects JOIN records USING (row) WHERE subject = :subject {_NEXT_PAGE}"
)
RECORD_BY_ROW_NUMBER: Final = f"{_SELECT_RECORD_ROWS} records WHERE row = :row"

# Records by asset. CROSS JOIN makes SQLite start with the first table.

INTENT_IDS: Final = """
SELECT DISTINCT id FROM outputs CROSS JOIN records USING (row, at, member)
WHERE coalition = :coalition AND at >= :since{} ORDER BY at DESC, id DESC LIMIT :limit
"""
INTENT_IDS_BY_ARRIVAL: Final = INTENT_IDS.replace("id DESC", "row DESC")
RUNS_BY_PREFIX: Final = """
SELECT DISTINCT run FROM outputs CROSS JOIN records USING (row)
WHERE run >= :first AND run < :last AND coalition = :coalition ORDER BY run LIMIT :limit
"""
_VERSIONS: Final = (
    f"{_SELECT_RECORD_ROWS} versions CROSS JOIN records USING (row) WHERE coalition = :coalition"
)
VERSIONS: Final = f"{_VERSIONS} AND asset = :asset {_NEXT_PAGE}"
VERSION_BEFORE: Final = (
    f"{_VERSIONS} AND asset = :asset AND row < :before AND at <= :at ORDER BY row DESC LIMIT 1"
)
VERSIONS_WITH_SUBJECTS: Final = f"{_VERSIONS} AND has_subjects {_NEXT_PAGE}"
DERIVED_VERSIONS: Final = (
    f"{_SELECT_RECORD_ROWS} inputs JOIN records USING (row) WHERE version = :version AND promoted = 1"
    f" {_NEXT_PAGE}"
)
READERS: Final = "SELECT row FROM inputs WHERE version = :version"
ADD_INPUT: Final = "INSERT OR IGNORE INTO inputs SELECT :version, 1, row FROM records WHERE id = :id"

INSERT_ONCE: Final = "INSERT INTO once VALUES (:slot, :row)"
ONCE: Final = "SELECT id, header, signatures, body FROM once JOIN records USING (row) WHERE slot = :slot"

# This node's local data

INTENT: Final = "SELECT * FROM intents WHERE intent = :intent"
INTENTS: Final = "SELECT * FROM intents WHERE TRUE{} ORDER BY updated DESC, intent LIMIT :limit"
INTENT_COUNTS_BY_STATUS: Final = "SELECT status, count(*) FROM intents GROUP BY status"

RUN_ROWS: Final = "SELECT * FROM runs WHERE run = :run ORDER BY intent LIMIT :limit"
RUNS: Final = "SELECT * FROM runs WHERE intent = x''{} ORDER BY updated DESC, run LIMIT :limit"
DELETE_RUN: Final = "DELETE FROM runs WHERE run = :run AND intent = x''"

ADVANCE_HEAD: Final = """
INSERT INTO heads VALUES (:asset, :coalition, :partition, :generation, :actuation)
ON CONFLICT (asset, coalition, partition) DO UPDATE SET generation = :generation, actuation = :actuation
WHERE generation < :generation
"""
HEADS: Final = """
SELECT coalition, asset, partition, generation, actuation FROM heads
WHERE asset = :asset{} ORDER BY coalition, partition LIMIT :limit
"""
LAST_HEAD: Final = """
SELECT coalition, asset, partition, generation, actuation FROM heads
WHERE asset = :asset AND coalition = :coalition ORDER BY partition DESC LIMIT 1
"""
DOMAIN_HEADS: Final = """
SELECT coalition, asset, partition, generation, actuation FROM heads
WHERE asset > :first AND asset < :last AND coalition = :coalition ORDER BY asset, partition LIMIT :limit
"""

WITHHELD: Final = """
SELECT coalesce(updated, 0) AS since, withheld.* FROM withheld LEFT JOIN intents USING (intent)
WHERE TRUE{} ORDER BY since DESC, intent, asset, partition, obligation, column LIMIT :limit OFFSET :skip
"""
ERASE_WITHHELD_VALUES: Final = """
UPDATE withheld SET "values" = :none WHERE length("values") > length(:none) AND NOT EXISTS (
    SELECT * FROM intents WHERE intents.intent = withheld.intent AND updated >= :before
)
"""

OBSERVATIONS: Final = """
SELECT * FROM observations WHERE TRUE{} ORDER BY updated DESC, asset, reason LIMIT :limit
"""
DELETE_OLD_OBSERVATIONS: Final = """
DELETE FROM observations WHERE updated < :before
OR updated <= (SELECT updated FROM observations ORDER BY updated DESC LIMIT 1 OFFSET :most)
"""

# An inspection result applies until its partition gets a newer version. Without a version, it expires instead.
_CURRENT_INSPECTIONS: Final = """
FROM inspections WHERE (head > 0 OR at >= :unrecorded_since) AND NOT EXISTS (
    SELECT 1 FROM heads WHERE asset = name AND coalition = :coalition AND heads.partition = inspections.partition
    AND heads.generation > head
)
"""
WORST_INSPECTION: Final = (
    f"SELECT * {_CURRENT_INSPECTIONS} AND name = :name{{}} ORDER BY rank DESC, at, partition LIMIT 1"
)
INSPECTION_COUNTS: Final = f"""
SELECT name, rank, count(*), max(at) {_CURRENT_INSPECTIONS} AND realm = :realm{{}} GROUP BY name, rank
"""
DELETE_UNRECORDED_INSPECTIONS: Final = """
DELETE FROM inspections WHERE head = 0 AND (at < :before OR (name, partition) IN (
    SELECT name, partition FROM inspections WHERE head = 0 AND reporter = :reporter
    ORDER BY rank DESC, at DESC LIMIT -1 OFFSET :most
))
"""

ASSETS_BY_DATASET: Final = (
    "SELECT DISTINCT asset FROM datasets WHERE namespace = :namespace AND name = :name ORDER BY asset"
)

CURSOR: Final = "SELECT incarnation, position FROM cursors WHERE peer = :peer AND coalition = :coalition"


def add_conditions(query: str, filters: Mapping[str, object], *conditions: str) -> str:
    """Insert extra conditions into a query's `{}` placeholder.

    `conditions` are SQL expressions. `filters` maps column names to values, and adds the condition `name = :name` for
    each value that isn't `None`.
    """
    equal = [f"{name} = :{name}" for name, value in filters.items() if value is not None]
    return query.format("".join(f" AND {condition}" for condition in (*equal, *conditions)))


def upsert_row(connection: sqlite3.Connection, table: str, columns: Mapping[str, object]) -> None:
    """Insert a row into a table, replacing any row with the same key."""
    connection.execute(_build_replace_statement(table, *columns), tuple(columns.values()))


@cache
def _build_replace_statement(table: str, *columns: str) -> str:
    names = ", ".join(f'"{name}"' for name in columns)
    return f"REPLACE INTO {table} ({names}) VALUES ({', '.join('?' * len(columns))})"  # noqa: S608  # no user input


def build_keyed_statement(verb: str, row_type: type[TableRow], key_length: int) -> str:
    """Build a SELECT or DELETE statement for the rows whose first `key_length` columns equal the parameters."""
    equal = " AND ".join(f"{name} = ?" for name in row_type.__struct_fields__[:key_length])
    return f"{verb} FROM {row_type.table} WHERE {equal or 'TRUE'}"
