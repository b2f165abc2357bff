"""Checks from a report's files that its log is whole: checkpoints, headers, missing and late records.

`comity audit` and `comity verify` call the same function, which believes only what is signed.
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
from comity.node.audit.log_verdict import LateRecord, LogSummary, LogVerdict
from comity.node.audit.missing_rows import check_for_missing_rows
from comity.node.audit.past_governance import GovernanceHistory
from comity.node.audit.prunings import PruningTracker, filter_control_records
from comity.node.audit.rows import ReportRow
from comity.node.audit.signed_folder import read_verified_bundle
from comity.node.audit.statement import ReportStatement
from comity.node.audit.store_gaps import NAMED_MAX
from comity.node.audit.timeline import ArrivalWindow, belongs_in_timeline, build_timeline
from comity.node.audit.witnesses import add_witness_confirmation, check_witness_cosignatures
from comity.node.store.history import StoredRecord
from comity.protocol.errors import DecodeError, VerificationError
from comity.protocol.limits import ASK_PAST_S, LATE_S
from comity.protocol.serialization.identifiers import sha256
from comity.protocol.serialization.toml_values import format_utc_timestamp


def compute_log_verdict(
    folder: Path, audit: ReportStatement, roots: Roots, rows: Iterable[ReportRow], progress: OnProgress
) -> LogVerdict:
    """The verdict on a report with a log. Its files are those that were signed.

    Raises:
        DecodeError, VerificationError: a file of the log has not the form that the statement gives it.
    """
    reading = _LogChecker(folder, audit, roots)
    progress("checking the log", 0, 0)
    reading.check_logs()
    reading.check_control_records()
    if reading.verdict.logs:
        check_witness_cosignatures(reading.verdict, audit, reading.keys.unknown)
        reading.check_headers(rows)
        add_late_records(reading.verdict, folder, audit, reading.verdict.marks)
    add_witness_confirmation(reading.verdict, folder, audit)
    derived, stated = reading.verdict.coverage, audit.coverage
    missing = list(dict.fromkeys((*derived.missing, *stated.missing)))
    unnamed = sum(max(part.missing_count - len(part.missing), 0) for part in (derived, stated))
    reading.verdict.coverage = msgspec.structs.replace(
        stated, missing=missing[:NAMED_MAX], missing_count=len(missing) + unnamed
    )
    return reading.verdict


class _LogChecker:
    def __init__(self, folder: Path, audit: ReportStatement, roots: Roots) -> None:
        self._folder, self._audit, self.stated = folder, audit, audit.log or LogManifest()
        self._since, self._before = audit.question.since, audit.question.before
        self._words = audit.wording
        self.verdict, self._held = LogVerdict(words=audit.wording), dict[bytes, StoredRecord]()
        self.marks, self._places = self.verdict.marks, dict[bytes, int]()
        self._add = self.verdict.coverage.add_finding
        self._past = GovernanceHistory(
            self._held.get, audit.member, audit.made, names=audit.question.names, form=audit.v
        )
        for name in self.stated.bundles:
            try:
                bundle = read_verified_bundle(folder, name, roots)
            except (DecodeError, VerificationError) as exc:
                # Formats up to 6 quote the error, whose text can change. Later formats give only its code.
                code = exc.reason if isinstance(exc, VerificationError) else "malformed"
                self._add(self._words("finding.bundle_invalid", error=exc, file=name, code=code))
                continue
            self._held.update(bundle.held | {epoch.id: epoch for epoch in bundle.epochs})
            self._past.load_governance_records(bundle.epochs, bundle.held.values())
        self.verdict.epochs = list(self._past.epochs.values())
        self.keys = CheckpointKeys(audit.member, self._held.values(), self.stated.witnesses)

    def check_logs(self) -> None:
        """Hash the ids of each log, and compare the roots with those that the node has signed."""
        for origin, size in self.stated.logs.items():
            notes = list(self.keys.read_checkpoints(self._folder, self.stated, origin))
            signed = {note.checkpoint for note, _ in notes if note is not None}
            roots = compute_merkle_roots(
                self._folder, self.stated, origin, [size, *(head.size for head in signed)]
            )
            for place, record in read_record_ids(self._folder, self.stated, origin):
                if (held := self._held.get(record)) and belongs_in_timeline(
                    held.header.kind, held.header.subject
                ):
                    self.verdict.records.setdefault(record, held)
                    if held.header.kind in ("epoch", "owner_policy"):
                        self._places.setdefault(record, place)
            sound = {head for head in signed if roots[head.size] == head.root}
            if any(note is None for note, _ in notes):
                self._add(self._words("finding.unsigned_checkpoint", origin=origin))
            if wrong := sorted(head.size for head in signed - sound):
                self._add(self._words("finding.log_changed", origin=origin, size=size, signed=wrong[0]))
            self.marks += (
                mark for note, marks in notes if note and note.checkpoint in sound for mark in marks
            )
            newest = max((head.size for head in sound), default=0)
            node = next((note.certificate.node for note, _ in notes if note is not None), "")
            self.verdict.logs.append(LogSummary(origin, size, roots[size].hex(), newest, node))
            keys = {sha256(encode_verifier_key_file(note)).hex() for note, _ in notes if note is not None}
            name = self.stated.get_file_path(origin, "vkey")
            if self._audit.files.get(name) not in (None, *keys):
                self._add(self._words("finding.wrong_key_file", file=name))

    def check_control_records(self) -> None:
        """Check that each log begins where its predecessor ends, and derive the timeline."""
        verdict, records, words = self.verdict, list(self.verdict.records.values()), self._words
        controls = filter_control_records(self._held.values(), self._past)
        begins = {c.body.parameters.get("log"): c for c in controls if c.body.claim == "log_begins"}
        named = (begin.body.parameters.get(name) for begin in begins.values() for name in ("log", "previous"))
        for origin in sorted(map(str, set(named) - {None, *self.stated.logs})):
            self._add(words("finding.log_missing", origin=origin))
        for earlier, log in zip([None, *verdict.logs], verdict.logs, strict=False):
            begin = begins.get(log.origin)
            if begin is None or begin.id not in verdict.records:
                self._add(words("finding.no_beginning", origin=log.origin))
            elif earlier is not None:
                ended = [begin.body.parameters.get(name) for name in ("previous", "size", "root")]
                if ended != [earlier.origin, earlier.size, earlier.root]:
                    self._add(words("finding.not_predecessor", origin=earlier.origin))
        first = begins.get(verdict.logs[0].origin) if verdict.logs else None
        if first is not None and first.header.at >= self._before:
            verdict.add_doubt(
                words("doubt.log_after_period", at=format_utc_timestamp(first.header.at)), "enforced", "whole"
            )
        if lacking := PruningTracker(filter_control_records(records, self._past), words).lacking:
            self._add(lacking)
        timeline = build_timeline(
            records, self._past, self._since, self._before, dict(self._iter_rule_arrival_times())
        )
        verdict.timeline = timeline.events
        verdict.doubts += timeline.doubts
        self._check_log_forks()
        if not verdict.logs:
            verdict.add_doubt(words("doubt.no_log"), "enforced", "whole")

    def _check_log_forks(self) -> None:
        verdict = self.verdict
        for proof in (record for record in self._held.values() if record.header.kind == "misbehaviour"):
            if shown := verify_fork_proof(proof.body, self.keys.certificates):
                verdict.two_histories.append(shown.checkpoint.origin)
                record = self._words.describe_record(proof.header, proof.id)
                text = self._words("doubt.two_histories", record=record, origin=shown.checkpoint.origin)
                text = text[0].upper() + text[1:]
                if shown.certificate in self.keys.own:
                    verdict.add_doubt(text, "enforced", "whole", "witnessed")
                else:
                    verdict.remarks.append(text)

    def _iter_rule_arrival_times(self) -> Iterator[tuple[str, ArrivalWindow]]:
        """Date the first leaf of each epoch and owner's policy. Their own times say only when they were written."""
        # A node keeps few checkpoints, so its own requests narrow the time. A request may have come back from a
        # partner after a loss, so only a checkpoint shows that a leaf existed.
        wanted, latest, asked = set(self._places.values()), 0, dict[int, int]()
        last = max(wanted, default=0)
        for place, _, header in takewhile(
            lambda entry: entry[0] <= last, read_record_headers(self._folder, self.stated)
        ):
            if place in wanted:
                asked[place] = latest
            elif header is not None and (header.kind, header.member) == ("intent", self._audit.member):
                latest = max(latest, header.at)
        for record, place in self._places.items():
            lacked = (mark.at for mark in self.marks if mark.place <= place and mark.witness is None)
            held = min((mark.at for mark in self.marks if mark.place > place), default=0)
            yield record.hex(), ArrivalWindow(max([asked.get(place, 0), *lacked]), held)

    def _check_missing_rows(self, rows: Iterable[ReportRow], pruned: int) -> None:
        if unlogged := check_for_missing_rows(self.verdict, self._folder, self._audit, rows, pruned):
            # Another node of the organization has its own log.
            has_other_node = len({certificate.node for certificate in self.keys.own}) > 1
            notes = self.verdict.remarks if has_other_node else self.verdict.gaps
            notes.append(self._words("doubt.unlogged", count=unlogged))

    def check_headers(self, rows: Iterable[ReportRow]) -> None:
        """Check the headers of the period. Without a filter, also that the rows leave out no request."""
        verdict, total, words = self.verdict, self.stated.size, self._words
        if self.stated.headers is None:
            verdict.add_doubt(words("doubt.no_headers"), "enforced", "whole")
            return
        verdict.shows = "rows" if self._audit.must_include_all_rows else "records"
        first, end = self.stated.headers
        begin, last = find_period_bounds(self.marks, self._since, self._before, total)
        if first > begin.place or end < last:
            self._add(
                words(
                    "finding.headers_too_few", first=first, end=end, needed_first=begin.place, needed_end=last
                )
            )
        if begin.place:
            who = begin.member or words("proof.outside_key" if begin.witness else "proof.node_itself")
            verdict.remarks.append(
                words("proof.existed", count=begin.place, at=format_utc_timestamp(begin.at), source=who)
            )
        prunings = PruningTracker(filter_control_records(verdict.records.values(), self._past), words)
        has_begun, pruned = False, 0
        for place, record, header in read_record_headers(self._folder, self.stated):
            if header is None:
                pruned += prunings.count_missing_record(place, record, verdict.coverage)
                continue
            is_own = header.member == self._audit.member
            has_begun |= is_own and header.at >= self._since + ASK_PAST_S
            # An own record from before the period shows that the pruned records before it are older, too.
            pruned = 0 if is_own and header.at < self._since and not has_begun else pruned
            if belongs_in_timeline(header.kind, header.subject) and record not in verdict.records:
                self._add(words("finding.not_in_timeline", record=words.describe_record(header, record)))
        if self._audit.must_include_all_rows:
            self._check_missing_rows(rows, prunings.before)
        if pruned and prunings.before <= self._since < self._before:
            verdict.add_doubt(words("doubt.pruned_in_period", count=pruned), "whole")


def add_late_records(
    verdict: LogVerdict, folder: Path, audit: ReportStatement, marks: Sequence[LogTimestamp]
) -> None:
    """Add the records that state a time well before that of a mark which lacks them."""
    stated, ordered = audit.log or LogManifest(), sorted(marks, key=lambda mark: mark.place)
    places, latest = [mark.place for mark in ordered], [0, *accumulate((mark.at for mark in ordered), max)]
    keys = {
        record.header.key
        for record in verdict.iter_observations("log_begins")
        if record.member == audit.member
    }

    def iter_late_records() -> Iterator[tuple[bytes, int, bytes]]:
        for place, record, header in read_record_headers(folder, stated):
            absent = latest[bisect_right(places, place)]
            if header is not None and header.at < min(absent - LATE_S, audit.question.before):
                late = LateRecord(
                    record.hex(), header.kind, header.member, header.at, absent, header.key in keys
                )
                yield record, place, msgspec.json.encode(late)

    with open_scratch_database("CREATE TABLE late (id PRIMARY KEY, place, said)") as sets:
        if sets.executemany("INSERT OR IGNORE INTO late VALUES (?, ?, ?)", iter_late_records()).rowcount > 0:
            # A record that was pruned and fetched again is a leaf twice. Its first place counts.
            sets.executemany("DELETE FROM late WHERE ? < place AND id = ?", read_record_ids(folder, stated))
        verdict.late, verdict.late_count, verdict.own_late_count = [], 0, 0
        for (encoded,) in sets.execute("SELECT said FROM late ORDER BY place"):
            late = msgspec.json.decode(encoded, type=LateRecord)
            verdict.late_count += 1
            verdict.own_late_count += late.own
            verdict.late += [late][: NAMED_MAX - len(verdict.late)]
