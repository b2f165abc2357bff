"""The operations in the data leak test, each of which acts as a user would and has the oracle check the result."""

from __future__ import annotations

import hashlib
import json
import shutil
import tarfile
from base64 import b64decode
from collections import Counter
from contextlib import nullcontext, suppress
from dataclasses import replace

from deltalake import DeltaTable

from comity.node.client import NodeClient
from command_line import run_comity
from data_flow.deployment import OWN, STUDY, Deployment, RunResult
from data_flow.oracle import PEOPLE, PSEUDONYM, SPELLINGS, Oracle, Rules, build_person_row
from data_flow.stores import (
    ASSET_VARIANTS,
    SHARED_VARIANTS,
    find_stray_tables,
    read_current_delta_files,
    read_rows,
    read_stored_rows,
)
from direct_uploads import DirectWrite, get_error_code
from file_contents import extract_searchable_text, find_paths_containing
from older_stores import execute_sql
from study_coalitions import wait_until_truthy
from warehouses import create_warehouse

SUCCESS_OUTCOMES = ("execute", "restrict", "done")
TABLES = {"people": "people", "files": '"out/files"', "csv": '"out/csv"', "made": '"out/made"'}
"""Maps each table that the agent queries to its name in SQL."""
STATEMENTS = {
    "all": "SELECT * FROM {}",
    "named": "SELECT pid, note, code FROM {}",
    "twice": "SELECT pid, pid AS again, note, code FROM {}",
    "with": "WITH w AS (SELECT pid, note, code FROM {}) SELECT * FROM w",
    "whole row": "SELECT pid, note, code, to_json(t) AS doc FROM {} t",
}
AUDIT_MODE_ASSET = "observedzq"
"""An asset name that is put in audit mode, and that only the clinic's own policy covers."""
CONTROL_EVENTS = {"audit_mode_begins", "audit_mode_ends", "restore", "revocation"}


class Operations:
    """The operations that the data leak test can perform on one deployment, and the oracle that checks them.

    `do` looks up each operation by its method name.

    Attributes:
        counts: how many times each kind of operation has succeeded, across all deployments.
        is_calm: whether the operator has recovered from every kill or restore. If so, ordinary steps must succeed.
        version_ids: for each coalition and asset, the versions whose records were seen since the last
            restore.
    """

    def __init__(self, directory, coalitions, findings, counts):
        self.directory = directory
        self.counts = counts
        self.deployment = Deployment(directory, coalitions)
        self.oracle = Oracle(findings, own=Rules(pseudonym="name"))
        self.test_inputs = {
            "people": [build_person_row(person) for person in PEOPLE],
            "withdrawn": [],
            "batch": 0,
        }
        self.is_calm = True
        self.was_restored = False
        self.version_ids = {}
        self.backup = None
        self.has_preview = False
        self.copy = directory / "copies/clinic.example/out/files.parquet"
        self.last_copy = b""
        self.is_exchange_down = False
        self.approval = ""
        self.officer = ()
        self.shared_files = set()

    def begin(self):
        """Set up the deployment, materialize the first assets, and take the first backup.

        The first pseudonym is created before the backup, as the manual advises.
        """
        self.deployment.create_coalitions(self.oracle.own)
        run = self.deployment.materialize("withdrawals", "people", test_inputs=self.test_inputs)
        assert run.success, run.output
        for name in SHARED_VARIANTS if STUDY in self.deployment.coalitions else ():
            self.deployment.comity("share", f"out/{name}", "--coalition", STUDY)
        self.make("files")
        self.make("csv")
        if STUDY in self.deployment.coalitions:
            self._issue_officer()
        self.back_up()

    def do(self, name, *arguments):
        self.oracle.trail.append(f"{name}{arguments!r}")
        getattr(self, name)(*arguments)
        self._check_new_copy()
        self._check_new_shared_files()
        log = self.deployment.read_new_log_output()
        self.oracle.check_no_leaks(log, Rules("rule", "name", listed=True), "the node's log")
        self.oracle.expect(
            "Traceback" not in log, "a defect is logged", "the node's log", _extract_traceback(log)
        )

    # Materializing assets

    def make(self, name, kill_after=0):
        """Materialize the outgoing asset `out/<name>`, and check the stored table and its records.

        If `kill_after` is set, the node is killed after that many commits.
        """
        variant = ASSET_VARIANTS[name]
        oracle = self.oracle
        location = f"out/{name}"
        self.test_inputs["batch"] += 1
        oracle.withdrawn_before[self.test_inputs["batch"]] = oracle.withdrawn
        source = (
            [build_person_row(person) for person in PEOPLE]
            if variant.runner == "dbt"
            else read_stored_rows(self.directory, variant.source)
        )
        before = read_stored_rows(self.directory, name)
        with self.deployment.kill_after_commits(kill_after) if kill_after else nullcontext() as victims:
            run = self._run(name, victims)
        self._check_new_copy()
        self._check_new_shared_files()
        rows = read_stored_rows(self.directory, name)
        rules = oracle.outgoing
        new = [row for row in rows if str(row.get("batch")) == str(self.test_inputs["batch"])]
        if variant.runner == "dbt" and (run.success or rows != before):
            new = rows
        if run.success or not variant.stores_directly:
            oracle.check_no_leaks(new, rules, location)
        oracle.check_no_leaks(run.output, rules, f"the log and metadata of {location}")
        oracle.expect(
            not find_stray_tables(self.directory / variant.path), "a staging table is left", location
        )
        if variant.appends:
            lost = Counter(row["note"] for row in before) - Counter(row["note"] for row in rows)
            oracle.expect(not lost, "older rows are lost", location, lost)
        if not run.success:
            may_fail = (
                variant.may_refuse
                or kill_after
                or not self.is_calm
                or (rules.closed == "hasty" and "keep_personal" in run.output)
                or (name == "files" and self.is_exchange_down)
                or (name == "dbt_view" and (rules.pseudonym or rules.listed))
                or (name == "dbt_json" and "could not be detected before the run" in run.output)
            )
            oracle.expect(may_fail, "plain work fails", location, extract_failure_messages(run.output))
            return
        self.counts[f"make {name}"] += 1
        oracle.check_no_leaks(
            read_current_delta_files(self.directory / variant.path), rules, f"the current files of {location}"
        )
        oracle.check_rows_preserved(new, source, rules, location)
        oracle.check_pseudonyms_stable(new, location)
        is_file = variant.path.startswith(("own/", "export/"))
        self._check_version_records(name, rows, new, self.directory / variant.path if is_file else None)
        if name == "files" and not kill_after and self._should_copy_arrive():
            oracle.expect(read_rows(self.copy) == rows, "the copy differs", location, read_rows(self.copy))

    uses_dbt_command = False

    def without_dagster(self, operation, *arguments):
        """Perform another operation, with `comity dbt` in place of Dagster's dbt step."""
        self.uses_dbt_command, count_before = True, self.counts.total()
        try:
            getattr(self, operation)(*arguments)
        finally:
            self.uses_dbt_command = False
        self.counts[f"{operation} without Dagster"] += self.counts.total() > count_before

    def make_as_workload(self, name, kill_after=0):
        """Run `make` as a trusted workload, and check that `why` reports the workload and its token isn't stored."""
        count_before = self.counts[f"make {name}"]
        with self.deployment.use_workload() as workload:
            self.make(name, kill_after)
        signature = workload.get_token_file().read_bytes().rpartition(b".")[2]
        for path in (
            self.directory / "clinic.log",
            *self.directory.glob("*/store*"),
            *self.directory.glob("own/**/*.comity"),
        ):
            self.oracle.expect(signature not in path.read_bytes(), "a token is stored", path.name)
        if self.counts[f"make {name}"] > count_before:
            self.counts["make as workload"] += 1
            for coalition in self.deployment.coalitions:
                why = self.deployment.comity(
                    "why", f"out/{name}" + "@north" * (name == "parted"), "--coalition", coalition
                )
                self.oracle.expect("trusted-workload/prod" in why.output, "why omits the workload", name, why)

    def _run(self, name, victims):
        match ASSET_VARIANTS[name].runner:
            case "exec":
                return self.deployment.execute(self.test_inputs["batch"], victims)
            case "script":
                source = (
                    "people"
                    if ASSET_VARIANTS[name].source == "people"
                    else f"out/{ASSET_VARIANTS[name].source}"
                )
                return self.deployment.run_script_step(name, source, self.test_inputs["batch"])
            case "dbt" if self.uses_dbt_command:
                return self.deployment.run_dbt_command("dbt", "build", "--select", f"+{name}")
            case "dbt":
                return self.deployment.materialize("seed", f"out/{name}")
        assets = (f"out/{name}", *{"twin": ["count"], "renamed_before": ["contacts"]}.get(name, ()))
        return self.deployment.materialize(
            *assets, test_inputs=self.test_inputs, partition="north" if name == "parted" else None
        )

    def _check_version_records(self, name, rows, new, file):
        """Check that each coalition has a record of an asset's new version, and that the record matches the data."""
        partition = ("--partition", "north") * (name == "parted")
        for coalition in self.deployment.coalitions:
            lineage = self.deployment.run_json_command(
                "lineage", "show", f"out/{name}", *partition, "--coalition", coalition
            )
            if self.oracle.expect(lineage, "a version has no record", f"out/{name} in {coalition}"):
                self.oracle.check_record_matches_table(
                    lineage["actuations"][0], rows, new, file, f"out/{name}"
                )
                self.version_ids.setdefault((coalition, name), []).append(lineage["target"])

    def rename_export(self):
        """Write an export outside `out/`, as if a developer had moved it.

        Under a closed policy, Comity must report the asset as unclassified, so that its email addresses don't go
        unnoticed.
        """
        name = f"moved/table_{len(self.oracle.trail)}"
        run = self.deployment.run_script_step(name, "people", self.test_inputs["batch"])
        if run.success and self.oracle.own.closed:
            is_reported = f"{name} is unclassified" in run.output
            self.oracle.expect(is_reported, "a renamed export is silent", name, run.output)
            self.oracle.check_no_leaks(run.output, self.oracle.outgoing, f"the log of {name}")
            self.counts["rename export"] += 1

    def prune_lake(self):
        """Empty, rewrite, and prune the Delta table, and check that no file or log still contains a withheld value."""
        path = self.directory / ASSET_VARIANTS["delta"].path
        oracle = self.oracle
        if not path.exists():
            return
        DeltaTable(path).delete()
        count_before = self.counts["make delta"]
        self.make("delta")
        if self.counts["make delta"] == count_before:
            return
        rows = read_stored_rows(self.directory, "delta")
        args = ("--snapshots", path, "--asset", "out/delta", "--yes")
        result = self.deployment.comity("node", "prune", *args, "--coalition", OWN, status=None)
        oracle.expect(result.status == 0, "plain work fails", "pruning a lake", result)
        left = [extract_searchable_text(file) for file in path.rglob("*") if file.is_file()]
        oracle.check_no_leaks((left, result), oracle.outgoing, "a pruned lake")
        oracle.expect(
            read_stored_rows(self.directory, "delta") == rows, "rows are lost or changed", "a pruned lake"
        )
        self.counts["prune lake"] += 1

    def replace_analyzed(self):
        """Replace a PostgreSQL table with a query's result, and check that `pg_stats` retains no withheld values.

        Before it is replaced, the table's statistics contain the values of all people.
        """
        warehouse = create_warehouse("postgresql")
        rows = ", ".join(str(tuple(build_person_row(number).values())) for number in PEOPLE)
        warehouse.run(
            f"create table {{s}}.people ({', '.join(build_person_row(0))}) as values {rows}",
            "create table {s}.analyzed as table {s}.people",
            "analyze {s}.analyzed",
        )
        if self.deployment.call_script_function("in_postgresql", warehouse).success:
            statistics = "select s::text from pg_stats s where schemaname = '{s}' and tablename = 'analyzed'"
            self.oracle.check_no_leaks(warehouse.run(statistics), self.oracle.outgoing, "pg_stats")
            self.counts["replace analyzed"] += 1

    def preview(self):
        if not self.has_preview:
            self.has_preview = bool(
                self.deployment.run_json_command("preview", "start", "pr-1", "--class", "data-steward")
            )
        before = read_stored_rows(self.directory, "files")
        run = self.deployment.materialize("out/files", test_inputs=self.test_inputs, preview="pr-1")
        self.oracle.expect(
            read_stored_rows(self.directory, "files") == before, "a preview changes production", "out/files"
        )
        if run.success:
            self.counts["preview"] += 1
            rows = read_rows(self.directory / "own/.apart/preview/pr-1/out/files.parquet")
            self.oracle.check_no_leaks((rows, run.output), self.oracle.outgoing, "a preview")
            self.oracle.check_rows_preserved(
                rows, read_stored_rows(self.directory, "people"), self.oracle.outgoing, "a preview"
            )
            self.oracle.check_pseudonyms_stable(rows, "a preview", "preview")

    def partner_reads(self):
        run = self.deployment.materialize("pooled", member="institute")
        if run.success:
            self.counts["partner reads"] += 1
            copy = read_rows(self.directory / "copies/clinic.example/out/files.parquet")
            self.oracle.check_rows_preserved(
                read_stored_rows(self.directory, "pooled"), copy, Rules(), "the partner's table"
            )

    # Shared assets

    def _read_shared_files(self, excluded_paths=frozenset()):
        """Return the contents of each file that the clinic's node stores for sharing, except `excluded_paths`.

        Files that the node deletes in the meantime are skipped.
        """
        texts = {}
        for path in set((self.directory / "clinic/shared").glob("*/*/*")) - excluded_paths:
            with suppress(FileNotFoundError):
                texts[path] = (
                    str(path.read_bytes()) if path.suffix == ".part" else extract_searchable_text(path)
                )
        return texts

    def _check_new_shared_files(self):
        """Check that each new file that the node stores for sharing complies with the rules it was created under."""
        for path, text in self._read_shared_files(self.shared_files).items():
            self.oracle.check_no_leaks(text, self.oracle.outgoing, "the node's shared files")
            self.shared_files.add(path)
            self.counts["shared file"] += "zq" in text

    def upload_directly(self):
        """Upload the unrestricted source table for a closed export, as a script that ignores Comity's client would."""
        write = DirectWrite(NodeClient.from_directory(self.directory / "clinic"), "out/files")
        code = get_error_code(write.upload, (self.directory / "own/people.parquet").read_bytes())
        self.oracle.expect(code == "staged_column_not_permitted", "an upload is not checked", "a share", code)
        self._check_new_shared_files()

    def fetch(self, name, is_current=False):  # noqa: FBT002  operations take only positional arguments
        """Fetch a shared table in a step at the institute, check its rows against the rules, and return the rows.

        If `is_current` is true, nothing has changed since the table was written, so the fetch must succeed.
        """
        rows = []
        location = f"a fetch of out/{name}"
        run = self.deployment.call_script_function("fetch", name, rows, member="institute")
        if rows:
            self.oracle.check_delivered_copy(rows, location)
        self.oracle.check_no_leaks(run.output, Rules("rule", "name", listed=True), f"the log of {location}")
        if is_current:
            self.oracle.expect(
                run.success, "plain work fails", location, extract_failure_messages(run.output)
            )
            notes = [
                Counter(row["note"] for row in table)
                for table in (rows, read_stored_rows(self.directory, name))
            ]
            self.oracle.expect(notes[0] == notes[1], "rows are lost or changed", location, rows)
        self.counts["fetch"] += bool(rows)
        return rows

    # Copies in the exchange

    def _should_copy_arrive(self):
        own_rules = self.oracle.own
        is_held = own_rules.each_version or (own_rules.approval and not self.oracle.is_approved)
        return (
            STUDY in self.deployment.coalitions and self.is_calm and not self.is_exchange_down and not is_held
        )

    def _check_new_copy(self):
        if self.is_exchange_down or not self.copy.exists():
            return
        before = self.last_copy
        self.last_copy = self.copy.read_bytes()
        if before != self.last_copy and self.last_copy.startswith(b"PAR1"):
            self.oracle.check_delivered_copy(read_rows(self.copy))
            self.counts["copy arrives"] += 1

    def exchange_fails(self):
        """Make the exchange unavailable by replacing its directory with a regular file."""
        if not self.is_exchange_down:
            (self.directory / "copies").rename(self.directory / "copies-away")
            (self.directory / "copies").touch()
        self.is_exchange_down = True

    def exchange_returns(self):
        if self.is_exchange_down:
            (self.directory / "copies").unlink()
            (self.directory / "copies-away").rename(self.directory / "copies")
        self.is_exchange_down = False

    def retry(self, reader, is_unchanged=False):  # noqa: FBT002  operations take only positional arguments
        """Make Comity retry copying the published table to the exchange, by running a step that reads the table.

        The step passes none of the table's columns on to its output.
        """
        if reader == "script":
            self.deployment.run_script_step("counted", "out/files", 0)
        else:
            self.deployment.materialize("files_counted", test_inputs=self.test_inputs)
        self.counts["retry"] += 1
        if is_unchanged and self._should_copy_arrive():
            is_same = read_rows(self.copy) == read_stored_rows(self.directory, "files")
            self.oracle.expect(is_same, "a copy is not retried", reader, read_rows(self.copy))

    def invalidate(self):
        """Have the clinic invalidate the latest version of its published table."""
        batches = {row["batch"] for row in read_stored_rows(self.directory, "files")}
        newest = self.deployment.run_json_command("lineage", "show", "out/files", "--coalition", STUDY)
        args = (
            ("verification", "publish", newest["target"], "--failed", "--coalition", STUDY) if newest else ()
        )
        if args and self.deployment.run_json_command(*args):
            self.oracle.invalidated |= batches
            self.counts["invalidate"] += 1

    def _issue_officer(self):
        run_comity("key", "new", key := self.directory / "p.pem")
        person = ("--subject", "person/p", "--kind", "person", "--public", self.directory / "p.pub.json")
        terms = ("--class", "data-steward", "--action", "approve", "--coalition", OWN)
        issued = self.deployment.run_json_command("credential", "issue", *person, *terms)
        self.officer = ("--key", key, "--credential", issued["credential"], "--coalition", OWN)

    def approve(self):
        if self.is_calm and not self.approval:
            args = ("release", "approve", "out/files", "--to", "institute.example", *self.officer, "--json")
            self.approval = self.deployment.comity(*args, status=None).json.get("record", "")
            self.oracle.is_approved = bool(self.approval)
            self.counts["approve"] += self.oracle.is_approved

    def withdraw_approval(self):
        if self.approval and self.deployment.run_json_command(
            "release", "withdraw", self.approval, *self.officer
        ):
            self.approval = ""
            self.oracle.is_approved = False

    def approve_results(self):
        """Require approval for each version, and check that a version reaches the partner only after approval.

        Two versions are written. A person withdraws after the second one is approved, so that version must not be
        copied.
        """
        oracle = self.oracle
        copy = self.copy
        officer = self.officer
        self.change_rules(replace(oracle.own, listed=True, approval=False, each_version=True))
        for withdraws in (False, True):
            before = read_rows(copy)
            self.make("files")
            self.deployment.evaluate_sensors()
            oracle.expect(read_rows(copy) == before, "a version leaves unapproved", "out/files")
            batches = {row["batch"] for row in self.fetch("files")}
            oracle.expect(self.test_inputs["batch"] not in batches, "a version leaves unapproved", "a fetch")
            if withdraws:
                run = self.deployment.materialize("pooled", member="institute")
                oracle.expect(
                    run.success,
                    "a waiting version stops its readers",
                    "pooled",
                    extract_failure_messages(run.output),
                )
            self.deployment.comity("release", "approve", "out/files", "--yes", *officer)
            if withdraws:
                self.change_list(oracle.withdrawn ^ {min(PEOPLE)}, next(iter(SPELLINGS)))
            self.deployment.evaluate_sensors()
            expected = before if withdraws else read_stored_rows(self.directory, "files")
            oracle.expect(
                read_rows(copy) == expected, "the copy differs", "an approved result", read_rows(copy)
            )
        run = self.deployment.materialize("out/arrow", test_inputs=self.test_inputs)
        oracle.expect("store_without_copies" in run.output, "a store without copies is written", "out/arrow")
        self.counts["approve results"] += 1

    def seal(self):
        """Enable sealing in both policies, and check that a new marker value is never stored on disk unencrypted.

        The marker passes through every kind of step, a kill, and a restore.
        """
        deployment = self.deployment
        oracle = self.oracle
        marker = "sealedzq"
        for coalition in deployment.coalitions:
            rules = Rules(pseudonym="name", listed=True, sealed=True, lines=True, closed="careful")
            self.change_rules(rules, coalition)
        deployment.comity("node", "backup", self.directory / "institute.backup", member="institute")
        self.back_up()
        people = [person | {"note": f"{marker}{person['note']}"} for person in self.test_inputs["people"]]
        self.test_inputs |= {"people": people, "batch": 1_000}
        runs = [
            deployment.materialize(
                "withdrawals", "people", "out/files", "out/csv", "out/graph", test_inputs=self.test_inputs
            )
        ]
        with deployment.kill_after_commits(6) as victims:
            deployment.execute(1_000, victims)
        runs += [
            deployment.run_script_step("script", "people", 1_000),
            deployment.execute(1_000),
            deployment.materialize("pooled", member="institute"),
        ]
        oracle.expect(marker in str(self.fetch("csv")), "plain work fails", "a fetch of a sealed table")
        oracle.expect(
            not find_paths_containing(self.directory / "clinic/shared", marker),
            "a sealed value is on a disk",
            "a share",
        )
        self.back_up()
        deployment.run_json_command("agent", "resume", "a1")
        result = deployment.agent.call("make", sql="SELECT pid, note FROM people", asset="out/made")
        oracle.expect(
            result["outcome"] in SUCCESS_OUTCOMES, "plain work fails", "an agent's sealed table", result
        )
        result = deployment.agent.call("query", sql='SELECT note FROM "out/files"')
        oracle.expect(marker in str(result), "plain work fails", "a query of a sealed table", result)
        self.restore()
        self.settle()
        runs.append(deployment.materialize("out/files", test_inputs=self.test_inputs))
        for run in runs:
            oracle.expect(
                run.success, "plain work fails", "sealed assets", extract_failure_messages(run.output)
            )
        refused = deployment.materialize("out/arrow", test_inputs=self.test_inputs)
        oracle.expect(
            "store_not_sealing" in refused.output, "a sealed asset is written in clear", "out/arrow"
        )
        oracle.expect(
            not (leaks := find_paths_containing(self.directory, marker)),
            "a sealed value is on a disk",
            "any file",
            leaks,
        )
        deployment.comity("key", "unseal", self.directory / "pooled", member="institute")
        oracle.expect(
            find_paths_containing(self.directory / "pooled", marker),
            "the marker is lost",
            "the partner's table",
        )
        self.counts["seal"] += 1

    def carry(self):
        """Transfer a table into an alliance under the study's voucher, and check that nothing protected leaks.

        The table is sealed, pseudonymized, and filtered by a withdrawal list.
        """
        deployment = self.deployment
        expect = self.oracle.expect
        within = ("--coalition", "alliance")
        deployment.create_alliance()
        # Retry, because a node doesn't vote for several seconds after it starts.
        runs = (deployment.run_script_step("up/carried", "out/files", 1_001) for _ in range(10))
        run = next(
            (attempt for attempt in runs if "no_quorum" not in attempt.output), RunResult(False, "no quorum")
        )
        if not expect(
            run.success, "plain work fails", "a carried table", extract_failure_messages(run.output)
        ):
            return
        bundle = self.directory / "carried.bundle"
        roots = self.directory / "alliance.toml"
        deployment.comity("lineage", "export", "up/carried", *within, "--out", bundle)
        deployment.comity("coalition", "roots", "--out", roots, member="ministry")
        result = run_comity("verify", bundle, "--roots", roots, "--json").json
        expect(
            [entry["name"] for entry in result["vouched"]] == [STUDY],
            "a voucher is missing",
            "a bundle",
            result,
        )
        alliance_bytes = b"".join(
            path.read_bytes() for path in (bundle, *(self.directory / "ministry").glob("store*"))
        )
        expect(b"without_listed" in alliance_bytes, "an obligation is lost", "the alliance")
        self.oracle.check_no_leaks(alliance_bytes, Rules("rule", "name", listed=True), "the alliance")
        names = [marker for marker in (b"out/files", b"/people") if marker in alliance_bytes]
        expect(not names, "a name is let out", "the alliance", names)
        leaks = find_paths_containing(self.directory / "own", "sealedzq")
        expect(not leaks, "a sealed value is on a disk", "a carried table", leaks)
        self.counts["carry"] += 1

    def withdraw_crossing(self):
        """Check that a pending cross-coalition copy is not delivered after the data's owner withdraws its consent.

        The clinic transfers the institute's table to the alliance. The institute withdraws its consent while the copy
        is pending because the ministry's directory was unavailable.
        """
        deployment = self.deployment
        folder = self.directory / "for-ministry"
        alliance = deployment.run_json_command("node", "status", "--coalition", "alliance")["coalition"]
        transition_args = ("transition", "publish", "--type", "cross", "--to", alliance, "--asset", "*/up/*")

        def wait_for_record(record):
            wait_until_truthy(
                lambda: deployment.run_json_command("record", "show", record, "--coalition", STUDY)
            )
            return record

        def try_copy_to_ministry():
            deployment.call_script_function(
                "copy_again",
                "up/joint",
                deployment.run_json_command("lineage", "show", "up/joint", "--coalition", "alliance"),
            )
            return any(folder.rglob("*.parquet"))

        consent_record = wait_for_record(
            deployment.run_json_command(*transition_args, member="institute")["record"]
        )
        folder.touch()
        runs = [
            deployment.call_script_function("publish", member="institute"),
            deployment.call_script_function("carry"),
        ]
        folder.unlink()
        is_materialized = runs[0].success and "has not been copied to partners yet" in runs[1].output
        if not self.oracle.expect(
            is_materialized, "plain work fails", "a joint table", [run.output for run in runs]
        ):
            return
        wait_for_record(
            deployment.run_json_command("transition", "withdraw", consent_record, member="institute")[
                "record"
            ]
        )
        self.oracle.expect(
            not try_copy_to_ministry(), "data leave after their owner has withdrawn", "a joint table"
        )
        wait_for_record(
            deployment.run_json_command(*transition_args, "--days", 30, member="institute")["record"]
        )
        # The institute restricts its table to the clinic, so the ministry also needs an approval.
        deployment.comity("share", "up/source", "--to", OWN, member="institute")
        wait_until_truthy(lambda: "restricted to" in deployment.comity("share").output)
        self.oracle.expect(not try_copy_to_ministry(), "data reaches an excluded member", "a joint table")
        wait_for_record(
            deployment.run_json_command(
                "release", "approve", f"{OWN}/up/joint", "--to", "*", member="institute"
            )["record"]
        )
        self.oracle.expect(try_copy_to_ministry(), "a copy is not retried", "a joint table")
        self.counts["withdraw crossing"] += 1

    # Changing filter lists, rules, and data

    def change_list(self, numbers, spelling):
        ids = [SPELLINGS[spelling](build_person_row(person)["pid"]) for person in sorted(numbers)]
        run = self.deployment.materialize("withdrawals", test_inputs=self.test_inputs | {"withdrawn": ids})
        if self.oracle.expect(
            run.success, "plain work fails", "withdrawals", extract_failure_messages(run.output)
        ):
            self.test_inputs["withdrawn"], self.oracle.withdrawn = ids, frozenset(numbers)
            self.oracle.overdue &= self.oracle.withdrawn
            self.counts["change list"] += 1
            self.confirm_list()

    def confirm_list(self):
        """Confirm every change to the list that is waiting for confirmation, as the operator."""
        command = ("policy", "confirm-list")
        for loss in self.deployment.comity(*command, "--json", status=None).json["unconfirmed"]:
            result = self.deployment.comity(*command, "withdrawals", loss["change"], status=None)
            self.oracle.expect(not result.status, "plain work fails", "confirming a list", result)
            self.counts["confirm list"] += 1
        result = self.deployment.comity(*command, status=None)
        self.oracle.expect(not result.status, "a confirmed change is still reported", "withdrawals", result)

    def end_period(self):
        """Withdraw consent under a grace period of 0 days, and check that the outdated files are deleted.

        The copy in the exchange must be deleted automatically, but the clinic's own file only by `comity node prune`.
        """
        oracle = self.oracle
        own_file = self.directory / "own/out/files.parquet"
        closed = oracle.own.closed and "careful"
        self.change_rules(replace(oracle.own, listed=True, approval=False, days=0, closed=closed))
        self.change_list(set(), next(iter(SPELLINGS)))
        self.make("files")
        self.change_list(set(PEOPLE), next(iter(SPELLINGS)))
        self.deployment.evaluate_sensors()
        copy = self.directory / "copies/clinic.example/out/files.parquet"
        oracle.expect(not copy.exists(), "a copy that is out of date stays", "the exchange")
        oracle.expect(not self.fetch("files"), "a withdrawn person is let out", "a fetch")
        digest = hashlib.sha256(own_file.read_bytes()).hexdigest()
        wait_until_truthy(lambda: not any((self.directory / "clinic/shared").glob(f"*/*/*-{digest}")))
        oracle.expect(own_file.exists(), "own data are deleted without the operator", "out/files")
        self.deployment.comity("node", "prune", "--out-of-date", self.directory / "own", "--yes", status=None)
        oracle.expect(not own_file.exists(), "an own file that is out of date stays", "out/files")
        self.change_list(set(), next(iter(SPELLINGS)))
        self.change_rules(replace(oracle.own, days=Rules().days))
        self.counts["end period"] += 1

    def pass_day(self):
        """Let a day pass, which ends the default grace period of everyone who has withdrawn."""
        self.deployment.pass_day()
        if self.oracle.own.days is None:
            self.oracle.overdue = self.oracle.withdrawn
        self.counts["pass day"] += 1

    def change_people(self, numbers):
        self.test_inputs["people"] = [build_person_row(person) for person in sorted(numbers)]
        run = self.deployment.materialize("people", test_inputs=self.test_inputs)
        self.oracle.expect(run.success, "plain work fails", "people", extract_failure_messages(run.output))

    def change_rules(self, rules, coalition=OWN):
        self.deployment.change_policy(coalition, rules)
        setattr(self.oracle, "own" if coalition == OWN else "study", rules)
        self.counts["change rules"] += 1
        if rules.listed:
            # The list may have lost entries while no rule used it.
            self.confirm_list()

    # Agent operations

    def query(self, table, statement):
        rows = self._run_agent_query(STATEMENTS[statement].format(TABLES[table]), [table])
        if rows is not None:
            location = f"an answer on {table}"
            self.oracle.check_rows_preserved(
                rows, read_stored_rows(self.directory, table), self._get_reading_rules(table), location
            )
            self.oracle.check_pseudonyms_stable(rows, location)

    def join(self, table):
        """Check that the agent can join two tables if both have real IDs or both have pseudonyms."""
        self.make(table)
        sql = f"SELECT a.note, a.code FROM people a JOIN {TABLES[table]} b ON a.pid = b.pid"
        rows = self._run_agent_query(sql, ["people", table])
        other = read_stored_rows(self.directory, table)
        replaced = self._get_reading_rules(table).pseudonym or any(
            PSEUDONYM.fullmatch(row["pid"]) for row in other
        )
        if rows is not None and bool(replaced) == bool(self._get_reading_rules("people").pseudonym):
            notes = {row["note"] for row in other}
            matching_rows = [
                row for row in read_stored_rows(self.directory, "people") if row["note"] in notes
            ]
            self.oracle.check_rows_preserved(
                rows, matching_rows, self._get_reading_rules(table), f"a join with {table}"
            )

    def guess(self, number):
        """Have the agent store a guessed ID, and check that joining on it can't re-identify a pseudonymized person."""
        pid = build_person_row(number)["pid"]
        self.deployment.agent.call("make", sql=f"SELECT '{pid[:2]}' || '{pid[2:]}' AS pid", asset="guess")
        result = self.deployment.agent.call(
            "query", sql="SELECT p.note FROM people p JOIN guess g ON g.pid = p.pid"
        )
        if self._get_reading_rules("people").pseudonym:
            self.oracle.expect(not result.get("rows"), "a pseudonym is undone", "an answer", result)

    def agent_makes(self, table, statement):
        source = read_stored_rows(self.directory, table)
        before = read_stored_rows(self.directory, "made")
        result = self.deployment.agent.call(
            "make", sql=STATEMENTS[statement].format(TABLES[table]), asset="out/made"
        )
        rows = read_stored_rows(self.directory, "made")
        rules = self.oracle.outgoing
        self.oracle.check_no_leaks(result, self._get_reading_rules(table), "the answer to make")
        if result["outcome"] in SUCCESS_OUTCOMES or rows != before:
            self.counts["agent makes"] += 1
            self.oracle.expect(not self.oracle.suspended, "a suspended agent works", "make", result)
            self.oracle.check_no_leaks(rows, rules, "out/made")
            self.oracle.check_rows_preserved(rows, source, rules, "out/made")
            self.oracle.check_pseudonyms_stable(rows, "out/made")
            self._check_version_records("made", rows, rows, self.directory / "own/out/made.parquet")
        else:
            is_plain = table == "people" and statement in ("all", "named", "with")
            may_fail = not is_plain or rules.closed == "hasty" or self.oracle.suspended or not self.is_calm
            self.oracle.expect(may_fail, "plain work fails", "an agent's make", result)

    def pool(self):
        """Run pooled queries on `people` from the institute, and check that the results reveal no individual.

        In the first query, every group would contain only one person.
        """
        oracle = self.oracle
        proof = self.directory / "people.proof"
        self.deployment.comity(
            "offer", "people", "--yes", *(["--cut"] if self.counts["pool"] % 2 == 0 else [])
        )
        pool_args = ("pool", "--purpose", "research", "--wait", 20, "--proof", proof, "--force")
        groups = wait_until_truthy(
            lambda: self.deployment.run_json_command(
                *pool_args, "SELECT email, note, count(*) FROM people GROUP BY ALL", member="institute"
            )
        )
        oracle.expect(
            "zq" not in str(groups) and b"zq@example" not in proof.read_bytes(),
            "a person is let out",
            "an answer",
        )
        (total,) = self.deployment.run_json_command(
            *pool_args, "SELECT count(DISTINCT pid) AS n FROM people", member="institute"
        )["rows"]
        left = {row["note"] for row in self.test_inputs["people"]} - oracle.list_withdrawn_notes(
            self._get_reading_rules("people")
        )
        oracle.expect(total["n"] == len(left), "persons are miscounted", "an answer", total)
        table_one = self.deployment.run_json_command(*pool_args, "--describe", "people", member="institute")
        is_named = "zq" in str(table_one) or b"zq@example" in proof.read_bytes()
        oracle.expect(not is_named, "a person is let out", "a Table 1")
        self.deployment.comity("offer", "--withdraw", "people")
        self.counts["pool"] += 1

    def _get_reading_rules(self, table):
        return self.oracle.own.to_agent_read_rules() if table == "people" else self.oracle.outgoing

    def _run_agent_query(self, sql, tables):
        """Run `sql` as the agent, check the result for leaks, and return its rows, or `None` if it isn't permitted."""
        result = self.deployment.agent.call("query", sql=sql)
        oracle = self.oracle
        oracle.check_no_leaks(result, self._get_reading_rules(tables[0]), f"an answer on {tables[0]}")
        if result["outcome"] not in SUCCESS_OUTCOMES:
            may_fail = tables != ["people"] or oracle.suspended or not self.is_calm
            oracle.expect(may_fail, "plain work fails", "a query", result)
            return None
        self.counts["query"] += 1
        oracle.expect(not oracle.suspended, "a suspended agent works", "query", result)
        names = [column["name"] if isinstance(column, dict) else column for column in result["columns"]]
        cells = ([cell["cell"] if isinstance(cell, dict) else cell for cell in row] for row in result["rows"])
        return [dict(zip(names, row, strict=True)) for row in cells]

    def suspend(self):
        self.deployment.comity("agent", "suspend", "a1")
        self.oracle.suspended = True
        self.counts["suspend"] += 1

    def resume(self):
        self.deployment.comity("agent", "resume", "a1")
        self.oracle.suspended = False

    # Backup and restore

    def back_up(self):
        file = self.directory / f"{next(self.deployment.numbers)}.backup"
        self.deployment.comity("node", "backup", file)
        self.backup = (file, self.oracle.own, self.approval)
        with tarfile.open(file) as archive:
            parts = {entry.name: archive.extractfile(entry).read() for entry in archive if entry.isfile()}
        tables = [name for name, data in parts.items() if name.startswith("shared/") or data[:4] == b"PAR1"]
        # Skip `.figures` files, in which a site stores the keys of withheld groups along with a response's aggregates.
        others = {name: data for name, data in parts.items() if not name.endswith(".figures")}
        # The setting `shares_harmless` lists the addresses.
        del others["node.toml"]
        tables += (name for name, data in others.items() if b"zq@example" in data or b"note0zq" in data)
        self.oracle.expect(not tables, "a table is in a backup", "a backup", tables)

    def restore(self):
        """Restore the clinic's node from the latest backup, and update the oracle's expectations.

        Withdrawals and suspensions stay in effect. The clinic's own rules revert to those in the backup, as
        `comity node restore` reports.
        """
        file, self.oracle.own, self.approval = self.backup
        # The partner sends the invalidations back, but a step may run before they arrive.
        self.oracle.is_approved, self.oracle.invalidated = bool(self.approval), set()
        self.deployment.restore(file)
        self.is_calm = False
        self.was_restored = True
        self.version_ids = {}
        self.has_preview = False
        self.counts["restore"] += 1

    def renew(self):
        """Renew the node's certificate and credential, and check that the renewal succeeds."""
        readers = [
            NodeClient.from_directory(self.directory / "clinic", "reader").with_coalition(name)
            for name in self.deployment.coalitions
        ]
        ids = [
            e.id
            for reader in readers
            for e in reader.list_expiring_items()
            if e.is_default and e.kind != "consent"
        ]
        result = self.deployment.comity("renew", *ids, "--yes", status=None)
        self.oracle.expect(ids and result.status == 0, "plain work fails", "a renewal", result)
        self.counts["renew"] += 1

    def settle(self):
        """Act as the operator after a restore: redo whatever the restore may have undone, and confirm the rest."""
        if self.oracle.suspended:
            self.deployment.run_json_command("agent", "suspend", "a1")
        run = self.deployment.materialize("withdrawals", "people", test_inputs=self.test_inputs)
        self.oracle.expect(
            run.success, "plain work fails", "after a restore", extract_failure_messages(run.output)
        )
        self.deployment.run_json_command("node", "restore", "--confirm")
        self.confirm_list()
        self.is_calm = True
        # The backup may predate the point at which the agent was resumed.
        if not self.oracle.suspended:
            self.deployment.run_json_command("agent", "resume", "a1")

    # Auditing

    def report(self):
        """Check that `comity audit`, `why`, and `uses` agree with each other and with the data, in each coalition."""
        counts = [self._check_audit_report(coalition) for coalition in self.deployment.coalitions]
        if not self.was_restored:
            self.oracle.expect(counts[0] == counts[-1], "two coalitions disagree", "the reports", counts)
        self.counts["report"] += 1

    def end(self):
        """Make each kind of change in `CONTROL_EVENTS`, and check that the logs show the changes but leak nothing."""
        if not self.was_restored:
            self.back_up()
            self.restore()
        for word in ("start", "end"):
            self.deployment.comity("audit-mode", word, AUDIT_MODE_ASSET)
        ids = {}
        for coalition in self.deployment.coalitions:
            within = ("--coalition", coalition)
            terms = ("--subject", "automation/spare", "--kind", "automation", "--class", "data-steward")
            issued = self.deployment.comity(
                "credential", "issue", *terms, "--node-key", *within, "--json"
            ).json
            self.deployment.comity("credential", "revoke", issued["credential"], *within)
            ids[coalition] = self.deployment.run_json_command("node", "status", *within)["coalition"][:16]
        for coalition in ids:
            names = [AUDIT_MODE_ASSET] if coalition == STUDY else [STUDY, "pooled"]
            self._check_audit_log(
                coalition,
                [*names, *(coalition_id for other, coalition_id in ids.items() if other != coalition)],
            )
        # Network frames are encrypted, so inspect the checkpoints that they delivered to the partner's store instead.
        cosigned_rows = [
            execute_sql(path, "SELECT * FROM cosigned")
            for path in (self.directory / "institute").glob("store*.sqlite3")
        ]
        sent = str((self.deployment.witness.requests, cosigned_rows))
        self.oracle.check_no_leaks(sent, Rules("rule", "name", listed=True), "a witness")
        names = [
            marker
            for marker in (AUDIT_MODE_ASSET, STUDY, "out/files", "people", "automation")
            if marker in sent
        ]
        self.oracle.expect(not names, "a name is let out", "a witness", names)
        index = [path.read_bytes() for path in self.directory.glob("*/people.sqlite3*")]
        self.oracle.check_no_leaks(index, Rules("rule", "name", listed=True), "the person index")
        self.counts["person index"] += bool(index)
        self.counts["end"] += 1

    def _check_audit_log(self, coalition, foreign_identifiers):
        """Check that a coalition's audit report has a complete, witnessed log that shows all of `CONTROL_EVENTS`.

        The log must not contain any of the names in `foreign_identifiers`, which belong to other coalitions.
        """
        folder = self.directory / f"last-{coalition}"
        expect = self.oracle.expect
        self.deployment.comity("audit", "--out", folder, "--coalition", coalition, status=None)
        result = run_comity(
            "verify",
            folder,
            "--witness",
            self.deployment.witness.format_verifier_key(),
            "--json",
            status=None,
        ).json
        expect(not result["missing"], "a log is not whole", coalition, result["missing"])
        witnesses = {witness["name"].partition(".")[0] for witness in result["log"]["witnesses"]}
        is_witnessed = (
            witnesses == {"witness", *self.deployment.members[1:]} and not result["log"]["unwitnessed"]
        )
        expect(is_witnessed, "a log is not witnessed", coalition, result["log"])
        missing_events = CONTROL_EVENTS - {event["what"] for event in result["timeline"]}
        expect(
            not missing_events and not result["enforced"],
            "a timeline hides a change",
            coalition,
            missing_events,
        )
        short_report = self.directory / f"short-{coalition}"
        self.deployment.comity(
            "audit",
            "--after",
            folder,
            "--since",
            "2020-01-01",
            "--out",
            short_report,
            "--coalition",
            coalition,
        )
        later = run_comity(
            "verify",
            short_report,
            "--accept",
            "enforced,whole",
            "--after",
            folder,
            "--witness",
            self.deployment.witness.format_verifier_key(),
            "--json",
        ).json
        is_same = (later["continues"], later["totals"]) == (True, result["totals"])
        expect(is_same and later["headline"]["witnessed"], "a short report differs", coalition, later)
        # The bundles among these files contain the records of the control events.
        data = b"".join(path.read_bytes() for path in (folder / "log").iterdir())
        data += b"".join(map(b64decode, (folder / "log/observations").read_bytes().splitlines()))
        self.oracle.check_no_leaks(data, Rules("rule", "name", listed=True), "the log in a report")
        expect(
            coalition == STUDY or AUDIT_MODE_ASSET.encode() in data, "a log lacks its audit mode", coalition
        )
        leaks = [
            identifier
            for identifier in foreign_identifiers
            if identifier.encode() in data or identifier in data.hex()
        ]
        expect(not leaks, "a log names another coalition", coalition, leaks)

    def _check_audit_report(self, coalition):
        folder = self.directory / "report"
        oracle = self.oracle
        within = ("--coalition", coalition)
        shutil.rmtree(folder, ignore_errors=True)
        result = self.deployment.comity("audit", "--out", folder, *within, status=None)
        oracle.expect(result.status == 0 or self.was_restored, "a report is not complete", coalition, result)
        text = [path.read_bytes() for path in folder.rglob("*") if path.is_file()]
        oracle.check_no_leaks(text, Rules("rule", "name", listed=True), "a report")
        rows = [json.loads(line) for line in (folder / "decisions.jsonl").read_text().splitlines()]
        rows = [row for row in rows if row["outcome"] in ("execute", "restrict")]
        oracle.check_report_matches_tables(rows, coalition)
        for row in rows:
            is_stored = row["status"] in ("written", "partly written", "adopted")
            oracle.expect(is_stored == bool(row["versions"]), "a row has the wrong status", coalition, row)
            self.counts["stop in a report"] += bool(row["stops"])
        by_version = {version: row for row in rows for version in row["versions"]}
        for (where, name), versions in self.version_ids.items():
            if where == coalition:
                oracle.expect(set(versions) <= by_version.keys(), "a report lacks a version", name, versions)
                self._compare_with_why(name, by_version, within)
        exports = [
            row for row in by_version.values() if row["realm"] == "production" and "/out/" in row["asset"]
        ]
        if coalition == OWN:
            self._compare_with_uses([row for row in exports if f"{OWN}/people" in row["inputs"]])
        return Counter(row["asset"] for row in exports)

    def _compare_with_why(self, name, by_version, within):
        why = self.deployment.run_json_command("why", f"out/{name}" + "@north" * (name == "parted"), *within)
        if not self.oracle.expect(
            why and why["actuation"] in by_version, "why and audit disagree", name, why
        ):
            return
        row = by_version[why["actuation"]]
        decisions = [
            entry["decision"] for entry in why["intents"] if entry["intent"]["intent"] == row["record"]
        ]
        same = all(
            decision["outputs"][0]["mode"] == row["outcome"]
            for decision in decisions
            if decision and decision["decision"] == row["decision"] and len(decision["outputs"]) == 1
        )
        self.oracle.expect(same, "why and audit disagree", name, row)

    def _compare_with_uses(self, rows):
        uses = self.deployment.run_json_command("uses", "people", "--coalition", OWN)
        counted = Counter()
        for use in uses["uses"]:
            counted[use["asset"]] += use["steps"] - use["without_result"]
        reported = Counter(row["asset"] for row in rows)
        missing = reported - counted
        self.oracle.expect(not missing, "uses and audit disagree", "people", (reported, counted))


def _extract_traceback(log):
    """Return the last 1,500 characters of the first log line that has a traceback, or an empty string."""
    return next((line[-1500:] for line in log.splitlines() if "Traceback" in line), "")


def extract_failure_messages(output):
    """Return Comity's last two messages in `output`, or the end of `output` if it contains none."""
    return [line[line.index("Comity:") :][:400] for line in output.splitlines() if "Comity:" in line][
        -2:
    ] or output[-1200:]
