"""Provides a copy of the plain dbt example project, with a real node."""

import json
import shutil
from dataclasses import replace
from pathlib import Path

import duckdb

from agents import create_query_member
from comity.dagster_bridge import govern
from comity.node.client import ReadRequest
from comity.node.node_dir.config import read_config, write_config
from dbt_commands import DbtCommand
from dbt_locations import build_dbt_definitions
from dbt_processes import DBT, run_dbt
from study_coalitions import (
    NORTH,
    build_policy_toml,
)

EXAMPLE = Path(__file__).parents[2] / "examples/dbt-command"
MASKED = 'outgoing\nkeep = ["id", "region"]\nmask = { email = "hidden" }'
POLICY = build_policy_toml({"*/repeat_buyers": MASKED, "*/**": "internal"})


def select(parent, **config):
    return f"{{{{ config({config!r}) }}}} " * bool(config) + f"select * from {{{{ ref('{parent}') }}}}"


class Shop:
    """A copy of the example project, and a node."""

    def __init__(self, harness):
        self.harness = harness
        self.folder = shutil.copytree(EXAMPLE, harness.directory / "shop")
        self.node = create_query_member(harness, NORTH, agents_data=(str(self.folder / "shop.duckdb"),))

    def start(self, rules="", policy=POLICY, **settings):
        # Without this, each test's policy would need an entry for the model that the example's exposure reads.
        if (schema := self.folder / "models/schema.yml").exists():
            schema.write_text(schema.read_text().partition("\nexposures:")[0])
        file = self.node.home / "node.toml"
        write_config(file, replace(read_config(file), **settings), replace=True)
        self.harness.create_coalition("home", [self.node], policy, rules)

    def write(self, folder="models", **queries):
        (self.folder / folder).mkdir(exist_ok=True)
        for name, sql in queries.items():
            (self.folder / folder / f"{name}.sql").write_text(sql)

    def dbt(self, *arguments, **variables):
        return DbtCommand(self.folder, *arguments, COMITY_HOME=str(self.node.home), **variables)

    def govern(self, definitions, **options):
        """Govern Dagster definitions of this project, and return the job that materializes their assets."""
        governed = govern(definitions, home=self.node.home, code_root=self.folder, purpose="study", **options)
        return governed.resolve_implicit_global_asset_job_def()

    def materialize(self, *command, exclude=None, **options):
        """Run a dbt command as a governed Dagster step, and return the result of the run."""
        run_dbt([DBT, "parse", "--quiet"], self.folder).check_returncode()
        definitions = build_dbt_definitions(self.folder / "target/manifest.json", *command, exclude=exclude)
        return self.govern(definitions, **options).execute_in_process(raise_on_error=False)

    def build(self, runner):
        """Build the project with "dagster" or the "command", and return whether every model succeeded."""
        return self.materialize("build").success if runner == "dagster" else not self.dbt("build").status

    def read_messages(self):
        """Return the messages about all nodes of the latest dbt command, under either runner."""
        file = max(self.folder.glob("target/**/run_results.json"), key=lambda path: path.stat().st_mtime)
        return " ".join(result["message"] or "" for result in json.loads(file.read_text())["results"])

    def query(self, sql, file="shop"):
        with duckdb.connect(self.folder / f"{file}.duckdb") as database:
            return sorted(database.execute(sql).fetchall())

    def is_readable(self, asset):
        version = self.node.get_latest_version(asset)
        return self.node.bridge.verify_input(
            ReadRequest("", asset, version["digest"], version["size"])
        ).admitted

    def inspect(self, status=0):
        report = self.node.comity("inspect", "*", "--dbt", self.folder, status=status)
        return {entry["asset"]: entry["status"] for entry in report["assets"]}
