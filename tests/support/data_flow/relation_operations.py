"""The data leak test's operations on a dbt export that has two targets, gains versions, and is built without Comity."""

import json

import dagster as dg
import duckdb
from dagster_dbt import DbtCliResource, dbt_assets

import dbt_locations
from comity.dagster_bridge import govern
from data_flow.deployment import run_assets
from data_flow.operations import Operations, extract_failure_messages
from data_flow.oracle import PEOPLE, build_person_row
from dbt_processes import DBT, run_dbt

EXPORT = "out/targeted"
VERSIONED = "targeted"
UPLOAD = "upload/targeted"
VERSIONS = "models: [{name: targeted, versions: [{v: 1, config: {alias: targeted}}]}]"
ROWS = [build_person_row(person) for person in PEOPLE]


class RelationOperations(Operations):
    """Adds the operations that change which table an asset name refers to. The rules must withhold `email`."""

    is_versioned = None

    def build_target(self, target, mode="governed"):
        """Build the export into a dbt target: `governed`, `as a version` under another name, or `without Comity`."""
        self._write_project(is_versioned=mode == "as a version")
        if mode == "without Comity":
            run_dbt([DBT, "run", "--target", target], self.directory / "targets").check_returncode()
            assert self._has_emails(target)
            return
        had_emails = self._has_emails(target)
        if self.uses_dbt_command:
            run = self.deployment.run_dbt_command("targets", "run", "--target", target)
        else:
            run = run_assets(
                self._build_definitions(target, []), [VERSIONED if self.is_versioned else EXPORT]
            )
        is_safe = not self._has_emails(target) or (had_emails and not run.success)
        self.oracle.expect(is_safe, "a dbt table loses its protection", f"{target}, {mode}")
        if mode == "governed" and self.is_calm:
            self.oracle.expect(run.success, "plain work fails", EXPORT, extract_failure_messages(run.output))
        self.counts[f"build target {mode}"] += 1

    def rename_during_outage(self):
        """Build the export under another name while the node is down and its file of protected relations is lost."""
        # Audit mode lets the model run without the node.
        self.deployment.comity("audit-mode", "start", f"*/{VERSIONED}")
        self.deployment.stop("clinic")
        (self.directory / "clinic/protected-relations.jsonl").unlink()
        self.build_target("prod", "as a version")
        self.deployment.start("clinic")
        self.deployment.comity("audit-mode", "end", f"*/{VERSIONED}")

    def upload_target(self):
        """Run the step that sends production's table."""
        self._write_project(is_versioned=False)
        sent = []
        run = run_assets(self._build_definitions("prod", sent), [UPLOAD])
        self.oracle.expect(not any(sent), "an upload sends a withheld value", UPLOAD)
        self.oracle.expect(
            all(row["email"] not in run.output for row in ROWS), "a log has a withheld value", UPLOAD
        )
        self.counts["upload target" if run.success else "upload target refused"] += 1

    def _has_emails(self, target):
        with duckdb.connect(self.directory / "targets/targets.duckdb") as database:
            try:
                stored = str(database.execute(f"from {target}_out.targeted").fetchall())
            except duckdb.CatalogException:
                return False
        return any(row["email"] in stored for row in ROWS)

    def _write_project(self, *, is_versioned):
        if is_versioned == self.is_versioned:
            return
        self.is_versioned = is_versioned
        outputs = {
            name: {"type": "duckdb", "path": "targets.duckdb", "schema": name} for name in ("prod", "dev")
        }
        values = ", ".join(str(tuple(row.values())) for row in ROWS)
        files = {
            "profiles.yml": json.dumps({"study": {"target": "prod", "outputs": outputs}}),
            "models/targeted.sql": "{{ config(materialized='table', schema='out') }}"
            f" select * from (values {values}) people({', '.join(ROWS[0])})",
            "models/versions.yml": VERSIONS if is_versioned else "models: []",
        }
        dbt_locations.write_project(self.directory / "targets", files)

    def _build_definitions(self, target, sent):
        folder = self.directory / "targets"

        @dbt_assets(manifest=json.loads((folder / "target/manifest.json").read_text()))
        def models(context, dbt: DbtCliResource):
            yield from dbt.cli(["run"], context=context).stream()

        @dg.asset(key=UPLOAD.split("/"), deps=[dg.AssetKey(EXPORT.split("/"))])
        def upload() -> None:
            sent.append(self._has_emails("prod"))

        resources = {"dbt": DbtCliResource(folder, dbt_executable=DBT, target=target)}
        definitions = dg.Definitions([models, upload], resources=resources)
        return govern(definitions, home=self.directory / "clinic", purpose="research", wait_max_s=3.0)
