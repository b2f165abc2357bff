"""Reads and writes `coalition.toml`, the single file needed to join a coalition, and checks its consistency.

The file contains:

- The records that define the coalition: epochs, node certificates, the taxonomy, and policies.
- The draft epoch that is still being signed, if there is one.
- The addresses of the members' nodes, which are not signed in this file.
- A list of the members, for human readers. The file is rejected if this list differs from the records.

A file goes through three states:

1. *Gathering*: there is no coalition yet, only candidates (organizations that want to join).
2. *Draft*: the first epoch has been drafted, and members are adding their signatures.
3. *Founded*: the coalition exists, and the file identifies its latest epoch. The file may also contain a draft of the
   next epoch, and candidates for that epoch.

This module does not verify signatures. Code that reads the file must verify every record.
"""

from __future__ import annotations

import base64
import binascii
import difflib
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import chain
from pathlib import Path
from typing import Annotated, Any, Final

import msgspec

from comity.attestation.authority.signing import find_holder_key_problem, find_key_problem
from comity.attestation.bundles.roots import Roots, build_roots
from comity.node.node_dir.address import (
    ADDRESS_LIST_FORMAT,
    ADDRESSES_MAX,
    parse_dial_address,
    parse_dial_addresses,
)
from comity.node.node_dir.private_files import WORLD_READABLE, read_file, write_file
from comity.node.store.rows import get_coalition_id
from comity.protocol.bodies.governance import Epoch, Member, NodeCertificate, PublicKey
from comity.protocol.errors import ConfigError, DecodeError
from comity.protocol.limits import MEMBERS_MAX
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.envelope import SignedRecord, decode_record
from comity.protocol.serialization.identifiers import (
    MemberId,
    Natural,
    ShortText,
    SpiffeId,
    Timestamp,
    get_member_id,
    matches_type,
)
from comity.protocol.serialization.kinds import KINDS
from comity.protocol.serialization.toml_document import (
    COALITION,
    Field,
    InconsistentConfigError,
    KeyPath,
    TomlDocument,
    TomlFormat,
    parse_toml,
)
from comity.protocol.serialization.toml_values import (
    DATE_DESCRIPTION,
    DIGEST_DESCRIPTION,
    KEY_DESCRIPTION,
    format_toml_value,
    format_utc_timestamp,
    parse_hex_digest,
    parse_public_key,
    quote_toml_string,
    to_unix_seconds,
)

COALITION_BYTES_MAX: Final = 8 * 1_048_576
"""The maximum file size. A coalition with 13 members, 100 epochs, and its policies needs about 2 MiB."""
CANDIDATES_MAX: Final = 2 * MEMBERS_MAX
"""The maximum number of member entries, which allows for the members of both the latest epoch and its successor."""
NODES_MAX: Final = 64
"""The maximum number of nodes per member."""
TRANSPORT_KEY_BYTES: Final = 32
_FILE_HEADER: Final = """\
# A Comity coalition file. It contains no secrets. Send it to each organization that joins the coalition.
# You can edit the addresses, but not the records, which are signed.
"""


def _build_list_reader[T](read: Callable[[Any], T]) -> Callable[[Any], tuple[T, ...]]:
    return lambda value: tuple(map(read, msgspec.convert(value, list[Any])))


def _read_record(value: Any) -> SignedRecord:
    try:
        return decode_record(base64.b64decode(msgspec.convert(value, str), validate=True))
    except binascii.Error as exc:
        raise DecodeError(str(exc)) from exc


@dataclass(frozen=True, slots=True)
class NodeEntry:
    """A member's node, with the keys and addresses that other nodes use to connect to it.

    `addresses` are multiaddresses. A node that has none makes only outbound connections.
    """

    node: Annotated[SpiffeId, TomlFormat("a SPIFFE ID")]
    key: Annotated[PublicKey, TomlFormat(KEY_DESCRIPTION, parse_public_key)]
    transport_key: Annotated[bytes, TomlFormat(DIGEST_DESCRIPTION, parse_hex_digest)]
    addresses: Annotated[tuple[str, ...], TomlFormat(ADDRESS_LIST_FORMAT, parse_dial_addresses)]


@dataclass(frozen=True, slots=True)
class MemberEntry:
    """An organization in a coalition file: its ID, keys, and namespaces as listed in an epoch, and its nodes."""

    id: Annotated[MemberId, TomlFormat("a lowercase domain name")]
    keys: Annotated[
        tuple[PublicKey, ...],
        TomlFormat(
            f"a list of keys, each of which is {KEY_DESCRIPTION}", _build_list_reader(parse_public_key)
        ),
    ]
    namespaces: Annotated[tuple[MemberId, ...], TomlFormat("a list of lowercase domain names")]
    nodes: tuple[NodeEntry, ...] = ()

    def to_member(self) -> Member:
        return Member(id=self.id, keys=self.keys, namespaces=self.namespaces)


@dataclass(frozen=True, slots=True)
class CoalitionFile:
    """The contents of a `coalition.toml`.

    Attributes:
        made: when the file was written, in Unix seconds.
        members: the members and candidates, sorted by ID.
        records: the governance records, including epochs, sorted by ID.
        draft: the epoch record that members are still signing, with the signatures collected so far.
        epochs: the chain of epoch records, oldest first. It is empty until all members have signed the first epoch.

    Raises:
        `ConfigError`: if the contents are inconsistent.
    """

    name: str
    made: int
    members: tuple[MemberEntry, ...] = ()
    records: tuple[SignedRecord, ...] = ()
    draft: SignedRecord | None = None
    epochs: tuple[SignedRecord, ...] = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "members", tuple(sorted(self.members, key=lambda entry: entry.id)))
        object.__setattr__(self, "records", tuple(sorted(self.records, key=lambda record: record.id)))
        epochs = sorted(self.get_records_by_kind("epoch"), key=lambda record: record.header.number)
        object.__setattr__(self, "epochs", tuple(epochs))
        problem = next(_iter_problems(self), None)
        if problem is not None:
            raise InconsistentConfigError(*problem)

    def get_records_by_kind(self, kind: str) -> tuple[SignedRecord, ...]:
        return tuple(record for record in self.records if record.header.kind == kind)

    @property
    def coalition(self) -> bytes | None:
        """The coalition's ID, which is available as soon as the first epoch is drafted, or `None` before that."""
        if self.epochs:
            return self.epochs[0].id
        return self.draft.id if self.draft is not None else None

    @property
    def latest_epoch_or_draft(self) -> SignedRecord | None:
        """The draft epoch if there is one, and otherwise the latest fully signed epoch."""
        return self.draft or next(reversed(self.epochs), None)

    @property
    def current_members(self) -> dict[str, Member]:
        """The members of the latest fully signed epoch, keyed by ID. Empty until the coalition has been created."""
        return {
            member.id: member for record in self.epochs[-1:] for member in decode_body(record, Epoch).members
        }

    def get_member_keys(self, member: str) -> tuple[PublicKey, ...]:
        """Return an organization's keys in the current epoch, or an empty tuple if it is not a member."""
        entry = self.current_members.get(member)
        return entry.keys if entry is not None else ()

    def build_roots(self, number: int | None = None) -> Roots:
        """Build the roots that a third party pins in order to verify this coalition's decisions.

        The roots contain only signed data, so every member produces identical roots at any time.

        Args:
            number: the epoch to pin. Defaults to the latest epoch that all members have signed.

        Raises:
            `ConfigError`: if the coalition has not been created yet, or has no epoch with that number.
        """
        if not self.epochs:
            raise ConfigError(
                "This coalition has no roots yet, because not all members have signed its first epoch."
            )
        last = len(self.epochs) - 1
        if number is not None and not 0 <= number <= last:
            raise ConfigError(f"Unknown epoch {number}. The known epochs are 0 to {last}.")
        return build_roots(self.epochs, last if number is None else number)


_DIGEST: Final = Field(Annotated[bytes, TomlFormat(DIGEST_DESCRIPTION, parse_hex_digest)])
_RECORD: Final = "a base64-encoded signed record"
_RECORDS: Final = Field(
    Annotated[
        tuple[SignedRecord, ...],
        TomlFormat(f"a list in which each item is {_RECORD}", _build_list_reader(_read_record)),
    ]
)
_FILE_SCHEMA: Final = {
    "name": Field(Annotated[str, TomlFormat("text")], required=True),
    "made": Field(Annotated[int, TomlFormat(DATE_DESCRIPTION, to_unix_seconds)], required=True),
    "coalition": _DIGEST,
    "epoch_number": Field(Annotated[Natural, TomlFormat("an integer")]),
    "epoch": _DIGEST,
    "draft": Field(Annotated[SignedRecord, TomlFormat(_RECORD, _read_record)]),
    "members": Field(tuple[MemberEntry, ...]),
    "records": Field({kind.name: _RECORDS for kind in KINDS.values() if kind.log == "governance"}),
}
"""The TOML keys of the file. Records are grouped under the names of their kinds."""


# Consistency checks


def _iter_problems(file: CoalitionFile) -> Iterator[tuple[KeyPath, str]]:
    """Yield each inconsistency in a coalition file as a TOML key and a message."""
    for name, value, expected_type in (("name", file.name, ShortText), ("made", file.made, Timestamp)):
        if not matches_type(value, expected_type):
            yield (name,), f"invalid value {value!r:.80}"
    try:
        yield from _iter_record_problems(file)
        yield from _iter_member_problems(file)
    except DecodeError as exc:
        yield ("records",), str(exc)


def _iter_record_problems(file: CoalitionFile) -> Iterator[tuple[KeyPath, str]]:
    if len({record.id for record in file.records}) != len(file.records):
        yield ("records",), "the same record is listed more than once"
    for record in file.records:
        kind = record.header.kind
        if record.kind.log != "governance":
            yield ("records", kind), "records of this kind don't belong in a coalition file"
        if get_coalition_id(record) != file.coalition:
            yield ("records", kind), f"record {record.id.hex()[:16]} belongs to a different coalition"
    previous: bytes | None = None
    for number, record in enumerate(file.epochs):
        if record.header.number != number or decode_body(record, Epoch).previous != previous:
            yield (
                ("records", "epoch"),
                "the epochs don't form a chain in which each epoch follows the previous one",
            )
        previous = record.id
    draft = file.draft
    if draft is not None and (
        draft.header.kind != "epoch"
        or draft.header.number != len(file.epochs)
        or get_coalition_id(draft) != file.coalition
        or decode_body(draft, Epoch).previous != previous
    ):
        yield ("draft",), "the draft is not a valid successor to the latest epoch in this file"


def _iter_member_problems(file: CoalitionFile) -> Iterator[tuple[KeyPath, str]]:
    entries = {entry.id: entry for entry in file.members}
    if len(entries) != len(file.members):
        ids = [entry.id for entry in file.members]
        duplicate = next(name for name in ids if ids.count(name) > 1)
        yield ("members", duplicate), f"{duplicate} is listed more than once"
    if len(entries) > CANDIDATES_MAX:
        yield (
            ("members",),
            f"the file lists {len(entries)} members and candidates, but the maximum is {CANDIDATES_MAX}",
        )
    in_epochs: dict[str, list[Member]] = {}
    for record in filter(None, (*file.epochs[-1:], file.draft)):
        for member in decode_body(record, Epoch).members:
            in_epochs.setdefault(member.id, []).append(member)
    for member_id in sorted(in_epochs.keys() - entries.keys()):
        yield _describe_unlisted_member(member_id, sorted(entries.keys() - in_epochs.keys()))
    nodes: set[str] = set()
    for entry in file.members:
        key: KeyPath = ("members", entry.id)
        if not matches_type(msgspec.to_builtins(entry.to_member(), builtin_types=(bytes,)), Member):
            yield key, "invalid member entry; expected a lowercase ID, 1 to 8 keys, and namespaces"
        if entry.id in in_epochs and entry.to_member() not in in_epochs[entry.id]:
            yield key, f"the keys or namespaces of {entry.id} don't match the epoch record"
        problems = (
            *map(find_key_problem, entry.keys),
            *(find_holder_key_problem(node.key) for node in entry.nodes),
        )
        yield from ((key, problem) for problem in problems if problem is not None)
        for node in entry.nodes:
            if node.node in nodes:
                yield key, f"{node.node} is listed more than once"
            nodes.add(node.node)
            yield from ((key, problem) for problem in _iter_node_problems(file, entry, node))


def _describe_unlisted_member(member_id: str, others: list[str]) -> tuple[KeyPath, str]:
    """Build the error for a member that is in a coalition file's epoch but not in the file's `members` list.

    Returns the TOML key to report and an error message.

    Args:
        member_id: the missing member.
        others: the names that are in the `members` list but not in the epoch. If one of these looks like a misspelling
            of `member_id`, the message reports the misspelled name instead.
    """
    matches = difflib.get_close_matches(member_id, others, n=1)
    if matches:
        return ("members", matches[0]), f"{matches[0]} is not in the epoch record; did you mean {member_id}?"
    return ("members",), f"{member_id} is in the epoch record, but is missing from this list"


def _iter_node_problems(file: CoalitionFile, entry: MemberEntry, node: NodeEntry) -> Iterator[str]:
    if not matches_type(node.node, SpiffeId) or get_member_id(node.node) != entry.id:
        yield f"{node.node!r:.80} is not a valid node ID in the domain {entry.id}"
    if len(node.transport_key) != TRANSPORT_KEY_BYTES:
        yield (
            f"{node.node}: the transport key must be {TRANSPORT_KEY_BYTES} bytes long, not"
            f" {len(node.transport_key)}"
        )
    if len(node.addresses) > ADDRESSES_MAX:
        yield f"{node.node} has {len(node.addresses)} addresses, but the maximum is {ADDRESSES_MAX}"
    for address in node.addresses:
        try:
            if parse_dial_address(address) != address:
                yield f"{node.node}: {address!r} must be written as {parse_dial_address(address)}"
        except ValueError as exc:
            yield f"{node.node}: {exc}"
    # Older certificates may be for the node's previous keys. A key without any certificate is reported elsewhere.
    certified: set[bytes] = set()
    for record in file.get_records_by_kind("node_certificate"):
        body = decode_body(record, NodeCertificate)
        if (record.header.member, body.node, body.key) == (entry.id, node.node, node.key):
            certified.add(body.transport_key)
    if certified and node.transport_key not in certified:
        yield f"{node.node}: the node's certificate was issued for different keys"


# Reading


def read_coalition_file(path: Path) -> CoalitionFile:
    """Read and parse the `coalition.toml` at `path`, without verifying signatures.

    Raises:
        `ConfigError`: if the file is missing, larger than `COALITION_BYTES_MAX`, malformed, or inconsistent.
    """
    return _parse_coalition_file_cached(read_file(path, COALITION_BYTES_MAX)[0], str(path))


@lru_cache(maxsize=2)
def _parse_coalition_file_cached(data: bytes, source: str) -> CoalitionFile:
    """Parse a coalition file and cache the result, because a running node rereads it after every coalition update."""
    return parse_coalition_file(data, source)


def parse_coalition_file(text: str | bytes, source: str = "coalition.toml") -> CoalitionFile:
    """Parse the text of a `coalition.toml`, without verifying signatures. `source` labels the text in errors.

    Raises:
        `ConfigError`: if the text is larger than `COALITION_BYTES_MAX`, malformed, or inconsistent.
    """
    document = parse_toml(text, COALITION_BYTES_MAX, source)
    document.require_kind(COALITION)
    values = document.read(_FILE_SCHEMA)
    members: tuple[MemberEntry, ...] = values.get("members", ())
    records: dict[str, tuple[SignedRecord, ...]] = values.get("records", {})
    for kind, kind_records in records.items():
        for record in kind_records:
            if record.header.kind != kind:
                raise document.build_error(
                    ("records", kind),
                    f"this list contains a record of a different kind ({record.header.kind}); each list"
                    " under `records` may contain only the kind that it is named after",
                )
    try:
        file = CoalitionFile(
            name=values["name"],
            made=values["made"],
            members=members,
            records=tuple(chain.from_iterable(records.values())),
            draft=values.get("draft"),
        )
    except InconsistentConfigError as exc:
        # The error's key identifies a member by ID, but the TOML document identifies it by list index.
        candidate_keys = (
            ("members", i) for i, entry in enumerate(members) if exc.key == ("members", entry.id)
        )
        raise document.build_error(next(candidate_keys, exc.key), exc.problem) from exc
    _require_matching_ids(document, values, file)
    return file


def _require_matching_ids(document: TomlDocument, values: Mapping[str, Any], file: CoalitionFile) -> None:
    """Check that the coalition ID, epoch ID, and epoch number stated in the file match the file's records."""
    newest = file.epochs[-1] if file.epochs else None
    expected_values = {
        "coalition": file.coalition,
        "epoch_number": newest.header.number if newest is not None else None,
        "epoch": newest.id if newest is not None else None,
    }
    for name, expected in expected_values.items():
        if values.get(name) != expected:
            missing = (
                "this key is missing; according to the epoch records in this file, its value should be"
                f" {format_toml_value(expected)}"
            )
            problem = "the value doesn't match the epoch records in this file" if name in values else missing
            raise document.build_error((name,), problem)


# Writing


def format_coalition_file(file: CoalitionFile) -> str:
    """Serialize a coalition file to the TOML text that `parse_coalition_file` reads."""
    lines = [
        _FILE_HEADER,
        f"name = {quote_toml_string(file.name)}",
        f"made = {format_utc_timestamp(file.made)}",
    ]
    if file.coalition is not None:
        lines.append(f"coalition = {quote_toml_string(file.coalition.hex())}")
    if file.epochs:
        newest = file.epochs[-1]
        lines += [f"epoch_number = {newest.header.number}", f"epoch = {quote_toml_string(newest.id.hex())}"]
    if file.draft is not None:
        lines += [
            "",
            "# The draft of the next epoch, with the signatures collected so far.",
            f"draft = {_format_record(file.draft)}",
        ]
    for entry in file.members:
        lines += ["", "[[members]]", *_format_fields(entry, "id", "keys", "namespaces")]
        for node in entry.nodes:
            lines += [
                "",
                "[[members.nodes]]",
                *_format_fields(node, "node", "key", "transport_key", "addresses"),
            ]
    kinds = sorted({record.kind for record in file.records}, key=lambda kind: kind.number)
    if kinds:
        lines += ["", "[records]"]
    for kind in kinds:
        lines += [
            f"{kind.name} = [",
            *(f"  {_format_record(record)}," for record in file.get_records_by_kind(kind.name)),
            "]",
        ]
    return "\n".join(lines) + "\n"


def write_coalition_file(path: Path, file: CoalitionFile, *, replace: bool = True) -> None:
    """Write a `coalition.toml` to `path`, replacing any existing file by default.

    Raises:
        `ConfigError`: if the file would exceed `COALITION_BYTES_MAX`, cannot be written, or already exists and
            `replace` is false.
    """
    data = format_coalition_file(file).encode()
    if len(data) > COALITION_BYTES_MAX:
        raise ConfigError(
            f"Can't write {path}: the file would be {len(data)} bytes, but the maximum is"
            f" {COALITION_BYTES_MAX}."
        )
    write_file(path, data, mode=WORLD_READABLE, replace=replace)


def _format_fields(entry: MemberEntry | NodeEntry, *names: str) -> Iterator[str]:
    return (f"{name} = {format_toml_value(getattr(entry, name))}" for name in names)


def _format_record(record: SignedRecord) -> str:
    return quote_toml_string(base64.b64encode(record.to_bytes()).decode())
