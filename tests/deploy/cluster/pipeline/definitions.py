"""The clinic's code location in the cluster tests."""

import os
import subprocess
import sys
from pathlib import Path

import dagster as dg
import pandas as pd
from dagster_k8s import k8s_job_executor

from comity.dagster_bridge import govern

WARDS = dg.StaticPartitionsDefinition(["written", "computing", "starting", "north", "south", "east"])
"""The first three partitions are named for the state of their run when the outage begins."""


def pause() -> None:
    """Block until the test writes to a pipe."""
    os.mkfifo("/run/pause")
    Path("/run/pause").read_text()


class VisitsIOManager(dg.IOManager):
    def handle_output(self, context: dg.OutputContext, obj: pd.DataFrame) -> None:
        obj.to_parquet(f"/tables/{context.asset_partition_key}.parquet")
        if context.asset_partition_key == "written":
            pause()

    def load_input(self, context: dg.InputContext) -> pd.DataFrame:
        return pd.read_parquet(f"/tables/{context.asset_partition_key}.parquet")


@dg.asset
def patients() -> pd.DataFrame:
    return pd.DataFrame(
        {"email": ["a@example.org", "b@example.org"], "ward": ["north", "south"], "days": [306, 12]}
    )


@dg.asset
def partner_export(context: dg.AssetExecutionContext, patients: pd.DataFrame) -> pd.DataFrame:
    if "pause" in context.run.tags:
        pause()
    return patients


@dg.asset(metadata={"comity/external_effect": True})
def reminders() -> pd.DataFrame:
    return pd.DataFrame({"sent": [2]})


@dg.asset(partitions_def=WARDS, io_manager_key="visits")
def visits(context: dg.AssetExecutionContext) -> pd.DataFrame:
    if context.partition_key == "computing":
        pause()
    return pd.DataFrame({"ward": [context.partition_key], "visits": [7]})


@dg.op
def clean_up() -> None:
    pass


@dg.job
def housekeeping() -> None:
    clean_up()


@dg.op
def inspect_stored_data(context: dg.OpExecutionContext) -> None:
    command = [sys.executable, "-m", "comity.node.cli", "inspect", "*", "--file", __file__]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    context.log.info(result.stdout or result.stderr)
    result.check_returncode()


@dg.job
def inspection() -> None:
    inspect_stored_data()


step_pods = dg.define_asset_job("step_pods", [patients, partner_export], executor_def=k8s_job_executor)
defs = govern(
    dg.Definitions(
        assets=[patients, partner_export, reminders, visits],
        jobs=[housekeeping, inspection, step_pods],
        resources={"io_manager": dg.FilesystemIOManager(base_dir="/tables"), "visits": VisitsIOManager()},
        executor=dg.in_process_executor,
    )
)
