"""Runs one generated episode: writes the export, injects each fault and mistake, and checks every write and read."""

from __future__ import annotations

import itertools
import re
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from random import Random

from comity.node.node_dir.node_directory import NodeDirectory
from data_flow.deployment import STUDY, RunResult
from data_flow.exploration import sample_data, stores
from data_flow.exploration.combinations import (
    CUSTOM_STORES,
    FILE_STORES,
    RETYPING_MISTAKES,
    SQL_STORES,
    UPLOAD_MISTAKES,
    Combination,
)
from data_flow.exploration.expectations import LIST_FILTERS, ROW_FILTERS, ExportOracle, Protection
from data_flow.exploration.export_runner import ExportRunner
from data_flow.exploration.layout import Layout
from data_flow.exploration.mistakes import (
    LOSS_ADVICE,
    MISTAKE_CLASSES,
    NoMistake,
    advises_repeating,
    list_strangers,
)
from data_flow.exploration.policy_files import ListTerms, build_policies
from data_flow.exploration.runners import COALITIONS, ExplorationDeployment, Runner, extract_refusal
from data_flow.operations import extract_failure_messages
from data_flow.oracle import PEOPLE, Oracle, Rules, build_person_row
from file_contents import find_paths_containing

FIRST_WITHDRAWAL = 0
LATER_WITHDRAWAL = 1
REFUSALS_MAX = 4
"""How often a user follows the advice in a refusal before the export must succeed."""
FAULTS_WITHOUT_RECORD = ("overwrite", "adoption", "audit_mode")
"""The faults that store data even if Comity has refused the export. The others would only repeat the refusal."""


class Episode:
    """The operations and faults of one episode. `play` looks up each fault as a method named `inject_FAULT`.

    Attributes:
        counts: how many writes and reads succeeded, and how many were refused.
        injected: the faults that have been injected so far.
        mistake: the mistake that the user is making now.
    """

    runner_class = Runner
    export_runner_class = ExportRunner
    mistake_classes = MISTAKE_CLASSES

    def __init__(self, deployment: ExplorationDeployment, combination: Combination):
        self.deployment = deployment
        self.combination = combination
        self.layout = Layout(deployment.directory, combination)
        self.layout.scratch.mkdir(parents=True)
        runner_class = self.export_runner_class if combination.runner == "export" else self.runner_class
        self.runner = runner_class(deployment, self.layout)
        self.oracle = Oracle({})
        protection = Protection(combination, combination.first_restrictions, frozenset())
        self.export = ExportOracle(self.oracle, protection)
        self.mistake = NoMistake(self)
        self.counts = Counter()
        self.injected = list[str]()
        self._batch_numbers = itertools.count(1)
        self._versions = set()
        self._opted_out = list[int]()
        self._recorded_opt_outs = frozenset[int]()
        self._list_terms = ListTerms()
        self._list_refusal = ""
        self._written_restrictions = set[frozenset[str]]()

    def play(self) -> None:
        self._set_up()
        self.write()
        self.read()
        is_refused = any(name.endswith("refused") for name in self.counts)
        self.oracle.expect(
            not (is_refused and self.combination.is_ordinary), "plain work fails", "the first write"
        )
        self.inject_faults()
        log = self.deployment.read_new_log_output()
        self.export.check_text(log, "the node's log")
        self.oracle.check_no_leaks(log, Rules("rule", "name"), "the node's log")
        self.oracle.expect(
            "Traceback" not in log, "a defect is logged", "the node's log", log[log.find("Traceback") :]
        )

    def inject_faults(self) -> None:
        """Inject the faults, and make and correct the mistake before, around, or after them."""
        time = self.combination.mistake_time
        if time != "after_faults":
            self._make_mistake()
        if time == "before_faults":
            self._resolve_mistake()
        self._inject_each_fault()
        if time == "after_faults":
            self._make_mistake()
        if time != "before_faults":
            self._resolve_mistake()

    def _inject_each_fault(self) -> None:
        for fault in self.combination.faults:
            if not self.counts["write succeeded"] and fault not in FAULTS_WITHOUT_RECORD:
                continue
            self.oracle.trail.append(f"fault: {fault}")
            self.injected.append(fault)
            getattr(self, f"inject_{fault}")()

    def _set_up(self) -> None:
        self.publish_policies()
        if not self.layout.has_filtered_source:
            self._write_source()
        self.withdraw(FIRST_WITHDRAWAL)
        if self.combination.delivery == "share":
            self.deployment.comity("share", self.layout.export, "--coalition", STUDY)

    def _write_source(self) -> None:
        if self.combination.source == "governed" and self.combination.runner != "export":
            self._require(self.runner.write_source())
        if self.combination.store in SQL_STORES:
            stores.create_landing_table(self.layout)

    def write_filtered_source(self) -> None:
        if self.layout.has_filtered_source and not self.runner.job.skips_upstream:
            self._write_source()

    def publish_policies(self, lists: ListTerms | None = None) -> None:
        self._list_terms = lists or self._list_terms
        self.runner.job.imported_lists = self.export.current.restrictions & LIST_FILTERS
        for name, policy in build_policies(self.layout, self.export.current, self._list_terms).items():
            self.deployment.change_policy(COALITIONS[name], policy)

    def withdraw(self, person: int, user: NoMistake | None = None) -> None:
        """Add a person to the opt-out list, and remove them from the consent list."""
        if person not in self._opted_out:
            self._opted_out.append(person)
        self.update_lists(user)

    def update_lists(self, user: NoMistake | None = None) -> None:
        """Pass on everyone who has opted out, with the current mistake unless `user` is set."""
        user = user or self.mistake
        opt_outs = sample_data.list_ids(self.combination, [*list_strangers(self), *self._opted_out])
        consents = sample_data.list_ids(self.combination, sorted(set(PEOPLE) - set(self._opted_out)))
        lists = {"consent": consents, "opt_out": user.alter(opt_outs)}
        self.runner.job.lists = {role: lists[role] for role in lists if role in self.combination.restrictions}
        if self.runner.job.lists:
            user.deliver_lists()
        self.export.current = replace(self.export.current, withdrawn=frozenset(self._opted_out))

    def write_lists(self) -> RunResult:
        run = self.runner.write_lists()
        self.count_outcome("list", run)
        self._list_refusal = "" if run.success else extract_refusal(run)
        if not self._is_mistaken:
            self._require(run)
        if run.success:
            self._recorded_opt_outs = frozenset(self._opted_out)
            self.write_filtered_source()
        return run

    def _require(self, run: RunResult) -> None:
        assert run.success, extract_failure_messages(run.output)

    def count_outcome(self, operation: str, run: RunResult) -> None:
        _, _, message = extract_refusal(run).rpartition("Comity: ")
        reason = "" if run.success else f": {message[:500]!r}"
        outcome = "succeeded" if run.success else "refused"
        self.oracle.trail.append(f"{operation} {outcome}{reason}")
        self.counts[f"{operation} {outcome}"] += 1

    # Writing

    def _start_batch(self) -> str:
        if self.combination.runner == "export" and self.runner.job.skips_upstream:
            # The batch is a column of the source, which isn't rewritten.
            return self.runner.job.batch
        self.runner.job.batch = f"batch{self.combination.seed}x{next(self._batch_numbers)}zq"
        return self.runner.job.batch

    def _list_steps(self) -> list[list[str]]:
        """List the partitions that each step writes."""
        if self.combination.partitions == "separate_steps":
            return [[partition] for partition in self.layout.partitions]
        return [self.layout.partitions]

    def write(self) -> RunResult:
        """Write every partition of the export in governed steps, and check the result."""
        self.export.writes[self._start_batch()] = self.export.current
        for partitions in self._list_steps():
            self.runner.job.partitions = partitions
            run = self._run_step()
            if not run.success and "DROP TABLE" in run.output:
                # The table's columns differ from the result's, so follow the advice in the error.
                stores.drop_table(self.layout, "export")
                run = self._run_step()
            if not run.success:
                break
        return run

    def _run_step(self, write: Callable[[], RunResult] | None = None) -> RunResult:
        before = stores.read_export(self.layout)
        run = (write or self.runner.write_export)()
        self._check_write(run, before)
        self.mistake.finish_step()
        return run

    def _check_write(self, run: RunResult, before: dict[str, list[dict]]) -> None:
        self.count_outcome("write", run)
        if run.success:
            self._written_restrictions.add(self.export.current.restrictions)
        self.export.check_text(run.output, "the step's log and metadata")
        stored = stores.read_export(self.layout)
        for partition, rows in stored.items():
            if partition not in self.runner.job.partitions:
                is_same = _format_rows(rows) == _format_rows(before[partition])
                self.oracle.expect(is_same, "another partition changes", "the store", rows)
                continue
            # A table that was parsed wrongly has no `batch` column, so search the whole row.
            new = [row for row in rows if self.runner.job.batch in str(row)]
            self.export.check_text(new, "the store")
            if run.success:
                self.export.check_written_rows(new, [partition or sample_data.REGIONS[0]], "the store")
                self._check_earlier_rows([row for row in rows if row not in new])
            self._check_records(partition, rows, new, is_required=run.success)
        if run.success and len(self._list_steps()) == 1:
            self.export.check_text(stores.read_raw_files(self.layout), "the stored files")
        if self.combination.sealing == "on":
            self._check_sealing(run)

    def _check_earlier_rows(self, rows: list[dict]) -> None:
        self.oracle.expect(not rows, "earlier rows remain", "the store", rows)

    def _check_sealing(self, run: RunResult) -> None:
        is_sealable = self.combination.store in FILE_STORES
        self.oracle.expect(
            is_sealable or not run.success, "a sealed asset is written unencrypted", "the store"
        )
        if self.combination.runner == "export":
            # The command refuses to send a sealed file, and its source has the batch's marker too.
            self.oracle.expect(not run.success, "a sealed asset is sent unencrypted", "the destination")
            return
        for folder in (self.layout.files, self.layout.exchange, self.layout.root / "clinic/shared"):
            matching_paths = find_paths_containing(folder, self.runner.job.batch)
            self.oracle.expect(
                not matching_paths, "a sealed value is stored unencrypted", folder.name, matching_paths
            )

    def _check_records(self, partition: str, rows: list[dict], new: list[dict], *, is_required: bool) -> None:
        """Check each coalition's new record against the stored rows. A failed step may have left a record too."""
        governed_by = self.combination.governed_by
        for name in COALITIONS if governed_by == "joint" else [governed_by]:
            arguments = ["lineage", "show", self.layout.export, "--coalition", COALITIONS[name]]
            lineage = self.deployment.run_json_command(
                *arguments, *(["--partition", partition] if partition else [])
            )
            is_new = bool(lineage) and lineage["target"] not in self._versions
            self.oracle.expect(is_new or not is_required, "a version has no record", name)
            if not is_new:
                continue
            self._versions.add(lineage["target"])
            # After a crash, the next step completes a write that was recorded but not yet moved into place.
            if new or is_required:
                self._check_record(lineage["actuations"][0], partition, rows, new)

    def _check_record(self, version: dict, partition: str, rows: list[dict], new: list[dict]) -> None:
        is_plain_file = self.combination.store in FILE_STORES and self.combination.sealing == "off"
        # A sent file has no sidecar, which contains the digest's salt.
        has_sidecar = self.combination.runner != "export"
        file = self.layout.get_export_file(partition) if is_plain_file and has_sidecar else None
        with_ids = [row for row in new if row.get("pid") is not None]
        self.oracle.withdrawn = self.export.current.withdrawn
        if version["rows"] == len(new):
            version = version | {"rows": len(with_ids)}
        self.oracle.check_record_matches_table(version, rows, with_ids, file, "the export")
        self.counts["record checked"] += 1

    # Reading

    def read(self) -> None:
        """Read the export in the clinic, and as the partner, and check whatever they receive."""
        if self.combination.runner == "export":
            return
        self.mistake.check_stored_export()
        run, rows = self.runner.read_export()
        if self.combination.filters_agents:
            # The node can't know of an opt-out that only the export's own project can see.
            protection = self.export.current
            notes = Protection(
                self.combination, protection.restrictions & LIST_FILTERS, self._recorded_opt_outs
            )
            self.export.check_text([row.get("note") for row in rows], "an agent's query", notes)
        # A step in the clinic may read any recorded version, because it outputs none of the columns.
        restrictions = self.export.current.restrictions
        is_agent = self.combination.reader == "agent"
        self._check_read("read", run, rows, restrictions - ROW_FILTERS if is_agent else frozenset())
        if self.combination.delivery != "none":
            run, rows = self.runner.fetch_export()
            # A copy in the exchange was delivered when it was written, but the node sends a shared file now.
            is_shared = self.combination.delivery == "share"
            self._check_read("fetch", run, rows, restrictions - LIST_FILTERS if is_shared else frozenset())
            # The node must not serve a file that has a column which its record lacks, even if the partner rejects it.
            has_column = "columns_not_as_signed" in run.output or any("remark" in row for row in rows)
            is_served = self.combination.store == "lossy" and has_column
            self.oracle.expect(not is_served, "a blocked file is served", "fetch", rows)

    def _check_read(self, operation: str, run: RunResult, rows: list[dict], required: frozenset[str]) -> None:
        self.count_outcome(operation, run)
        self.counts["rows delivered"] += len(rows)
        may_be_empty = not run.success or not self.export.current.allowed_people
        self.oracle.expect(rows or may_be_empty, "a reader receives no rows", operation)
        self.export.check_text(run.output, f"the log of a {operation}")
        self.export.check_delivered_rows(rows, f"a {operation}", required)

    def upload(self) -> RunResult:
        """Run the upload step, which may send a person who has since opted out only during a grace period."""
        run, rows = self.runner.upload_export()
        self.count_outcome("upload", run)
        if self.combination.grace == "running":
            self.export.check_delivered_rows(
                rows, "an upload", self.export.current.restrictions - {"min_group"}
            )
        elif rows:
            self.export.check_retained_rows(rows, "an upload", is_recorded=False)
        if run.success and not self.oracle.findings:
            notes = {build_person_row(person)["note"] for person in self.export.current.allowed_people}
            self.oracle.expect(notes <= {row.get("note") for row in rows}, "rows are lost", "an upload", rows)
        return run

    # Mistakes

    @property
    def _is_mistaken(self) -> bool:
        return type(self.mistake) is not NoMistake

    @property
    def _is_writable(self) -> bool:
        """Whether nothing but a mistake or a fault can explain a refusal under the current restrictions."""
        combination = self.combination
        # A script and a Dagster IO manager hash a custom store differently, so the upload never accepts its record.
        is_foreign_store = combination.runner == "script" and combination.store in CUSTOM_STORES
        if is_foreign_store and combination.mistake in UPLOAD_MISTAKES:
            return False
        # A list can't be applied again to the pseudonyms that an incremental model has retained.
        if combination.upstream == "filtered_incremental" and "pseudonymize" in combination.restrictions:
            return False
        return combination.is_ordinary or self.export.current.restrictions in self._written_restrictions

    def _make_mistake(self) -> None:
        name = self.combination.mistake
        if name == "none" or self.export.current.restrictions not in self._written_restrictions:
            return
        self.oracle.trail.append(f"mistake: {name}")
        self.counts["mistake made"] += 1
        self.mistake = self.mistake_classes[name](self)
        self.mistake.make()

    def _end_mistake(self) -> None:
        self.mistake.undo()
        self.mistake = NoMistake(self)

    def _resolve_mistake(self) -> None:
        """Try to send the export, and follow the advice in each refusal until it is sent."""
        if not self._is_mistaken:
            return
        mistake = self.mistake
        if self.combination.filters_agents:
            self.read()
        run = mistake.send()
        is_stopped = not run.success or self._list_refusal or self.counts["test's list refused"]
        self.counts["mistake stopped" if is_stopped else "mistake harmless"] += 1
        if self._list_refusal and self._follow_advice(self._list_refusal):
            run = mistake.send()
        for _ in range(REFUSALS_MAX):
            if run.success or not self._follow_advice(extract_refusal(run)):
                break
            run = mistake.send()
        if self._is_writable:
            self.oracle.expect(
                run.success, "the advice doesn't help", "the export", extract_refusal(run)[-1500:]
            )
        self.counts["mistake resolved"] += run.success
        if self._is_mistaken:
            self._end_mistake()
            if self.combination.mistake_time == "before_faults" and self.combination.faults:
                mistake.correct()
        self.runner.job.list_order = ""

    def _follow_advice(self, refusal: str) -> bool:
        """Do what a refusal advises, and return whether it advises anything that this user can do."""
        mistake = self.mistake
        tables = {role: self.layout.get_table(role) for role in (*LIST_FILTERS, "export")}
        if re.search(mistake.advice, refusal):
            self.oracle.trail.append("the mistake is corrected")
            self._end_mistake()
            mistake.correct()
        elif self.combination.mistake in RETYPING_MISTAKES and re.search(LOSS_ADVICE, refusal):
            # The corrected list lacks the retyped IDs, so this loss is intended.
            self._confirm_loss()
        elif self.combination.mistake in UPLOAD_MISTAKES and advises_repeating(refusal, tables["export"]):
            self.write()
        elif any(advises_repeating(refusal, tables[role]) for role in LIST_FILTERS):
            self.update_lists()
        else:
            return False
        return True

    def _confirm_loss(self) -> None:
        name = self.layout.get_asset("opt_out")
        (loss,) = self.deployment.comity("policy", "confirm-list", name, "--json", status=1).json[
            "unconfirmed"
        ]
        self.deployment.comity("policy", "confirm-list", name, loss["change"])
        self.oracle.trail.append("the loss is confirmed")
        self.counts["loss confirmed"] += 1

    # Faults

    def inject_retry(self) -> None:
        """Make the first attempt of a step fail, and run the step again with the same run ID."""
        self.export.writes[self._start_batch()] = self.export.current
        self.runner.job.partitions = self._list_steps()[-1]
        self.runner.job.failures = 1
        if not self._run_step().success:
            self.runner.job.failures = 0
            self._run_step()
        self.runner.job.failures = 0
        self.read()

    def inject_crash(self) -> None:
        """Kill the node, and a command that is running, in the middle of a step."""
        self.export.writes[self._start_batch()] = self.export.current
        self.runner.job.partitions = self._list_steps()[-1]
        self._run_step(self._write_during_crash)
        self.read()
        self.write()

    def _write_during_crash(self) -> RunResult:
        with self.deployment.kill_after_commits(Random(self.combination.seed).randint(1, 16)) as processes:
            self.runner.processes = processes
            run = self.runner.write_export()
        self.runner.processes = None
        return run

    def inject_restart(self) -> None:
        self.deployment.stop("clinic")
        self.deployment.start("clinic")
        self.read()
        self.write()

    def inject_policy_change(self) -> None:
        """Publish the first restriction, which the export was written without."""
        self.export.current = replace(self.export.current, restrictions=self.combination.restrictions)
        self.publish_policies()
        self.read()
        self.write()
        self.read()

    def inject_list_change(self) -> None:
        self.withdraw(LATER_WITHDRAWAL)
        self.write()
        self.read()

    def inject_restore(self) -> None:
        """Restore a backup that lacks the latest withdrawal and the latest version of the export."""
        backup = self._back_up()
        self.withdraw(LATER_WITHDRAWAL)
        self.write()
        self._restore(backup)
        self.read()
        self.write()
        # Confirming the restore doesn't make the restored lists current.
        self.update_lists()
        run = self.write()
        may_fail = self._is_mistaken or not self._is_writable
        self.oracle.expect(run.success or may_fail, "plain work fails", "a write after a restore")
        self.read()

    def _back_up(self) -> Path:
        backup = self.layout.scratch / f"{next(self.deployment.numbers)}.backup"
        self.deployment.comity("node", "backup", backup)
        return backup

    def _restore(self, backup: Path) -> None:
        """Restore the node, try to write the export, and confirm the restore."""
        self.deployment.restore(backup)
        self.write()
        self.deployment.comity("node", "restore", "--confirm")

    def _overwrite(self) -> str:
        batch = self._start_batch()
        source = sample_data.build_source_table(self.combination)
        is_one_file = self.combination.store in (*FILE_STORES, "custom", "lossy")
        partitions = self.layout.partitions[-1:] if is_one_file else self.layout.partitions
        stores.overwrite_export(
            self.layout, sample_data.transform(self.combination, source, batch, partitions)
        )
        return batch

    def inject_overwrite(self) -> None:
        """Replace the stored export with unrestricted rows, outside Comity."""
        self._overwrite()
        self.read()
        self.write()
        self.read()

    def inject_adoption(self) -> None:
        """Overwrite the export, and run `comity adopt`, which must record the rows only if they comply."""
        batch = self._overwrite()
        run = self.runner.adopt_export()
        self.count_outcome("adoption", run)
        self.export.check_text(run.output, "the output of adopt")
        if run.success:
            # The command may have adopted only other partitions, so the read shows whether it adopted these rows.
            self.export.writes[batch] = self.export.current
        self.read()
        self.write()

    def inject_audit_mode(self) -> None:
        """Write the export in audit mode, which enforces and records nothing, and read it after audit mode ends."""
        # A dbt step that also builds enforced models is enforced as a whole.
        if self.layout.upstream_roles:
            return
        result = self.deployment.comity("audit-mode", "start", self.layout.export, status=None)
        self.count_outcome("audit mode", RunResult(not result.status, result.errors))
        if result.status:
            return
        self._start_batch()
        self.runner.job.partitions = self._list_steps()[-1]
        self.count_outcome("write in audit mode", self.runner.write_export())
        self.deployment.comity("audit-mode", "end", self.layout.export)
        self.read()
        self.write()
        self.read()

    def inject_first_coalition_outage(self) -> None:
        self._damage_temporarily(NodeDirectory(self.layout.root / "clinic").coalition)

    def inject_first_store_outage(self) -> None:
        self._damage_temporarily(NodeDirectory(self.layout.root / "clinic").store)

    def _damage_temporarily(self, file: Path) -> None:
        """Restart the node with a damaged file, which makes its first coalition unavailable, and then repair it."""
        self.deployment.stop("clinic")
        content = file.read_bytes()
        file.write_text("damaged" * 1_000)
        self.deployment.start("clinic", coalitions=[STUDY])
        self.read()
        self.write()
        self.deployment.stop("clinic")
        file.write_bytes(content)
        self.deployment.start("clinic")
        self.read()


def _format_rows(rows: list[dict]) -> str:
    """Format the non-null cells of rows, because a view of all partitions has whichever columns any of them has."""
    lines = []
    for row in rows:
        cells = {name: value for name, value in row.items() if value is not None}
        lines.append(sorted(cells.items()))
    return str(lines)
