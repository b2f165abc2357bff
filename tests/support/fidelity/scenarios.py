"""Draws a scenario from a seed, runs it with and without Comity, and lists the differences in the allowed data."""

from __future__ import annotations

import io
import logging
from collections import Counter, defaultdict
from collections.abc import Generator, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from logging.handlers import BufferingHandler
from pathlib import Path
from random import Random
from typing import Any

import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import comity
from comity.steps.storage.disk import large_files
from comity.steps.tables import batches
from fidelity.columns import find_column_difference
from fidelity.conversions import Effect, find_effects
from fidelity.engines import ENGINES
from fidelity.frames import convert_from_arrow, convert_to_arrow, observe_table
from fidelity.stores import STORES as FILE_STORES
from fidelity.stores import RefusedError, Site, Transfer, list_reported_columns
from fidelity.tables import CATEGORIES, RESTRICTIONS, SHAPES, WITHHELD, generate_table

STORES = FILE_STORES | ENGINES


@dataclass(frozen=True)
class Scenario:
    """One combination. `is_large` lowers the size above which tables are processed in batches."""

    seed: int
    store: str
    restriction: str
    writer: str
    readers: tuple[str, ...]
    shapes: tuple[str, ...]
    is_large: bool

    @classmethod
    def draw(cls, store_name: str, seed: int) -> Scenario:
        """Draw a scenario. Consecutive seeds cycle through the restrictions, writers, and readers."""
        rng = Random(f"{store_name} {seed}")
        store = STORES[store_name]
        rotation = seed + list(STORES).index(store_name)
        restriction = store.restrictions[rotation % len(store.restrictions)]
        writer = store.writers[rotation % len(store.writers)]
        readers = tuple(rng.sample(store.readers, 3)) if store.readers else (writer,)
        shapes = tuple(rng.choices(SHAPES, k=rng.choice([1, 2, 3]) if store.is_partitioned else 1))
        return cls(seed, store_name, restriction, writer, readers, shapes, is_large=rng.random() < 0.3)

    def generate_tables(self) -> dict[str, pa.Table]:
        rng = Random(f"tables {self.store} {self.seed}")
        keys = [""] if len(self.shapes) == 1 else [f"day{index}" for index in range(len(self.shapes))]
        tables = {key: generate_table(rng, self.shapes[index], 100 * index) for index, key in enumerate(keys)}
        return {
            key: table.drop_columns(list(STORES[self.store].unsupported)) for key, table in tables.items()
        }

    def find_effects(self, reader: str | None = None) -> defaultdict[str, set[Effect]]:
        return find_effects(
            self.store, self.restriction, self.writer, reader, is_partitioned=len(self.shapes) > 1
        )

    def list_columns(self, effect: Effect, reader: str | None = None) -> list[str]:
        """Return the generated columns on which the scenario may have `effect`."""
        names = [name for name, effects in self.find_effects(reader).items() if effect in effects]
        return [name for name in names if name not in STORES[self.store].unsupported]


class Comparison:
    """Runs scenarios.

    Attributes:
        counts: How many values were compared, and how often a column was refused or lost its order with a warning.
    """

    def __init__(self, site: Site, folder: Path) -> None:
        self.site = site
        self.folder = folder
        self.counts = Counter[str]()

    def find_differences(self, scenario: Scenario) -> Iterator[str]:
        store = STORES[scenario.store]
        with _process_in_batches(is_enabled=scenario.is_large), _capture_warnings() as records:
            transfer = self._write(scenario)
            unordered_columns = self._list_warned_columns(
                scenario, [record.getMessage() for record in records]
            )
            for problem in store.find_stored_differences(transfer, unordered_columns):
                yield f"read as stored: {problem}"
            for reader in scenario.readers:
                records.clear()
                transfer.warnings.clear()
                with store.read(transfer, reader, scenario.list_columns(Effect.UNREADABLE, reader)) as value:
                    warnings = [*transfer.warnings, *(record.getMessage() for record in records)]
                    effects = scenario.find_effects(reader)
                    for name in [*unordered_columns, *self._list_warned_columns(scenario, warnings)]:
                        effects[name].add(Effect.UNORDERED)
                    for problem in self._compare_tables(scenario, transfer, reader, value, effects):
                        yield f"read as {reader}: {problem}"

    def _list_warned_columns(self, scenario: Scenario, warnings: list[str]) -> list[str]:
        about_order = " ".join(text for text in warnings if "order" in text)
        names = [name for name in scenario.list_columns(Effect.WARNED) if repr(name) in about_order]
        self.counts["lost orders"] += len(names)
        return names

    def _write(self, scenario: Scenario) -> Transfer:
        """Write the scenario's tables. Omit all but one of the refusable columns, and that one too if it is refused."""
        tables = scenario.generate_tables()
        refusable_columns = scenario.list_columns(Effect.REFUSED)
        sampled_columns = Random(scenario.seed).sample(refusable_columns, min(1, len(refusable_columns)))

        def write_without(names: list[str]) -> Transfer:
            remaining = {key: table.drop_columns(names) for key, table in tables.items()}
            transfer = Transfer(self.site, self.folder, scenario.restriction, scenario.writer, remaining)
            STORES[scenario.store].write(transfer)
            return transfer

        try:
            return write_without([name for name in refusable_columns if name not in sampled_columns])
        except (comity.StepError, RefusedError) as exc:
            if not list_reported_columns(exc, sampled_columns):
                raise
        self.counts["refused columns"] += 1
        return write_without(refusable_columns)

    def _compare_tables(
        self,
        scenario: Scenario,
        transfer: Transfer,
        reader: str,
        value: Any,
        effects: Mapping[str, set[Effect]],
    ) -> Iterator[str]:
        store = STORES[scenario.store]
        actual = observe_table(value)
        expected = observe_table(_build_expected_value(scenario, transfer, reader))
        missing = [name for name in expected.column_names if name not in actual.column_names]
        if all(Effect.UNREADABLE in effects[name] for name in missing):
            self.counts["refused columns"] += len(missing)
            expected = expected.drop_columns(missing)
        if actual.column_names != expected.column_names:
            yield f"the columns are {actual.column_names} instead of {expected.column_names}"
            return
        if not store.keeps_row_order:
            actual = actual.sort_by("id")
            expected = expected.sort_by("id")
        for name in actual.column_names:
            if name in RESTRICTIONS[scenario.restriction].replaced:
                problem = "was not replaced" if WITHHELD in str(actual[name].to_pylist()) else ""
            else:
                self.counts["values"] += len(actual)
                problem = find_column_difference(name, actual[name], expected[name], effects[name])
            if problem:
                yield f"{name} {problem}"
        if reader == scenario.writer == "pandas" and scenario.store != "csv":
            written = pd.concat(transfer.build_value(key).dtypes for key in transfer.tables)
            for name in value.columns.difference(CATEGORIES):
                if value[name].dtype not in list(written[[name]]):
                    yield f"{name} has dtype {value[name].dtype} instead of {list(written[[name]])}"


def _write_without_comity(table: pa.Table, writer: str) -> pa.Table:
    """Round-trip a table through the format that a step passes to Comity, and return the result."""
    if writer == "file":
        file = io.BytesIO()
        pq.write_table(table, file)
        return pq.ParquetFile(file).read()
    return convert_to_arrow(convert_from_arrow(table, writer))


def _build_expected_value(scenario: Scenario, transfer: Transfer, reader: str) -> Any:
    """Return what `reader` would get if the allowed rows and columns were selected and stored without Comity."""
    restriction = RESTRICTIONS[scenario.restriction]
    parts = []
    for table in transfer.tables.values():
        written = _write_without_comity(table, scenario.writer)
        allowed = written.take(pa.array(restriction.list_allowed_rows(table), pa.int64()))
        parts.append(
            STORES[scenario.store].store_without_comity(transfer, allowed.drop_columns(restriction.dropped))
        )
    expected = pa.concat_tables(parts, promote_options="permissive").replace_schema_metadata(None)
    kind = "arrow" if reader == "agent" else reader
    return convert_from_arrow(expected, kind)


@contextmanager
def _process_in_batches(*, is_enabled: bool) -> Generator[None]:
    with pytest.MonkeyPatch.context() as patch:
        if is_enabled:
            patch.setattr(batches, "LARGE_TABLE_BYTES", 1)
            patch.setattr(batches, "BATCH_ROWS", 2)
            patch.setattr(large_files, "LARGE_FILE_BYTES", 1)
        yield


@contextmanager
def _capture_warnings() -> Generator[list[logging.LogRecord]]:
    handler = BufferingHandler(capacity=10_000)
    logging.getLogger("comity").addHandler(handler)
    try:
        yield handler.buffer
    finally:
        logging.getLogger("comity").removeHandler(handler)
