"""Tests that a PostgreSQL table has the same content hash whether Arrow or the driver loads it."""

from contextlib import closing, contextmanager

import psycopg
import psycopg2
import pytest

from comity.steps.engines.connections import connect_engine
from comity.steps.engines.engine_base import Engine
from comity.steps.engines.postgresql_hashing import load_table_for_hashing
from comity.steps.storage.content_digest import compute_content_digest
from postgresql_server import run_postgresql

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("postgresql_hashing")]

VALUES = {
    "boolean": ["t", "f"],
    "smallint": ["-32768", "7"],
    "integer": ["2147483647", "0"],
    "bigint": ["9007199254740993", "-9223372036854775807", "3"],
    "numeric": ["0.1", "NaN", "123456789012345678901234567890.123456789", "0.00000001", "1e400", "1e-400"],
    "numeric(8, 2)": ["0.07", "-999999.99", "3"],
    "real": ["0.1", "-0", "NaN", "-Infinity", "3.4e38"],
    "double precision": ["0.30000000000000004", "5e-324", "Infinity", "NaN"],
    "text": ["", "1.5", "NaN", 'é, "\\\n'],
    "varchar(5)": ["b ", "a"],
    "char(3)": ["a", ""],
    "date": ["1999-12-31", "9999-12-31", "0100-01-01"],
    "timestamp": ["2020-02-29 01:02:03.456789", "1500-01-01", "9999-12-31"],
    "timestamptz": ["2020-01-01 00:00:00.5+00", "2020-07-01 00:00+02", "1850-01-01 00:00+00"],
}


@pytest.fixture(scope="module")
def url():
    with run_postgresql("Europe/Amsterdam") as address:
        yield address.replace("+psycopg2", "")


@contextmanager
def open_engine(driver, url, options=""):
    connection = closing(driver.connect(url, options=options))
    with connect_engine(connection, "test") as engine, engine.open_read_transaction("Cannot read"):
        yield engine


def build_rows(engine, type_name, texts):
    cells = ["null" if text is None else engine.quote_literal(text) for text in texts]
    return f'(select cell::{type_name} as "A b" from unnest(array[{", ".join(cells)}]::text[]) cell)'


def assert_same_hash(engine, rows, loaded):
    assert compute_content_digest(loaded) == compute_content_digest(
        Engine.load_rows_for_hashing(engine, rows)
    )


@pytest.mark.parametrize("driver", [psycopg2, psycopg])
def test_arrow_and_driver_give_the_same_hash(url, driver):
    with open_engine(driver, url) as engine:
        for type_name, values in VALUES.items():
            for texts in (values, [*values, None], values[:1], [None], []):
                rows = build_rows(engine, type_name, texts)
                loaded = load_table_for_hashing(engine, rows)
                assert loaded is not None, rows
                assert_same_hash(engine, rows, loaded)


@pytest.mark.parametrize("driver", [psycopg2, psycopg])
@pytest.mark.parametrize(
    ("type_name", "text", "options"),
    [
        ("date", "infinity", ""),
        ("timestamp", "-infinity", ""),
        ("uuid", "00000000-0000-0000-0000-000000000001", ""),
        ("jsonb", '{"a": 1}', ""),
        ("double precision", "0.30000000000000004", "-c extra_float_digits=0"),
    ],
)
def test_values_that_the_driver_changes_keep_their_hash(url, driver, type_name, text, options):
    with open_engine(driver, url, options) as engine:
        rows = build_rows(engine, type_name, [text, None])
        expected = compute_content_digest(Engine.load_rows_for_hashing(engine, rows))
        assert compute_content_digest(engine.load_rows_for_hashing(rows)) == expected
