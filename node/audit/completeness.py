"""Derive from the files of a report whether its log is whole, and who has witnessed it.

`comity audit` and `comity verify` call the same function, which believes only what is signed.
"""

from __future__ import annotations

import sqlite3
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate, takewhile
from pathlib import Path
from typing import Final

import msgspec

from comity.attestation.bundles.offline import Told
from comity.attestation.bundles.roots import Roots
from comity.attestation.logs.tree import GrowingTree
from comity.attestation.logs.witness import with_two_histories
from comity.node.audit.coverage import NAMED_MAX, Coverage
from comity.node.audit.folder import verified_bundle
from comity.node.audit.log_files import Keys, Mark, Stated, bounds, headers_of, ids_of, scratch
from comity.node.audit.page import Audit
from comity.node.audit.past import Past
from comity.node.audit.rows import Row
from comity.node.audit.timeline import Arrival, is_control, is_of_timeline, timeline_of
from comity.node.audit.verdict import Late, Log, Verdict, Witness
from comity.node.store.history import Heading, Stored
from comity.protocol.control import number_in
from comity.protocol.errors import DecodeError, VerificationError
from comity.protocol.limits import ASK_PAST_S, COSIGNED_AHEAD_S, LATE_S
from comity.protocol.toml_values import date_of

_ROWS: Final = """
CREATE TABLE shown (id PRIMARY KEY) WITHOUT ROWID;
CREATE TABLE absent (id PRIMARY KEY, intent, at, finding);
CREATE INDEX absent_permits ON absent (intent);
"""


def controls_among(records: Iterable[Stored], past: Past) -> list[Stored]:
    return [each for each in records if is_control(each, past)]


class Prunings:
    """The records that signed prunings may have removed.

    Attributes:
        before: the latest time that one of them states.
        lacking: a finding, if a pruning counted more records of control before itself. Without that count, one of
            them could be removed in the place of a pruned record.
    """

    def __init__(self, controls: Sequence[Stored]) -> None:
        said = [each.body.parameters for each in controls if each.body.claim == "pruned"]
        upgrades = (number_in(each.body.parameters, "pruned") for each in controls)
        self.before = max([0, *upgrades, *(number_in(each, "before") for each in said)])
        counts = (number_in(each.body.parameters, "controls") - n for n, each in enumerate(controls))
        gone = max([0, *counts])
        self.lacking = (
            f"A signed pruning shows that records are missing which may be changes of control: {gone}."
            if gone
            else ""
        )
        self._left = sorted([number_in(each, "position"), number_in(each, "records")] for each in said)

    def miss(self, place: int, record: bytes, found: Coverage, *, is_named: bool = True) -> bool:
        """Count a missing record, in the order of the log. Returns whether a pruning covers it.

        Args:
            is_named: whether a record that lies after all prunings is a finding here.
        """
        reaching = [each for each in self._left if place < each[0]]
        if covering := next((each for each in reaching if each[1]), None):
            covering[1] -= 1
        elif reaching:
            found.add(f"More records are missing than prunings have removed. One of them is {record.hex()}.")
        elif is_named:
            found.add(
                f"Record {record.hex()}, number {place} of the log, is missing. No signed pruning covers it."
            )
        return covering is not None


def derive(folder: Path, audit: Audit, roots: Roots, rows: Iterable[Row], told: Told) -> Verdict:
    """The verdict on a report with a log. Its files are those that were signed.

    Raises:
        DecodeError, VerificationError: a file of the log has not the form that the statement gives it.
    """
    reading = _Reading(folder, audit, roots)
    told("checking the log", 0, 0)
    reading.read_logs()
    reading.read_controls()
    if reading.verdict.logs:
        reading.read_witnesses()
        with scratch(_ROWS) as sets:
            if is_whole := reading.stated.headers is not None and not audit.question.conditions():
                named = ((i,) for row in rows for i in (row.record, row.decision, *row.versions))
                sets.executemany("INSERT OR IGNORE INTO shown VALUES (?)", named)
            reading.read_headers(sets if is_whole else None)
        add_late(reading.verdict, folder, audit, reading.verdict.marks)
    found, said = reading.verdict.coverage, audit.coverage
    missing = list(dict.fromkeys((*found.missing, *said.missing)))
    unnamed = sum(max(each.missing_count - len(each.missing), 0) for each in (found, said))
    reading.verdict.coverage = msgspec.structs.replace(
        said, missing=missing[:NAMED_MAX], missing_count=len(missing) + unnamed
    )
    return reading.verdict


class _Reading:
    def __init__(self, folder: Path, audit: Audit, roots: Roots) -> None:
        self._folder, self._audit, self.stated = folder, audit, audit.log or Stated()
        self._since, self._before = audit.question.since, audit.question.before
        self.verdict, self._held = Verdict(), dict[bytes, Stored]()
        self.marks, self._places = self.verdict.marks, dict[bytes, int]()
        self._add, self._except = self.verdict.coverage.add, self.verdict.exceptions.append
        self._past = Past(self._held.get, audit.member, audit.made, names=audit.question.names)
        for name in self.stated.bundles:
            try:
                bundle = verified_bundle(folder, name, roots)
            except (DecodeError, VerificationError) as exc:
                self._add(f"The records of control do not verify: {exc}.")
                continue
            self._held.update(bundle.held | {each.id: each for each in bundle.epochs})
            self._past.learn(bundle.epochs, bundle.held.values())
        self._keys = Keys(audit.member, self._held.values(), self.stated.witnesses)

    def read_logs(self) -> None:
        """Hash the ids of each log, and compare the roots with those that the node has signed."""
        for origin, size in self.stated.logs.items():
            notes = list(self._keys.read(self._folder, self.stated, origin))
            signed = {each.checkpoint for each, _ in notes if each is not None}
            tree, roots = GrowingTree(), dict.fromkeys((each.size for each in signed), b"")
            for place, record in enumerate(
                ids_of(self._folder, self.stated, origin), self.stated.firsts()[origin]
            ):
                tree.add(record)
                if tree.size in roots:
                    roots[tree.size] = tree.root()
                if (held := self._held.get(record)) and is_of_timeline(held.header.kind, held.header.subject):
                    self.verdict.records.setdefault(record, held)
                    if held.header.kind in ("epoch", "owner_policy"):
                        self._places.setdefault(record, place)
            sound = {each for each in signed if roots[each.size] == each.root}
            if any(each is None for each, _ in notes):
                self._add(f"A checkpoint of the log {origin} lacks the signature of its key.")
            if wrong := sorted(each.size for each in signed - sound):
                self._add(
                    f"The log was changed: {origin} has {size} records, and they do not lead to the checkpoint"
                    f" of {wrong[0]} records that the node has signed."
                )
            self.marks += (
                mark for each, marks in notes if each and each.checkpoint in sound for mark in marks
            )
            newest = max((each.size for each in sound), default=0)
            node = next((each.certificate.node for each, _ in notes if each is not None), "")
            self.verdict.logs.append(Log(origin, size, tree.root().hex(), newest, node))

    def read_controls(self) -> None:
        """Check that each log begins where its predecessor ends, and derive the timeline."""
        verdict, records = self.verdict, list(self.verdict.records.values())
        said = (
            each
            for each in controls_among(self._held.values(), self._past)
            if each.body.claim == "log_begins"
        )
        begins = {each.body.parameters.get("log"): each for each in said}
        named = (each.body.parameters.get(name) for each in begins.values() for name in ("log", "previous"))
        for origin in sorted(map(str, set(named) - {None, *self.stated.logs})):
            self._add(f"The node has signed that it kept the log {origin}, and that log is missing.")
        for earlier, log in zip([None, *verdict.logs], verdict.logs, strict=False):
            begin = begins.get(log.origin)
            if begin is None or begin.id not in verdict.records:
                self._add(f"The log {log.origin} lacks the record of its beginning.")
            elif earlier is not None:
                ended = [begin.body.parameters.get(name) for name in ("previous", "size", "root")]
                if ended != [earlier.origin, earlier.size, earlier.root]:
                    self._add(f"The log {earlier.origin} is not the one that the next log says it continues.")
        for first in (begins[each.origin] for each in verdict.logs[:1] if each.origin in begins):
            if first.header.at >= self._before:
                self._except(f"The log began at {date_of(first.header.at)}, after the period.")
        if lacking := Prunings(controls_among(records, self._past)).lacking:
            self._add(lacking)
        timeline = timeline_of(records, self._past, self._since, self._before, dict(self._arrivals()))
        verdict.timeline = timeline.events
        verdict.exceptions += timeline.exceptions
        for each in (one for one in self._held.values() if one.header.kind == "misbehaviour"):
            if shown := with_two_histories(each.body, self._keys.certificates):
                verdict.two_histories.append(shown.checkpoint.origin)
                text = (
                    f"{each.header.named(each.id)} proves two histories of the log {shown.checkpoint.origin}."
                )
                is_own = shown.certificate in self._keys.own
                (verdict.exceptions if is_own else verdict.remarks).append(text[0].upper() + text[1:])
        if not verdict.logs:
            self._except("The store has no log, so nothing proves that it is complete. Start the node once.")

    def _arrivals(self) -> Iterator[tuple[str, Arrival]]:
        """Date the first leaf of each epoch and owner's policy. Their own times say only when they were written."""
        # A node keeps few checkpoints, so its own requests narrow the time. A request may have come back from a
        # partner after a loss, so only a checkpoint shows that a leaf existed.
        wanted, latest, asked = set(self._places.values()), 0, dict[int, int]()
        last = max(wanted, default=0)
        for place, _, header in takewhile(
            lambda each: each[0] <= last, headers_of(self._folder, self.stated)
        ):
            if place in wanted:
                asked[place] = latest
            elif header is not None and (header.kind, header.member) == ("intent", self._audit.member):
                latest = max(latest, header.at)
        for record, place in self._places.items():
            lacked = (each.at for each in self.marks if each.place <= place and each.witness is None)
            held = min((each.at for each in self.marks if each.place > place), default=0)
            yield record.hex(), Arrival(max([asked.get(place, 0), *lacked]), held)

    def read_witnesses(self) -> None:
        """Say who has cosigned, and who should have."""
        verdict, total = self.verdict, sum(self.stated.logs.values())
        seen: dict[str, Witness] = {}
        latest = self._audit.made + COSIGNED_AHEAD_S
        for name in sorted({mark.witness.name for mark in self.marks if mark.witness and mark.at > latest}):
            self._except(f"A cosignature of {name} is dated after this report, and confirms nothing.")
        dated = (mark for mark in self.marks if mark.at <= latest)
        for mark in sorted(dated, key=lambda each: (each.place, each.at)):
            if (key := mark.witness) is not None:
                member = self._keys.members.get(key, "")
                since = min(mark.at, seen[str(key)].since) if str(key) in seen else mark.at
                seen[str(key)] = Witness(key.name, member, str(key), since, mark.at, mark.place)
        verdict.witnesses = list(seen.values())
        verdict.unwitnessed = total - max((each.records for each in verdict.witnesses), default=0)
        newest = total - verdict.logs[-1].size + verdict.logs[-1].signed
        if not verdict.logs[-1].signed:
            self._except("The node has signed no checkpoint that its log leads to.")
        # A witness that cosigned only logs of earlier keys may have been taken out of the settings.
        last = {
            e.member or e.name: e for e in sorted(seen.values(), key=lambda each: (each.records, each.until))
        }
        present = (
            name for name, e in last.items() if not e.member and e.records > total - verdict.logs[-1].size
        )
        members = (e.id for epoch in list(self._past.epochs.values())[-1:] for e in epoch.members)
        for name in sorted({*members, *present} - {self._audit.member}):
            if (one := last.get(name)) is None:
                self._except(f"{name} has not cosigned the log.")
                continue
            # A witness that has just cosigned may have a clock that is behind.
            is_fresh = one.records >= newest and one.name in self.stated.fresh
            if one.until < self._before - (LATE_S if is_fresh else 0):
                advice = "" if self.stated.fresh else " A running node asks its witnesses for each report."
                self._except(f"{name} has cosigned the log only until {date_of(one.until)}.{advice}")
        for name in sorted(self._keys.unknown):
            self._except(f"A checkpoint has a line of {name}, and the report lacks the key of that witness.")
        if not any(each.until >= self._before + LATE_S for each in seen.values()):
            verdict.exceptions += (
                f"{name} did not cosign now: {why}." for name, why in self.stated.silent.items()
            )

    def read_headers(self, sets: sqlite3.Connection | None) -> None:
        """Check the headers of the period. With `sets`, also that the rows leave out no request."""
        verdict, total = self.verdict, sum(self.stated.logs.values())
        if self.stated.headers is None:
            self._except(
                "The report has no headers (--no-bundles). It does not prove that the records and rows are complete,"
                " and its timeline lacks most revocations and suspensions."
            )
            return
        verdict.shows = "records" if sets is None else "rows"
        (first, end), (begin, last) = (
            self.stated.headers,
            bounds(self.marks, self._since, self._before, total),
        )
        if first > begin.place or end < last:
            self._add(
                f"The report has the headers from {first} to {end}, and its period needs {begin.place} to {last}."
            )
        if begin.place:
            who = begin.witness.name if begin.witness else "the node itself"
            verdict.remarks.append(
                f"The first {begin.place} records existed at {date_of(begin.at)}, says {who}."
            )
        prunings = Prunings(controls_among(verdict.records.values(), self._past))
        has_begun, pruned = False, 0
        for place, record, header in headers_of(self._folder, self.stated):
            if header is None:
                pruned += prunings.miss(place, record, verdict.coverage)
                continue
            is_own = header.member == self._audit.member
            has_begun |= is_own and header.at >= self._since + ASK_PAST_S
            # An own record from before the period shows that the pruned records before it are older, too.
            pruned = 0 if is_own and header.at < self._since and not has_begun else pruned
            if is_of_timeline(header.kind, header.subject) and record not in verdict.records:
                self._add(f"The timeline lacks {header.named(record)}.")
            if sets is not None and is_own and header.at >= max(self._since, prunings.before):
                self._look_up(sets, record, header)
        for (finding,) in sets.execute("SELECT finding FROM absent") if sets is not None else ():
            self._add(finding)
        if pruned and prunings.before <= self._since < self._before:
            self._except(f"A pruning has removed {pruned} records, which may be of the period.")

    def _look_up(self, sets: sqlite3.Connection, record: bytes, header: Heading) -> None:
        """Note an own record of the period that no row shows."""
        kind, about = header.kind, b"".join(header.subject[:1])
        if kind == "permit":
            # A permit that the node has narrowed has no row. The narrower permit states the next second.
            sets.execute("DELETE FROM absent WHERE intent = ? AND at = ?", (about, header.at - 1))
        has_row = kind in ("intent", "vote", "permit", "refusal") or header.outcome == "promoted"
        wanted = about if kind == "vote" else record
        if not has_row or header.at >= self._before:
            return
        if not sets.execute("SELECT 1 FROM shown WHERE id = ?", (wanted.hex(),)).fetchall():
            what = (
                f"intent {about.hex()}, on which the node voted" if kind == "vote" else header.named(record)
            )
            values = (wanted, about if kind == "permit" else None, header.at, f"No row shows {what}.")
            sets.execute("INSERT OR IGNORE INTO absent VALUES (?, ?, ?, ?)", values)


def add_late(verdict: Verdict, folder: Path, audit: Audit, marks: Sequence[Mark]) -> None:
    """Add the records that state a time well before that of a mark which lacks them."""
    stated, ordered = audit.log or Stated(), sorted(marks, key=lambda each: each.place)
    places, latest = [each.place for each in ordered], [0, *accumulate((each.at for each in ordered), max)]
    controls = (each for each in verdict.records.values() if each.header.kind == "observation")
    keys = {
        each.header.key
        for each in controls
        if each.body.claim == "log_begins" and each.member == audit.member
    }

    def found() -> Iterator[tuple[bytes, int, bytes]]:
        for place, record, header in headers_of(folder, stated):
            absent = latest[bisect_right(places, place)]
            if header is not None and header.at < min(absent - LATE_S, audit.question.before):
                late = Late(record.hex(), header.kind, header.member, header.at, absent, header.key in keys)
                yield record, place, msgspec.json.encode(late)

    with scratch("CREATE TABLE late (id PRIMARY KEY, place, said)") as sets:
        if sets.executemany("INSERT OR IGNORE INTO late VALUES (?, ?, ?)", found()).rowcount > 0:
            # A record that was pruned and fetched again is a leaf twice. Its first place counts.
            sets.executemany("DELETE FROM late WHERE ? < place AND id = ?", enumerate(ids_of(folder, stated)))
        verdict.late, verdict.late_count, verdict.own_late_count = [], 0, 0
        for (said,) in sets.execute("SELECT said FROM late ORDER BY place"):
            late = msgspec.json.decode(said, type=Late)
            verdict.late_count += 1
            verdict.own_late_count += late.own
            verdict.late += [late][: NAMED_MAX - len(verdict.late)]
