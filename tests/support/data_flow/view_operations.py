"""The data leak test's operations on an unhashed dbt view, whose rows change whenever its source does."""

from __future__ import annotations

import duckdb

import dbt_locations
from comity import Table
from comity.dagster_bridge import govern
from data_flow.deployment import DBT, run_assets
from data_flow.operations import Operations, extract_failure_messages

SOURCE = "mid/visits"
VIEW = "mid/recent"
DATABASE = "views/study.duckdb"
RELATION = "main_mid.recent"
PROJECT = {
    "dbt_project.yml": "name: study\nprofile: study\nflags: {send_anonymous_usage_stats: false}\n"
    "seeds: {study: {+schema: mid}}\nmodels: {study: {+schema: mid, +materialized: view}}\n",
    "seeds/visits.csv": DBT["seeds/seed.csv"],
    "models/recent.sql": "select * from {{ ref('visits') }}",
}


class ViewOperations(Operations):
    """Adds the operations that build a view, change its source, and read it with `comity.step`.

    Attributes:
        view_state: `current`, `outdated` if the source has changed since the view was built, or `unknown` if the view
            doesn't exist or the node has been restored since.
    """

    view_state = "unknown"

    def build_view(self):
        run = self._run_dbt(SOURCE, VIEW)
        failure = extract_failure_messages(run.output)
        self.oracle.expect(run.success or not self.is_calm, "plain work fails", VIEW, failure)
        self.view_state = "current" if run.success else "unknown"

    def change_view_source(self, mode):
        """Rebuild only the view's source, either `governed` or `in audit mode`."""
        if mode == "governed":
            has_changed = self._run_dbt(SOURCE).success
        else:
            # Comity can't tell whether a step ran in audit mode, so it isn't necessary to run one.
            has_changed = not self.deployment.comity("audit-mode", "start", SOURCE, status=None).status
            self.deployment.comity("audit-mode", "end", SOURCE, status=None)
        if has_changed and self.view_state == "current":
            self.view_state = "outdated"

    def read_view(self):
        with duckdb.connect(self.directory / DATABASE) as database:
            run = self.deployment.call_script_function("read_table", VIEW, database, RELATION, False)
        if self.view_state == "outdated":
            self.oracle.expect(not run.success, "a view is read after its source has changed", "a script")
        elif self.view_state == "current" and self.is_calm:
            self.oracle.expect(run.success, "plain work fails", f"a script on {VIEW}", run.output)
        self.counts[f"read {self.view_state} view"] += 1

    def restore(self):
        super().restore()
        self.view_state = "unknown"

    def _run_dbt(self, *assets):
        if VIEW not in self.deployment.loaded:
            manifest = dbt_locations.write_project(self.directory / "views", PROJECT)
            table = Table(RELATION, lambda: duckdb.connect(self.directory / DATABASE), digest=False)
            self.deployment.loaded[VIEW] = govern(
                dbt_locations.build_dbt_definitions(manifest),
                home=self.directory / "clinic",
                purpose="research",
                wait_max_s=3.0,
                data={VIEW: table},
            )
        return run_assets(self.deployment.loaded[VIEW], assets)
