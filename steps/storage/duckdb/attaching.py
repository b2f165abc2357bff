"""Opens a DuckDB database file by attaching it to an engine (DuckDB instance) that this process already started.

Reusing an engine saves time: starting one takes ten times as long as attaching a file, and a step opens its database
six times. An idle engine has no open files, locks, or threads, so it doesn't affect other processes. Engines are
single-threaded by default, which is faster for small tables. Call `use_all_cores` to enable more threads.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from comity.steps.tables.duckdb_types import quote_identifier, quote_literal

IDLE_ENGINES_MAX: Final = 4
"""The maximum number of idle engines. Each uses a few megabytes, and a step rarely uses more than two databases."""
_MIN_ATTACH_VERSION: Final = (1, 4, 1)
"""The oldest DuckDB version that is safe to use this way. Older versions attach a file that another engine in this
process has open, and the two engines would corrupt it.
"""
_ASYNC_THREADS_VERSION: Final = (2,)
_ENGINE_CATALOG: Final = "memory"

_idle_engines: Final[dict[Path, Any]] = {}
"""The idle engines by database path. Each engine can access the files of only one database."""
_inherited_engines: Final[list[Any]] = []
"""The engines inherited from the parent process, which a forked process must neither use nor close."""


def _reset_engines_after_fork() -> None:
    _inherited_engines.extend(_idle_engines.values())
    _idle_engines.clear()


os.register_at_fork(after_in_child=_reset_engines_after_fork)


class _AttachedConnection:
    """A connection to an attached DuckDB file. Closing it detaches the file and leaves the engine idle for reuse."""

    def __init__(self, engine: Any, path: Path, catalog: str) -> None:
        self._engine = engine
        self._path = path
        self._catalog = catalog
        self._connection = engine.cursor()
        self._connection.execute(f"USE {catalog}")
        self.reusable = True
        """False once the engine's settings have changed."""

    def __getattr__(self, name: str) -> Any:
        return getattr(self._connection, name)

    def close(self) -> None:
        self._connection.close()
        try:
            self._engine.execute(f"DETACH {self._catalog}")
        except Exception:  # noqa: BLE001  # DuckDB rejects everything after a fatal error
            self.reusable = False
        if not self.reusable:
            self._engine.close()
            return
        if len(_idle_engines) >= IDLE_ENGINES_MAX:
            _idle_engines.clear()
        _idle_engines[self._path] = self._engine


def use_all_cores(connection: Any) -> None:
    """Enable multithreading on a DuckDB connection that will process many rows.

    After this call, closing the connection also closes its DuckDB instance instead of keeping it for reuse. The caller
    can therefore safely change other settings too.
    """
    if isinstance(connection, _AttachedConnection) and connection.reusable:
        connection.reusable = False
        connection.execute("RESET threads")


def connect(duckdb: Any, path: Path, catalog: str, settings: Mapping[str, str], *, writes: bool) -> Any:
    """Open a database file as `duckdb.connect` does, but with access to other files disabled.

    Args:
        catalog: the name that DuckDB gives the database.

    Raises:
        duckdb.Error: if the file can't be opened.
    """
    version = tuple(map(int, re.findall(r"\d+", duckdb.__version__)))
    if version < _MIN_ATTACH_VERSION or catalog.casefold() in (_ENGINE_CATALOG, ""):
        config = {**settings, "enable_external_access": "false"}
        return duckdb.connect(str(path), read_only=not writes, config=config)
    name = quote_identifier(catalog)
    attach = f"ATTACH {quote_literal(path)} AS {name} (TYPE duckdb{'' if writes else ', READ_ONLY'})"
    engine = _idle_engines.pop(path, None)
    if engine is not None:
        # If this fails, a new engine either reports the error or follows a symbolic link that has changed.
        with contextlib.suppress(duckdb.Error):
            return _AttachedConnection(engine.execute(attach), path, name)
        engine.close()
    single_thread_settings = {
        "threads": "1",
        **({"async_threads": "0"} if version >= _ASYNC_THREADS_VERSION else {}),
    }
    engine = duckdb.connect(
        ":memory:", config={**settings, **single_thread_settings, "temp_directory": f"{path}.tmp"}
    )
    try:
        # Attach first: DuckDB still allows access to an attached database's files, whatever its version names the log
        # files.
        return _AttachedConnection(
            engine.execute(f"{attach}; SET enable_external_access = false"), path, name
        )
    except BaseException:
        engine.close()
        raise
