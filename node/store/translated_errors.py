"""Converts disk and SQLite errors to `StoreError`."""

from __future__ import annotations

import sqlite3
from pathlib import Path
from types import TracebackType

from comity.protocol.errors import StoreError


class StoreErrorTranslator:
    """A context manager that reraises disk and SQLite errors as a `StoreError` that includes the store's path."""

    __slots__ = ("_path",)

    def __init__(self, path: Path) -> None:
        self._path = path

    def __enter__(self) -> None:
        return

    def __exit__(
        self, kind: type[BaseException] | None, exc: BaseException | None, trace: TracebackType | None
    ) -> None:
        if isinstance(exc, sqlite3.Error | OSError):
            raise StoreError(f"Error in the store {self._path}: {exc}") from exc
