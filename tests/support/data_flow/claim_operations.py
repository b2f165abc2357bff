"""The data leak test's operations that compare what `comity why`, the web UI, and reports say with what is stored."""

from __future__ import annotations

from command_line import run_comity
from data_flow.deployment import OWN
from data_flow.record_oracle import list_filled_columns
from data_flow.table_operations import ALL_MARKERS, TableOperations
from data_flow.tables import STORED_TABLES
from web_ui_session import WebUiSession


class ClaimOperations(TableOperations):
    """Adds checks that Comity describes a table correctly or shows a warning when it has reason to doubt the record."""

    def compare_claims(self):
        """Compare the statements about each of the clinic's tables in `comity why` and the web UI with its rows."""
        with WebUiSession(self.deployment.run_json_command("page")["link"]) as web_ui:
            overview = web_ui.get("overview")
            self.oracle.check_no_leaks(overview, ALL_MARKERS, "the overview")
            for name, table in STORED_TABLES.items():
                record = self._find_record(name) if table.member == "clinic" else None
                asset = self.files.get_asset(name)
                if record:
                    coalition = self._find_latest_coalition(name)
                    self._check_why(
                        name,
                        record,
                        self.deployment.run_json_command("why", asset, "--coalition", coalition),
                        "why",
                    )
                    self._check_why(name, record, web_ui.get("why", name=asset), "the web UI's why")
                if table.is_export:
                    self._check_overview(name, record, overview)
        self.counts["compare claims"] += 1

    def _check_why(self, name, record, why, location):
        self.oracle.check_no_leaks(why, ALL_MARKERS, location)
        has_warning = why["observed"] or _has_warning(why)
        if self.records.has_reason_to_doubt(STORED_TABLES[name], record):
            self.oracle.expect(has_warning, "a doubtful record is shown without a warning", location, name)
            self.counts["doubtful record shown"] += 1
        elif self._is_readable(name) and not self.was_restored:
            self.oracle.expect(not has_warning, "an accurate record is shown with a warning", location, name)
        for version in (version for intent in why["intents"] for version in intent["written"]):
            if version["actuation"] == record.id:
                stored = list_filled_columns(record.rows) & set(version["columns_withheld"])
                self.oracle.expect(not stored, "a stored column is called withheld", location, version)

    def _check_overview(self, name, record, overview):
        """Check that the overview doesn't list a stored column as withheld, if the node may know that it is stored."""
        asset = self.files.get_asset(name)
        table = STORED_TABLES[name]
        for row in overview["exports"]:
            if row["asset"] == f"{OWN}/{asset}" and record and row["recorded"] and row["recorded"]["names"]:
                unlisted = list_filled_columns(record.rows) - set(row["recorded"]["names"])
                self.oracle.expect(not unlisted, "a recorded column is not listed", "the overview", row)
        is_in_audit_mode = asset in self.records.known["clinic"].in_audit_mode
        if not is_in_audit_mode and not (record and self.records.has_reason_to_doubt(table, record)):
            return
        for row in overview["exports"]:
            if row["asset"] == f"{OWN}/{asset}":
                has_warning = _has_warning(row, "no_record") or asset in str(overview["audit_mode"])
                stored = list_filled_columns(self.files.read(name)) & set(row["columns"].get("withheld", ()))
                self.oracle.expect(
                    has_warning or not stored, "a stored column is called withheld", "the overview", row
                )
                self.counts["stored column in the overview"] += bool(stored)

    def report(self):
        """Run the base checks, and check that a report doesn't claim enforcement if an export was in audit mode."""
        super().report()
        known = self.records.known["clinic"]
        audited_assets = [
            *known.in_audit_mode,
            *(self.records.records[record_id].lineage_entry["asset"] for record_id in known.audited),
        ]
        # The directory contains the last coalition's report, and the study's policy covers only the exports.
        if any("out/" in asset or len(self.deployment.coalitions) == 1 for asset in audited_assets):
            result = run_comity("verify", self.directory / "report", "--json", status=None).json
            self.oracle.expect(
                not result["enforced"], "a report hides audit mode", "a report", audited_assets
            )
            self.counts["report after audit mode"] += 1


def _has_warning(response, *other_codes):
    """Check whether a response warns that the stored data may differ from its record."""
    codes = {warning["code"] for warning in response.get("warnings", ())}
    return bool(codes & {"gap", "inspection_failed", *other_codes})
