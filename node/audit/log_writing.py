"""Writes the `log/` folder of an audit report, and checks the node's store against its signed headers.

With `--after`, the folder is written in short form, in which Merkle roots replace most older record IDs.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Any

from comity.attestation.authority.signing import compute_key_id
from comity.attestation.bundles.offline import OnProgress
from comity.attestation.logs.notes import SignedNote, parse_note
from comity.attestation.logs.origins import SignedCheckpoint, verify_checkpoint
from comity.attestation.logs.tree import iter_covering_subtrees
from comity.attestation.logs.witness import TWO_HISTORIES
from comity.node.audit.continuity import EarlierReport
from comity.node.audit.log_files import (
    HEADERS_FILE,
    OBSERVATIONS_FILE,
    CheckpointKeys,
    EarlierReportRef,
    LogManifest,
    LogTimestamp,
    Subtree,
    compute_merkle_roots,
    encode_base64_line,
    encode_verifier_key_file,
    find_period_bounds,
    read_base64_lines,
)
from comity.node.audit.prunings import PruningTracker, filter_control_records
from comity.node.audit.report_context import ReportContext
from comity.node.audit.row_sources import LOOKBACK_S, find_related_intent
from comity.node.audit.statement import ReportStatement
from comity.node.audit.store_gaps import check_own_record_gaps
from comity.node.audit.timeline import belongs_in_timeline
from comity.node.client.audit_client import CheckpointResponse
from comity.node.node_dir.restore_history import read_restores
from comity.node.store.history import StoredRecord, decode_header_summary
from comity.node.store.period_scan import PeriodScan
from comity.node.store.scan import StoreScan
from comity.protocol.decision_inputs.governance_index import REVOKING_KINDS
from comity.protocol.errors import DecodeError
from comity.protocol.serialization.kinds import KINDS


class LogWriter:
    """A writer for an audit report's `log/` folder.

    The constructor scans the node's store once, and adds any problems that it finds to the report's `statement.json`.
    If the report continues an earlier report, the scan covers only the reporting period.

    Attributes:
        pruned: the cutoff time before which old records were deleted from the store. If the store has no log, this time
            is not backed by a signed record.
    """

    def __init__(
        self,
        context: ReportContext,
        audit: ReportStatement,
        earlier: EarlierReport | None,
        progress: OnProgress,
    ) -> None:
        question = audit.question
        coverage = audit.coverage
        self._audit = audit
        self._earlier = earlier
        self._newest_rules_position = 0
        self._sources = context
        self._question = question
        self._coverage = coverage
        self._progress = progress
        store = context.store
        member = context.history.member
        since = question.since
        before = question.before
        self.scan = scan = (PeriodScan if earlier else StoreScan)(store, since, before)
        self._certificates = store.list_governance_records("node_certificate")
        node = context.signing.read_config().node
        timeline_entries = list[tuple[int, bytes]]()
        keys = {compute_key_id(e.body.key) for e in self._certificates if e.body.node == node}
        log_starting_keys = set[bytes]()
        for record, header, position, is_numbered in scan.iter_checked_records(
            coverage.add_finding, progress
        ):
            kind = header.kind
            is_in_period = since <= header.at < before
            if belongs_in_timeline(kind, header.subject):
                self._newest_rules_position = max(
                    self._newest_rules_position, position or 0 if kind in ("epoch", "owner_policy") else 0
                )
                timeline_entries.append((position or 0, record))
                log_starting_keys |= keys & {header.key} if kind == "observation" else set()
            # A record that was fetched back from a partner may be absent from the log, unless its signing key had
            # already started a log in this store.
            must_be_logged = is_numbered or "logged" in KINDS[kind].traits or header.key in log_starting_keys
            if scan.logs and position is None and must_be_logged:
                description = audit.wording.describe_record(header, record)
                coverage.add_finding(f"The log is missing {description}, which is in the store.")
            if header.coalition != store.coalition:
                continue
            # A scan of only the reporting period has not seen older intents, so look them up.
            intent = find_related_intent(store, header) if earlier and is_in_period else None
            if intent is not None and since - LOOKBACK_S <= intent.header.at < before:
                scan.add_report_candidate(intent.id, intent.header.at)
            if (kind == "intent" and since - LOOKBACK_S <= header.at < before) or (
                is_in_period and kind in ("observation", "share_release", "transition")
            ):
                scan.add_report_candidate(record, header.at)
            elif is_in_period and header.member == member and kind in ("vote", "permit", "refusal"):
                scan.add_report_candidate(b"".join(header.subject[:1]), header.at)
        self._timeline_positions = [position for position, _ in timeline_entries]
        self._records = list(filter(None, (store.find(record) for _, record in sorted(timeline_entries))))
        self._prunings = PruningTracker(filter_control_records(self._records, context.history), audit.wording)
        self.pruned = self._prunings.before if scan.logs else store.read_prune_cutoff()
        if scan.is_rolled_back:
            coverage.add_finding(
                "The store does not match a checkpoint that the node signed, which means that the disk was reverted to"
                " an earlier state. Stop the node and run `comity key renew --organization-key FILE`."
            )
        progress("checking for gaps in the node's own records", 0, 0)
        restores = read_restores(context.signing.home)
        check_own_record_gaps(coverage, store, since, self.pruned, scan.own_index_range, restores)

    def write(self, folder: Path, checkpoint_result: CheckpointResponse, *, with_headers: bool) -> None:
        """Write an audit report's `log` folder, and add a manifest of its files to the report's `statement.json`."""
        scan = self.scan
        marks = list[LogTimestamp]()
        checkpoint_positions = set[int]()
        witnesses = sorted({key for rows in scan.cosignatures.values() for key, _ in rows})
        self._audit.log = manifest = LogManifest(
            logs=scan.logs,
            witnesses=witnesses,
            fresh=checkpoint_result["cosigned"],
            silent=checkpoint_result["problems"],
        )
        (folder / "log").mkdir()
        keys = CheckpointKeys(self._sources.history.member, (*self._certificates, *self._records), witnesses)
        earlier = list(self._iter_earlier_checkpoints(keys))
        heads = list(dict.fromkeys(signed.checkpoint for signed in earlier))
        for origin in scan.logs:
            # Include the earlier report's checkpoints, which the store may have dropped. They show which rules predate
            # the period.
            earlier_notes = [
                signed.note.to_bytes() for signed in earlier if signed.checkpoint.origin == origin
            ]
            fresh = [note for _, note in scan.cosignatures[origin]]
            newest = _merge_latest_cosignatures(b"".join(scan.checkpoints[origin][-1:]), fresh)
            (folder / manifest.get_file_path(origin, "checkpoint")).write_bytes(newest)
            notes = map(
                encode_base64_line, dict.fromkeys((*scan.checkpoints[origin], *fresh, *earlier_notes))
            )
            (folder / manifest.get_file_path(origin, "notes")).write_bytes(b"".join(notes))
            for signed, times in keys.read_checkpoints(folder, manifest, origin):
                marks += times
                if signed is not None:
                    checkpoint_positions.add(manifest.compute_log_offsets()[origin] + signed.checkpoint.size)
                    if not (path := folder / manifest.get_file_path(origin, "vkey")).exists():
                        path.write_bytes(encode_verifier_key_file(signed))
        if with_headers and scan.logs:
            manifest.headers = self._compute_header_range(marks, manifest.size)
        if self._earlier is not None and isinstance(scan, PeriodScan):
            sizes = (*self._earlier.manifest.logs.items(), *((head.origin, head.size) for head in heads))
            checkpoint_positions |= {
                manifest.compute_log_offsets().get(origin, 0) + size for origin, size in sizes
            }
            manifest.after = EarlierReportRef(self._earlier.digest, self._earlier.audit.made)
            manifest.subtrees = {
                origin: [*self._iter_subtree_roots(scan, manifest, origin, checkpoint_positions)]
                for origin in manifest.logs
            }
        self._write_leaves(folder, manifest)
        self._write_bundles(folder, manifest, with_names=with_headers)
        for head in heads:
            roots = (
                compute_merkle_roots(folder, manifest, head.origin, [head.size])
                if head.origin in manifest.logs
                else {}
            )
            if roots.get(head.size) != head.root:
                self._coverage.add_finding(
                    f"The log {head.origin} does not continue from the earlier report. Records were lost or modified,"
                    " which can happen after a restore. You can use this report as the starting point for the next one."
                )

    def _compute_header_range(self, marks: Sequence[LogTimestamp], size: int) -> tuple[int, int]:
        """Return the range of log entries whose record headers the audit report must include.

        The required range depends on which witnesses a verifier trusts. The result is wide enough for a verifier that
        trusts all witnesses, and for one that trusts only the coalition's members.
        """
        period = self._question.since, self._question.before
        begin, end = find_period_bounds(marks, *period, size)
        firsts = [begin.place, *self.scan.period_leaf_bounds]
        ends = [end, *(position + 1 for position in self.scan.period_leaf_bounds)]
        for trusted in ([mark for mark in marks if mark.member], [mark for mark in marks if mark.witness]):
            begin, end = find_period_bounds(trusted, *period, size)
            # Don't extend a short report to position 0, or it would include all history before the first cosignature.
            if trusted and (begin.place or self._earlier is None):
                firsts.append(begin.place)
                ends.append(end)
        return min(*firsts, size), max(ends)

    def _iter_earlier_checkpoints(self, keys: CheckpointKeys) -> Iterator[SignedCheckpoint]:
        """Yield checkpoints to carry over from an earlier audit report into the report that continues it.

        Up to two checkpoints are yielded for each log, without their witnesses' cosignatures:

        - The first checkpoint that covers the latest rule change (an epoch or an owner's policy).
        - The log's newest checkpoint.
        """
        if (earlier := self._earlier) is None:
            return
        for origin, first in earlier.manifest.compute_log_offsets().items():
            heads = [
                replace(signed, note=SignedNote(signed.note.text, parse_note(note).lines[:2]))
                for note in read_base64_lines(
                    earlier.folder / earlier.manifest.get_file_path(origin, "notes")
                )
                if (signed := verify_checkpoint(note, keys.own)) is not None
            ]
            heads.sort(key=lambda signed: signed.checkpoint.size)
            yield from [
                signed for signed in heads if first + signed.checkpoint.size > self._newest_rules_position
            ][:1]
            yield from [signed for signed in heads if signed.checkpoint == heads[-1].checkpoint][:1]

    def _iter_subtree_roots(
        self, scan: PeriodScan, manifest: LogManifest, origin: str, roots_at: set[int]
    ) -> Iterator[Subtree]:
        """Yield the Merkle roots that replace ranges of record IDs, to shorten an audit report made with `--after`.

        A log entry keeps its own ID in either of these cases:

        - The report includes the entry's record header.
        - The report's timeline of events uses the entry.
        """
        first = manifest.compute_log_offsets()[origin]
        size = manifest.logs[origin]
        header_range = range(*manifest.headers or (0, 0))
        cuts = {
            *roots_at,
            header_range.start,
            header_range.stop,
            *self._timeline_positions,
            *(position + 1 for position in self._timeline_positions),
        }
        for begin, end in pairwise(
            sorted({0, size, *(cut - first for cut in cuts if 0 < cut - first < size)})
        ):
            if first + begin not in header_range:
                for index, count in iter_covering_subtrees(begin, end):
                    if count > 1:
                        yield Subtree(index, count, scan.compute_subtree_root(first + index, count).hex())

    def _write_leaves(self, folder: Path, manifest: LogManifest) -> None:
        header_range = range(*manifest.headers or (0, 0))
        known = {record.id for record in self._records}
        store = self._sources.store
        with (folder / HEADERS_FILE).open("wb") as headers, (folder / OBSERVATIONS_FILE).open("wb") as bodies:
            for record, data in self._write_ids(folder, manifest, header_range):
                header = decode_header_summary(record, data)
                headers.write(encode_base64_line(data if header else b""))
                if header is None:
                    continue
                if record not in known and belongs_in_timeline(header.kind, header.subject):
                    self._records += filter(None, [store.find(record)])
                if self._audit.includes_observation_body(header):
                    observation = store.find(record)
                    bodies.write(encode_base64_line(observation.parts[2] if observation else b""))
                    store.cache.pop(record, None)
        for name in {HEADERS_FILE, OBSERVATIONS_FILE} - self._audit.list_required_files():
            (folder / name).unlink()

    def _write_ids(
        self, folder: Path, manifest: LogManifest, header_range: range
    ) -> Iterator[tuple[bytes, Any]]:
        """Write a file of record IDs for each log, and yield the entries whose log position is in `header_range`.

        Each entry is yielded as its record ID and its stored record header.
        """
        for origin in manifest.logs:
            with (folder / manifest.get_file_path(origin, "ids")).open("wb") as ids:
                for run in manifest.iter_listed_ranges(origin):
                    leaves = self.scan.iter_leaves(run.start, run.stop, header_range, self._progress)
                    for position, (record, header) in enumerate(leaves, run.start):
                        ids.write(record)
                        if position in header_range:
                            yield record, header
                        if header is None:
                            self._prunings.count_missing_record(
                                position,
                                record,
                                self._coverage,
                                report_after_prunings=position not in header_range,
                            )

    def _write_bundles(self, folder: Path, manifest: LogManifest, *, with_names: bool) -> None:
        sources = self._sources
        question = self._question
        records = [record for record in self._records if record.header.kind != "epoch"]
        if not with_names:
            nodes = {node.id for node in self._certificates}
            controls = filter_control_records(records, sources.history)
            records = [
                *controls,
                *(record for record in records if _is_free_of_personal_names(record, nodes)),
            ]
        targets = {record.id for record in (*self._certificates, *records)}
        for record in records:
            if record.header.kind in REVOKING_KINDS and question.since <= record.header.at < question.before:
                # The timeline omits withdrawn intents, so a verifier needs the intent only if the organization key
                # signed the withdrawal.
                subjects = filter(None, map(sources.store.find, record.header.subject))
                targets |= {r.id for r in subjects if r.header.kind != "intent" or record.authority is None}
        for part, bundle_records in sources.bundler.iter_bundles(sorted(targets)):
            manifest.bundles.append(f"log/{len(manifest.bundles) + 1}.bundle")
            (folder / manifest.bundles[-1]).write_bytes(sources.bundler.encode_bundle(part, bundle_records))
        for record in records:
            if record.id in sources.bundler.unprovable:
                description = self._audit.wording.describe_record(record.header, record.id)
                self._coverage.add_finding(f"The store is missing the records that authorize {description}.")


def _is_free_of_personal_names(record: StoredRecord, certificates: set[bytes]) -> bool:
    """Check that neither a record nor the records that it refers to contain people's names.

    Call this only for record kinds that have the `logged` trait, meaning that every node appends them to its log.
    """
    if record.header.kind == "misbehaviour":
        return bool(record.body.rule == TWO_HISTORIES)
    return record.authority is None and certificates.issuperset(record.header.subject)


def _merge_latest_cosignatures(newest: bytes, fresh: list[bytes]) -> bytes:
    """Return the newest log checkpoint, updated with the latest cosignature from each witness.

    If a witness has cosigned this checkpoint again, the new cosignature replaces the witness's first one.
    """
    with suppress(DecodeError):
        note = parse_note(newest)
        lines = (line for copy in map(parse_note, fresh) if copy.text == note.text for line in copy.lines[1:])
        return SignedNote(note.text, note.lines[:2]).with_signatures(*lines, *note.lines).to_bytes()
    return newest
