"""Verifies an audit report offline, for `comity verify FOLDER`.

The report's rows, CSV file, and HTML page are derived again from the verified records and compared with its files. No
node is needed. Spec: docs/spec/report.md.
"""

from __future__ import annotations

import hashlib
import re
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from itertools import chain, groupby, zip_longest
from pathlib import Path
from typing import Any, Final

import msgspec

from comity.attestation.bundles.offline import OnProgress
from comity.attestation.bundles.roots import Roots
from comity.node.audit import row_sources
from comity.node.audit.adverse_records import AdverseRecordFinder
from comity.node.audit.bundling import RecordsById
from comity.node.audit.completeness import compute_log_verdict
from comity.node.audit.file_encoding import (
    encode_csv_header,
    encode_csv_row,
    encode_jsonl_row,
    finalize_row,
    get_row_key,
    iter_policy_files,
    list_policy_paths_by_epoch,
    read_report_rows,
)
from comity.node.audit.html_report import render_html_report
from comity.node.audit.legacy import rows_v1
from comity.node.audit.log_files import LogManifest
from comity.node.audit.log_verdict import LogVerdict
from comity.node.audit.past_governance import GovernanceHistory
from comity.node.audit.row_counts import RowTally
from comity.node.audit.row_deliveries import encode_delivery_details
from comity.node.audit.row_grants import is_own_grant
from comity.node.audit.row_keys import is_key_delivery
from comity.node.audit.rows import ReportRow, describe_row
from comity.node.audit.rows_from_records import RowSource
from comity.node.audit.signed_folder import (
    PROOF_FILE,
    ROOTS_FILE,
    STATEMENT_FILE,
    VerifiedBundle,
    build_folder_error,
    read_verified_bundle,
)
from comity.node.audit.statement import (
    CSV_FILE,
    HTML_FILE,
    JSONL_FILE,
    ReportStatement,
    read_report_statement,
)
from comity.node.audit.store_gaps import LISTED_FINDINGS_MAX
from comity.node.store.history import StoredRecord
from comity.protocol.decision_inputs.governance_index import REVOKING_KINDS
from comity.protocol.errors import VerificationError
from comity.protocol.serialization.identifiers import sha256

_QUOTED_MAX: Final = 80
"""The maximum number of characters that an error quotes from a line that differs."""


@dataclass(slots=True)
class ReportCheckResult:
    """The result of verifying an audit report's folder.

    Attributes:
        verdict: the result of checking the report's log, or `None` if the report has no log.
        proof: the bundle that proves the signature on the report's `statement.json`.
        totals: the number of rows that bundles prove, by outcome.
        statuses: the number of rows by status, including unproved rows. `None` if the format has no statuses.
        difference: where the HTML page or another file is wrong. Set only if the log check also found problems.
        gap: if this report continues an earlier one, the interval between their reporting periods.
        reworded: for a report in an older format, the files whose wording differs from what this release writes.
        left_out: for a format 1 report, descriptions of rows that the bundles imply but the report omits. The list is
            limited in length.
    """

    audit: ReportStatement
    proof: VerifiedBundle
    verdict: LogVerdict | None = None
    totals: Counter[str] = field(default_factory=Counter[str])
    statuses: dict[str, int] | None = None
    difference: str = ""
    gap: tuple[int, int] | None = None
    bundles: int = 0
    records: int = 0
    votes_rejudged: int = 0
    level: str = "re-judged"
    reworded: set[str] = field(default_factory=set[str])
    left_out: list[str] = field(default_factory=list[str])
    notes: dict[str, None] = field(default_factory=dict[str, None])

    @property
    def is_page_verified(self) -> bool:
        return self.audit.has_frozen_wording and not self.difference

    @property
    def unproved_row_count(self) -> int:
        return sum(self.audit.totals.values()) - self.totals.total()


def verify_report(folder: Path, roots: Roots, progress: OnProgress) -> ReportCheckResult:
    """Verify an audit report's rows against its bundles, and its other files against the rows.

    The caller must already have verified the signed statement, and therefore the digests of the files.

    Raises:
        DecodeError, VerificationError: if a file contradicts the signed records.
    """
    audit = read_report_statement(folder)
    verdict = (
        compute_log_verdict(folder, audit, roots, read_report_rows(folder, audit), progress)
        if audit.log
        else None
    )
    checker = _RowChecker(folder, roots, audit, verdict)
    tally = RowTally(audit.question, audit.v)
    csv_hash = hashlib.sha256(encode_csv_header(audit))
    jsonl_hash = hashlib.sha256()
    total = sum(audit.totals.values())
    seen = set[int]()
    for _, record_rows in groupby(read_report_rows(folder, audit), key=lambda row: row.record):
        rows = list(record_rows)
        if (key := hash(rows[0].record)) in seen:
            raise build_folder_error(f"{JSONL_FILE} lists the rows for record {rows[0].record[:16]} twice")
        seen.add(key)
        checker.verify_rows(rows)
        for row in rows:
            tally.add_row(row)
            csv_hash.update(encode_csv_row(audit, row))
            jsonl_hash.update(encode_jsonl_row(audit, row))
        progress("checking decisions", tally.rows, total)
    if csv_hash.hexdigest() != audit.files[CSV_FILE]:
        derived = chain(
            [encode_csv_header(audit)],
            (encode_csv_row(audit, row) for row in read_report_rows(folder, audit)),
        )
        raise build_folder_error(
            f"{CSV_FILE} does not match the rows in"
            f" {JSONL_FILE}{_describe_first_difference(folder / CSV_FILE, derived)}"
        )
    if audit.has_frozen_wording and jsonl_hash.hexdigest() != audit.files[JSONL_FILE]:
        # Require the canonical encoding, because other programs might interpret a repeated JSON key differently.
        canonical_lines = (encode_jsonl_row(audit, row) for row in read_report_rows(folder, audit))
        raise build_folder_error(
            f"{JSONL_FILE} is not in canonical form{_describe_first_difference(folder / JSONL_FILE, canonical_lines)}"
        )
    if tally.count_by_outcome() != audit.totals:
        raise build_folder_error(f"the totals in {STATEMENT_FILE} do not match the rows in {JSONL_FILE}")
    checker.result.statuses = tally.count_by_status()
    if verdict is None or not audit.has_frozen_wording:
        checker.result.reworded.add(HTML_FILE)
        return checker.result
    try:
        _verify_html_page(folder, checker.result, tally, verdict)
        checker.require_no_other_files()
    except VerificationError as exc:
        if not verdict.coverage.missing_count:
            raise
        # Don't raise, because the reader still needs to see the log findings that the page omits.
        checker.result.difference = exc.detail
    return checker.result


def _verify_html_page(folder: Path, checked: ReportCheckResult, tally: RowTally, verdict: LogVerdict) -> None:
    audit = checked.audit
    epochs = [epoch.body for epoch in checked.proof.epochs]
    derived = {
        "coalition": epochs[-1].coalition_name,
        "epochs": list_policy_paths_by_epoch(epochs, tally.epochs),
        "totals": tally.count_by_outcome(),
    }
    for key, value in derived.items():
        if msgspec.json.encode(getattr(audit, key)) != msgspec.json.encode(value):
            raise build_folder_error(f"`{key}` in {STATEMENT_FILE} does not match the signed records")
    page = render_html_report(audit, tally, verdict)
    if sha256(page).hex() != audit.files[HTML_FILE]:
        raise build_folder_error(
            f"{HTML_FILE} does not match the signed records{_describe_first_difference(folder / HTML_FILE, [page])}"
        )


def _describe_first_difference(path: Path, derived: Iterable[bytes]) -> str:
    """Describe the first line where a file differs from the `derived` bytes, quoting both versions."""
    lines = (line for part in derived for line in part.splitlines(keepends=True))
    section = ""
    with path.open("rb") as file:
        for number, expected in enumerate(chain(lines, [b""]), 1):
            if path.name == HTML_FILE and (heading := re.search(b"<h2>(.*?)</h2>", expected)):
                section = f', under "{heading[1].decode()}"'
            if (actual := file.read(len(expected) or _QUOTED_MAX)) != expected:
                first_difference = next(
                    index for index, (one, other) in enumerate(zip_longest(actual, expected)) if one != other
                )
                begin = max(0, first_difference - _QUOTED_MAX // 2)
                actual_text, expected_text = (
                    line[begin:][:_QUOTED_MAX].decode(errors="replace").strip() for line in (actual, expected)
                )
                return f" at line {number}{section}: expected `{expected_text}`, found `{actual_text}`"
    return ", and the file changed during verification"


class _RowChecker:
    """A checker that compares an audit report's rows with the signed records in their bundles.

    A report's bundles are numbered, and one bundle can span several files. The checker keeps only one bundle's files in
    memory at a time.
    """

    def __init__(
        self, folder: Path, roots: Roots, audit: ReportStatement, verdict: LogVerdict | None
    ) -> None:
        # Take revocations from the log too, because a row's bundle could omit one.
        timeline = verdict.records.values() if verdict and audit.has_frozen_wording else ()
        self._revocations = [record for record in timeline if record.header.kind in REVOKING_KINDS]
        self._folder = folder
        self._roots = roots
        self.result = ReportCheckResult(audit, read_verified_bundle(folder, PROOF_FILE, roots), verdict)
        self.derived_files: set[str] = set()
        self._files: Mapping[str, str] = audit.files
        self._bundle_name = ""
        self._records = RecordsById()
        self._targets = list[StoredRecord]()
        self._find_related = self._find_adverse = row_sources.index_by_subject(())
        self._history = GovernanceHistory(
            self._records.get, audit.member, audit.made, names=audit.question.names, format_version=audit.v
        )
        self._findings = AdverseRecordFinder(self._history, self._find_adverse)
        self.result.notes |= dict.fromkeys([rows_v1.LEGACY_FORMAT_NOTE] if audit.v == 1 else [])

    def verify_rows(self, rows: list[ReportRow]) -> None:
        """Verify the audit report rows about one record, by deriving them again from the bundle that they cite.

        A row that cites no bundle is accepted only if the report marks it as unverified.
        """
        bundle = rows[0].bundle
        record = rows[0].record
        if not bundle:
            unproved = self.result.audit.wording("own.unproved")
            if any(row.bundle or unproved not in row.own_word for row in rows):
                raise build_folder_error(
                    f"a row for record {record[:16]} has no bundle but is not marked as unverified; every"
                    " row of the audit report must have one or the other"
                )
            return
        if bundle != self._bundle_name:
            self._load_bundles(bundle)
        audit = self.result.audit
        row_source = self._load_row_source(rows[0])
        current_rows = row_source.derive_rows(self._history, self._findings)
        if audit.v == 1:
            self._match_rows(rows, rows_v1.derive_v1_rows(row_source, self._history, self._findings))
        unmatched = current_rows if audit.v == 1 else self._match_rows(rows, current_rows)
        rows_by_asset: dict[str, list[ReportRow]] = {}
        for row in rows:
            rows_by_asset.setdefault(row.asset, []).append(row)
        is_whole = audit.log is not None and not audit.question.list_filters()
        for row in (
            e for e in unmatched if (is_whole or e.asset in rows_by_asset) and audit.question.matches(e)
        ):
            if audit.v != 1:
                raise build_folder_error(
                    f"{JSONL_FILE} is missing the `{row.outcome}` row for {row.asset} at {row.at} (record"
                    f" {record[:16]})"
                )
            if (
                rows_v1.is_omitted_from_v1(row, rows_by_asset[row.asset])
                and len(self.result.left_out) < LISTED_FINDINGS_MAX
            ):
                self.result.left_out.append(f"{record[:16]}, {row.at}: {describe_row(row, audit.v)}")

    def require_no_other_files(self) -> None:
        """Raise an error if an audit report contains a file that verification didn't check.

        An example is a second HTML page. Only the files listed in the report's `statement.json` are considered.
        """
        audit = self.result.audit
        manifest = self.result.audit.log or LogManifest()
        for path in sorted(self._files):
            is_unread = path not in self.derived_files
            if is_unread and (number := re.match(r"bundles/(\d+)", path)):
                self._load_bundles(number[1])
        keys = (manifest.get_file_path(origin, "vkey") for origin in manifest.logs)
        for path in sorted(
            self._files.keys() - {ROOTS_FILE, *keys, *audit.list_required_files(), *self.derived_files}
        ):
            is_policy = re.fullmatch(r"policies/[a-z_]+-[0-9a-f]{16}\.(?:json|cedar)", path)
            # If some rows are unproved, the page labels the policies as the operator's unconfirmed claim.
            if not (is_policy and self.result.unproved_row_count):
                raise build_folder_error(
                    f"{STATEMENT_FILE} lists {path}, which cannot be derived from the signed records"
                )

    def _match_rows(self, rows: list[ReportRow], derived: list[ReportRow]) -> list[ReportRow]:
        """Match each reported row to a row derived from the signed records, and return the unmatched derived rows."""
        expected: dict[tuple[str, str, str], list[ReportRow]] = {}
        for expected_row in derived:
            expected.setdefault(get_row_key(expected_row), []).append(expected_row)
        for row in rows:
            candidates = [
                finalize_row(
                    self.result.audit, msgspec.structs.replace(candidate), rows[0].bundle, row.rows_withheld
                )
                for candidate in expected.get(get_row_key(row), ())
            ]
            differences = [_list_differing_fields(row, candidate) for candidate in candidates] or [
                ["asset, decision, or answer"]
            ]
            fields = min(differences, key=len)
            if differing_fields := [
                name for name in fields if name != "text" or self.result.audit.has_frozen_wording
            ]:
                raise build_folder_error(
                    f"{JSONL_FILE}: the row for {row.asset} (record {row.record[:16]}) differs from the"
                    " signed records in"
                    f" these columns: {', '.join(differing_fields)}"
                )
            del expected[get_row_key(row)][differences.index(fields)]
            self.result.reworded.update((CSV_FILE, JSONL_FILE) if fields else ())
            self.result.totals[row.outcome] += 1
        return [row for unmatched in expected.values() for row in unmatched]

    def _load_row_source(self, row: ReportRow) -> RowSource:
        audit = self.result.audit
        root = self._records.get(row_sources.parse_record_id(row.record))
        if root is not None and root.header.kind == "intent":
            return row_sources.collect_intent_records(
                root, self._find_related, self._find_adverse, self._records.get
            )
        if root is not None and (
            is_key_delivery(root, audit.member, audit.v) or is_own_grant(root, audit.member, audit.v)
        ):
            return RowSource(root, [])
        if root is None or not row_sources.is_copy_observation(root, audit.member, audit.v):
            raise build_folder_error(
                f"bundle {row.bundle} does not contain the request or copy {row.record[:16]}"
            )
        version_id = row_sources.parse_record_id(row.versions[0]) if row.versions else b""
        version = next((target for target in self._targets if target.id == version_id), None)
        if not row_sources.has_authorized_signer(root, version, self._records.get):
            raise build_folder_error(
                f"record {row.record[:16]} was not signed by the writer of the version it refers to"
            )
        row_source = row_sources.collect_copy_records(root, version, self._find_adverse, self._records.get)
        row_source.details = encode_delivery_details(row) or row_sources.parse_record_id(row.change_details)
        return row_source

    def _load_bundles(self, name: str) -> None:
        self._bundle_name, self._targets, result = name, list[StoredRecord](), self.result
        self._records.clear()
        for path in filter(
            re.compile(rf"bundles/{re.escape(name)}(-[0-9]+)?\.bundle").fullmatch, self._files
        ):
            bundle = read_verified_bundle(self._folder, path, self._roots)
            self.derived_files.add(path)
            self._records.update(bundle.records)
            self._targets += bundle.targets
            self._history.load_governance_records(bundle.epochs, bundle.records.values())
            result.bundles += 1
            result.records += bundle.report.records
            result.votes_rejudged += bundle.report.votes_rejudged
            result.level = "signed" if bundle.report.why_not_rejudged else result.level
            result.notes |= dict.fromkeys(
                filter(None, (bundle.report.why_not_rejudged, *bundle.report.notes))
            )
        for path, data in iter_policy_files(self._records.values()):
            if self._files.get(path) != sha256(data).hex():
                raise build_folder_error(f"{path} does not match the signed text in the bundles")
            self.derived_files.add(path)
        self._find_related = row_sources.index_by_subject(self._targets)
        adverse = (record for record in self._targets if record.kind.is_adverse(record.header.outcome))
        self._find_adverse = row_sources.index_by_subject(
            {record.id: record for record in (*adverse, *self._revocations)}.values()
        )
        self._findings = AdverseRecordFinder(self._history, self._find_adverse)


def _list_differing_fields(row: ReportRow, expected: ReportRow) -> list[str]:
    pairs: Any = zip(msgspec.structs.astuple(row), msgspec.structs.astuple(expected), strict=True)
    return [
        name for name, (one, other) in zip(ReportRow.__struct_fields__, pairs, strict=True) if one != other
    ]
