"""Generates and runs a small project whose node and policy have the defaults of `comity init`.

The code is written to files, as a user would write it, because Comity scans it for exports and direct writes.
"""

from __future__ import annotations

import json
import linecache
import runpy
import signal
import subprocess
import sys
from contextlib import chdir
from pathlib import Path

import duckdb
import pandas as pd

from comity_process import DEVNULL, PIPE, ComityProcess
from data_flow.deployment import RunResult, run_assets
from data_flow.exploration.combinations import Combination
from data_flow.exploration.runners import COPY_COMMAND
from dbt_commands import DbtCommand
from dbt_processes import DBT, run_dbt
from file_contents import extract_searchable_text
from in_process_nodes import build_clean_environment
from released_pipeline import override_environment

DAGSTER_CODE = """
import dagster as dg
import pandas as pd

from comity.dagster_bridge import GovernedDuckDBIOManager, GovernedFilesIOManager, govern

@dg.asset
def customers() -> pd.DataFrame:
    return pd.read_parquet("landing.parquet")

@dg.asset
def {name}({parameter}) -> pd.DataFrame:
    table = {source}
    {own_write}
    return table

@dg.asset
def {name}_upload({name}: pd.DataFrame) -> None:
    {name}.to_csv("outbox/sent.csv", index=False)

resources = dict(io_manager={manager})
defs = govern(dg.Definitions(assets=[customers, {name}, {name}_upload], resources=resources))
"""
SOURCE_SCRIPT = """
import pandas as pd

import comity

with comity.step(outputs=["landing"], store={store}) as step:
    step.write("landing", pd.read_parquet("landing.parquet"))

with comity.step(inputs=["landing"], outputs=["customers"], store={store}) as step:
    table = step.read("landing")
    step.write("customers", table.assign(plan=table["{plan_source}"]))
"""
EXPORT_SCRIPT = """
with comity.step(inputs={inputs}, outputs=["{name}"], store={store}) as step:
    table = {source}
    {own_write}
    step.write("{name}", table)

with comity.step(inputs=["{name}"], outputs=["{name}_upload"], store={store}) as step:
    sent = step.read("{name}")
    sent.to_csv("outbox/sent.csv", index=False)
    step.write("{name}_upload", sent)
"""
DBT_FILES = {
    "dbt_project.yml": "name: shop\nprofile: shop\nflags: {send_anonymous_usage_stats: false}\n",
    "profiles.yml": "shop: {target: prod, outputs: {prod: {type: duckdb, path: warehouse.duckdb, threads: 1}}}\n",
    "models/sources.yml": "sources: [{name: main, tables: [{name: landing}]}]\n",
    "models/customers.sql": "{{ config(materialized='table') }} select * from {{ source('main', 'landing') }}",
}
DBT_SCHEMA = "feeds"
INCREMENTAL_MODEL = """
{{ config(materialized='incremental', full_refresh=var('rebuild', none)) }}
select * replace (PLAN as plan) from {{ source('main', 'landing') }}
"""
PYTHON_MODEL = """
def model(dbt, session):
    dbt.config({options})
    return dbt.source("main", "landing").project("* replace ({prefix}last_name as plan)")
"""
UPDATING_HOOK = "update {{ this }} as own set plan = VALUE from main.landing where own.email = landing.email"
INSERTING_HOOK = "insert into {{ this }} (plan, region) select VALUE, region from main.landing"


class Project:
    """A project that sends its customers to a recipient, whose files arrive in `outbox`.

    Attributes:
        name: the export's name in the code.
        has_own_write: whether the export's code also writes its table to `outbox` directly.
        plan_source: the column that the governed source copies into `plan`.
        table: what `comity export` reads from the warehouse.
        copying_code: the dbt code that copies `last_name` into `plan`, as a value of `COPYING_MISTAKES`, if any.
        other_models: the dbt models that share the export's schema.
        dbt_options: the options of `dbt run`.
    """

    def __init__(self, directory: Path, combination: Combination):
        self.combination = combination
        self.folder = directory / "shop"
        self.outbox = self.folder / "outbox"
        self.outbox.mkdir(parents=True)
        self.policy = self.folder / "comity/policy.toml"
        self.name = "partner_export"
        self.has_own_write = False
        self.plan_source = "plan"
        self.table = "customers"
        self.copying_code = ""
        self.other_models = list[str]()
        self.dbt_options = list[str]()
        self._variables = {"COMITY_HOME": str(directory / "node")}
        self._is_governed = combination.source == "governed"
        self._node = None

    @property
    def asset(self) -> str:
        return f"{DBT_SCHEMA}/{self.name}" if self.combination.runner == "dbt" else self.name

    def comity(self, *arguments: str, **variables: str) -> RunResult:
        """Run a command in the project's directory, without a terminal."""
        with self._launch(arguments, PIPE, variables) as process:
            output = process.communicate(timeout=300)
            return RunResult(process.wait() == 0, "".join(output))

    def _launch(self, arguments: tuple[str, ...], stderr: int, variables: dict[str, str]) -> ComityProcess:
        environment = build_clean_environment(**self._variables, **variables)
        return ComityProcess(
            arguments, environment, stdin=DEVNULL, stdout=PIPE, stderr=stderr, folder=self.folder
        )

    def start_node(self) -> None:
        self._node = self._launch(("node", "start"), DEVNULL, {})
        assert "ready" in self._node.stdout.readline()

    def stop_node(self) -> None:
        if self._node:
            with self._node as node:
                node.send_signal(signal.SIGTERM)
        self._node = None

    # Code

    def write_code(self) -> None:
        for path in (*self.folder.glob("models/*.sql"), *self.folder.glob("models/*.py")):
            path.unlink()
        for name, text in self._build_files().items():
            (self.folder / name).parent.mkdir(exist_ok=True)
            (self.folder / name).write_text(text)
        linecache.clearcache()

    def _build_files(self) -> dict[str, str]:
        runner = self.combination.runner
        if runner == "dbt":
            return self._build_dbt_files()
        has_database = self.combination.store == "duckdb" or runner == "export"
        files = f'("data", format="{self.combination.store}")'
        values = {
            "name": self.name,
            "source": 'pd.read_parquet("landing.parquet")',
            "own_write": 'table.to_csv("outbox/own.csv")' if self.has_own_write else "",
            "store": '"warehouse.duckdb"' if has_database else f"comity.Files{files}",
            "plan_source": self.plan_source,
        }
        if self._is_governed:
            values["source"] = "customers" if runner == "dagster" else 'step.read("customers")'
        if runner == "dagster":
            manager = "GovernedFilesIOManager" + files.replace("(", "(base=")
            manager = 'GovernedDuckDBIOManager(database="warehouse.duckdb")' if has_database else manager
            parameter = "customers: pd.DataFrame" if self._is_governed else ""
            return {"definitions.py": DAGSTER_CODE.format(**values, manager=manager, parameter=parameter)}
        code = SOURCE_SCRIPT + EXPORT_SCRIPT if runner == "script" else SOURCE_SCRIPT
        return {"job.py": code.format(**values, inputs=["customers"] if self._is_governed else [])}

    def _build_dbt_files(self) -> dict[str, str]:
        kind = "incremental" if self.combination.store == "dbt_incremental" else "table"
        source = "ref('customers')" if self._is_governed else "source('main', 'landing')"
        model = (
            f"{{{{ config(materialized='{kind}', schema='{DBT_SCHEMA}') }}}} select * from {{{{ {source} }}}}"
        )
        files = DBT_FILES | {f"models/{name}.sql": model for name in (self.name, *self.other_models)}
        if self.combination.mistake == "unrecorded_copy":
            files["models/customers.sql"] = INCREMENTAL_MODEL.replace("PLAN", self.plan_source)
        if self.copying_code == "source_copy":
            files["models/sources.yml"] = files["models/sources.yml"].replace("}]}", "}, {name: customers}]}")
            files["models/customers.sql"] = files["models/customers.sql"].replace(
                "*", "* replace (last_name as plan)"
            )
            files[f"models/{self.name}.sql"] = model.replace(source, "source('main', 'customers')")
        elif self.copying_code:
            self._add_copying_code(files, kind)
        return files

    def _add_copying_code(self, files: dict[str, str], kind: str) -> None:
        """Copy the names in the model that reads the source, which is either `customers` or the export itself."""
        name = "customers" if self._is_governed else self.name
        options = (
            "materialized='table'" if self._is_governed else f"materialized='{kind}', schema='{DBT_SCHEMA}'"
        )
        prefix = "'Dear ' || " if self.combination.seed % 2 else ""
        if self.copying_code == "python_model_copy":
            del files[f"models/{name}.sql"]
            files[f"models/{name}.py"] = PYTHON_MODEL.format(options=options, prefix=prefix)
        else:
            # The export has no column by which a hook could find a person's row.
            hook = UPDATING_HOOK if self._is_governed else INSERTING_HOOK
            hook = hook.replace("VALUE", f"{prefix}landing.last_name")
            files[f"models/{name}.sql"] += f"\n{{{{ config(post_hook={hook!r}) }}}}"

    # Running

    def run(self, table: pd.DataFrame) -> RunResult:
        """Run the whole project on a new source table."""
        table.to_parquet(self.folder / "landing.parquet")
        table.to_csv(self.folder / "landing.csv", index=False)
        self.write_code()
        runner = self.combination.runner
        if runner == "dbt":
            return self._run_dbt(table)
        if runner == "dagster":
            return self._run_dagster()
        run = self._run_script() if runner == "script" or self._is_governed else RunResult(True, "")
        if run.success and runner == "exec":
            return self._run_command()
        if run.success and runner == "export":
            source = (
                ["warehouse.duckdb", "--table", self.table] if self._is_governed else [self._landing_file]
            )
            return self.comity("export", self.name, "--from", *source, "--to", self._sent_file)
        return run

    @property
    def _landing_file(self) -> str:
        return "landing.csv" if self.combination.result == "csv_file" else "landing.parquet"

    @property
    def _sent_file(self) -> str:
        return f"outbox/sent.{self.combination.store}"

    def _run_dagster(self) -> RunResult:
        with chdir(self.folder), override_environment(self._variables):
            definitions = runpy.run_path(str(self.folder / "definitions.py"))["defs"]
            return run_assets(definitions, ["customers", self.name, f"{self.name}_upload"])

    def _run_script(self) -> RunResult:
        # Comity refuses a script that has changed since its process loaded it, so each run needs a new process.
        environment = build_clean_environment(**self._variables)
        result = subprocess.run(
            [sys.executable, "job.py"],
            cwd=self.folder,
            env=environment,
            capture_output=True,
            text=True,
            check=False,
        )
        return RunResult(not result.returncode, result.stdout + result.stderr)

    def _run_command(self) -> RunResult:
        store = self.combination.store
        intent = 'step = "export"\n'
        if self._is_governed:
            intent += f'[inputs.source]\nasset = "customers"\nfile = "data/customers.{store}"\n'
        intent += f'[outputs.out]\nasset = "{self.name}"\nfile = "{self._sent_file}"\nformat = "{store}"\n'
        (self.folder / "intent.toml").write_text(intent)
        command = [sys.executable, "-I", "-c", COPY_COMMAND, "OUT", str(self.folder / self._landing_file)]
        return self.comity("exec", "--intent", "intent.toml", "--", *command, PAUSE_PIPE="", FAILURES="0")

    def _run_dbt(self, table: pd.DataFrame) -> RunResult:
        with duckdb.connect(self.folder / "warehouse.duckdb") as connection:
            connection.execute("drop table if exists landing")
            connection.from_df(table).create("landing")
        command = DbtCommand(self.folder, "run", *self.dbt_options, **self._variables)
        return RunResult(command.status == 0, json.dumps(command.artifact) + command.output)

    def build_without_comity(self, model: str) -> None:
        self.write_code()
        run_dbt([DBT, "run", "--select", model], self.folder, COMITY_GOVERNED="1").check_returncode()

    def execute(self, sql: str) -> None:
        with duckdb.connect(self.folder / "warehouse.duckdb") as connection:
            connection.execute(sql)

    def read_destinations(self) -> str:
        """Return everything that the recipient can read: its directory, and every table in its dbt schema."""
        texts = [extract_searchable_text(path) for path in self.outbox.iterdir() if path.is_file()]
        if self.combination.runner == "dbt":
            with duckdb.connect(self.folder / "warehouse.duckdb") as connection:
                schema = f"main_{DBT_SCHEMA}"
                sql = f"select table_name from information_schema.tables where table_schema = '{schema}'"
                for (name,) in connection.execute(sql).fetchall():
                    texts.append(connection.execute(f'from {schema}."{name}"').fetchall())
        return str(texts)
