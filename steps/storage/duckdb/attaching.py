"""Opens a DuckDB database file by attaching it to an engine that this process has started before.

To start an engine takes ten times as long as to attach a file, and a step opens its database six times. An idle engine
has no file open, holds no lock and runs no thread, so other processes notice no difference. An engine
works in the calling thread alone, which is faster for small tables, until `use_all_cores` is called.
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
"""Most idle engines. Each takes some megabytes, and a step seldom uses more than two databases."""
_MIN_ATTACH_VERSION: Final = (1, 4, 1)
"""An older DuckDB attaches a file that another engine of this process has open, and the two would damage it."""
_ASYNC_THREADS_VERSION: Final = (2,)
_ENGINE_CATALOG: Final = "memory"

_idle_engines: Final[dict[Path, Any]] = {}
"""An engine can reach the files of one database only."""
_inherited_engines: Final[list[Any]] = []
"""The engines of the parent process. A forked process neither uses nor ends them."""


def _reset_engines_after_fork() -> None:
    _inherited_engines.extend(_idle_engines.values())
    _idle_engines.clear()


os.register_at_fork(after_in_child=_reset_engines_after_fork)


class _AttachedConnection:
    """A connection to an attached database. When it is closed, the file is closed, and the engine is idle."""

    def __init__(self, engine: Any, path: Path, catalog: str) -> None:
        self._engine, self._path, self._catalog = engine, path, catalog
        self._connection = engine.cursor()
        self._connection.execute(f"USE {catalog}")
        self.reusable = True
        """False once the settings of the engine have changed."""

    def __getattr__(self, name: str) -> Any:
        return getattr(self._connection, name)

    def close(self) -> None:
        self._connection.close()
        try:
            self._engine.execute(f"DETACH {self._catalog}")
        except Exception:  # noqa: BLE001  # after a fatal error, such as a full disk, DuckDB refuses everything
            self.reusable = False
        if not self.reusable:
            self._engine.close()
            return
        if len(_idle_engines) >= IDLE_ENGINES_MAX:
            _idle_engines.clear()
        _idle_engines[self._path] = self._engine


def use_all_cores(connection: Any) -> None:
    """Prepare a connection for many rows. Its engine ends with it, so the caller may change other settings, too."""
    if isinstance(connection, _AttachedConnection) and connection.reusable:
        connection.reusable = False
        connection.execute("RESET threads")


def connect(duckdb: Any, path: Path, catalog: str, settings: Mapping[str, str], *, writes: bool) -> Any:
    """Open a database file as `duckdb.connect` does, and without access to other files.

    Args:
        catalog: the name that DuckDB gives the database.

    Raises:
        duckdb.Error: it cannot be opened.
    """
    version = tuple(map(int, re.findall(r"\d+", duckdb.__version__)))
    if version < _MIN_ATTACH_VERSION or catalog.casefold() in (_ENGINE_CATALOG, ""):
        config = {**settings, "enable_external_access": "false"}
        return duckdb.connect(str(path), read_only=not writes, config=config)
    name = quote_identifier(catalog)
    attach = f"ATTACH {quote_literal(path)} AS {name} (TYPE duckdb{'' if writes else ', READ_ONLY'})"
    engine = _idle_engines.pop(path, None)
    if engine is not None:
        # A new engine says what is wrong, or follows a link that has changed.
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
        # DuckDB keeps the files of an attached database within reach, whatever its version calls its logs.
        return _AttachedConnection(
            engine.execute(f"{attach}; SET enable_external_access = false"), path, name
        )
    except BaseException:
        engine.close()
        raise
