"""Reads the `log/` folder of an audit report.

The module also decides which witness keys are accepted, and finds the range of log entries that the reporting period
covers.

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
    """A Merkle root that stands in for the record IDs of a range of log entries.

    Only audit reports that continue an earlier report (`--after`) omit record IDs in this way.
    """

    first: Natural
    leaves: Natural
    root: HexDigest


class EarlierReportRef(msgspec.Struct, frozen=True):
    """A reference to the earlier audit report that a report generated with `--after` continues.

    The reference consists of the digest of the earlier report's `statement.json`, and that report's creation time.
    """

    statement: HexDigest
    made: Timestamp


class LogManifest(msgspec.Struct, kw_only=True):
    """The section of an audit report's signed `statement.json` that describes the files in the `log` folder.

    A node can have several logs. A *position* is a zero-based index into the entries of all those logs, taken together.
    A *short report* is generated with `--after`, and replaces most older record IDs with Merkle roots.

    Attributes:
        logs: the number of entries in each log, by log name, oldest first. File names begin with the log's number, such
            as `1.` for the first log.
        headers: the half-open range of positions whose record headers are in the `headers` file, or `None` if there is
            no such file.
        witnesses: the witnesses' public keys. Only the node vouches for who owns each key.
        fresh: the witnesses that cosigned for this report.
        silent: for each other witness, the reason why it did not cosign.
        after: the earlier report that this report continues. Only a short report has this field.
        subtrees: the Merkle roots that replace record IDs, by log name and in log order. Only a short report has them.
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
        """Yield the contiguous ranges of positions in the log `origin` for which the audit report lists record IDs."""
        first = begin = self.compute_log_offsets()[origin]
        for subtree in self.subtrees.get(origin, ()):
            yield range(begin, first + subtree.first)
            begin = first + subtree.first + subtree.leaves
        yield range(begin, first + self.logs[origin])

    def compute_log_offsets(self) -> dict[str, int]:
        """Return the position of each log's first entry, keyed by log name.

        A node can have several logs. Positions are counted across all of them, as if they were concatenated.
        """
        return dict(zip(self.logs, accumulate(self.logs.values(), initial=0), strict=False))

    def get_file_path(self, origin: str, suffix: str) -> str:
        return f"log/{list(self.logs).index(origin) + 1}.{suffix}"

    def list_required_files(self) -> set[str]:
        """Return the paths of the log files that a verifier relies on."""
        log_files = (
            self.get_file_path(log, suffix) for log in self.logs for suffix in ("ids", "checkpoint", "notes")
        )
        return {*log_files, *self.bundles, *([HEADERS_FILE] if self.headers else [])}


@dataclass(frozen=True, slots=True)
class LogTimestamp:
    """Signed evidence that a node's log already had a certain number of entries at a certain time.

    `place` is the number of entries, and `at` is the time. The evidence comes from a log checkpoint. `witness` is the
    key that cosigned that checkpoint, or `None` if only the node vouches for the time.
    """

    place: int
    at: int
    witness: Verifier | None = None
    member: str = ""
    """The other member whose node certificate contains the witness's key."""


class CheckpointKeys:
    """The keys that sign a member's log checkpoints, and the witness keys that cosign those checkpoints.

    Args:
        records: node certificates and revocations. If a member has reported a node key as stolen, that key is not
            accepted as a cosigner.

    Attributes:
        members: the organization that each cosigning node key belongs to.
        unknown: the names of signers for which the audit report has no key. Names are added as checkpoints are read.
    """

    def __init__(self, member: str, records: Iterable[StoredRecord], witness_keys: Sequence[str]) -> None:
        all_records = list(records)
        nodes = [record for record in all_records if record.header.kind == "node_certificate"]
        revocations = (r for r in all_records if r.authority is None and r.header.kind == "revocation")
        reports = (record for record in revocations if record.body.compromised_since)
        stolen = {(report.member, subject) for report in reports for subject in report.header.subject}
        self.certificates = [node.body for node in nodes]
        self.own = [node.body for node in nodes if node.member == member]
        own = {body.key for body in self.own}
        known = {body.key for body in self.certificates}
        valid_nodes = (
            node for node in nodes if node.body.key not in own and (node.member, node.id) not in stolen
        )
        self.members = {
            build_cosigner_verifier(node.body.node, node.body.key): node.member for node in valid_nodes
        }
        self._witnesses = list(self.members)
        for text in witness_keys:
            with suppress(DecodeError):
                key = parse_verifier(text)
                if key.key not in known and not key.name.startswith(f"{member}/node/"):
                    self._witnesses.append(key)
        node_names = (build_cosigner_verifier(body.node, body.key).name for body in self.certificates)
        self._names = {*node_names, *(text.partition("+")[0] for text in witness_keys)}
        self.unknown: set[str] = set()

    def read_checkpoints(
        self, folder: Path, manifest: LogManifest, origin: str
    ) -> Iterator[tuple[SignedCheckpoint | None, list[LogTimestamp]]]:
        """Yield each checkpoint that an audit report contains for one log, with the times of its valid cosignatures.

        `origin` is the log's name. A checkpoint that is not signed by the log's key is yielded as `None`.
        """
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
    """Find the part of a node's log that can contain the records of an audit report's period.

    The bounds come from the signed timestamps on log checkpoints. A witness's timestamp takes precedence over the
    node's own.

    Returns:
        A `(start, end)` pair. `start` is a checkpoint timestamp from before the period, or a placeholder at log
            position 0 if there is none. `end` is a log position. If a record is dated in the period but was logged at
            or after `end`, it counts as late.
    """
    inside = min((mark.place for mark in marks if mark.at >= since - LATE_S), default=total)
    early = (mark for mark in marks if mark.at < since - LATE_S and mark.place <= inside)
    begin = max(early, key=lambda mark: (mark.witness is not None, mark.place), default=LogTimestamp(0, 0))
    after = [mark for mark in marks if mark.witness] or marks
    return begin, min([total, *(mark.place for mark in after if mark.at >= before + LATE_S)])


def encode_verifier_key_file(signed: SignedCheckpoint) -> bytes:
    """Return the contents of a report's `N.vkey` file: the verifier key of the log that signed the checkpoint."""
    return f"{Verifier(signed.checkpoint.origin, SIGNATURE_KEY_TYPE, signed.certificate.key)}\n".encode()


def encode_base64_line(data: bytes) -> bytes:
    """Encode `data` as one Base64 line of a report's `headers`, `observations`, or `N.notes` file."""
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
    """Yield the position and record ID of each entry that a report lists for the given logs (default: all logs)."""
    for origin in origins or manifest.logs:
        path = folder / manifest.get_file_path(origin, "ids")
        runs = list(manifest.iter_listed_ranges(origin))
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
    """Compute the Merkle root that a log had at each of the given sizes, using the data in an audit report.

    A root can't be computed in two cases, and is then returned as empty bytes:

    - The size is beyond the end of the log.
    - The size falls inside a range of entries for which the report has only a Merkle subtree root, not the record IDs.
    """
    tree = IncrementalMerkleTree()
    roots = dict.fromkeys(sizes, b"")
    subtrees = {subtree.first: subtree for subtree in manifest.subtrees.get(origin, ())}
    ids = read_record_ids(folder, manifest, origin)
    size = manifest.logs[origin]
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
    """Yield the log position, record ID, and record header of each entry in an audit report's `headers` file.

    A header that does not match the hash in its record ID counts as missing, and is yielded as `None`.
    """
    if manifest.headers is None:
        return
    lines = read_base64_lines(folder / HEADERS_FILE)
    positions = range(*manifest.headers)
    count = 0
    for position, record in read_record_ids(folder, manifest, within=positions):
        count += 1
        yield position, record, decode_header_summary(record, next(lines, b""))
    if count < len(positions):
        raise build_folder_error(
            f"the report is missing record IDs for the range of log entries in the file {HEADERS_FILE}"
        )


def open_scratch_database(tables: str) -> closing[sqlite3.Connection]:
    """Open a temporary SQLite database with the schema `tables`, for sets that could outgrow memory."""
    connection = sqlite3.connect("")
    connection.executescript(tables)
    return closing(connection)
