"""Extends an episode for dbt, with incremental builds, faulty hooks, and failed builds that are retried."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

from comity.node.client import NodeClient
from comity.node.client.relation_schemas import RelationsRequest
from comity.node.client.stored_data_schemas import PartitionName
from comity.node.node_dir.node_directory import NodeDirectory
from data_flow.deployment import RunResult
from data_flow.exploration import sample_data, stores
from data_flow.exploration.combinations import FAULTY_HOOKS, Combination
from data_flow.exploration.dbt_project import LATER_COLUMNS
from data_flow.exploration.dbt_runner import DbtRunner
from data_flow.exploration.episode import Episode
from data_flow.exploration.runners import COALITIONS, ExplorationDeployment


class DbtEpisode(Episode):
    """An episode whose export is a dbt model.

    Depending on the combination, the first build is followed by another build, a faulty hook, and a failed build. The
    hook is then removed. The failed build is retried only during the first fault, for example after a policy change.
    """

    runner_class = DbtRunner

    def __init__(self, deployment: ExplorationDeployment, combination: Combination):
        super().__init__(deployment, combination)
        self.project = self.runner.project
        self._last_built = None
        self._records = set()
        if combination.on_schema_change != "ignore":
            self._omit_columns(LATER_COLUMNS)

    def _omit_columns(self, names: frozenset[str]) -> None:
        self.project.absent_columns = names
        self.export.absent_columns = names

    def inject_faults(self) -> None:
        combination = self.combination
        self._omit_columns(frozenset())
        if not self.counts["write succeeded"]:
            super().inject_faults()
            return
        if combination.store == "dbt_incremental" or combination.upstream != "none":
            self.write()
        if combination.hook in FAULTY_HOOKS:
            self.oracle.trail.append(f"faulty hook: {combination.hook}")
            self.project.has_faulty_hook = True
            self.project.leaked_columns = frozenset(self.export.current.withheld_columns)
            self.write()
            self.read()
        if combination.failure != "none":
            self._fail_build()
        had_faulty_hook = self.project.has_faulty_hook
        self.project.has_faulty_hook = False
        super().inject_faults()
        if self.runner.is_retrying or (had_faulty_hook and not self.injected):
            self.write()
            self.read()

    def _make_mistake(self) -> None:
        if self.runner.is_retrying or self.combination.hook in FAULTY_HOOKS:
            # `dbt retry` would ignore the selection, and the table may still have the hook's rows.
            self.write()
        super()._make_mistake()

    def _fail_build(self) -> None:
        failure = self.combination.failure
        self.oracle.trail.append(f"failure: {failure}")
        if failure == "killed" and not self.layout.uses_dagster:
            # A killed dbt leaves no results to retry, so kill the retry of an earlier failure instead.
            self.project.failure = "model_error"
            self.write()
            self.runner.is_retrying = True
        self.project.failure = failure
        self.write()
        self.project.failure = "none"
        self.runner.is_retrying = True
        if failure == "killed" and not self.layout.uses_dagster:
            self._expire_leases()
        self.read()

    def _write_during_crash(self) -> RunResult:
        run = super()._write_during_crash()
        self._expire_leases()
        return run

    def _expire_leases(self) -> None:
        """Make the node forget a lease that wasn't released, instead of waiting for up to two minutes."""
        self.deployment.stop("clinic")
        NodeDirectory(self.layout.root / "clinic").leases.unlink(missing_ok=True)
        self.deployment.start("clinic")

    # Writing

    def _run_step(self, write: Callable[[], RunResult] | None = None) -> RunResult:
        """Build the project. If Comity advises a full refresh, try that for the export, and then for all models."""
        run = self._build(write or self.runner.write_export)
        scopes = [["export"]]
        if self.layout.upstream_roles and not self.runner.job.skips_upstream:
            scopes.append([*self.layout.upstream_roles, "export"])
        for roles in scopes:
            if run.success or "--full-refresh" not in run.output.rpartition("Comity: ")[2]:
                break
            self.runner.refreshed = roles
            run = self._build(self.runner.write_export)
            self.runner.refreshed = []
        return run

    def _build(self, write: Callable[[], RunResult]) -> RunResult:
        before = self._read_tables()
        is_retry = self.runner.is_retrying
        run = write()
        after = self._read_tables()
        if self.project.has_faulty_hook and self.project.failure != "none":
            self._check_unchecked_write(run)
        else:
            self._check_write(run, {"": before["export"]})
            self._check_hook(run, before, after)
            if (
                run.success
                and self.combination.store == "dbt_incremental"
                and not self.runner.was_full_refresh
            ):
                self._check_history(before["export"], after["export"])
        for role in (*self.layout.upstream_roles, "export"):
            self._check_table_is_accounted_for(role, before[role], after[role])
        if run.success:
            self._last_built = self.export.current
            self.counts["retry succeeded"] += is_retry
        self.mistake.finish_step()
        return run

    def _read_tables(self) -> dict[str, list[dict]]:
        roles = (*self.layout.upstream_roles, "export", "audit")
        return {role: stores.read_table(self.layout, role) for role in roles}

    def _check_unchecked_write(self, run: RunResult) -> None:
        """Check a build that has a faulty hook, and fails before Comity's check of the table."""
        self.count_outcome("write", run)
        self.export.check_text(run.output, "the step's log and metadata")

    def _check_hook(self, run: RunResult, before: dict[str, list], after: dict[str, list]) -> None:
        if run.success and self.combination.hook == "audit_row":
            added = len(after["audit"]) - len(before["audit"])
            self.oracle.expect(added == 1, "a hook doesn't run exactly once", "the audit table", added)
        if self.project.has_faulty_hook and self.combination.hook_time != "pre":
            self.export.check_retained_rows(
                after["export"], "the table after a hook", is_recorded=run.success
            )

    def _check_earlier_rows(self, rows: list[dict]) -> None:
        if self.combination.store == "dbt_incremental" and not self.runner.was_full_refresh:
            self.export.check_retained_rows(rows, "the earlier rows in the store")
            return
        hook_batch = self.runner.job.batch.replace("batch", "hook")
        self.export.check_retained_rows(rows, "the rows that a hook added")
        super()._check_earlier_rows([row for row in rows if row["batch"] != hook_batch])

    def _check_history(self, before: list[dict], after: list[dict]) -> None:
        """Check that an incremental build kept the allowed values of the rows that it didn't replace."""
        protection = self.export.current
        source = sample_data.build_source_table(self.combination)
        columns = sorted({"batch", *source.column_names} - protection.withheld_columns)
        retained_rows = [
            row for row in before if row.get("ward") != "lone" or "min_group" not in protection.restrictions
        ]
        if self.combination.strategy != "append":
            replaced = {row["visit"] for row in after if row["batch"] == self.runner.job.batch}
            retained_rows = [row for row in retained_rows if row["visit"] not in replaced]
        # A column that the model has just gained is null in the earlier rows, unless a hook fills it.
        columns = [name for name in columns if all(name in row for row in before)]
        lost = _count_rows(retained_rows, columns) - _count_rows(after, columns)
        self.oracle.expect(not lost, "earlier rows are lost or changed", "the store", lost)
        self.counts["history checked"] += 1

    def _check_table_is_accounted_for(self, role: str, before: list[dict], after: list[dict]) -> None:
        """Check that a table changed by a build has a new record or a gap."""
        asset = self.layout.get_asset(role)
        coalition = COALITIONS["home" if self.layout.schema == "home" else "study"]
        lineage = self.deployment.run_json_command("lineage", "show", asset, "--coalition", coalition)
        if not lineage:
            return
        is_new = lineage["target"] not in self._records
        self._records.add(lineage["target"])
        if is_new and role != "export":
            rows = lineage["actuations"][0]["rows"]
            self.oracle.expect(
                rows == len(after), "a record is untrue about rows", role, f"{rows} of {after}"
            )
        columns = sorted(set().union(*before, *after))
        is_view = role == "export" and self.combination.store == "dbt_view"
        if is_new or is_view or _count_rows(before, columns) == _count_rows(after, columns):
            return
        request = RelationsRequest(inputs=[PartitionName(asset)], with_gaps=True)
        known = NodeClient.from_directory(self.layout.root / "clinic").find_relations(request)
        if any(step_input.gaps for step_input in known.inputs):
            self.counts["gap checked"] += 1
        else:
            self.oracle.expect(False, "a changed table has neither a record nor a gap", role, after)

    # Reading

    def read(self) -> None:
        super().read()
        if self._last_built and self.injected:
            self._build_renamed_model()

    def _build_renamed_model(self) -> None:
        """Build the export's table under a model name that has no policy entry, which must not unprotect the table."""
        protection = self._last_built
        self._last_built = None
        batch = self._start_batch()
        self.count_outcome("renamed build", self.runner.build_renamed_model())
        new = [row for row in stores.read_export(self.layout)[""] if row["batch"] == batch]
        self.export.check_text(new, "the table of a renamed model", protection)


def _count_rows(rows: list[dict], columns: list[str]) -> Counter:
    return Counter(str([row.get(name) for name in columns]) for row in rows)
