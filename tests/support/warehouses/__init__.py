"""Real engines for tests. A module here starts one engine, and its `started()` gives a `Warehouse`."""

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
"""DuckDB warns about the way in which fakesnow calls it."""
_numbers = itertools.count()
_running = ExitStack()


@dataclass(frozen=True)
class Warehouse:
    """An engine, and a schema in it that belongs to one test.

    Attributes:
        connection: as `comity.Table` takes it.
    """

    dialect: str
    connection: Callable[[], Any]
    schema: str = ""

    def table(self, name: str, **options: Any) -> comity.Table:
        return comity.Table(f"{self.schema}.{name}", self.connection, **options)

    def run(self, *statements: str) -> list[tuple[Any, ...]]:
        """Run and commit statements, in which `{s}` is the schema. Returns the rows of the last one."""
        with connect_engine(self.connection, "the test") as engine, engine.open_transaction(writes=True):
            results = [engine.run(each.replace("{s}", self.schema)) for each in statements]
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
    return _running.enter_context(importlib.import_module(f"{__name__}.{dialect}").started())


def create_warehouse(dialect: str) -> Warehouse:
    """A new schema in an engine. The engine starts once in each process."""
    new = replace(_start_engine(dialect), schema=f"test{next(_numbers)}")
    new.run("create schema {s}")
    return new


def stop_all_engines() -> None:
    _start_engine.cache_clear()
    _running.close()


def parametrize_engines(*dialects: str) -> Iterator[Any]:
    """Parameters for tests. Only DuckDB is quick, and one worker runs all tests of another engine."""
    for dialect in dialects:
        marks = () if dialect == "duckdb" else (pytest.mark.slow, pytest.mark.xdist_group(dialect))
        yield pytest.param(dialect, marks=(*marks, FAKESNOW_WARNS) if dialect == "snowflake" else marks)
