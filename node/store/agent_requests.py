"""Stores, counts, and expires the requests of the organization's agents and their outcomes, in `agents.sqlite3`.

All coalitions share this file, because a delegation's limits apply across coalitions. The first request creates the
file. Every write is synced to disk, so that a request still counts toward the limits after a machine crash.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import Any, Final

import msgspec

from comity.protocol.decision_inputs.extracts import SqlStatement
from comity.protocol.errors import StoreError

UNCOUNTED_MAX: Final = 10_000
"""How many requests that count toward no limit are retained for each agent. The cap prevents an agent that sends these
requests in a loop from filling the disk.
"""
_PRUNE_EVERY: Final = 256

_TABLES: Final = """
PRAGMA journal_mode = WAL;
PRAGMA synchronous = FULL;
PRAGMA secure_delete = ON;
CREATE TABLE IF NOT EXISTS requests (
    place INTEGER PRIMARY KEY AUTOINCREMENT,
    id TEXT NOT NULL UNIQUE,
    at INTEGER NOT NULL,
    agent TEXT NOT NULL,
    counted_for TEXT NOT NULL,  -- each subject of the chain between spaces; empty if the request is not counted
    statement BLOB NOT NULL,  -- the digest
    opens INTEGER NOT NULL,
    request BLOB NOT NULL
);
CREATE INDEX IF NOT EXISTS requests_agent ON requests (agent, place);
CREATE INDEX IF NOT EXISTS requests_opening ON requests (agent, place) WHERE opens;
CREATE INDEX IF NOT EXISTS requests_at ON requests (at, counted_for);
CREATE INDEX IF NOT EXISTS requests_statement ON requests (statement);
"""


class AgentRequest(msgspec.Struct, omit_defaults=True):
    """One tool call made by an agent, and its outcome.

    Attributes:
        id: the ID of the request, which is also the run ID in the request's intents.
        chain: the agent and everyone who delegated authority to the agent. The request counts toward the usage limits
            of everyone listed. The list is empty for a request that isn't counted.
        tickets: the launch tickets, in the same format as in `StepRequest`. They are stored only if they were used to
            submit an intent.
        versions: the materialization records of the tables that the request reads, by asset.
        opens: whether this request submitted a new intent (the first entry of `intents`) instead of reusing an earlier
            request's. Later queries may reuse the new intent's permit.
        detail: the reason for a failure, intended for the organization's staff. It may mention file names.
        column_sources: for `make`, by source table and result column, the source columns that were read unmasked.
    """

    id: str
    at: int
    agent: str
    credential: str
    tool: str
    arguments: dict[str, Any]
    chain: list[str] = []
    tickets: str = ""
    statement: SqlStatement | None = None
    purpose: str = ""
    versions: dict[str, list[str]] = {}
    opens: bool = False
    intents: list[str] = []
    outcome: str = "begun"
    code: str = ""
    detail: str = ""
    rows: int = 0
    version: str = ""
    column_sources: dict[str, dict[str, list[str]]] | None = None


class AgentRequestStore:
    """The SQLite database of agent requests, for use by a single thread.

    Raises:
        StoreError: from any method, if the database can't be accessed.
    """

    def __init__(self, path: Path, retention_s: int) -> None:
        self._path = path
        self._retention_s = retention_s
        self._connection: sqlite3.Connection | None = None
        self._saves = 0

    def save(self, request: AgentRequest) -> None:
        """Insert a request, or update its stored state."""
        self._open()
        digest = request.statement.compute_digest() if request.statement is not None else b""
        counted_for = f" {' '.join(request.chain)} " if request.chain else ""
        self._execute(
            "INSERT INTO requests VALUES (NULL, ?, ?, ?, ?, ?, ?, ?) ON CONFLICT (id) DO UPDATE SET counted_for ="
            " excluded.counted_for, statement = excluded.statement, opens = excluded.opens, request = excluded.request",
            *(request.id, request.at, request.agent, counted_for, digest, request.opens),
            msgspec.json.encode(request),
        )
        if self._saves % _PRUNE_EVERY == 0:
            self._delete_old_requests(request)
        self._saves += 1

    def _delete_old_requests(self, newest: AgentRequest) -> None:
        self._execute("DELETE FROM requests WHERE at < ?", newest.at - self._retention_s)
        self._execute(
            "DELETE FROM requests WHERE place IN (SELECT place FROM requests WHERE agent = ? AND counted_for = ''"
            " ORDER BY place DESC LIMIT -1 OFFSET ?)",
            *(newest.agent, UNCOUNTED_MAX),
        )

    def get(self, request: str) -> AgentRequest | None:
        return next(iter(self._select("id = ?", request, limit=1)), None)

    def list_by_agent(self, agent: str, limit: int, before: str = "", since: int = 0) -> list[AgentRequest]:
        """List an agent's requests, newest first.

        To get the next page, pass the ID of the last request on the previous page as `before`.
        """
        if not before:
            return self._select("agent = ? AND at >= ?", agent, since, limit=limit)
        condition = "agent = ? AND at >= ? AND place < (SELECT place FROM requests WHERE id = ?)"
        return self._select(condition, agent, since, before, limit=limit)

    def list_with_reusable_permits(self, agent: str, limit: int) -> list[AgentRequest]:
        """List an agent's requests whose permits may be reused for later queries, newest first."""
        return self._select("agent = ? AND opens", agent, limit=limit)

    def list_finished_under_intent(self, agent: str, intent: str) -> list[AgentRequest]:
        """List an agent's requests that used an intent and may have returned data. An error can quote data too."""
        requests = self._select("agent = ? AND instr(request, ?)", agent, intent.encode(), limit=-1)
        return [
            request
            for request in requests
            if intent in request.intents and request.outcome in ("execute", "restrict", "error")
        ]

    def find_by_statement_digest(self, digest: bytes) -> AgentRequest | None:
        return next(iter(self._select("statement = ?", digest, limit=1)), None)

    def count(self, subject: str, since: int) -> int:
        """Count the requests charged to a credential holder (`subject`) since the time `since`.

        The count is used to enforce the holder's usage limits, and includes requests by agents that the holder
        delegated to.
        """
        query = "SELECT count(*) FROM requests WHERE at >= ? AND instr(counted_for, ?)"
        return sum(count for (count,) in self._execute(query, since, f" {subject} "))

    def _select(self, condition: str, *values: object, limit: int) -> list[AgentRequest]:
        query = f"SELECT request FROM requests WHERE {condition} ORDER BY place DESC LIMIT ?"  # noqa: S608  # no user input
        return [
            msgspec.json.decode(data, type=AgentRequest) for (data,) in self._execute(query, *values, limit)
        ]

    def _execute(self, statement: str, *values: object) -> Sequence[Any]:
        if self._connection is None and not self._path.exists():
            return ()
        try:
            with closing(self._open().execute(statement, values)) as cursor:
                return cursor.fetchall()
        except sqlite3.Error as exc:
            raise StoreError(f"{self._path}: {exc}") from exc

    def _open(self) -> sqlite3.Connection:
        if self._connection is None:
            try:
                self._path.touch(0o600)
                connection = sqlite3.connect(self._path, isolation_level=None)
                connection.executescript(_TABLES)
            except (OSError, sqlite3.Error) as exc:
                raise StoreError(f"{self._path}: {exc}") from exc
            self._connection = connection
        return self._connection

    def close(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None
