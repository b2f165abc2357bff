"""Reads a report's `log/` folder, decides which witnesses' keys count, and finds the period's range in the log.

Spec: docs/spec/report.md section 3.
"""

from __future__ import annotations

import binascii
import sqlite3
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import partial
from itertools import accumulate
from pathlib import Path
from typing import Annotated, Final, NamedTuple, TypeAlias

import msgspec

from comity.attestation.logs.notes import SIGNATURE_KEY_TYPE, Verifier, parse_note, parse_verifier
from comity.attestation.logs.origins import SignedCheckpoint, build_cosigner_verifier, verify_checkpoint
from comity.attestation.logs.tree import IncrementalMerkleTree, iter_covering_subtrees
from comity.node.audit.signed_folder import build_folder_error
from comity.node.store.history import HeaderSummary, StoredRecord, decode_header_summary
from comity.protocol.errors import DecodeError
from comity.protocol.limits import INT_MAX, LATE_S, NOTE_BYTES_MAX
from comity.protocol.serialization.identifiers import DIGEST_BYTES, Natural, Timestamp, matches_type

HEADERS_FILE: Final = "log/headers"
OBSERVATIONS_FILE: Final = "log/observations"
HexDigest: TypeAlias = Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{64}\Z")]


class Subtree(NamedTuple):
    """The root over some leaves of a log, in the place of their ids."""

    first: Natural
    leaves: Natural
    root: HexDigest


class EarlierReportRef(msgspec.Struct, frozen=True):
    """The report that a short report continues: the digest of its statement, and its time."""

    statement: HexDigest
    made: Timestamp


class LogManifest(msgspec.Struct, kw_only=True):
    """The part of a statement that describes the folder `log`. A *place* counts the leaves of all logs, from 0.

    Attributes:
        logs: the number of leaves, by origin, the oldest first. The files of the first log begin with `1.`.
        headers: the first place of the file `headers`, and the one after its last. None if there is no such file.
        witnesses: the verifier keys of witnesses. Only the node says whose keys these are.
        fresh, silent: the witnesses that cosigned for this report, and for each other one why it did not.
        after, subtrees: only a short report has them. The subtrees are by origin, in the order of their leaves.
    """

    logs: dict[str, Natural] = {}
    headers: tuple[Natural, Natural] | None = None
    bundles: list[Annotated[str, msgspec.Meta(pattern=r"^log/[0-9]+\.bundle\Z")]] = []
    witnesses: list[str] = []
    fresh: list[str] = []
    silent: dict[str, str] = {}
    after: EarlierReportRef | None = None
    subtrees: dict[str, list[Subtree]] = {}

    def __post_init__(self) -> None:
        if self.subtrees and self.after is None:
            raise ValueError(
                "only a report that continues an earlier report can omit record IDs; a full audit report"
                " must list every ID in the log"
            )
        for origin, subtrees in self.subtrees.items():
            end = 0
            for first, leaves, _ in subtrees:
                if list(iter_covering_subtrees(first, first + leaves)) != [(first, leaves)]:
                    raise ValueError(
                        f"the leaves starting at {first} do not form a subtree of the audit log's Merkle tree"
                    )
                if not end <= first <= self.logs.get(origin, 0) - leaves:
                    raise ValueError(
                        f"in the audit log's Merkle tree, the subtree at {first} overlaps another subtree or"
                        " extends past the end of its log"
                    )
                end = first + leaves

    @property
    def size(self) -> int:
        return sum(self.logs.values())

    def iter_listed_ranges(self, origin: str) -> Iterator[range]:
        """The places of a log whose ids the report has, run by run."""
        first = begin = self.compute_log_offsets()[origin]
        for subtree in self.subtrees.get(origin, ()):
            yield range(begin, first + subtree.first)
            begin = first + subtree.first + subtree.leaves
        yield range(begin, first + self.logs[origin])

    def compute_log_offsets(self) -> dict[str, int]:
        """The place of each log's first leaf."""
        return dict(zip(self.logs, accumulate(self.logs.values(), initial=0), strict=False))

    def get_file_path(self, origin: str, suffix: str) -> str:
        return f"log/{list(self.logs).index(origin) + 1}.{suffix}"

    def list_required_files(self) -> set[str]:
        """The files that a reader relies on."""
        log_files = (
            self.get_file_path(log, suffix) for log in self.logs for suffix in ("ids", "checkpoint", "notes")
        )
        return {*log_files, *self.bundles, *([HEADERS_FILE] if self.headers else [])}


@dataclass(frozen=True, slots=True)
class LogTimestamp:
    """A signed time at which the leaves before a place existed. `witness` is None for the node's own word."""

    place: int
    at: int
    witness: Verifier | None = None
    member: str = ""
    """The other member whose certificate names the witness's key."""


class CheckpointKeys:
    """The keys that sign and cosign the checkpoints of a member.

    Args:
        records: certificates, and revocations. A key that its member has reported as stolen cosigns nothing.

    Attributes:
        members: by the key of a node, its organization.
        unknown: the names in the notes that were read for which the report has no key.
    """

    def __init__(self, member: str, records: Iterable[StoredRecord], stated: Sequence[str]) -> None:
        all_records = list(records)
        nodes = [record for record in all_records if record.header.kind == "node_certificate"]
        revocations = (r for r in all_records if r.authority is None and r.header.kind == "revocation")
        reports = (record for record in revocations if record.body.compromised_since)
        stolen = {(report.member, subject) for report in reports for subject in report.header.subject}
        self.certificates = [node.body for node in nodes]
        self.own = [node.body for node in nodes if node.member == member]
        own, known = {body.key for body in self.own}, {body.key for body in self.certificates}
        valid_nodes = (
            node for node in nodes if node.body.key not in own and (node.member, node.id) not in stolen
        )
        self.members = {
            build_cosigner_verifier(node.body.node, node.body.key): node.member for node in valid_nodes
        }
        self._witnesses = list(self.members)
        for text in stated:
            with suppress(DecodeError):
                key = parse_verifier(text)
                if key.key not in known and not key.name.startswith(f"{member}/node/"):
                    self._witnesses.append(key)
        node_names = (build_cosigner_verifier(body.node, body.key).name for body in self.certificates)
        self._names = {*node_names, *(text.partition("+")[0] for text in stated)}
        self.unknown: set[str] = set()

    def read_checkpoints(
        self, folder: Path, manifest: LogManifest, origin: str
    ) -> Iterator[tuple[SignedCheckpoint | None, list[LogTimestamp]]]:
        """The checkpoints of a log, each with its times. None stands for a note that the log's key has not signed."""
        with (folder / manifest.get_file_path(origin, "checkpoint")).open("rb") as file:
            newest = file.read(NOTE_BYTES_MAX + 1)
        for data in filter(
            None, (newest, *read_base64_lines(folder / manifest.get_file_path(origin, "notes")))
        ):
            signed = verify_checkpoint(data, self.own)
            if signed is None or signed.checkpoint.origin != origin:
                yield None, []
                continue
            note, position = parse_note(data), manifest.compute_log_offsets()[origin] + signed.checkpoint.size
            self.unknown |= {line.name for line in note.lines} - self._names - {origin}
            own = build_cosigner_verifier(signed.certificate.node, signed.certificate.key)
            times = ((key, note.find_valid_cosignature(key)) for key in (own, *self._witnesses))
            marks = (
                LogTimestamp(position, signed_at[0], None if key is own else key, self.members.get(key, ""))
                for key, signed_at in times
                if signed_at
            )
            yield signed, [mark for mark in marks if matches_type(mark.at, Timestamp)]


def find_period_bounds(
    marks: Sequence[LogTimestamp], since: int, before: int, total: int
) -> tuple[LogTimestamp, int]:
    """The mark after which a period begins, and the place from which on all records of that period are late.

    The time of a witness counts before the node's own. The mark has the place 0 if nothing dates the beginning.
    """
    inside = min((mark.place for mark in marks if mark.at >= since - LATE_S), default=total)
    early = (mark for mark in marks if mark.at < since - LATE_S and mark.place <= inside)
    begin = max(early, key=lambda mark: (mark.witness is not None, mark.place), default=LogTimestamp(0, 0))
    after = [mark for mark in marks if mark.witness] or marks
    return begin, min([total, *(mark.place for mark in after if mark.at >= before + LATE_S)])


def encode_verifier_key_file(signed: SignedCheckpoint) -> bytes:
    """The content of `N.vkey`."""
    return f"{Verifier(signed.checkpoint.origin, SIGNATURE_KEY_TYPE, signed.certificate.key)}\n".encode()


def encode_base64_line(data: bytes) -> bytes:
    """A line of the files `headers`, `observations` and `N.notes`."""
    return binascii.b2a_base64(data)


def read_base64_lines(path: Path) -> Iterator[bytes]:
    with path.open("rb") as file:
        for line in iter(lambda: file.readline(4 * NOTE_BYTES_MAX), b""):
            try:
                yield binascii.a2b_base64(line)
            except binascii.Error as exc:
                raise build_folder_error(f"log/{path.name} contains a line that is not valid Base64") from exc


def read_record_ids(
    folder: Path, manifest: LogManifest, *origins: str, within: range = range(INT_MAX)
) -> Iterator[tuple[int, bytes]]:
    """Place and id of the leaves that a report has, in some logs or in all."""
    for origin in origins or manifest.logs:
        path, runs = folder / manifest.get_file_path(origin, "ids"), list(manifest.iter_listed_ranges(origin))
        *offsets, count = accumulate(map(len, runs), initial=0)
        if path.stat().st_size != count * DIGEST_BYTES:
            raise build_folder_error(
                f"log/{path.name} should contain {count} record IDs according to statement.json, but does not"
            )
        with path.open("rb") as file:
            for offset, run in zip(offsets, runs, strict=True):
                if positions := range(max(run.start, within.start), min(run.stop, within.stop)):
                    file.seek((offset + positions.start - run.start) * DIGEST_BYTES)
                    yield from zip(positions, iter(partial(file.read, DIGEST_BYTES), b""), strict=False)


def compute_merkle_roots(
    folder: Path, manifest: LogManifest, origin: str, sizes: Iterable[int]
) -> dict[int, bytes]:
    """The roots of a log at some sizes. A root is empty if its size lies inside a subtree, or beyond the log."""
    tree, roots = IncrementalMerkleTree(), dict.fromkeys(sizes, b"")
    subtrees = {subtree.first: subtree for subtree in manifest.subtrees.get(origin, ())}
    ids, size = read_record_ids(folder, manifest, origin), manifest.logs[origin]
    while True:
        if tree.size in roots:
            roots[tree.size] = tree.compute_root()
        if tree.size == size:
            return roots
        if subtree := subtrees.get(tree.size):
            tree.add_subtree(subtree.leaves, bytes.fromhex(subtree.root))
        else:
            tree.add(next(ids)[1])


def read_record_headers(
    folder: Path, manifest: LogManifest
) -> Iterator[tuple[int, bytes, HeaderSummary | None]]:
    """Place, id and header of each leaf in the period's range. A header that does not hash to the id is missing."""
    if manifest.headers is None:
        return
    lines, positions, count = read_base64_lines(folder / HEADERS_FILE), range(*manifest.headers), 0
    for position, record in read_record_ids(folder, manifest, within=positions):
        count += 1
        yield position, record, decode_header_summary(record, next(lines, b""))
    if count < len(positions):
        raise build_folder_error(
            f"the report is missing record IDs for the range of log entries in the file {HEADERS_FILE}"
        )


def open_scratch_database(tables: str) -> closing[sqlite3.Connection]:
    """A temporary database, for sets that must not grow in memory."""
    connection = sqlite3.connect("")
    connection.executescript(tables)
    return closing(connection)
