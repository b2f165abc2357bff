"""The clinic's Dagster project. The `patients` asset is internal, and partners read `released`."""

import dagster as dg
import pandas as pd

from comity.dagster_bridge import GovernedFilesIOManager, govern


@dg.asset
def patients() -> pd.DataFrame:
    return pd.read_csv("patients.csv")


@dg.asset
def released(patients: pd.DataFrame) -> pd.DataFrame:
    return patients


defs = dg.Definitions(
    assets=[patients, released],
    executor=dg.in_process_executor,
    resources={"io_manager": GovernedFilesIOManager(base="data")},
)
defs = govern(defs)
