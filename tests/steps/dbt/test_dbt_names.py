"""Tests that column names in a dbt model's config are resolved the way that the database resolves them."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from comity.steps.dbt.model import DbtModel


def get_key_columns(database: str, **settings: Any) -> set[str]:
    connection = SimpleNamespace(handle=SimpleNamespace(cursor=lambda: None))
    connections = SimpleNamespace(get_thread_connection=lambda: connection)
    adapter = SimpleNamespace(type=lambda: database, connections=connections)
    return DbtModel(
        adapter,
        SimpleNamespace(
            unique_id="model.a.b",
            resource_type="model",
            language="sql",
            raw_code="",
            config=settings | {"materialized": "incremental"},
        ),
        {},
    ).key_columns


@pytest.mark.parametrize("database", ["duckdb", "postgres"])
@pytest.mark.parametrize(
    ("key", "expected"),
    [
        (None, ""),
        ("PATIENT", "patient"),
        (["Day", "patient"], "day patient"),
        ('"patient"', "patient"),
        ("patient || '-''day' || ward", "patient ward"),
        ('"a ""b"""', 'a "b"'),
        ("Ärzte", "Ärzte"),
    ],
)
def test_unique_keys_are_parsed_as_sql(database: str, key: Any, expected: str) -> None:
    key_columns = get_key_columns(database, unique_key=key)
    assert key_columns == ({'a "b"'} if '"b"' in expected else set(expected.split()))


def test_quoted_identifier_is_case_sensitive_only_in_postgresql() -> None:
    assert get_key_columns("postgres", unique_key='"PATIENT"') == {"PATIENT"}
    assert get_key_columns("duckdb", unique_key='"PATIENT"') == {"patient"}
    assert get_key_columns("postgres", unique_key="p" * 70) == {"p" * 63}


def test_columns_in_incremental_predicates_count_as_keys() -> None:
    key_columns = get_key_columns(
        "postgres", incremental_predicates=["DBT_INTERNAL_DEST.Day > current_date - 7"]
    )
    assert "day" in key_columns
