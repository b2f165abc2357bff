"""The institute's Dagster project. It estimates survival from the clinic's released data."""

from pathlib import Path

import dagster as dg
import pandas as pd

from comity.dagster_bridge import GovernedFilesIOManager, govern, partner_assets


@dg.asset(ins={"released": dg.AssetIn(["clinic.example", "released"])})
def survival(released: pd.DataFrame) -> pd.DataFrame:
    Path("columns.txt").write_text(" ".join(released.columns))
    return released.groupby("sex", as_index=False)["days"].median()


defs = dg.Definitions(
    assets=[survival, *partner_assets()],
    executor=dg.in_process_executor,
    resources={"io_manager": GovernedFilesIOManager(base="data")},
)
defs = govern(defs)
