"""The Dagster projects of a clinic and its partners, as written for 0.5.0.

`COMITY_HOME` selects the project. `EXTRA_COLUMN` adds a column upstream of the clinic's exports.
"""

import os
from pathlib import Path

import dagster as dg
import pandas as pd

from comity.dagster_bridge import GovernedFilesIOManager, govern, partner_assets

HOME = Path(os.environ["COMITY_HOME"])
DAILY = dg.DailyPartitionsDefinition(start_date="2026-10-01", end_date="2026-10-03")
READ = {}


@dg.asset
def patients() -> pd.DataFrame:
    table = pd.DataFrame(
        {
            "email": ["a@example.org", "b@example.org", "c@example.org"],
            "ward": ["north", "north", "south"],
            "notes": ["first visit", "none", "none"],
            "days": [306, 455, 12],
        }
    )
    return table.assign(**dict.fromkeys(os.environ.get("EXTRA_COLUMN", "").split(), "new"))


@dg.asset
def registry_export(patients: pd.DataFrame) -> pd.DataFrame:
    return patients


@dg.asset
def partner_export(patients: pd.DataFrame) -> pd.DataFrame:
    return patients


@dg.asset(partitions_def=DAILY)
def daily_export(context: dg.AssetExecutionContext) -> pd.DataFrame:
    return pd.DataFrame({"ward": ["north"], "days": [int(context.partition_key[-2:])]})


@dg.asset(ins={"clinic": dg.AssetIn(["clinic.example", "partner_export"])})
def survival(clinic: pd.DataFrame) -> pd.DataFrame:
    READ["survival"] = clinic.to_dict("list")
    return clinic


@dg.asset(ins={"clinic": dg.AssetIn(["clinic.example", "daily_export"])})
def all_days(clinic: dict[str, pd.DataFrame]) -> pd.DataFrame:
    READ["all_days"] = {day: table.to_dict("list") for day, table in clinic.items()}
    return pd.concat(clinic.values(), ignore_index=True)


if HOME.name == "clinic":
    assets = [patients, registry_export, partner_export, daily_export]
elif HOME.name == "institute":
    assets = [*partner_assets(), survival, all_days]
else:
    assets = [*partner_assets(), all_days]

files = GovernedFilesIOManager(base=f"{HOME}-tables")
defs = govern(dg.Definitions(assets=assets, resources={"io_manager": files}))
