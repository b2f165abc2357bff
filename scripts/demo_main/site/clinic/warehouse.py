"""A clinic's warehouse in PostgreSQL. Its tables stay in the server, and Comity works on them there."""

import os
from collections.abc import Generator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any, Final

import dagster as dg
import psycopg2

import comity
from comity.dagster_bridge import govern

REGISTRY: Final = Path(os.environ["DAGSTER_HOME"]).parent / "registry" / "patients.csv"


class Warehouse(dg.ConfigurableResource[Any]):
    url: str

    @contextmanager
    def get_connection(self) -> Generator[Any]:
        with closing(psycopg2.connect(self.url)) as connection:
            yield connection


@dg.asset
def admissions(warehouse: Warehouse) -> None:
    """The function loads the table directly, so Comity only checks the result."""
    with warehouse.get_connection() as connection, connection.cursor() as cursor, REGISTRY.open() as file:
        columns = ", ".join(f'"{name}" numeric' for name in file.readline().strip().split(","))
        cursor.execute(f"create temporary table registry ({columns})")
        cursor.copy_expert("copy registry from stdin (format csv)", file)
        cursor.execute(
            "create table admissions as"
            " select row_number() over () as patient_id, inst, age::int, time::int as days from registry"
        )
        connection.commit()


@dg.asset(deps=[admissions])
def cohort() -> comity.Query:
    """Comity builds the permitted part of this query, and publishes it in one transaction."""
    return comity.Query("select * from admissions")


defs = govern(
    dg.Definitions(
        assets=[admissions, cohort],
        jobs=[dg.define_asset_job("warehouse", selection="*")],
        executor=dg.in_process_executor,
        resources={"warehouse": Warehouse(url=dg.EnvVar("WAREHOUSE_URL"))},
    ),
    purpose="survival_study",
    data={"*": comity.Table("{name}", "warehouse")},
)
