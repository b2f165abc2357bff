"""An episode's pipeline code, as Dagster definitions and as `comity.step` blocks.

This file is copied into each deployment. The steps pass on all the data that they receive, and leave enforcement to
Comity. `comity adopt` loads the file too, and finds the episode in the environment variable `EPISODE`.
"""

import json
import os
import pickle
from dataclasses import dataclass, field
from operator import methodcaller
from pathlib import Path

import dagster as dg
import pandas as pd
import pyarrow as pa
from dagster_duckdb_pandas import DuckDBPandasIOManager
from upath import UPath

import comity
from comity.dagster_bridge import GovernedDuckDBIOManager, GovernedFilesIOManager, govern
from data_flow.exploration import sample_data, stores
from data_flow.exploration.combinations import (
    CUSTOM_STORES,
    FILE_STORES,
    SQL_STORES,
    UPLOAD_MISTAKES,
    Combination,
)
from data_flow.exploration.layout import Layout

WAIT_S = 3.0


class InjectedError(Exception):
    """The failure that makes a step's first attempt fail."""


@dataclass
class Job:
    """The parameters of the next run, and the rows that its reader receives.

    Attributes:
        lists: the IDs in each list, by its role.
        list_suffix: what follows the lists' usual names in the code.
        list_order: if the export's run also writes the lists: `after` the export, as its `dependency`, or before it but
            `failing`.
        imported_lists: the roles of the lists that the policy uses, which `comity export` can import.
        skips_upstream: whether the tables before the export aren't rebuilt.
        interruption: what happens once, in the middle of the export's step.
    """

    batch: str = ""
    partitions: list = field(default_factory=list)
    failures: int = 0
    lists: dict = field(default_factory=dict)
    received: list = field(default_factory=list)
    list_suffix: str = ""
    list_order: str = ""
    imported_lists: frozenset = frozenset()
    omits_list_option: bool = False
    skips_upstream: bool = False
    interruption: object = None

    @property
    def run(self):
        """The run ID, which is the same for a retry. Records contain it, so it must differ from the batch's marker."""
        return "-".join([self.batch.replace("batch", "run"), *self.partitions])

    def fail_if_requested(self):
        if self.failures:
            self.failures -= 1
            raise InjectedError

    def interrupt_if_requested(self):
        interruption = self.interruption
        self.interruption = None
        if interruption:
            interruption()

    def get_list_asset(self, layout, role):
        return layout.get_asset(role + self.list_suffix)


def build_result(layout, source, batch, partitions):
    combination = layout.combination
    if combination.result == "query":
        landing = layout.get_relation("landing")
        return comity.Query(sample_data.build_query(combination, landing, batch, partitions))
    table = sample_data.transform(combination, source, batch, partitions)
    # The scan for an export's own writes can't tell that only one of this function's writes runs, so hide them.
    result = methodcaller("convert_result", combination, table, layout.scratch)(sample_data)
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


def write_source(layout, table):
    source = layout.get_asset("source")
    with comity.step(outputs=[source], store=layout.files, wait_max_s=WAIT_S) as step:
        step.write(source, table)


def declare_lists(layout, job):
    return [comity.Asset(job.get_list_asset(layout, role), subject="pid") for role in job.lists]


def _write_lists(layout, job, step):
    for role, ids in job.lists.items():
        step.write(job.get_list_asset(layout, role), sample_data.build_list_table(ids))


def write_lists(layout, job):
    with comity.step(outputs=declare_lists(layout, job), store=layout.files, wait_max_s=WAIT_S) as step:
        _write_lists(layout, job, step)


def write_export(layout, job):
    inputs = [layout.get_asset("source")] if layout.combination.source == "governed" else []
    outputs = [declare_export(layout, partition, is_output=True) for partition in job.partitions]
    if job.list_order:
        outputs += declare_lists(layout, job)
    with comity.step(
        inputs=inputs, outputs=outputs, store=layout.files, run=job.run, wait_max_s=WAIT_S
    ) as step:
        table = (
            step.read(inputs[0], pa.Table) if inputs else sample_data.build_source_table(layout.combination)
        )
        job.interrupt_if_requested()
        for partition in job.partitions:
            result = build_result(layout, table, job.batch, [partition])
            step.write(layout.export, result, partition=partition or None)
        if job.list_order:
            _write_lists(layout, job, step)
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
    key = get_key(layout, role + job.list_suffix)
    metadata = {"comity/subject": "pid"}
    if layout.combination.list_source == "delivered":
        file = layout.get_list_file(role + job.list_suffix)
        return dg.AssetSpec(key, metadata=metadata | {"comity/data": str(file)})
    is_failing = job.list_order == "failing"

    @dg.asset(key=key, metadata=metadata, op_tags={"dagster/priority": 1 if is_failing else -1})
    def people() -> pd.DataFrame:
        if is_failing:
            raise InjectedError
        return sample_data.build_list_table(job.lists[role])

    return people


def build_storage_options(layout):
    options = {"metadata": {}}
    if layout.combination.store in SQL_STORES:
        options["metadata"]["comity/data"] = build_table(layout)
    else:
        options["io_manager_key"] = "export_store"
    if any(layout.partitions):
        options["partitions_def"] = dg.StaticPartitionsDefinition(layout.partitions)
        options["metadata"]["partition_expr"] = "region"
    return options


def define_external_export(layout):
    """Describe an export that another runner writes, so that Dagster can upload it."""
    options = build_storage_options(layout)
    manager = options.pop("io_manager_key", None)
    spec = dg.AssetSpec(get_key(layout, "export"), **options)
    return spec.with_io_manager_key(manager) if manager else spec


def define_export(layout, job):
    options = build_storage_options(layout)
    if job.failures:
        options["retry_policy"] = dg.RetryPolicy(max_retries=1)
    if any(layout.partitions):
        options["backfill_policy"] = dg.BackfillPolicy.single_run()
    if job.list_order == "dependency":
        options["deps"] = [get_key(layout, role + job.list_suffix) for role in job.lists]
    if layout.combination.source == "governed":
        options["ins"] = {"source": dg.AssetIn(get_key(layout, "source"), dagster_type=pa.Table)}
    if layout.combination.store == "duckdb_io_manager":
        # This IO manager selects its handler by the output's type.
        options["dagster_type"] = pd.DataFrame

    @dg.asset(key=get_key(layout, "export"), **options)
    def export(**inputs):
        job.fail_if_requested()
        job.interrupt_if_requested()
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


def define_upload(layout, job):
    @dg.asset(key=get_key(layout, "upload"), deps=[get_key(layout, "export")])
    def upload() -> None:
        for rows in stores.read_export(layout).values():
            job.received += rows

    return upload


def build_definitions(layout, job, dbt=None):
    """Build the project. `dbt` contains the definitions of the export, if it is a dbt model."""
    assets = [define_list(layout, job, role) for role in job.lists] if layout.uses_dagster else []
    resources = {"io_manager": GovernedFilesIOManager(base=str(layout.files))}
    if dbt:
        assets += dbt.assets
        resources |= dbt.resources
    elif not layout.uses_dagster:
        assets.append(define_external_export(layout))
        resources["export_store"] = build_io_manager(layout)
    elif not layout.uses_dbt:
        source = dg.AssetSpec(get_key(layout, "source"))
        assets += [source, define_export(layout, job), define_reader(layout, job)]
        resources["export_store"] = build_io_manager(layout)
    if layout.combination.mistake in UPLOAD_MISTAKES and (dbt or layout.combination.runner != "dagster_dbt"):
        assets.append(define_upload(layout, job))
    definitions = dg.Definitions(assets=assets, resources=resources)
    return govern(definitions, home=layout.root / "clinic", purpose="research", wait_max_s=WAIT_S)


if "EPISODE" in os.environ:
    root, values, list_options = json.loads(os.environ["EPISODE"])
    defs = build_definitions(Layout(Path(root), Combination(**values)), Job(**list_options))
