"""A script that writes to DuckDB in forked processes and kills them at chosen points, for crash tests.

    python crashing_duckdb_writer.py DATABASE HOME

A process is killed at a call to the database or the node, or after a delay. The script reads one JSON request per line,
and prints the exit status of the process that handled the request. It imports everything once and forks for each
request.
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
_preloaded = (table_digest, duckdb_connection.require_duckdb(), __import__("pandas"))


class CrashCountdown:
    """A countdown that kills the process at wrapped call number `crash_index`, or never if that is 0.

    If `first` is given, counting starts at the first call to that function.
    """

    def __init__(self, crash_index: int, timing: str, first: Callable[..., Any] | None = None) -> None:
        self.left = crash_index
        self.when = timing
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
        """Wrap a connection so that its write statements and `close` count as crash points.

        Read-only statements don't count, because a crash at a read leaves the same state as a crash at the next write.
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
    crash_index = int(request["at"])
    timing = str(request["when"])
    connect = duckdb_connection._connect
    record_materialization: Any = client.record_materialization
    # With several partitions, start counting when the first is recorded. Earlier crashes are the same as with a single
    # partition.
    countdown = CrashCountdown(
        crash_index, timing, record_materialization if len(request["partitions"]) > 1 else None
    )

    def connect_with_crash(*args: Any, **kwargs: Any) -> Any:
        if timing != "moment":
            return countdown.wrap_connection(connect(*args, **kwargs))
        if crash_index:
            # An unhandled alarm kills the process immediately, even inside DuckDB. Reset the signal, because the child
            # inherits it as ignored or blocked if the parent set it that way.
            signal.signal(signal.SIGALRM, signal.SIG_DFL)
            signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGALRM})
            signal.setitimer(signal.ITIMER_REAL, crash_index / 1e6)
        return connect(*args, **kwargs)

    duckdb_connection._connect = connect_with_crash
    if timing != "moment":
        record_materialization = countdown.wrap_function(record_materialization)
    storage = duckdb_storage.DuckDBStorage(path, 2)
    response = StepResponse("ab" * 32, "execute")
    crashing_client: Any = SimpleNamespace(
        record_materialization=record_materialization, record_discard=client.record_discard
    )

    def start_output(output: PermittedOutput) -> StartedOutput:
        start_request = StartRequest(response.intent, output.asset, output.partition)
        return StartedOutput(crashing_client, response, output, client.start_output(start_request))

    table = pa.table({"n": pa.array([request["number"]] * request["rows"], pa.int64())})
    versions = [
        NewVersion(
            replace(RELEASED, partition=partition),
            start_output(replace(PERMITTED, partition=partition)),
            storage.prepare(table),
        )
        for partition in request["partitions"]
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
        except Exception:  # noqa: BLE001  # prints the error, and the exit status reports the failure
            traceback.print_exc()
        finally:
            sys.stderr.flush()
            # Use `os._exit`, so that the child doesn't run the parent's exit handlers.
            os._exit(status)
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])


if __name__ == "__main__":
    for line in sys.stdin:
        sys.stdout.write(f"{write_in_child_process(Path(sys.argv[1]), sys.argv[2], json.loads(line))}\n")
        sys.stdout.flush()
