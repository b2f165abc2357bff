"""Checks that an audit report's log continues the log of an earlier report, for the `--after` option.

The module opens the earlier report, compares the logs, and explains any discontinuity.
"""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Final

from comity.attestation.bundles.offline import OnProgress
from comity.attestation.bundles.roots import Roots
from comity.node.audit.completeness import add_late_records, compute_log_verdict
from comity.node.audit.file_encoding import read_report_rows
from comity.node.audit.log_files import (
    EarlierReportRef,
    LogManifest,
    LogTimestamp,
    compute_merkle_roots,
    open_scratch_database,
    read_record_headers,
    read_record_ids,
)
from comity.node.audit.log_verdict import LogSummary, LogVerdict
from comity.node.audit.signed_folder import STATEMENT_FILE, hash_file, verify_folder_statement
from comity.node.audit.statement import ReportStatement, read_report_statement
from comity.node.audit.wording import NEWEST_FORMAT, load_wording
from comity.node.audit.zip_extraction import extract_if_zipped
from comity.node.store.history import HeaderSummary
from comity.protocol.bodies.control_changes import get_int_parameter
from comity.protocol.errors import ConfigError, DecodeError, VerificationError
from comity.protocol.limits import LATE_S
from comity.protocol.serialization.toml_values import format_utc_timestamp

LISTED_REMOVALS_MAX: Final = 12
"""The maximum number of removed records to list for each log, which is enough for two decisions."""


@dataclass(frozen=True, slots=True)
class EarlierReport:
    """The earlier audit report specified with `--after`, whose files match their signed digests."""

    name: Path
    folder: Path
    audit: ReportStatement
    manifest: LogManifest
    roots: Roots

    @property
    def digest(self) -> str:
        return hash_file(self.folder / STATEMENT_FILE)


@contextmanager
def open_earlier_report(name: Path | None, coalition: bytes, member: str) -> Generator[EarlierReport | None]:
    """Open and verify the earlier audit report (a folder or zip file) that was passed to `--after`.

    Yields `None` if the option was not used.

    Raises:
        ConfigError: if the earlier report is for a different coalition or member, or has no log.
        DecodeError, VerificationError: if the earlier report differs from what was signed.
    """
    if name is None:
        yield None
        return
    # Pin only the first epoch, because the earlier report may predate the epoch that the reader's roots pin.
    roots = Roots(coalition, 0, coalition, "", 0)
    with extract_if_zipped(name) as folder:
        try:
            statement, _ = verify_folder_statement(folder, roots)
            audit = read_report_statement(folder) if statement.claim == "audit" else None
        except (DecodeError, VerificationError) as exc:
            if getattr(exc, "reason", "") == "roots_other":
                raise ConfigError(
                    f"--after {name} is a report for a different coalition. Specify a report for this coalition."
                ) from exc
            exc.args = (f"--after {name}: {exc}",)
            raise
        if audit is None or audit.log is None or not audit.log.logs:
            raise ConfigError(
                f"--after {name} has no log, so it cannot be used as an earlier report. Omit --after this time, and"
                " keep the newer report for the next comparison."
            )
        if audit.member != member:
            raise ConfigError(
                f"--after {name} is a report from {audit.member}. Specify a report from {member}."
            )
        yield EarlierReport(name, folder, audit, audit.log, roots)


def check_log_continuity(
    verdict: LogVerdict, folder: Path, audit: ReportStatement, earlier: EarlierReport, progress: OnProgress
) -> bool:
    """Check whether an audit report's log continues an earlier report's log, and add the result to `verdict`.

    Raises:
        ConfigError: if the two reports cannot be compared.
    """
    earlier_verdict = _compute_earlier_verdict(verdict, audit, earlier, progress)
    manifest = audit.log or LogManifest()
    coverage = verdict.coverage
    count = verdict.coverage.missing_count
    for log in earlier_verdict.logs:
        roots = (
            compute_merkle_roots(folder, manifest, log.origin, [log.size])
            if log.origin in manifest.logs
            else {}
        )
        if roots.get(log.size) != bytes.fromhex(log.root):
            _add_discontinuity_findings(verdict, earlier_verdict, log, folder, manifest, earlier)
    if coverage.missing_count > count:
        return False
    has_timeline = manifest.headers is not None and manifest.after is None
    for record in (record for record in earlier_verdict.records.values() if record.id not in verdict.records):
        if has_timeline or record.header.kind == "observation":
            description = _describe_record(record.id, record.header)
            coverage.add_finding(
                f"This report's timeline is missing {description}, which is in the earlier report."
            )
    size = earlier.manifest.size
    made_at = earlier.audit.made
    add_late_records(verdict, folder, audit, [*verdict.marks, LogTimestamp(size, made_at)])
    if coverage.missing_count > count:
        return False
    verdict.remarks.append(
        f"This log continues from the earlier report dated {format_utc_timestamp(made_at)} and includes all"
        f" {size} of its records."
    )
    return True


def _describe_record(record: bytes, header: HeaderSummary | None) -> str:
    """Describe a record for a message about the differences between two audit reports.

    These messages are never stored in a report, so they always use the wording of the newest report format.
    """
    return load_wording(NEWEST_FORMAT).describe_record(header, record) if header else f"record {record.hex()}"


def _compute_earlier_verdict(
    verdict: LogVerdict, audit: ReportStatement, earlier: EarlierReport, progress: OnProgress
) -> LogVerdict:
    """Check the earlier report's log and return its verdict. Raise `ConfigError` if the reports aren't comparable."""
    if earlier.audit.made > audit.made:
        raise ConfigError(
            f"--after {earlier.name} is newer than the report being verified. Verify the newer report, and pass the"
            " older one to --after."
        )
    continued_report = (audit.log or LogManifest()).after
    if continued_report is not None and continued_report != EarlierReportRef(
        earlier.digest, earlier.audit.made
    ):
        raise ConfigError(
            f"--after {earlier.name}: Comity cannot compare these reports. This short report can only be compared"
            " with the report that it continues, which is dated"
            f" {format_utc_timestamp(continued_report.made)}. Pass that report to --after, or"
            " ask the operator for a full report."
        )
    earlier_verdict = compute_log_verdict(
        earlier.folder,
        earlier.audit,
        earlier.roots,
        read_report_rows(earlier.folder, earlier.audit),
        progress,
    )
    nodes = [{log.node for log in logs if log.node} for logs in (earlier_verdict.logs, verdict.logs)]
    if all(nodes) and nodes[0].isdisjoint(nodes[1]):
        raise ConfigError(
            f"--after {earlier.name} is a report from a different node ({min(nodes[0])}). Each node has its own log, so"
            " specify a report from the same node."
        )
    return earlier_verdict


def _add_discontinuity_findings(
    verdict: LogVerdict,
    earlier_verdict: LogVerdict,
    log: LogSummary,
    folder: Path,
    manifest: LogManifest,
    earlier: EarlierReport,
) -> None:
    """Add findings to `verdict` that explain how a report's log diverges from the log in an earlier report.

    The affected records are listed only if both reports include the IDs of all log records. A report in the short
    format omits the older IDs.
    """
    add_finding = verdict.coverage.add_finding
    text = f"The log {log.origin} does not continue from the earlier report"
    later = next((later for later in verdict.logs if later.origin == log.origin), None)
    if manifest.subtrees or earlier.manifest.subtrees:
        add_finding(
            f"{text}. To identify the records that differ, compare two full reports instead of short ones."
        )
        verdict.restores += [
            restore
            for restore in verdict.signed_restores
            if restore.backup <= earlier.audit.made <= restore.restored and restore not in verdict.restores
        ]
        return
    ids = (record for _, record in (read_record_ids(folder, manifest, log.origin) if later else ()))
    leaves = enumerate(read_record_ids(earlier.folder, earlier.manifest, log.origin))
    common_count = next((index for index, (_, record) in leaves if record != next(ids, b"")), 0)
    label, affected = _find_removed_or_moved_records(
        earlier.folder, earlier.manifest, log.origin, common_count, folder, manifest
    )
    explanation = _explain_discontinuity(
        verdict, earlier_verdict, log, later, common_count, next(iter(affected.values()), None)
    )
    add_finding(f"{text}: the two differ after the first {common_count} records. {explanation}")
    for record, header in affected.items():
        add_finding(f"{label}: {_describe_record(record, header)}.")


def _find_removed_or_moved_records(
    earlier: Path, old: LogManifest, origin: str, common_count: int, folder: Path, new: LogManifest
) -> tuple[str, dict[bytes, HeaderSummary | None]]:
    """Find the records that were removed from a node's log between an earlier audit report and a newer one.

    Only the first few removed records are returned. If none was removed, the first record that moved to another log
    position is returned instead.

    Returns:
        A pair: a label that says whether the records were removed or moved, and the records' headers by record ID.
    """
    with open_scratch_database("CREATE TABLE gone (id PRIMARY KEY)") as database:
        database.executemany(
            "INSERT OR IGNORE INTO gone VALUES (?)",
            (leaf[1:] for leaf in islice(read_record_ids(earlier, old, origin), common_count, None)),
        )
        first = "SELECT id FROM gone ORDER BY rowid LIMIT ?"
        moved = database.execute(first, (1,)).fetchall()
        database.executemany(
            "DELETE FROM gone WHERE id = ?", (leaf[1:] for leaf in read_record_ids(folder, new))
        )
        removed = database.execute(first, (LISTED_REMOVALS_MAX,)).fetchall()
    affected: dict[bytes, HeaderSummary | None] = dict.fromkeys(record for (record,) in removed or moved)
    affected |= {
        record: header for _, record, header in read_record_headers(earlier, old) if record in affected
    }
    return "Removed or changed" if removed else "Moved to a different log position", affected


def _explain_discontinuity(
    verdict: LogVerdict,
    earlier_verdict: LogVerdict,
    old: LogSummary,
    new: LogSummary | None,
    common_count: int,
    first: HeaderSummary | None,
) -> str:
    """Explain, from the signed records, why two copies of a log differ after their first `common_count` entries.

    If the explanation is a restore, that restore is also added to `verdict.restores`.
    """
    if new is not None and common_count < min(old.signed, new.signed):
        return "The node signed two conflicting histories: the checkpoints in the two reports contradict each other."
    begins = (
        record
        for record in verdict.iter_observations("log_begins")
        if record.id not in earlier_verdict.records
    )
    for record in begins:
        parameters = record.body.parameters
        backup = get_int_parameter(parameters, "backup")
        restored = get_int_parameter(parameters, "restored")
        if restored and (first is None or first.at >= backup - LATE_S):
            verdict.restores += [
                restore
                for restore in verdict.signed_restores
                if restore.record == record.id.hex() and restore not in verdict.restores
            ]
            return (
                f"A signed restore record explains the loss: at {format_utc_timestamp(restored)},"
                " the node was restored to its state"
                f" as of {format_utc_timestamp(backup)}."
            )
        if parameters.get("cause") == "lost" and new is None:
            return "The node signed a statement that its store was lost."
    if any(
        loss.body.parameters.get("log") == old.origin for loss in verdict.iter_observations("records_lost")
    ):
        return "The node signed a statement that it lost records from that log."
    if common_count >= old.signed:
        return (
            "These records were not covered by a checkpoint in the earlier report. A node can lose such records if it"
            " is stopped by a power failure, and that is indistinguishable from deliberate removal."
        )
    return "No signed record explains the change."
