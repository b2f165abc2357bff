"""Checks that an audit report's log is complete, using only the report's files.

The checks cover checkpoints, record headers, and missing or late records. `comity audit` and `comity verify` both call
`compute_log_verdict`, which trusts only signed data.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate, takewhile
from pathlib import Path

import msgspec

from comity.attestation.bundles.offline import OnProgress
from comity.attestation.bundles.roots import Roots
from comity.attestation.logs.witness import verify_fork_proof
from comity.node.audit.log_files import (
    CheckpointKeys,
    LogManifest,
    LogTimestamp,
    compute_merkle_roots,
    encode_verifier_key_file,
    find_period_bounds,
    open_scratch_database,
    read_record_headers,
    read_record_ids,
)
from comity.node.audit.log_verdict import LateRecord, LogSummary, LogVerdict, SignedRestore
from comity.node.audit.missing_rows import check_for_missing_rows
from comity.node.audit.past_governance import GovernanceHistory
from comity.node.audit.prunings import PruningTracker, filter_control_records
from comity.node.audit.rows import ReportRow
from comity.node.audit.signed_folder import read_verified_bundle
from comity.node.audit.statement import ReportStatement
from comity.node.audit.store_gaps import LISTED_FINDINGS_MAX
from comity.node.audit.timeline import ArrivalWindow, belongs_in_timeline, build_timeline
from comity.node.audit.witnesses import add_witness_confirmation, check_witness_cosignatures
from comity.node.store.history import StoredRecord
from comity.protocol.bodies.control_changes import get_int_parameter
from comity.protocol.errors import DecodeError, VerificationError
from comity.protocol.limits import LATE_S, VOTE_REQUEST_PAST_S
from comity.protocol.serialization.identifiers import sha256
from comity.protocol.serialization.toml_values import format_utc_timestamp


def compute_log_verdict(
    folder: Path, audit: ReportStatement, roots: Roots, rows: Iterable[ReportRow], progress: OnProgress
) -> LogVerdict:
    """Check an audit report's log for completeness and tampering, and return the findings.

    The caller must already have checked that the report includes a log, and that the report's files match their signed
    digests.

    Raises:
        DecodeError, VerificationError: if a log file does not have the structure that the report's signed manifest
            describes.
    """
    checker = _LogChecker(folder, audit, roots)
    progress("checking the log", 0, 0)
    checker.check_logs()
    checker.check_control_records()
    if checker.verdict.logs:
        check_witness_cosignatures(checker.verdict, audit, checker.keys.unknown)
        checker.check_headers(rows)
        add_late_records(checker.verdict, folder, audit, checker.verdict.marks)
    add_witness_confirmation(checker.verdict, folder, audit)
    derived = checker.verdict.coverage
    claimed = audit.coverage
    missing = list(dict.fromkeys((*derived.missing, *claimed.missing)))
    unlisted_count = sum(max(part.missing_count - len(part.missing), 0) for part in (derived, claimed))
    checker.verdict.coverage = msgspec.structs.replace(
        claimed, missing=missing[:LISTED_FINDINGS_MAX], missing_count=len(missing) + unlisted_count
    )
    # A restore leaves a consistent log, so it can explain only the gaps that the node itself found in its store.
    if claimed.missing_count:
        checker.verdict.restores = [
            restore
            for restore in checker.verdict.signed_restores
            if audit.question.since <= restore.restored and restore.backup < audit.question.before
        ]
    return checker.verdict


class _LogChecker:
    def __init__(self, folder: Path, audit: ReportStatement, roots: Roots) -> None:
        self._folder = folder
        self._audit = audit
        self.manifest = audit.log or LogManifest()
        self._since = audit.question.since
        self._before = audit.question.before
        self._wording = audit.wording
        self.verdict = LogVerdict(words=audit.wording)
        self._records = dict[bytes, StoredRecord]()
        self.marks = self.verdict.marks
        self._rule_positions = dict[bytes, int]()
        self._add_finding = self.verdict.coverage.add_finding
        self._history = GovernanceHistory(
            self._records.get, audit.member, audit.made, names=audit.question.names, format_version=audit.v
        )
        for name in self.manifest.bundles:
            try:
                bundle = read_verified_bundle(folder, name, roots)
            except (DecodeError, VerificationError) as exc:
                # Formats up to 6 quote the error, whose text can change. Later formats give only its code.
                code = exc.reason if isinstance(exc, VerificationError) else "malformed"
                self._add_finding(self._wording("finding.bundle_invalid", error=exc, file=name, code=code))
                continue
            self._records.update(bundle.records | {epoch.id: epoch for epoch in bundle.epochs})
            self._history.load_governance_records(bundle.epochs, bundle.records.values())
        self.verdict.epochs = list(self._history.epochs.values())
        self.keys = CheckpointKeys(audit.member, self._records.values(), self.manifest.witnesses)

    def check_logs(self) -> None:
        """Hash each log's record IDs, and compare the Merkle roots with those in the node's signed checkpoints."""
        for origin, size in self.manifest.logs.items():
            notes = list(self.keys.read_checkpoints(self._folder, self.manifest, origin))
            signed = {note.checkpoint for note, _ in notes if note is not None}
            roots = compute_merkle_roots(
                self._folder, self.manifest, origin, [size, *(head.size for head in signed)]
            )
            for position, record in read_record_ids(self._folder, self.manifest, origin):
                if (stored := self._records.get(record)) and belongs_in_timeline(
                    stored.header.kind, stored.header.subject
                ):
                    self.verdict.records.setdefault(record, stored)
                    if stored.header.kind in ("epoch", "owner_policy"):
                        self._rule_positions.setdefault(record, position)
            valid_checkpoints = {head for head in signed if roots[head.size] == head.root}
            if any(note is None for note, _ in notes):
                self._add_finding(self._wording("finding.unsigned_checkpoint", origin=origin))
            if mismatched_sizes := sorted(head.size for head in signed - valid_checkpoints):
                self._add_finding(
                    self._wording("finding.log_changed", origin=origin, size=size, signed=mismatched_sizes[0])
                )
            self.marks += (
                mark
                for note, marks in notes
                if note and note.checkpoint in valid_checkpoints
                for mark in marks
            )
            newest = max((head.size for head in valid_checkpoints), default=0)
            node = next((note.certificate.node for note, _ in notes if note is not None), "")
            self.verdict.logs.append(LogSummary(origin, size, roots[size].hex(), newest, node))
            keys = {sha256(encode_verifier_key_file(note)).hex() for note, _ in notes if note is not None}
            name = self.manifest.get_file_path(origin, "vkey")
            if self._audit.files.get(name) not in (None, *keys):
                self._add_finding(self._wording("finding.wrong_key_file", file=name))

    def check_control_records(self) -> None:
        """Check that an audit report's logs form an unbroken sequence, and build the report's timeline of events.

        A node can start a new log, for example after it is restored from a backup. Each new log must begin exactly
        where the previous one ended.
        """
        verdict = self.verdict
        records = list(self.verdict.records.values())
        wording = self._wording
        controls = filter_control_records(self._records.values(), self._history)
        begins = {c.body.parameters.get("log"): c for c in controls if c.body.claim == "log_begins"}
        referenced_logs = (
            begin.body.parameters.get(name) for begin in begins.values() for name in ("log", "previous")
        )
        for origin in sorted(map(str, set(referenced_logs) - {None, *self.manifest.logs})):
            self._add_finding(wording("finding.log_missing", origin=origin))
        for earlier, log in zip([None, *verdict.logs], verdict.logs, strict=False):
            begin = begins.get(log.origin)
            if begin is None or begin.id not in verdict.records:
                self._add_finding(wording("finding.no_beginning", origin=log.origin))
            elif earlier is not None:
                ended = [begin.body.parameters.get(name) for name in ("previous", "size", "root")]
                if ended != [earlier.origin, earlier.size, earlier.root]:
                    self._add_finding(wording("finding.not_predecessor", origin=earlier.origin))
        verdict.signed_restores = [
            SignedRestore(control.id.hex(), get_int_parameter(control.body.parameters, "backup"), restored)
            for control in filter_control_records(records, self._history)
            if (restored := get_int_parameter(control.body.parameters, "restored"))
        ]
        first = begins.get(verdict.logs[0].origin) if verdict.logs else None
        if first is not None and first.header.at >= self._before:
            verdict.add_doubt(
                wording("doubt.log_after_period", at=format_utc_timestamp(first.header.at)),
                "enforced",
                "whole",
            )
        if finding := PruningTracker(
            filter_control_records(records, self._history), wording
        ).missing_controls_finding:
            self._add_finding(finding)
        timeline = build_timeline(
            records, self._history, self._since, self._before, dict(self._iter_rule_arrival_times())
        )
        verdict.timeline = timeline.events
        verdict.doubts += timeline.doubts
        self._check_log_forks()
        if not verdict.logs:
            verdict.add_doubt(wording("doubt.no_log"), "enforced", "whole")

    def _check_log_forks(self) -> None:
        verdict = self.verdict
        for proof in (record for record in self._records.values() if record.header.kind == "misbehaviour"):
            if checkpoint_proof := verify_fork_proof(proof.body, self.keys.certificates):
                verdict.two_histories.append(checkpoint_proof.checkpoint.origin)
                record = self._wording.describe_record(proof.header, proof.id)
                text = self._wording(
                    "doubt.two_histories", record=record, origin=checkpoint_proof.checkpoint.origin
                )
                text = text[0].upper() + text[1:]
                if checkpoint_proof.certificate in self.keys.own:
                    verdict.add_doubt(text, "enforced", "whole", "witnessed")
                else:
                    verdict.remarks.append(text)

    def _iter_rule_arrival_times(self) -> Iterator[tuple[str, ArrivalWindow]]:
        """Yield the ID of each epoch and owner policy, with the time window in which the node first received it.

        The window is inferred from the record's position in the node's log. The record's own timestamp can't be used,
        because it shows only when the record was written.
        """
        # A node retains few checkpoints, so use the times of its own intents to narrow the lower bound. An intent may
        # have been fetched back from a partner after a data loss, so only a checkpoint proves that a log entry already
        # existed.
        rule_positions = set(self._rule_positions.values())
        latest = 0
        last_intent_times = dict[int, int]()
        last = max(rule_positions, default=0)
        for position, _, header in takewhile(
            lambda entry: entry[0] <= last, read_record_headers(self._folder, self.manifest)
        ):
            if position in rule_positions:
                last_intent_times[position] = latest
            elif header is not None and (header.kind, header.member) == ("intent", self._audit.member):
                latest = max(latest, header.at)
        for record, position in self._rule_positions.items():
            absent_times = (mark.at for mark in self.marks if mark.place <= position and mark.witness is None)
            present_at = min((mark.at for mark in self.marks if mark.place > position), default=0)
            yield (
                record.hex(),
                ArrivalWindow(max([last_intent_times.get(position, 0), *absent_times]), present_at),
            )

    def _check_missing_rows(self, rows: Iterable[ReportRow], pruned: int) -> None:
        if unlogged := check_for_missing_rows(self.verdict, self._folder, self._audit, rows, pruned):
            # The intents may belong to another node of the same organization, which has its own log.
            has_other_node = len({certificate.node for certificate in self.keys.own}) > 1
            notes = self.verdict.remarks if has_other_node else self.verdict.gaps
            notes.append(self._wording("doubt.unlogged", count=unlogged))

    def check_headers(self, rows: Iterable[ReportRow]) -> None:
        """Check that an audit report includes the header of every log record in the reporting period.

        If the report was generated without filters, also use those headers to check that no report row is missing.
        """
        verdict = self.verdict
        total = self.manifest.size
        wording = self._wording
        if self.manifest.headers is None:
            verdict.add_doubt(wording("doubt.no_headers"), "enforced", "whole")
            return
        verdict.shows = "rows" if self._audit.must_include_all_rows else "records"
        first, end = self.manifest.headers
        begin, last = find_period_bounds(self.marks, self._since, self._before, total)
        if first > begin.place or end < last:
            self._add_finding(
                wording(
                    "finding.headers_too_few", first=first, end=end, needed_first=begin.place, needed_end=last
                )
            )
        if begin.place:
            who = begin.member or wording("proof.outside_key" if begin.witness else "proof.node_itself")
            verdict.remarks.append(
                wording("proof.existed", count=begin.place, at=format_utc_timestamp(begin.at), source=who)
            )
        prunings = PruningTracker(filter_control_records(verdict.records.values(), self._history), wording)
        has_begun = False
        pruned = 0
        for position, record, header in read_record_headers(self._folder, self.manifest):
            if header is None:
                pruned += prunings.count_missing_record(position, record, verdict.coverage)
                continue
            is_own = header.member == self._audit.member
            has_begun |= is_own and header.at >= self._since + VOTE_REQUEST_PAST_S
            # A record that this organization signed before the period shows that the pruned records preceding it in the
            # log also predate the period.
            pruned = 0 if is_own and header.at < self._since and not has_begun else pruned
            if belongs_in_timeline(header.kind, header.subject) and record not in verdict.records:
                self._add_finding(
                    wording("finding.not_in_timeline", record=wording.describe_record(header, record))
                )
        if self._audit.must_include_all_rows:
            self._check_missing_rows(rows, prunings.before)
        if pruned and prunings.before <= self._since < self._before:
            verdict.add_doubt(wording("doubt.pruned_in_period", count=pruned), "whole")


def add_late_records(
    verdict: LogVerdict, folder: Path, audit: ReportStatement, marks: Sequence[LogTimestamp]
) -> None:
    """Find records that entered a node's log long after their own timestamps, and add them to an audit's `verdict`.

    `verdict` is the result of checking an audit report's log. A record is late if a signed checkpoint shows that the
    log still lacked the record more than `LATE_S` seconds after the record's own timestamp.
    """
    manifest = audit.log or LogManifest()
    ordered = sorted(marks, key=lambda mark: mark.place)
    positions = [mark.place for mark in ordered]
    latest = [0, *accumulate((mark.at for mark in ordered), max)]
    keys = {
        record.header.key
        for record in verdict.iter_observations("log_begins")
        if record.member == audit.member
    }

    def iter_late_records() -> Iterator[tuple[bytes, int, bytes]]:
        for position, record, header in read_record_headers(folder, manifest):
            absent = latest[bisect_right(positions, position)]
            if header is not None and header.at < min(absent - LATE_S, audit.question.before):
                late = LateRecord(
                    record.hex(), header.kind, header.member, header.at, absent, header.key in keys
                )
                yield record, position, msgspec.json.encode(late)

    with open_scratch_database("CREATE TABLE late (id PRIMARY KEY, place, said)") as database:
        if (
            database.executemany("INSERT OR IGNORE INTO late VALUES (?, ?, ?)", iter_late_records()).rowcount
            > 0
        ):
            # A record that was pruned and fetched again appears in the log twice. Only its first position counts.
            database.executemany(
                "DELETE FROM late WHERE ? < place AND id = ?", read_record_ids(folder, manifest)
            )
        verdict.late = []
        verdict.late_count = 0
        verdict.own_late_count = 0
        for (encoded,) in database.execute("SELECT said FROM late ORDER BY place"):
            late = msgspec.json.decode(encoded, type=LateRecord)
            verdict.late_count += 1
            verdict.own_late_count += late.own
            if len(verdict.late) < LISTED_FINDINGS_MAX:
                verdict.late.append(late)
