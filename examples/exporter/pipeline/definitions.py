import os

import dagster as dg
import fsspec
import pandas as pd

from comity.dagster_bridge import govern


class ParquetIOManager(dg.ConfigurableIOManager):
    """Stores tables as Parquet, which the exporter can read without running any of the pipeline's code."""

    url: str

    def handle_output(self, context: dg.OutputContext, obj: pd.DataFrame) -> None:
        with fsspec.open(f"{self.url}/{context.asset_key.path[-1]}.parquet", "wb") as file:
            file.write(obj.to_parquet())

    def load_input(self, context: dg.InputContext) -> pd.DataFrame:
        with fsspec.open(f"{self.url}/{context.asset_key.path[-1]}.parquet") as file:
            return pd.read_parquet(file)


@dg.asset(key_prefix="staging")
def vendor() -> pd.DataFrame:
    return pd.DataFrame(
        {
            "patient_id": ["p1", "p2", "p3"],
            "name": ["Ann Archer", "Ben Baker", "Cem Carter"],
            "email": ["a@example.org", "b@example.org", "c@example.org"],
            "ward": ["north", "north", "south"],
            "days": [306, 455, 12],
        }
    )


resources = {"io_manager": ParquetIOManager(url=os.environ["STAGING_URL"])}
defs = dg.Definitions(assets=[vendor], resources=resources, executor=dg.in_process_executor)
defs = govern(defs)
