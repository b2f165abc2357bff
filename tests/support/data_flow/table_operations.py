"""The data leak test's operations that write, change, adopt, inspect, and read the tables in `tables`."""

from __future__ import annotations

import copy

from data_flow.deployment import OWN, STUDY
from data_flow.operations import Operations, extract_failure_messages
from data_flow.oracle import PEOPLE, Rules, build_person_row
from data_flow.record_oracle import PROBLEM_STATUSES, Record, RecordOracle
from data_flow.table_runs import TableRunner
from data_flow.tables import EDITS, STORED_TABLES, TableFiles

ALL_MARKERS = Rules("rule", "name", listed=True)


class TableOperations(Operations):
    """Adds the operations after which a record may no longer describe the stored data."""

    def __init__(self, directory, coalitions, findings, counts):
        super().__init__(directory, coalitions, findings, counts)
        self.files, self.records = TableFiles(directory), RecordOracle(self.oracle)
        self.runner = TableRunner(self.deployment, self.files)
        self.backed_up_knowledge = None
        self.disruptions = 0

    # Writing tables

    def write(self, name, shape="plain"):
        """Materialize a table, in audit mode if its asset is in audit mode. An external file is delivered instead."""
        table = STORED_TABLES[name]
        asset = self.files.get_asset(name)
        if table.store == "external":
            return self.write_ungoverned(name, shape)
        before = self._find_record(name)
        is_plain = shape == "plain" and self._is_plain_source(table)
        run = self._materialize(asset, shape, table.member)
        if not run.success and "DROP TABLE" in run.output:
            # The query's columns differ from the table's, so follow the advice in the error.
            self.edit(name, "delete")
            run = self._materialize(asset, shape, table.member)
        if asset in self.records.known[table.member].in_audit_mode:
            self.oracle.expect(self._find_record(name) == before, "audit mode writes a record", name)
            self._track_unrecorded_write(asset, run, "write in audit mode")
            return run
        self.oracle.check_no_leaks(run.output, self.oracle.outgoing, f"the log and metadata of {name}")
        if not run.success:
            self.oracle.expect(not is_plain, "plain work fails", name, extract_failure_messages(run.output))
            if table.source:
                self._track_refused_read(table.source, run)
            return run
        self.counts[f"write {name}"] += 1
        source = self._check_read(table.source, "step") if table.source else None
        if record := self._add_new_record(name, before):
            self._check_governed_write(name, record, source)
        self.oracle.expect(record, "a version has no record", name)
        return run

    def prepare(self, name):
        """Bring a table and its source up to date, unless they already are."""
        table = STORED_TABLES[name]
        if table.source and not self._is_intact(table.source):
            self.prepare(table.source)
        if self._is_readable(name):
            return
        if table.member == "institute":
            self.make("files")
        self.write(name)
        if table.store == "external":
            self.adopt(name)

    def _check_governed_write(self, name, record, source):
        table = STORED_TABLES[name]
        # The partner returns the study's record of an export after a restore, so that write isn't lost.
        is_recoverable = table.is_export and (STUDY in self.deployment.coalitions or table.store == "files")
        self.records.latest_writes[self.files.get_asset(name)] = None if is_recoverable else record.id
        if table.is_export:
            # Adoption doesn't look for copies, so it must skip a derived table while an open export is downstream.
            is_exempt = (
                source
                and source.lineage_entry["adopted"]
                and (source.rules.closed or table.source == "landed")
            )
            is_traced = source and not is_exempt and source.matches(self.files.read(table.source))
            self.records.check_export(record.rows, name, has_known_copies=is_traced)

    def write_ungoverned(self, name, shape="plain"):
        """Materialize a table with definitions that don't call `govern`."""
        table = STORED_TABLES[name]
        asset = self.files.get_asset(name)
        if table.store == "external":
            self.test_inputs["batch"] += 1
            self.files.write(
                name, [row | {"batch": self.test_inputs["batch"]} for row in self.test_inputs["people"]]
            )
            self.records.touched.add(asset)
        else:
            if table.store == "duckdb":
                # The IO manager inserts by position, which would mix up the columns of an edited table.
                self.files.write(name, [])
            run = self._materialize(asset, shape, table.member, is_governed=False)
            self._track_unrecorded_write(asset, run, "write ungoverned")

    def _materialize(self, asset, shape="plain", member="clinic", *, is_governed=True):
        self.test_inputs["batch"] += 1
        return self.runner.materialize(
            asset, self.test_inputs | {"shape": shape}, member, is_governed=is_governed
        )

    def _track_unrecorded_write(self, asset, run, operation):
        self.records.touched.add(asset)
        if run.success:
            self.records.latest_writes.pop(asset, None)
            self.counts[operation] += 1

    # Changing tables and assets without a run

    def edit(self, name, change):
        """Edit a table manually. A table that doesn't exist is first created from the rows of all people."""
        # Edits identify people by their notes, which Comity withholds if a query derives them from email addresses.
        rows = [row for row in self.files.read(name) if row.get("note")]
        rows = rows or [build_person_row(number) | {"batch": 0} for number in PEOPLE]
        self.files.write(name, EDITS[change](rows))
        self.records.touched.add(self.files.get_asset(name))
        self.counts["edit"] += 1

    def rename(self, name):
        """Rename an asset in the project and move its data. Renaming it again restores the original name."""
        self.records.touched.add(self.files.get_asset(name))
        self.files.rename(name)
        self.records.touched.add(self.files.get_asset(name))
        self.counts["rename"] += 1

    def wipe(self, name):
        self.runner.wipe(asset := self.files.get_asset(name))
        self.records.latest_writes.pop(asset, None)
        self.counts["wipe"] += 1

    def start_audit_mode(self, name):
        member = STORED_TABLES[name].member
        asset = self.files.get_asset(name)
        if not self.deployment.comity("audit-mode", "start", asset, member=member, status=None).status:
            self.records.known[member].in_audit_mode.add(asset)
            if record := self._find_record(name):
                self.records.known[member].audited.add(record.id)
            self.counts["start audit mode"] += 1

    def end_audit_mode(self):
        for member in self.deployment.members:
            for asset in sorted(self.records.known[member].in_audit_mode):
                self.deployment.comity("audit-mode", "end", asset, member=member)
            self.records.known[member].in_audit_mode.clear()

    def fail_check(self, name):
        """Publish a failed check of a table's latest version."""
        member = STORED_TABLES[name].member
        record = self._find_record(name)
        arguments = ("--failed", "--coalition", _get_coalition(name))
        if record and self.deployment.run_json_command(
            "verification", "publish", record.id, *arguments, member=member
        ):
            self.records.known[member].failed.add(record.id)
            self.disruptions += 1
            self.counts["fail check"] += 1

    def back_up(self):
        super().back_up()
        self.backed_up_knowledge = copy.deepcopy(self.records.known["clinic"])

    def restore(self):
        super().restore()
        self.records.known["clinic"] = copy.deepcopy(self.backed_up_knowledge)
        self.disruptions += 1

    def change_list(self, numbers, spelling):
        super().change_list(numbers, spelling)
        self.disruptions += 1

    # Adopting and inspecting

    def adopt(self, *names):
        """Run `comity adopt` on some tables of one member, and check each version that it records."""
        member = STORED_TABLES[names[0]].member
        # The command also adopts the external assets that the selected assets read.
        affected = dict.fromkeys([*filter(None, (STORED_TABLES[name].source for name in names)), *names])
        before = {name: (self._find_record(name), self.files.read(name)) for name in affected}
        result = self.runner.run_command("adopt", map(self.files.get_asset, names), member)
        self.oracle.check_no_leaks(result, ALL_MARKERS, "the output of adopt")
        self.oracle.expect(result.output or not self.is_calm, "plain work fails", "adopt", result)
        for name, (replaced, rows) in before.items():
            self.oracle.expect(self.files.read(name) == rows, "adoption changes data", name)
            if record := self._add_new_record(name, replaced):
                self.records.check_adoption(STORED_TABLES[name], self.files.get_asset(name), replaced, record)
                self.counts[f"adopt {name}"] += 1
        self.counts["adopt"] += 1

    def inspect(self, *names):
        """Run `comity inspect` on some tables of one member, and compare its results with the stored data."""
        member = STORED_TABLES[names[0]].member
        before = {name: (self._find_record(name), self.files.read(name)) for name in names}
        result = self.runner.run_command("inspect", map(self.files.get_asset, names), member)
        self.oracle.check_no_leaks(result, ALL_MARKERS, "the output of inspect")
        if not self.oracle.expect(result.output, "plain work fails", "inspect", result):
            return
        statuses = {entry["asset"]: entry["status"] for entry in result.json["assets"]}
        has_problem = any(status in PROBLEM_STATUSES for status in statuses.values())
        self.oracle.expect(result.status == has_problem, "an exit status is wrong", "inspect", result)
        for name, (record, rows) in before.items():
            is_unchanged = (self._find_record(name), self.files.read(name)) == (record, rows)
            self.oracle.expect(is_unchanged, "an inspection changes data or records", name)
            status = statuses.get(asset := self.files.get_asset(name))
            self.records.check_inspection(STORED_TABLES[name], asset, record, rows, status)
            self.counts[f"inspect {status}"] += 1

    # Reading tables

    def upload(self, name, mode):
        """Run the step that uploads an export, which it has either `loaded` or listed in its `deps`."""
        sent = self.directory / "sent.csv"
        rules = self.oracle.own
        sent.unlink(missing_ok=True)
        # A Cedar rule on all outgoing assets also applies to the upload, where Comity can't enforce it.
        is_allowed = rules.closed and rules.lines and not rules.agents and rules.email != "columns"
        # The same goes for the study's rules, because the study decides on a step that reads its assets.
        is_allowed = is_allowed and not (STUDY in self.deployment.coalitions and self.oracle.study != rules)
        is_plain = (
            is_allowed and self._is_readable(name) and (mode == "deps" or STORED_TABLES[name].is_hashed)
        )
        run = self._materialize(f"upload/{name}_{mode}")
        self.oracle.check_no_leaks(run.output, ALL_MARKERS, "the log of an upload")
        if not sent.exists():
            failure = extract_failure_messages(run.output)
            self.oracle.expect(not is_plain, "plain work fails", f"the upload of {name} ({mode})", failure)
            self._track_refused_read(name, run)
            self.counts["upload refused"] += 1
            return
        record = self._check_read(name, reader := f"upload ({mode})")
        self.records.check_upload(
            STORED_TABLES[name], record, self.files.read(name), sent.read_text(), reader
        )
        self.counts[f"upload {mode}"] += 1

    def read_in_script(self, name):
        """Read one of the clinic's database tables in a `comity.step` block."""
        table = STORED_TABLES[name]
        asset = self.files.get_asset(name)
        is_plain = self._is_readable(name)
        with self.files.connect() as database:
            location = (database, self.files.get_relation(name), table.is_hashed)
            run = self.deployment.call_script_function("read_table", asset, *location)
        self.oracle.expect(run.success or not is_plain, "plain work fails", f"a script on {name}", run.output)
        if run.success:
            self._check_read(name, "script")
            self.counts["read in script"] += 1

    def _check_read(self, name, reader):
        """Check that a step was entitled to read a table, and return the record that it relied on."""
        record = self._find_record(name)
        asset = self.files.get_asset(name)
        self.records.check_read(STORED_TABLES[name], asset, record, self.files.read(name), reader)
        return record

    def _track_refused_read(self, name, run):
        """Track whether a Dagster step that reads an unhashed table has reported a lost write to the node."""
        table = STORED_TABLES[name]
        record = self._find_record(name)
        is_lost = (
            record and not record.is_hashed and self.records.is_write_lost(table, self.files.get_asset(name))
        )
        if is_lost and "after the node's backup" in run.output:
            self.records.known[table.member].overwritten.add(record.id)
            self.counts["lost write reported"] += 1

    def _is_readable(self, name):
        """Check whether nothing has happened since a table was recorded that could make Comity refuse a read."""
        is_intact = self.is_calm and self._is_intact(name)
        return is_intact and self._find_record(name).conditions == self._get_conditions()

    def _is_intact(self, name):
        """Check whether a table has a valid record, and nobody has interfered with it since."""
        table = STORED_TABLES[name]
        asset = self.files.get_asset(name)
        version = self._show_latest_version(name)
        return (
            version is not None
            and not (version["against"] or version["marks"])
            and self.records.records[version["actuation"]].id not in self.records.known[table.member].audited
            and asset not in self.records.touched
            and not self.records.is_write_lost(table, asset)
        )

    def _is_plain_source(self, table):
        """Check whether a table's input is readable and has no values that the rules would refuse."""
        if table.member != "clinic" or not self.is_calm or self.oracle.outgoing.closed == "hasty":
            return False
        if not table.source:
            return True
        rows = self.files.read(table.source)
        return self._is_readable(table.source) and rows and not any("@" in row["note"] for row in rows)

    # Records

    def _get_conditions(self):
        return (self.oracle.own, self.oracle.study, self.disruptions)

    def _find_latest_coalition(self, name):
        """Return the coalition with a table's latest record. A partner may return a record that a restore lost."""
        if not (self.was_restored and self._is_recorded_twice(name)):
            return _get_coalition(name)
        own_version, shared_version = (
            self._show_latest_version(name, coalition) for coalition in (OWN, STUDY)
        )
        return (
            STUDY
            if shared_version
            and (not own_version or shared_version["generation"] > own_version["generation"])
            else OWN
        )

    def _is_recorded_twice(self, name):
        return STUDY in self.deployment.coalitions and STORED_TABLES[name].is_export

    def _show_latest_version(self, name, coalition=""):
        coalition = coalition or self._find_latest_coalition(name)
        arguments = ("lineage", "show", self.files.get_asset(name), "--coalition", coalition)
        lineage = self.deployment.run_json_command(*arguments, member=STORED_TABLES[name].member)
        return lineage["actuations"][0] if lineage else None

    def _find_record(self, name):
        """Return the version that the node considers the latest, or `None` if it has none."""
        version = self._show_latest_version(name)
        return self.records.records.get(version["actuation"]) if version else None

    def _add_new_record(self, name, before):
        """Check a table's latest version against its stored rows and return it, unless that version isn't new."""
        version = self._show_latest_version(name)
        table = STORED_TABLES[name]
        rows = self.files.read(name)
        if not version or version["actuation"] in self.records.records:
            return None
        record = Record(version, rows, self.oracle.outgoing, self._get_conditions())
        self.records.add_record(table, self.files.get_asset(name), record)
        if self._is_recorded_twice(name) and (shared_version := self._show_latest_version(name, STUDY)):
            self.records.records.setdefault(shared_version["actuation"], record)
        self.oracle.check_record_matches_table(
            version | {"rows": version["rows"] or len(rows)}, rows, rows, None, name
        )
        if table.member == "institute":
            location = "a table that is derived from its data" + " and has no earlier record" * (
                before is None
            )
            self.oracle.expect(
                OWN in version["governance"]["owners"], "a partner is not an owner", location, version
            )
        return record


def _get_coalition(name):
    return OWN if STORED_TABLES[name].member == "clinic" else STUDY
