"""An episode's pipeline code, as Dagster definitions and as `comity.step` blocks.

This file is copied into each deployment. The steps pass on all the data that they receive, and leave enforcement to
Comity. `comity adopt` loads the file too, and finds the episode in the environment variable `EPISODE`.
"""

import json
import os
import pickle
from dataclasses import dataclass, field
from pathlib import Path

import dagster as dg
import pandas as pd
import pyarrow as pa
from dagster_duckdb_pandas import DuckDBPandasIOManager
from upath import UPath

import comity
from comity.dagster_bridge import GovernedDuckDBIOManager, GovernedFilesIOManager, govern
from data_flow.exploration import sample_data, stores
from data_flow.exploration.combinations import CUSTOM_STORES, FILE_STORES, SQL_STORES, Combination
from data_flow.exploration.layout import Layout

WAIT_S = 3.0


class InjectedError(Exception):
    """The failure that makes a step's first attempt fail."""


@dataclass
class Job:
    """The parameters of the next run, and the rows that its reader receives."""

    batch: str = ""
    partitions: list = field(default_factory=list)
    failures: int = 0
    lists: dict = field(default_factory=dict)
    received: list = field(default_factory=list)

    @property
    def run(self):
        """The run ID, which is the same for a retry. Records contain it, so it must differ from the batch's marker."""
        return "-".join([self.batch.replace("batch", "run"), *self.partitions])

    def fail_if_requested(self):
        if self.failures:
            self.failures -= 1
            raise InjectedError


def build_result(layout, source, batch, partitions):
    combination = layout.combination
    if combination.result == "query":
        landing = layout.get_relation("landing")
        return comity.Query(sample_data.build_query(combination, landing, batch, partitions))
    table = sample_data.transform(combination, source, batch, partitions)
    result = sample_data.convert_result(combination, table, layout.scratch)
    return comity.WrittenFile(result) if isinstance(result, Path) else result


def save_pickle(layout, path, value):
    if layout.combination.store == "lossy":
        value = value.drop(columns="remark") if isinstance(value, pd.DataFrame) else value.drop("remark")
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(pickle.dumps(value))


def load_pickle(path):
    return pickle.loads(path.read_bytes())  # noqa: S301  the test's own file


def build_file_options(layout):
    options = {"base": str(layout.files), "format": layout.combination.store}
    if layout.combination.delivery == "exchange":
        options |= {"exchange": str(layout.exchange), "publish": [layout.export]}
    return options


def build_table(layout):
    column = "region" if any(layout.partitions) else ""
    relation = layout.get_relation("export")
    return comity.Table(relation, lambda: stores.connect(layout), partition_column=column)


# Scripts


def declare_export(layout, partition, *, is_output):
    store = layout.combination.store
    if store in FILE_STORES:
        options = {"store": comity.Files(**build_file_options(layout))}
    elif store == "duckdb":
        options = {"store": layout.database}
    elif store in SQL_STORES:
        options = {"table": build_table(layout)}
    else:
        path = layout.get_export_file(partition)
        options = {"load": lambda: load_pickle(path)}
        if is_output:
            options |= {"save": lambda table: save_pickle(layout, path, table), "write_mode": "overwrite"}
    return comity.Asset(layout.export, partition=partition, **options)


def write_source(layout):
    source = layout.get_asset("source")
    with comity.step(outputs=[source], store=layout.files, wait_max_s=WAIT_S) as step:
        step.write(source, sample_data.build_source_table(layout.combination))


def write_lists(layout, job):
    outputs = [comity.Asset(layout.get_asset(role), subject="pid") for role in job.lists]
    with comity.step(outputs=outputs, store=layout.files, wait_max_s=WAIT_S) as step:
        for role, ids in job.lists.items():
            step.write(layout.get_asset(role), pd.DataFrame({"pid": ids}))


def write_export(layout, job):
    inputs = [layout.get_asset("source")] if layout.combination.source == "governed" else []
    outputs = [declare_export(layout, partition, is_output=True) for partition in job.partitions]
    with comity.step(
        inputs=inputs, outputs=outputs, store=layout.files, run=job.run, wait_max_s=WAIT_S
    ) as step:
        table = (
            step.read(inputs[0], pa.Table) if inputs else sample_data.build_source_table(layout.combination)
        )
        for partition in job.partitions:
            result = build_result(layout, table, job.batch, [partition])
            step.write(layout.export, result, partition=partition or None)
        job.fail_if_requested()


def read_export(layout, job):
    inputs = [declare_export(layout, partition, is_output=False) for partition in layout.partitions]
    _count_rows(inputs, layout.get_asset("count"), layout.files, job)


def fetch_export(layout, job):
    """Read the export as the partner, from the clinic's node or from the exchange."""
    exchange = str(layout.exchange) if layout.combination.delivery == "exchange" else ""
    store = comity.Files(layout.root / "fetched", exchange=exchange)
    inputs = [comity.Asset(f"clinic.example/{layout.export}", partition=key) for key in layout.partitions]
    _count_rows(inputs, f"partner/{layout.get_table('count')}", store, job)


def _count_rows(inputs, name, store, job):
    output = comity.Asset(name, columns=["n"])
    with comity.step(inputs=inputs, outputs=[output], store=store, wait_max_s=WAIT_S) as step:
        job.received += step.read(inputs[0].name, pa.Table).to_pylist()
        step.write(name, pd.DataFrame({"n": [len(job.received)]}))


# Dagster


class PickleIOManager(dg.UPathIOManager):
    def __init__(self, layout):
        super().__init__(UPath(layout.folder / "pickles"))
        self.layout = layout

    def dump_to_path(self, context, obj, path):
        save_pickle(self.layout, path, obj)

    def load_from_path(self, context, path):
        return load_pickle(path)


def build_io_manager(layout):
    store = layout.combination.store
    if store in FILE_STORES:
        return GovernedFilesIOManager(**build_file_options(layout))
    if store == "duckdb":
        return GovernedDuckDBIOManager(database=str(layout.database))
    if store in CUSTOM_STORES:
        return PickleIOManager(layout)
    return DuckDBPandasIOManager(database=str(layout.database))


def get_key(layout, role):
    return dg.AssetKey(layout.get_asset(role).split("/"))


def define_list(layout, job, role):
    @dg.asset(key=get_key(layout, role), metadata={"comity/subject": "pid"})
    def people() -> pd.DataFrame:
        return pd.DataFrame({"pid": job.lists[role]})

    return people


def define_export(layout, job):
    options = {"metadata": {}, "retry_policy": dg.RetryPolicy(max_retries=1) if job.failures else None}
    if layout.combination.store in SQL_STORES:
        options["metadata"]["comity/data"] = build_table(layout)
    else:
        options["io_manager_key"] = "export_store"
    if any(layout.partitions):
        options["partitions_def"] = dg.StaticPartitionsDefinition(layout.partitions)
        options["backfill_policy"] = dg.BackfillPolicy.single_run()
        options["metadata"]["partition_expr"] = "region"
    if layout.combination.source == "governed":
        options["ins"] = {"source": dg.AssetIn(get_key(layout, "source"), dagster_type=pa.Table)}
    if layout.combination.store == "duckdb_io_manager":
        # This IO manager selects its handler by the output's type.
        options["dagster_type"] = pd.DataFrame

    @dg.asset(key=get_key(layout, "export"), **options)
    def export(**inputs):
        job.fail_if_requested()
        source = inputs["source"] if inputs else sample_data.build_source_table(layout.combination)
        return build_result(layout, source, job.batch, job.partitions)

    return export


def define_reader(layout, job):
    metadata = {"dagster/column_schema": dg.TableSchema([dg.TableColumn("n")])}
    is_one_table = layout.combination.store not in (*FILE_STORES, *CUSTOM_STORES)
    export = dg.AssetIn(get_key(layout, "export"), dagster_type=pd.DataFrame if is_one_table else dg.Any)

    @dg.asset(key=get_key(layout, "count"), ins={"export": export}, metadata=metadata)
    def count(export) -> pd.DataFrame:
        for table in export.values() if isinstance(export, dict) else [export]:
            job.received += stores.convert_to_rows(table)
        return pd.DataFrame({"n": [len(job.received)]})

    return count


def build_definitions(layout, job, dbt=None):
    """Build the project. `dbt` contains the definitions of the export, if it is a dbt model."""
    assets = [define_list(layout, job, role) for role in ("opt_out", "consent")]
    resources = {"io_manager": GovernedFilesIOManager(base=str(layout.files))}
    if dbt:
        assets += dbt.assets
        resources |= dbt.resources
    elif not layout.uses_dbt:
        source = dg.AssetSpec(get_key(layout, "source"))
        assets += [source, define_export(layout, job), define_reader(layout, job)]
        resources["export_store"] = build_io_manager(layout)
    definitions = dg.Definitions(assets=assets, resources=resources)
    return govern(definitions, home=layout.root / "clinic", purpose="research", wait_max_s=WAIT_S)


if "EPISODE" in os.environ:
    root, values = json.loads(os.environ["EPISODE"])
    defs = build_definitions(Layout(Path(root), Combination(**values)), Job())
