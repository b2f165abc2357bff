"""Runs real SQL engines for tests, and gives each test its own schema.

Each module in this package starts one engine. Its `started()` context manager, which is looked up by name, yields a
`Warehouse`.
"""

from __future__ import annotations

import importlib
import itertools
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import cache
from typing import Any

import pytest

import comity
from comity.steps.engines.connections import connect_engine

FAKESNOW_WARNS = pytest.mark.filterwarnings("ignore:Arrow output on a DB-API result")
"""Suppresses DuckDB's warning about the way that fakesnow calls it."""
_numbers = itertools.count()
_engine_stack = ExitStack()


@dataclass(frozen=True)
class Warehouse:
    """A running SQL engine, and a schema in that engine that belongs to one test.

    Attributes:
        connection: a function that returns a connection, in the form that `comity.Table` accepts.
    """

    dialect: str
    connection: Callable[[], Any]
    schema: str = ""

    def table(self, name: str, **options: Any) -> comity.Table:
        return comity.Table(f"{self.schema}.{name}", self.connection, **options)

    def run(self, *statements: str) -> list[tuple[Any, ...]]:
        """Run and commit SQL statements, replacing `{s}` with the schema, and return the last statement's rows."""
        with connect_engine(self.connection, "the test") as engine, engine.open_transaction(writes=True):
            results = [engine.run(statement.replace("{s}", self.schema)) for statement in statements]
        return results[-1]

    def rows(self, name: str) -> list[tuple[Any, ...]]:
        return sorted(map(tuple, self.run(f"select * from {{s}}.{name}")), key=repr)

    def columns(self, name: str) -> list[str]:
        with connect_engine(self.connection, "the test") as engine, engine.open_transaction(writes=False):
            return list(engine.get_column_types(f"{self.schema}.{name}"))

    def query(self, sql: str) -> comity.Query:
        return comity.Query(sql.replace("{s}", self.schema))


@cache
def _start_engine(dialect: str) -> Warehouse:
    return _engine_stack.enter_context(importlib.import_module(f"{__name__}.{dialect}").started())


def create_warehouse(dialect: str) -> Warehouse:
    """Create a new schema in the engine for `dialect`, starting the engine on its first use in this process."""
    new = replace(_start_engine(dialect), schema=f"test{next(_numbers)}")
    new.run("create schema {s}")
    return new


def stop_all_engines() -> None:
    _start_engine.cache_clear()
    _engine_stack.close()


def parametrize_engines(*dialects: str) -> Iterator[Any]:
    """Yield a pytest parameter for each SQL dialect.

    Every engine except DuckDB is marked as slow, and all of its tests run on a single pytest-xdist worker.
    """
    for dialect in dialects:
        marks = () if dialect == "duckdb" else (pytest.mark.slow, pytest.mark.xdist_group(dialect))
        yield pytest.param(dialect, marks=(*marks, FAKESNOW_WARNS) if dialect == "snowflake" else marks)
