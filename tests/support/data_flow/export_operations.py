"""The data leak test's operations that run `comity export`, and search everything that it writes."""

from __future__ import annotations

import gzip
import hashlib
import json
import shutil
from dataclasses import dataclass, replace

from comity_process import DEVNULL, PIPE, ComityProcess
from command_line import CommandResult, run_comity
from data_flow.deployment import OWN, STUDY, capture_step_log
from data_flow.export_sources import (
    DESTINATION_MARKER,
    FROM_OTHER_RUNNERS,
    RECORDED,
    SOURCE_MARKER,
    UNRECORDED,
    ExportSources,
    PreparedSource,
    extract_file_text,
    read_folder_text,
    watch_temporary_files,
)
from data_flow.list_operations import LIST, STOPPED, ListOperations
from data_flow.oracle import PEOPLE, build_person_row
from data_flow.stores import read_rows
from data_flow.table_operations import ALL_MARKERS
from file_contents import find_paths_containing
from in_process_nodes import build_clean_environment
from study_coalitions import wait_until_truthy

ASSET = "out/sent"
SUFFIXES = ("csv", "csv.gz", "parquet")


@dataclass(frozen=True)
class ExportRun:
    """The options for one export.

    Attributes:
        listed: The people to import into the withdrawal list with `--list`, or `None` to import no list.
        kill_after: The number of the node's commits after which the node and the command are killed, if not 0.
        refusal: The reason that the export must be refused, if there is one.
    """

    suffix: str = "csv"
    listed: frozenset | None = None
    has_bundle: bool = False
    kill_after: int = 0
    refusal: str = ""


class ExportOperations(ListOperations):
    """Adds the operations that send a file to a vendor with `comity export`."""

    def __init__(self, directory, coalitions, findings, counts):
        super().__init__(directory, coalitions, findings, counts)
        self.sources = ExportSources(directory)
        self.outbox = directory / DESTINATION_MARKER
        self.temporary = directory / "temporary"
        self.outbox.mkdir()
        self.temporary.mkdir()
        self.last_delivery = ""
        self._abandoned = []

    def export(self, name, run):
        """Export one of `export_sources.SOURCES`, and check the delivered file and its records."""
        source = self._prepare_source(name)
        if source is not None and self._export(name, source, run):
            self.counts[f"export {name}"] += 1
        if run.listed is not None:
            self.confirm_list()

    def export_edited(self, kind):
        """Edit a recorded source and try to export it. Only the hash check prevents a leak of the email addresses."""
        if source := self._prepare_source(f"recorded {kind}"):
            self.sources.edit_recorded(kind, source.rows)
            self._export(f"edited {kind}", source, ExportRun(refusal="an edited source"))

    def export_in_audit_mode(self, asset):
        """Export while the export or its list is in audit mode. Afterward, the earlier command must work again."""
        default_run = ExportRun(listed=self.oracle.withdrawn if asset == LIST else None)
        self.export("unrecorded csv", default_run)
        if self.deployment.comity("audit-mode", "start", asset, status=None).status:
            return
        listed = frozenset(PEOPLE) - self.oracle.withdrawn if asset == LIST else None
        self.export("unrecorded csv", ExportRun(listed=listed, refusal="audit mode"))
        self.deployment.comity("audit-mode", "end", asset)
        self.export("unrecorded csv", default_run)
        if asset == LIST:
            self.replace_list(self.oracle.withdrawn, 0)
            self.confirm_list()

    def _prepare_source(self, name):
        self.test_inputs["batch"] += 1
        rows = [row | {"batch": str(self.test_inputs["batch"])} for row in self.test_inputs["people"]]
        kind = name.rpartition(" ")[2]
        if name in UNRECORDED:
            return PreparedSource(self.sources.write(kind, "unrecorded", rows), rows)
        if name in RECORDED:
            output, value = self.sources.build_output(kind, rows)
            run = self.deployment.call_script_function("write_output", output, value)
            may_fail = not self.is_calm or self.oracle.own.sealed or self.oracle.own.seals_sources
            self.oracle.expect(run.success or may_fail, "plain work fails", name, run.output)
            options, _ = self.sources.locate(kind, "recorded")
            return PreparedSource(options, rows, output.name) if run.success else None
        if name in FROM_OTHER_RUNNERS:
            count_before = self.counts[f"make {name}"]
            self.make(name)
            if self.counts[f"make {name}"] == count_before:
                return None
        if name == "people" and (self.oracle.own.sealed or self.oracle.own.seals_sources):
            return PreparedSource(["--from", self.directory / "own/people.parquet"], rows, name)
        return self.sources.find_stored(name)

    def _export(self, name, source, run):
        """Run the command, check what it wrote, and return whether it delivered a file."""
        destination = self.outbox / f"sent.{run.suffix}"
        bundle = self.directory / "sent.bundle"
        bundle.unlink(missing_ok=True)
        arguments = ["export", ASSET, *source.options, "--to", destination, "--wait", 3, "--json"]
        # One allowlist covers all sources, and the list may have everyone.
        arguments += ["--allow-missing-columns", "--allow-empty"]
        arguments += ["--bundle", bundle] * run.has_bundle + self._prepare_list(name, run.listed)
        before = {path: path.read_bytes() for path in self.outbox.iterdir()}
        result, staged = self._run_export(arguments, run.kill_after)
        report = json.loads(result.output) if result.output.endswith("}\n") else {}
        # The report omits a list that hasn't changed.
        if report.get("lists") or (run.listed is not None and not result.status):
            self._use_list(run.listed, 0)
            self.counts["export with a list"] += 1
        self.oracle.check_no_leaks(result, ALL_MARKERS, "the output of an export")
        self.oracle.expect("Traceback" not in result.errors, "a defect is logged", "an export", result.errors)
        self._check_staged_files(staged, run)
        changed = [path for path in self.outbox.iterdir() if before.get(path) != path.read_bytes()]
        self.oracle.check_no_leaks(
            list(map(extract_file_text, changed)), self.oracle.outgoing, "a destination"
        )
        self.oracle.expect(
            destination.exists() or destination not in before, "a delivered file is lost", name
        )
        others = [path for path in changed if path != destination]
        self.oracle.expect(run.kill_after or not others, "a destination gets another file", name, others)
        if destination in changed:
            self._check_delivered_file(name, source, destination, run)
        if run.listed is not None and STOPPED in result.output + result.errors and self._has_reported_loss():
            # The imported list lacks people whom the previous one had, which the operator intends.
            self.oracle.expect(not changed, "a failed export sends a file", name, result)
            self._use_list(run.listed, 0)
            self.confirm_list()
            return self._export(name, source, run)
        if run.listed is None and "was last imported with --list" in result.errors:
            # The operator adds the option that the message asks for.
            self.oracle.expect(not changed, "a failed export sends a file", name, result)
            self.counts["export refused for a missing --list"] += 1
            return self._export(name, source, replace(run, listed=self.oracle.withdrawn))
        if result.status:
            self._check_failure(name, result, run, is_sent=destination in changed)
            return False
        self.oracle.expect(not self._find_refusal(run), "an export is not refused", name, result)
        self._check_report(name, source, destination, report)
        self.oracle.expect(bundle.exists() == run.has_bundle, "a bundle is missing or unwanted", name)
        if run.has_bundle:
            self._check_bundle(bundle, destination, report["fingerprint"])
        return True

    def _prepare_list(self, name, numbers):
        """Write a list with all of each person's columns, in the source's database if it has one."""
        if numbers is None:
            return []
        kind = name.rpartition(" ")[2] if " " in name else "csv"
        unrelated_row = {"pid": "Other", "email": "other@example.org", "note": "other", "code": "0"}
        options = self.sources.write(kind, "list", [unrelated_row, *map(build_person_row, sorted(numbers))])
        return ["--list", f"{LIST}={options[-1]}", "--id-column", "pid"]

    def _run_export(self, arguments, kill_after):
        """Return the command's result, and the text of the files that were seen in its temporary directory."""
        if not kill_after:
            with watch_temporary_files(self.temporary) as staged, capture_step_log() as log:
                result = self.deployment.comity(*arguments, status=None)
            return replace(result, errors=log.getvalue() + result.errors), staged
        variables = build_clean_environment(
            COMITY_HOME=str(self.directory / "clinic"), TMPDIR=str(self.temporary)
        )
        with (
            self.deployment.kill_after_commits(kill_after) as victims,
            ComityProcess(
                list(map(str, arguments)), variables, stdin=DEVNULL, stdout=PIPE, stderr=PIPE
            ) as job,
        ):
            victims.append(job)
            output = job.communicate(timeout=120)
        self.counts["killed export"] += job.wait() < 0
        return CommandResult(job.wait(), *output), read_folder_text(self.temporary)

    def _check_staged_files(self, staged, run):
        """Check the temporary files. An imported list may have its IDs there, but no other column."""
        text = str([entry for entry in staged if entry not in self._abandoned])
        for number in run.listed or ():
            text = text.replace(build_person_row(number)["pid"], "")
        self.oracle.check_no_leaks(text, self.oracle.outgoing, "the temporary directory")
        self.counts["staged file"] += "zq" in text
        left = read_folder_text(self.temporary)
        is_clean = run.kill_after or set(left) <= set(self._abandoned)
        self.oracle.expect(is_clean, "a temporary file is left", "an export", list(self.temporary.rglob("*")))
        self._abandoned = left

    def _find_refusal(self, run):
        """Return the reason that the export must be refused, if there is one."""
        if self.oracle.own.sealed or self.oracle.study.sealed:
            return "sealing"
        return run.refusal or ("" if self.oracle.outgoing.closed else "no allowlist")

    def _check_failure(self, name, result, run, *, is_sent):
        refusal = self._find_refusal(run)
        is_hasty = self.oracle.outgoing.closed == "hasty"
        # A new list can't be applied to IDs that are already pseudonyms.
        is_too_late = name in FROM_OTHER_RUNNERS and run.listed is not None and self.oracle.outgoing.pseudonym
        has_unused_list = run.listed is not None and not self.oracle.outgoing.listed
        may_fail = refusal or is_hasty or is_too_late or has_unused_list or run.kill_after or not self.is_calm
        self.oracle.expect(may_fail, "plain work fails", f"an export of {name}", result.errors)
        self.oracle.expect(run.kill_after or not is_sent, "a failed export sends a file", name, result)
        self.counts[f"export refused for {refusal or 'another reason'}"] += 1

    def _check_delivered_file(self, name, source, destination, run):
        """Check that the destination has a complete and recorded file, even if the command was killed."""
        location = f"an export of {name}"
        file = destination
        if run.suffix.endswith(".gz"):
            file = self.directory / "decompressed.csv"
            file.write_bytes(gzip.decompress(destination.read_bytes()))
        rows = read_rows(file)
        self.oracle.check_rows_preserved(rows, source.rows, self.oracle.outgoing, location)
        self.oracle.check_pseudonyms_stable(rows, location)
        self._check_version_records("sent", rows, rows, file)
        self.counts[f"export to {run.suffix}"] += 1

    def _check_report(self, name, source, destination, report):
        expected = {
            "outcome": "delivered",
            "source_asset": source.asset,
            "sha256": hashlib.sha256(destination.read_bytes()).hexdigest(),
        }
        actual = {key: report[key].removeprefix(f"{OWN}/") for key in expected}
        self.oracle.expect(actual == expected, "an export's report is untrue", name, report)
        self.oracle.expect(not any(self.temporary.iterdir()), "a temporary file is left", "a later export")
        self.last_delivery = report["delivery"]

    def _check_bundle(self, bundle, destination, fingerprint):
        result = run_comity(
            "verify", bundle, "--data", destination, "--fingerprint", fingerprint, status=None
        )
        self.oracle.expect(not result.status, "plain work fails", "verifying an export", result)
        data = bundle.read_bytes()
        self.oracle.check_no_leaks((data, result), ALL_MARKERS, "the bundle of an export")
        self.oracle.expect(SOURCE_MARKER.encode() not in data, "a location is let out", "a bundle")
        self.counts["export with a bundle"] += 1

    def check_export_locations(self):
        """Check that the clinic sees the export's destination, and that no partner or witness learns any location."""
        deployment = self.deployment
        if self.last_delivery and not self.was_restored:
            why = deployment.comity("why", ASSET, "--coalition", OWN)
            self.oracle.check_no_leaks(why, ALL_MARKERS, "why of an export")
            self.counts["destination shown"] += DESTINATION_MARKER in why.output
        texts = {"a witness": str(deployment.witness.requests)}
        if STUDY in deployment.coalitions and (latest := self._show_lineage("clinic")):
            wait_until_truthy(
                lambda: (self._show_lineage("institute") or {}).get("target") == latest["target"]
            )
            folder = self.directory / "partner-report"
            shutil.rmtree(folder, ignore_errors=True)
            results = [
                deployment.comity(*arguments, member="institute", status=None)
                for arguments in (("why", f"{OWN}/{ASSET}", "--json"), ("audit", "--out", folder))
            ]
            texts["a partner's report"] = str([results, read_folder_text(folder)])
            texts["a partner's log"] = (self.directory / "institute.log").read_text()
            self.oracle.check_no_leaks(texts, ALL_MARKERS, "a partner's view of an export")
            self.counts["partner sees an export"] += ASSET in texts["a partner's report"]
        for marker in (SOURCE_MARKER, DESTINATION_MARKER):
            leak_locations = [location for location, text in texts.items() if marker in text]
            leak_locations += find_paths_containing(self.directory / "institute", marker)
            self.oracle.expect(not leak_locations, "a location is let out", "a partner", leak_locations)

    def _show_lineage(self, member):
        return self.deployment.run_json_command(
            "lineage", "show", f"{OWN}/{ASSET}", "--coalition", STUDY, member=member
        )

    def export_sealed(self):
        """Seal the source tables, which still allows some exports, and then the exports too, which allows none."""
        for change in ({"seals_sources": True}, {"sealed": True}):
            self.change_rules(replace(self.oracle.own, **change))
            self.back_up()
            run = self.deployment.materialize("people", test_inputs=self.test_inputs)
            self.oracle.expect(run.success, "plain work fails", "sealing people", run.output)
            is_readable = "zq@" in extract_file_text(self.directory / "own/people.parquet")
            self.oracle.expect(not is_readable, "a sealed value is on a disk", "people")
            # The export has only a wildcard entry, so it inherits its source's sealing.
            self.export("people", ExportRun("parquet", refusal="sealing"))
            self.export("unrecorded parquet", ExportRun("parquet"))
