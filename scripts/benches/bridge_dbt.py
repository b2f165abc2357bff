"""The `dbt_build` workload of the `bridge` benchmark: a dbt project of small tables, built in one dbt run."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import dagster as dg

from benches.bridge_job import COLUMNS
from dbt_locations import UNREACHABLE_PROXY, build_dbt_definitions, stub_dbt_version, write_project

DEPENDENTS_PER_MODEL: Final = 5
"""The number of downstream models that read each model."""
ROOT_MODEL_SQL: Final = "{{ config(schema='plain', materialized='table') }} select COLUMNS from range(100)"
DOWNSTREAM_MODEL_SQL: Final = (
    "{{ config(schema='plain', materialized='table') }} select * from {{ ref('ABOVE') }}"
)


def load_dbt_definitions(folder: Path, models: int) -> dg.Definitions:
    """Return Dagster definitions for a dbt project with `models` models, writing and parsing it only once."""
    os.environ["HTTPS_PROXY"] = UNREACHABLE_PROXY
    stub_dbt_version()
    manifest = folder / "target/manifest.json"
    if not manifest.exists():
        write_project(folder, dict(_iter_model_files(models)))
    return build_dbt_definitions(manifest)


def _iter_model_files(models: int) -> Iterator[tuple[str, str]]:
    columns = ", ".join(f"range as {name}" for name in COLUMNS)
    yield "models/small_0.sql", ROOT_MODEL_SQL.replace("COLUMNS", columns)
    for number in range(1, models):
        yield (
            f"models/small_{number}.sql",
            DOWNSTREAM_MODEL_SQL.replace("ABOVE", f"small_{(number - 1) // DEPENDENTS_PER_MODEL}"),
        )
