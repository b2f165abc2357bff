from collections.abc import Iterator
from pathlib import Path

import dagster as dg
from dagster_dbt import DbtCliResource, dbt_assets

from comity.dagster_bridge import govern

project_dir = Path(__file__).parent / "clinic"


@dbt_assets(manifest=project_dir / "target" / "manifest.json")
def clinic(context: dg.AssetExecutionContext, dbt: DbtCliResource) -> Iterator[object]:
    yield from dbt.cli(["build"], context=context).stream()


defs = dg.Definitions(assets=[clinic], resources={"dbt": DbtCliResource(project_dir=str(project_dir))})
defs = govern(defs)
