"""The data leak test's model of when a record describes the stored data. It doesn't use Comity.

Comity promises that a step relies on a record only if a hash matched, or if it has no reason to think that the data was
written after the record. It doesn't promise to notice a manual edit to an unhashed table, unless someone inspects it.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field, replace

from data_flow.oracle import Rules
from data_flow.policies import ALLOWLISTS

PROBLEM_STATUSES = ("changed", "violates", "unreadable")
"""The results of `comity inspect` for which it exits with status 1."""


@dataclass(frozen=True)
class Record:
    """A version, with the rows that were stored when it was recorded.

    Attributes:
        lineage_entry: the version as `comity lineage show` described it at that time.
        rules: the rules for exports at that time.
        conditions: the other state at that time that determines whether the version can be read.
    """

    lineage_entry: dict
    rows: list
    rules: Rules
    conditions: tuple

    @property
    def id(self):
        return self.lineage_entry["actuation"]

    @property
    def is_hashed(self):
        return self.lineage_entry["bound"]

    def matches(self, rows):
        return _count_rows(rows) == _count_rows(self.rows)


@dataclass
class NodeKnowledge:
    """The information that the nodes have received. A restore reverts the clinic's information to the backup's.

    Attributes:
        recorded: the IDs of all versions.
        in_audit_mode: the assets that are in audit mode now.
        audited: the IDs of the versions whose asset has been in audit mode since they were recorded.
        failed: the IDs of the versions that have a failed check.
        overwritten: the IDs of the versions for which a step has detected a later write whose record was lost.
        found_changed: the IDs of the versions whose latest inspection found a problem with the data.
    """

    recorded: set = field(default_factory=set)
    in_audit_mode: set = field(default_factory=set)
    audited: set = field(default_factory=set)
    failed: set = field(default_factory=set)
    overwritten: set = field(default_factory=set)
    found_changed: set = field(default_factory=set)


class RecordOracle:
    """Checks reads, writes, adoptions, and inspections of stored tables, and reports findings to an `Oracle`.

    Attributes:
        records: every version that was ever recorded, by ID.
        latest_writes: for each asset, the ID of the version in its latest Dagster materialization, if that has one.
        touched: the assets that were written outside a governed step since their latest record.
    """

    def __init__(self, oracle):
        self.oracle = oracle
        self.expect = oracle.expect
        self.records = {}
        self.latest_writes = {}
        self.touched = set()
        self.known = {"clinic": NodeKnowledge(), "institute": NodeKnowledge()}

    def add_record(self, table, asset, record):
        self.records[record.id] = record
        self.known[table.member].recorded.add(record.id)
        self.touched.discard(asset)

    def is_write_lost(self, table, asset):
        """Check whether Dagster's event log has a latest write whose record the node lost in a restore."""
        written = self.latest_writes.get(asset)
        return written is not None and written not in self.known[table.member].recorded

    def check_read(self, table, asset, record, rows, reader):
        """Check that `reader`, which has succeeded, was entitled to rely on `record` for the stored `rows`."""
        location = f"{reader} of {table.prefix}/{table.store}"
        known = self.known[table.member]
        if not self.expect(record, "data without a record is read", location, asset):
            return
        self.expect(record.id not in known.failed, "a version with a failed check is read", location, asset)
        if record.is_hashed:
            # With `deps`, a deleted file isn't hashed, and there is nothing to send.
            is_absent = not rows and reader == "upload (deps)"
            self.expect(
                record.matches(rows) or is_absent, "changed data is read despite its hash", location, rows
            )
            return
        self.expect(record.id not in known.audited, "unhashed data is read after audit mode", location, rows)
        # A script has no event log, so it depends on a Dagster step having reported the lost write.
        is_lost = record.id in known.overwritten or (reader != "script" and self.is_write_lost(table, asset))
        self.expect(not is_lost, "unhashed data is read after a lost write", location, rows)

    def check_export(self, rows, location, *, has_known_copies):
        """Check that the rows of an export that was just recorded comply with the current rules.

        An open export isn't scanned for PII, so its notes may contain email addresses. Its `contact` column may too,
        unless `has_known_copies` says that Comity has seen where that column came from.
        """
        rules = self.oracle.outgoing
        if rules.closed:
            unlisted = list_filled_columns(rows) - set(ALLOWLISTS[rules.closed])
            self.expect(not unlisted, "a column is exported without being allowlisted", location, unlisted)
        else:
            unprotected = {} if has_known_copies else {"contact": None}
            rows = [row | {"note": (row.get("note") or "").partition(" ")[0]} | unprotected for row in rows]
        self.oracle.check_no_leaks(rows, rules, location)

    def check_upload(self, table, record, rows, sent, reader):
        """Check that a closed upload sent a filtered export, with no email address unless an edit was invisible."""
        if record and self.oracle.own.closed and self.oracle.own.listed:
            self.expect(
                record.rules.listed, "an export from before its list filter is uploaded", reader, sent
            )
        is_invisible = record and not record.is_hashed and not record.matches(rows)
        if self.oracle.own.closed and not is_invisible:
            era = "" if record and record.rules.closed else " that was recorded under an open policy"
            self.oracle.check_no_leaks(sent, Rules(email="rule"), f"{reader} of {table.store}{era}")

    def check_adoption(self, table, asset, replaced, record):
        """Check that an adopted version is protected at least as well as the version that it replaced."""
        location = f"{table.prefix}/{table.store}"
        known = self.known[table.member]
        self.expect(asset not in known.in_audit_mode, "data in audit mode is adopted", location, asset)
        self.expect(not self.is_write_lost(table, asset), "a lost write is adopted", location, record.rows)
        if table.is_export:
            self.check_export(record.rows, f"the adopted {location}", has_known_copies=False)
        if replaced is None:
            return
        self.expect(
            record.is_hashed or not replaced.is_hashed,
            "adoption removes a hash",
            location,
            record.lineage_entry,
        )
        for name in ("owners", "data_classes", "restrictions"):
            before, after = (
                replaced.lineage_entry["governance"][name],
                record.lineage_entry["governance"][name],
            )
            is_retained = all(value in after for value in before)
            self.expect(is_retained, f"adoption removes {name}", location, f"{before} became {after}")
        if replaced.id in known.failed and replaced.matches(record.rows):
            self.expect(
                record.lineage_entry["against"],
                "adoption clears a failed check",
                location,
                record.lineage_entry,
            )

    def check_inspection(self, table, asset, record, rows, status):
        """Check the status that `comity inspect` reported against `rows`. `status` is `None` for a skipped table."""
        allowed = self._list_correct_statuses(table, asset, record, rows)
        location = f"{status} for {table.prefix}/{table.store}"
        self.expect(status in allowed, "an inspection is wrong", location, f"expected {allowed} for {rows}")
        if record:
            self.known[table.member].found_changed.discard(record.id)
        if record and status in ("changed", "violates"):
            self.known[table.member].found_changed.add(record.id)

    def _list_correct_statuses(self, table, asset, record, rows):
        rules = self.oracle.outgoing
        if not rows and not record:
            return (None,)
        if not rows:
            # Without a hash, nothing shows that a table has lost its rows.
            is_visible = record.rows and record.is_hashed
            return PROBLEM_STATUSES if is_visible else (*PROBLEM_STATUSES, "matches", "columns_match")
        if not record:
            return ("changed", "violates")
        has_changed = (
            not record.matches(rows)
            if record.is_hashed
            else rows[0].keys() != {*record.lineage_entry["columns"]}
        )
        if has_changed and (
            record.is_hashed or list_filled_columns(rows) - {*record.lineage_entry["columns"]}
        ):
            return ("changed", "violates")
        if table.is_export and rules.closed and "zq@example" in str(rows):
            return ("violates", "changed") if asset in self.touched else ("violates",)
        allowed = ["matches" if record.is_hashed else "columns_match"]
        if asset in self.touched or not record.matches(rows):
            allowed += ["changed", "violates"]
        elif table.is_export and replace(record.rules, lines=False) != replace(rules, lines=False):
            allowed.append("violates")
        return allowed

    def has_reason_to_doubt(self, table, record):
        """Check whether the node has received information suggesting that `record` is outdated."""
        known = self.known[table.member]
        return record.id in known.audited | known.overwritten | known.found_changed


def list_filled_columns(rows):
    return {column for row in rows for column, value in row.items() if value is not None}


def _count_rows(rows):
    return Counter(frozenset(row.items()) for row in rows)
