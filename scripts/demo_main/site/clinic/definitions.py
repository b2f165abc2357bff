"""A clinic's pipeline: its patients stay at home, and all members decide what it releases.

Dagster's own IO manager keeps the patients. Comity's IO manager keeps the tables that partners get, with their earlier
versions. `released` returns every column; the permit decides which columns are written. If the function writes its
table itself, the whole table is checked against the permit.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import dagster as dg
import pandas as pd

from comity.dagster_bridge import GovernedFilesIOManager, WrittenFile, govern

HOME = Path(os.environ["DAGSTER_HOME"]).parent
EXCHANGE = {"*": os.environ["COMITY_EXCHANGE"]}
"""The locations of copies, by the partner that reads there. All partners share the folder."""
STORE: dict[str, object] = {}
if "STUDY_BUCKET" in os.environ:
    # This clinic gives the institute a bucket of its own.
    EXCHANGE["institute.example"] = os.environ["STUDY_BUCKET"]
    STORE = {
        "endpoint_url": dg.EnvVar("STUDY_STORE"),
        "key": dg.EnvVar("STUDY_KEY"),
        "secret": dg.EnvVar("STUDY_SECRET"),
    }


@dg.asset(io_manager_key="registry")
def patients() -> pd.DataFrame:
    """The clinic's patients, as exported from its registry."""
    return pd.read_csv(HOME / "registry" / "patients.csv")


@dg.asset
def released(
    patients: pd.DataFrame,
) -> Any:  # Dagster takes no union: a table, or the file that it was written to
    """All patient columns, plus age rounded to the decade."""
    table = patients.assign(age_decade=patients["age"] // 10 * 10)
    if "DEMO_WRITES_BY_ITSELF" not in os.environ:
        return table
    path = HOME / "scratch.parquet"
    table.to_parquet(path, index=False)
    return WrittenFile(path)


@dg.asset
def follow_up(released: pd.DataFrame) -> pd.DataFrame:
    """Follow-up time of the released patients, in days."""
    return released["time"].describe().rename("days").rename_axis("statistic").reset_index()


def _numbers(variable: str) -> list[int]:
    return [int(word) for word in os.environ.get(variable, "").split()]


@dg.asset(io_manager_key="registry", metadata={"comity/subject": "patient_id"})
def withdrawals() -> pd.DataFrame:
    """The patients who have withdrawn their consent."""
    return pd.DataFrame({"patient_id": pd.array(_numbers("DEMO_WITHDRAWN"), "int64")})


@dg.asset(deps=[withdrawals])
def referrals() -> pd.DataFrame:
    """Synthetic patients, some of whom also visit the other clinic. The permit masks their values."""
    numbers = _numbers("DEMO_REFERRED")
    return pd.DataFrame({"patient_id": numbers, "born": [f"{number - 2750}-03-12" for number in numbers]})


ASSETS = (patients, released, follow_up, withdrawals, referrals)

defs = govern(
    dg.Definitions(
        assets=ASSETS,
        jobs=[
            dg.define_asset_job("release", selection=[patients, released]),
            dg.define_asset_job("release_again", selection=[released]),
            dg.define_asset_job("follow", selection=[follow_up]),
            dg.define_asset_job("refer", selection=[withdrawals, referrals]),
            dg.define_asset_job("withdraw", selection=[withdrawals]),
        ],
        executor=dg.in_process_executor,
        resources={
            "registry": dg.FilesystemIOManager(base_dir=str(HOME / "assets")),
            "io_manager": GovernedFilesIOManager(
                base=str(HOME / "assets"),
                exchange=EXCHANGE,
                exchange_options=STORE,
                publish=["released", "referrals"],
            ),
        },
    ),
    purpose="survival_study",
)
