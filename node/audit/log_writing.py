"""Checks a store against its signed headers, and writes a report's `log/` folder, also the short one of `--after`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Any

from comity.attestation.authority.signing import key_id
from comity.attestation.bundles.offline import OnProgress
from comity.attestation.logs.notes import SignedNote, parse_note
from comity.attestation.logs.origins import SignedCheckpoint, signed_checkpoint
from comity.attestation.logs.tree import subtrees_between
from comity.attestation.logs.witness import TWO_HISTORIES
from comity.node.audit.continuity import EarlierReport
from comity.node.audit.log_files import (
    HEADERS,
    OBSERVATIONS,
    CheckpointKeys,
    EarlierReportRef,
    LogManifest,
    LogTimestamp,
    Subtree,
    bounds,
    key_file_of,
    line_of,
    lines_of,
    roots_of,
)
from comity.node.audit.prunings import PruningTracker, controls_among
from comity.node.audit.report_context import ReportContext
from comity.node.audit.row_sources import LOOKED_BACK_S, intent_behind
from comity.node.audit.statement import ReportStatement
from comity.node.audit.store_gaps import check_own
from comity.node.audit.timeline import is_of_timeline
from comity.node.client.audit_client import CheckpointResponse
from comity.node.store.history import StoredRecord, heading_of
from comity.node.store.period_scan import PeriodScan
from comity.node.store.scan import StoreScan
from comity.protocol.decision_inputs.governance_index import TAKING_BACK
from comity.protocol.errors import DecodeError
from comity.protocol.serialization.kinds import KINDS


class LogWriter:
    """Reads the store once, and adds its findings to the statement. With an earlier report, it reads only the period.

    Attributes:
        pruned: the time before which records were pruned. A store without a log has only an unsigned note of it.
    """

    def __init__(
        self, given: ReportContext, audit: ReportStatement, earlier: EarlierReport | None, told: OnProgress
    ) -> None:
        question, coverage = audit.question, audit.coverage
        self._audit, self._earlier, self._rules_at = audit, earlier, 0
        self._sources, self._question, self._coverage, self._progress = given, question, coverage, told
        store, member, since, before = given.store, given.past.member, question.since, question.before
        self.scan = scan = (PeriodScan if earlier else StoreScan)(store, since, before)
        self._certificates = store.governance("node_certificate")
        node, wanted = given.hand.config().node, list[tuple[int, bytes]]()
        keys, begun = {key_id(e.body.key) for e in self._certificates if e.body.node == node}, set[bytes]()
        for record, header, place, is_numbered in scan.records(coverage.add, told):
            kind, is_in_period = header.kind, since <= header.at < before
            if is_of_timeline(kind, header.subject):
                self._rules_at = max(self._rules_at, place or 0 if kind in ("epoch", "owner_policy") else 0)
                wanted.append((place or 0, record))
                begun |= keys & {header.key} if kind == "observation" else set()
            # A record that came back from a partner may be no leaf, unless its key had begun a log here.
            is_due = is_numbered or "logged" in KINDS[kind].traits or header.key in begun
            if scan.logs and place is None and is_due:
                described = audit.words.describe_record(header, record)
                coverage.add(f"The log is missing {described}, which is in the store.")
            if header.coalition != store.coalition:
                continue
            # This scan has not seen the older intents.
            intent = intent_behind(store, header) if earlier and is_in_period else None
            if intent is not None and since - LOOKED_BACK_S <= intent.header.at < before:
                scan.note_matter(intent.id, intent.header.at)
            if (kind == "intent" and since - LOOKED_BACK_S <= header.at < before) or (
                is_in_period and kind == "observation"
            ):
                scan.note_matter(record, header.at)
            elif is_in_period and header.member == member and kind in ("vote", "permit", "refusal"):
                scan.note_matter(b"".join(header.subject[:1]), header.at)
        self._places = [place for place, _ in wanted]
        self._records = list(filter(None, (store.find(record) for _, record in sorted(wanted))))
        self._prunings = PruningTracker(controls_among(self._records, given.past), audit.words)
        self.pruned = self._prunings.before if scan.logs else store.pruned_before()
        if scan.is_set_back:
            coverage.add(
                "The store does not match a checkpoint that the node signed, which means that the disk was reverted to"
                " an earlier state. Stop the node and run `comity key renew --organization-key FILE`."
            )
        told("checking for gaps in the node's own records", 0, 0)
        check_own(coverage, store, since, self.pruned, scan.numbers)

    def write(self, folder: Path, asked: CheckpointResponse, *, with_headers: bool) -> None:
        """Write the folder `log`, and describe it in the statement."""
        scan, marks, signed_at = self.scan, list[LogTimestamp](), set[int]()
        witnesses = sorted({key for rows in scan.witnessed.values() for key, _ in rows})
        self._audit.log = stated = LogManifest(
            logs=scan.logs, witnesses=witnesses, fresh=asked["cosigned"], silent=asked["problems"]
        )
        (folder / "log").mkdir()
        keys = CheckpointKeys(self._sources.past.member, (*self._certificates, *self._records), witnesses)
        earlier = list(self._earlier_checkpoints(keys))
        heads = list(dict.fromkeys(signed.checkpoint for signed in earlier))
        for origin in scan.logs:
            # The store may have dropped this checkpoint. It shows which rules came before the period.
            dated = [signed.note.encoded() for signed in earlier if signed.checkpoint.origin == origin]
            fresh = [note for _, note in scan.witnessed[origin]]
            newest = _with_last_cosignatures(b"".join(scan.kept[origin][-1:]), fresh)
            (folder / stated.file(origin, "checkpoint")).write_bytes(newest)
            notes = map(line_of, dict.fromkeys((*scan.kept[origin], *fresh, *dated)))
            (folder / stated.file(origin, "notes")).write_bytes(b"".join(notes))
            for signed, times in keys.read(folder, stated, origin):
                marks += times
                if signed is not None:
                    signed_at.add(stated.firsts()[origin] + signed.checkpoint.size)
                    if not (path := folder / stated.file(origin, "vkey")).exists():
                        path.write_bytes(key_file_of(signed))
        if with_headers and scan.logs:
            stated.headers = self._range_of_headers(marks, stated.size)
        if self._earlier is not None and isinstance(scan, PeriodScan):
            sizes = (*self._earlier.stated.logs.items(), *((head.origin, head.size) for head in heads))
            signed_at |= {stated.firsts().get(origin, 0) + size for origin, size in sizes}
            stated.after = EarlierReportRef(self._earlier.digest, self._earlier.audit.made)
            stated.subtrees = {
                origin: [*self._subtrees(scan, stated, origin, signed_at)] for origin in stated.logs
            }
        self._write_leaves(folder, stated)
        self._write_bundles(folder, stated, with_names=with_headers)
        for head in heads:
            roots = roots_of(folder, stated, head.origin, [head.size]) if head.origin in stated.logs else {}
            if roots.get(head.size) != head.root:
                self._coverage.add(
                    f"The log {head.origin} does not continue from the earlier report. Records were lost or modified,"
                    " which can happen after a restore. You can use this report as the starting point for the next one."
                )

    def _range_of_headers(self, marks: Sequence[LogTimestamp], size: int) -> tuple[int, int]:
        """The places that a reader needs, who may trust all witnesses or only the members."""
        period = self._question.since, self._question.before
        begin, end = bounds(marks, *period, size)
        firsts, ends = [begin.place, *self.scan.places], [end, *(place + 1 for place in self.scan.places)]
        for trusted in ([mark for mark in marks if mark.member], [mark for mark in marks if mark.witness]):
            begin, end = bounds(trusted, *period, size)
            # A short report would grow with all the history before the first cosignature.
            if trusted and (begin.place or self._earlier is None):
                firsts.append(begin.place)
                ends.append(end)
        return min(*firsts, size), max(ends)

    def _earlier_checkpoints(self, keys: CheckpointKeys) -> Iterator[SignedCheckpoint]:
        """Each earlier log's newest checkpoint, and its first with the newest rules, without witnesses' lines."""
        if (earlier := self._earlier) is None:
            return
        for origin, first in earlier.stated.firsts().items():
            heads = [
                replace(signed, note=SignedNote(signed.note.text, parse_note(note).lines[:2]))
                for note in lines_of(earlier.folder / earlier.stated.file(origin, "notes"))
                if (signed := signed_checkpoint(note, keys.own)) is not None
            ]
            heads.sort(key=lambda signed: signed.checkpoint.size)
            yield from [signed for signed in heads if first + signed.checkpoint.size > self._rules_at][:1]
            yield from [signed for signed in heads if signed.checkpoint == heads[-1].checkpoint][:1]

    def _subtrees(
        self, scan: PeriodScan, stated: LogManifest, origin: str, roots_at: set[int]
    ) -> Iterator[Subtree]:
        """The roots that stand for all other leaves than those of the headers and the timeline."""
        first, size, shown = stated.firsts()[origin], stated.logs[origin], range(*stated.headers or (0, 0))
        cuts = {*roots_at, shown.start, shown.stop, *self._places, *(place + 1 for place in self._places)}
        for begin, end in pairwise(
            sorted({0, size, *(cut - first for cut in cuts if 0 < cut - first < size)})
        ):
            if first + begin not in shown:
                for index, count in subtrees_between(begin, end):
                    if count > 1:
                        yield Subtree(index, count, scan.root_of(first + index, count).hex())

    def _write_leaves(self, folder: Path, stated: LogManifest) -> None:
        shown, known = range(*stated.headers or (0, 0)), {record.id for record in self._records}
        store = self._sources.store
        with (folder / HEADERS).open("wb") as headers, (folder / OBSERVATIONS).open("wb") as bodies:
            for record, data in self._write_ids(folder, stated, shown):
                header = heading_of(record, data)
                headers.write(line_of(data if header else b""))
                if header is None:
                    continue
                if record not in known and is_of_timeline(header.kind, header.subject):
                    self._records += filter(None, [store.find(record)])
                if self._audit.shows_body_of(header):
                    observation = store.find(record)
                    bodies.write(line_of(observation.parts[2] if observation else b""))
                    store.read.pop(record, None)
        for name in {HEADERS, OBSERVATIONS} - self._audit.required_files():
            (folder / name).unlink()

    def _write_ids(self, folder: Path, stated: LogManifest, shown: range) -> Iterator[tuple[bytes, Any]]:
        """Write the ids, and yield those that are `shown` with their stored header."""
        for origin in stated.logs:
            with (folder / stated.file(origin, "ids")).open("wb") as ids:
                for run in stated.runs(origin):
                    leaves = self.scan.leaves(run.start, run.stop, shown, self._progress)
                    for place, (record, header) in enumerate(leaves, run.start):
                        ids.write(record)
                        if place in shown:
                            yield record, header
                        if header is None:
                            self._prunings.miss(place, record, self._coverage, is_named=place not in shown)

    def _write_bundles(self, folder: Path, stated: LogManifest, *, with_names: bool) -> None:
        sources, question = self._sources, self._question
        records = [record for record in self._records if record.header.kind != "epoch"]
        if not with_names:
            nodes, controls = {node.id for node in self._certificates}, controls_among(records, sources.past)
            records = [*controls, *(record for record in records if _names_nobody(record, nodes))]
        targets = {record.id for record in (*self._certificates, *records)}
        for record in records:
            if record.header.kind in TAKING_BACK and question.since <= record.header.at < question.before:
                # The timeline leaves out withdrawn intents. It has to see one only if its organization's key signed.
                about = filter(None, map(sources.store.find, record.header.subject))
                targets |= {r.id for r in about if r.header.kind != "intent" or record.authority is None}
        for part, held in sources.bundler.bundles(sorted(targets)):
            stated.bundles.append(f"log/{len(stated.bundles) + 1}.bundle")
            (folder / stated.bundles[-1]).write_bytes(sources.bundler.encoded(part, held))
        for record in records:
            if record.id in sources.bundler.unproved:
                described = self._audit.words.describe_record(record.header, record.id)
                self._coverage.add(f"The store is missing the records that authorize {described}.")


def _names_nobody(record: StoredRecord, certificates: set[bytes]) -> bool:
    """Whether a record of a `logged` kind, with all that it depends on and is about, is without a person's name."""
    if record.header.kind == "misbehaviour":
        return bool(record.body.rule == TWO_HISTORIES)
    return record.authority is None and certificates.issuperset(record.header.subject)


def _with_last_cosignatures(newest: bytes, fresh: list[bytes]) -> bytes:
    """The newest checkpoint, with the last cosignature of each witness in the place of its first."""
    with suppress(DecodeError):
        note = parse_note(newest)
        lines = (line for copy in map(parse_note, fresh) if copy.text == note.text for line in copy.lines[1:])
        return SignedNote(note.text, note.lines[:2]).with_lines(*lines, *note.lines).encoded()
    return newest
