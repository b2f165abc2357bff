"""Resolves a `store` argument, or the default store, which comes from `COMITY_STORE`."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final, TypeAlias

from comity.steps.node_access.preview_selection import require_nonempty_if_set
from comity.steps.storage.disk.local_paths import parse_local_path
from comity.steps.storage.files.store import Files
from comity.steps.storage.store import Store

STORE_VARIABLE: Final = "COMITY_STORE"
"""Environment variable: the store that `comity.step` uses. Defaults to `data` in the working directory."""
DEFAULT_STORE: Final = "data"
"""The directory for tables, relative to the working directory, if neither the step nor `COMITY_STORE` specifies a
store.
"""
_DUCKDB_SUFFIXES: Final = (".duckdb", ".ddb", ".db")

StoreOrPath: TypeAlias = Store | Path | str


def resolve_store_option(store: StoreOrPath | None) -> Store:
    """Return the store for a `store` argument, falling back to `COMITY_STORE` and then to the `data` directory.

    A path refers to a DuckDB database if it has a database suffix, and otherwise to a directory of files.

    Raises:
        `ConfigError`: if the value is not a path on this machine.
    """
    if isinstance(store, Store):
        return store
    if store is None:
        require_nonempty_if_set(os.environ, STORE_VARIABLE, f"to use the default directory {DEFAULT_STORE}")
        store = os.environ.get(STORE_VARIABLE, DEFAULT_STORE)
    path = Path(parse_local_path("store", store))
    if path.suffix.lower() not in _DUCKDB_SUFFIXES:
        return Files(path)
    from comity.steps.storage.duckdb.store import DuckDB

    return DuckDB(path)
