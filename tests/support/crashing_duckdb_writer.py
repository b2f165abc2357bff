"""Writes to a DuckDB database, each in a process that may die: at a call to the database or the node, or at a moment.

    python crashing_duckdb_writer.py DATABASE HOME

It reads one request per line and answers with the exit status of the process that did it, both JSON. It has imported
everything once and forks for each.
"""

from __future__ import annotations

import json
import os
import signal
import sys
import traceback
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pyarrow as pa

from comity.node.client import NodeClient, PermittedOutput, StartRequest, StepResponse
from comity.steps.lifecycle.starts import StartedOutput
from comity.steps.lifecycle.versions import (
    NewVersion,
    record_and_commit,
    stage_versions,
    verify_staged_versions,
)
from comity.steps.storage.duckdb import connection as duckdb_connection
from comity.steps.storage.duckdb import storage as duckdb_storage
from comity.steps.storage.interfaces import AssetPartition
from comity.steps.tables import digest as table_digest

RELEASED = AssetPartition(("released",))
PERMITTED = PermittedOutput("clinic-north.example/released", "", "execute", [], True)
_used = (table_digest, duckdb_connection.require_duckdb(), __import__("pandas"))


class CrashCountdown:
    """Comes at a call: `at` counts down, and where it is 0 at the beginning it never comes.

    With `first` the count begins at the first call of that function.
    """

    def __init__(self, at: int, when: str, first: Callable[..., Any] | None = None) -> None:
        self.left = at
        self.when = when
        self.first = first

    def wrap_function(self, function: Callable[..., Any]) -> Callable[..., Any]:
        def call_or_crash(*args: Any, **kwargs: Any) -> Any:
            if self.first == function:
                self.first = None
            should_crash = self.first is None and self.left == 1
            self.left -= self.first is None
            if should_crash and self.when == "before":
                os.kill(os.getpid(), signal.SIGKILL)
            try:
                return function(*args, **kwargs)
            finally:
                if should_crash:
                    os.kill(os.getpid(), signal.SIGKILL)

        return call_or_crash

    def wrap_connection(self, connection: Any) -> Any:
        """A connection whose statements, and whose end, are mortal.

        A statement that only reads is not: death around it leaves the same as death around the next one that writes.
        """
        writes = self.wrap_function(connection.execute)

        def execute(sql: str, *args: Any) -> Any:
            return (connection.execute if sql.startswith(("SELECT", "WITH")) else writes)(sql, *args)

        return SimpleNamespace(
            execute=execute,
            close=self.wrap_function(connection.close),
            register=connection.register,
            unregister=connection.unregister,
            sql=connection.sql,
        )


def write_versions(path: Path, home: str, request: dict[str, Any]) -> None:
    client = NodeClient.from_directory(home)
    at, when = int(request["at"]), str(request["when"])
    connect = duckdb_connection._connect
    actuate: Any = client.record_materialization
    # Until the first of several partitions is recorded it is as with one.
    countdown = CrashCountdown(at, when, actuate if len(request["partitions"]) > 1 else None)

    def connect_with_crash(*args: Any, **kwargs: Any) -> Any:
        if when != "moment":
            return countdown.wrap_connection(connect(*args, **kwargs))
        if at:
            # An unhandled alarm ends the process at once, also within DuckDB.
            # Alarms that the parent ignored or blocked would stay so.
            signal.signal(signal.SIGALRM, signal.SIG_DFL)
            signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGALRM})
            signal.setitimer(signal.ITIMER_REAL, at / 1e6)
        return connect(*args, **kwargs)

    duckdb_connection._connect = connect_with_crash
    if when != "moment":
        actuate = countdown.wrap_function(actuate)
    storage = duckdb_storage.DuckDBStorage(path, 2)
    response = StepResponse("ab" * 32, "execute")
    crashing_client: Any = SimpleNamespace(actuate=actuate, discard=client.record_discard)

    def start_output(output: PermittedOutput) -> StartedOutput:
        start_request = StartRequest(response.intent, output.asset, output.partition)
        return StartedOutput(crashing_client, response, output, client.start_output(start_request))

    table = pa.table({"n": pa.array([request["number"]] * request["rows"], pa.int64())})
    versions = [
        NewVersion(
            replace(RELEASED, partition=each),
            start_output(replace(PERMITTED, partition=each)),
            storage.prepare(table),
        )
        for each in request["partitions"]
    ]
    stage_versions(storage, versions)
    verify_staged_versions(storage, versions)
    record_and_commit(storage, versions, 0, lambda _: None)


def write_in_child_process(path: Path, home: str, request: dict[str, Any]) -> int:
    child = os.fork()
    if child == 0:
        status = 1
        try:
            write_versions(path, home, request)
            signal.setitimer(signal.ITIMER_REAL, 0)
            status = 0
        except Exception:  # noqa: BLE001  # what it was is told, and the status says that it was
            traceback.print_exc()
        finally:
            sys.stderr.flush()
            # Not exit(): what the parent has registered for its own end is not the child's.
            os._exit(status)
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])


if __name__ == "__main__":
    for line in sys.stdin:
        sys.stdout.write(f"{write_in_child_process(Path(sys.argv[1]), sys.argv[2], json.loads(line))}\n")
        sys.stdout.flush()
