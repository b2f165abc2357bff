"""An in-memory index of a coalition's verified governance records.

`GovernanceIndex` finds adverse records (such as revocations), conflicting records, and newer versions of a record. The
index depends only on the set of records: adding a record is commutative and idempotent, nothing is ever
overwritten, and no query depends on the order of arrival.
"""

from __future__ import annotations

from bisect import insort
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from itertools import product
from typing import Final, TypeAlias

from comity.protocol.decision_inputs.unread_records import UnreadRecords
from comity.protocol.limits import ADVERSE_PER_SUBJECT_MAX
from comity.protocol.serialization.kinds import list_kinds_with_trait
from comity.protocol.serialization.verified import AnyRecord, Role

_SequenceKey: TypeAlias = tuple[str, str, bytes, str, int]
_RANKS: Final[dict[Role, int]] = {"members": 0, "organization": 0, "ballot": 1, "node": 1, "subject": 2}
"""The priority of a member's adverse records about a subject, by the role of the signing key. Lower ranks come first,
and only the first records are read.
"""
REVOKING_KINDS: Final = list_kinds_with_trait("revokes")
"""The record kinds that revoke or suspend a subject, which only certain keys may do. They are limited per key, so one
key can't displace another key's records.
"""
_Signer: TypeAlias = tuple[str, bytes]
"""A member and the ID of one of its keys."""
_RankedKey: TypeAlias = tuple[int, bytes]
"""A key's rank and its ID."""
ORGANIZATION_KEYS: Final = b""
"""A placeholder key ID that represents all of a member's organization keys."""
NODE_KEYS: Final = b"nodes"
"""A placeholder key ID that represents the keys of all of a member's nodes."""


def get_signer_keys(record: AnyRecord) -> tuple[_Signer, ...]:
    """Return the `(member, key)` pairs under which to index a revocation or suspension, to find it by its signer.

    The `key` part depends on what signed the record:

    - For an organization key, it is the constant `ORGANIZATION_KEYS`.
    - For a node key, there are two pairs: one with the key's ID, and one with the constant `NODE_KEYS`.
    - For any other key, it is the key's ID.
    """
    if record.role == "organization":
        return ((record.member, ORGANIZATION_KEYS),)
    signer = (record.member, record.header.key)
    return (signer, (record.member, NODE_KEYS)) if record.role == "node" else (signer,)


def _insert_keeping_smallest_ids(ids: list[bytes], record_id: bytes) -> None:
    # Keeping the smallest IDs gives the same result in any arrival order. The other records are stored, but are never
    # treated as adverse.
    insort(ids, record_id)
    del ids[ADVERSE_PER_SUBJECT_MAX:]


def _select_round_robin(by_key: Mapping[_RankedKey, list[bytes]]) -> list[bytes]:
    """Limit one member's objections to a record, such as disputes, to `ADVERSE_PER_SUBJECT_MAX`.

    `by_key` groups the objections by the key that signed them. Those signed by the organization key are selected first,
    then those by node keys, and then those by people and agents. Within each of these groups, the keys take turns, so
    that no key can crowd out another.
    """
    turns: list[tuple[int, int, bytes]] = []
    for (rank, _), ids in by_key.items():
        for turn, record_id in enumerate(ids):
            turns.append((rank, turn, record_id))
    turns.sort()
    return [i for _, _, i in turns[:ADVERSE_PER_SUBJECT_MAX]]


def get_sequence_key(record: AnyRecord) -> _SequenceKey | None:
    """Return the tuple that no two records may share: kind, member, signing key, name, and sequence number.

    Return `None` if the record's header has no name, because only named records have to be unique in this way.
    """
    header = record.header
    if not header.name:
        return None
    return (header.kind, header.member, header.key, header.name, header.number)


class GovernanceIndex:
    """An index of a node's governance records, such as credentials and revocations, for evaluating intents.

    Records can be loaded lazily. The `unread` attribute tracks those that are stored but not yet in memory.

    Args:
        read: a callback that takes the IDs of unread records and adds those records to this index. Each query calls it
            to load the records that the query needs.
    """

    def __init__(
        self, records: Iterable[AnyRecord] = (), read: Callable[[Iterable[bytes]], object] | None = None
    ) -> None:
        self.unread = UnreadRecords()
        self._read = read
        self._by_id: dict[bytes, AnyRecord] = {}
        self._adverse_by_subject: dict[bytes, dict[str, dict[_RankedKey, list[bytes]]]] = {}
        self._revocations_by_subject: dict[bytes, dict[_Signer, list[bytes]]] = {}
        self._organizations: dict[bytes, set[_Signer]] = {}
        self._by_sequence_key: dict[_SequenceKey, set[bytes]] = {}
        self._by_name: dict[tuple[str, str, str], set[bytes]] = {}
        self._kinds: dict[str, set[bytes]] = {}
        self._sorted_kinds: dict[str, tuple[bytes, ...]] = {}
        for record in records:
            self.add(record)

    def add(self, record: AnyRecord) -> bool:
        """Add a record to the index, and return whether it was new."""
        if record.id in self._by_id:
            return False
        self._by_id[record.id] = record
        header = record.header
        if header.kind in REVOKING_KINDS:
            for subject, signer in product(header.subject, get_signer_keys(record)):
                if record.role == "organization":
                    self._organizations.setdefault(subject, set()).add(signer)
                by_signer = self._revocations_by_subject.setdefault(subject, {})
                _insert_keeping_smallest_ids(by_signer.setdefault(signer, []), record.id)
        elif record.is_adverse():
            ranked_key = (_RANKS[record.role], header.key)
            for subject in header.subject:
                by_key = self._adverse_by_subject.setdefault(subject, {}).setdefault(record.member, {})
                _insert_keeping_smallest_ids(by_key.setdefault(ranked_key, []), record.id)
        self._kinds.setdefault(header.kind, set()).add(record.id)
        self._sorted_kinds.pop(header.kind, None)
        key = get_sequence_key(record)
        if key is not None:
            self._by_sequence_key.setdefault(key, set()).add(record.id)
        self._by_name.setdefault((header.kind, header.member, header.name), set()).add(record.id)
        return True

    def _load(self, ids: Iterable[bytes]) -> None:
        """Load any of the given records that are not in memory yet.

        The credentials and certificates that authorize those records are loaded too.
        """
        unloaded_ids = self.unread.pop_with_authorities(ids)
        if unloaded_ids and self._read is not None:
            self._read(unloaded_ids)

    def load_records_about(self, subjects: Iterable[bytes]) -> None:
        """Load the records about the given subjects that are not in memory yet."""
        if self.unread:
            self._load(self.unread.find_ids_by_subject(subjects))

    def get(self, record_id: bytes) -> AnyRecord | None:
        if record_id in self.unread:
            self._load((record_id,))
        return self._by_id.get(record_id)

    def __contains__(self, record_id: object) -> bool:
        return record_id in self._by_id or record_id in self.unread

    def __len__(self) -> int:
        return len(self._by_id) + len(self.unread)

    def __iter__(self) -> Iterator[AnyRecord]:
        """Yield all records in ID order."""
        self._load(self.unread.list_ids())
        for record_id in sorted(self._by_id):
            yield self._by_id[record_id]

    def count(self, kind: str) -> int:
        return len(self._kinds.get(kind, ())) + self.unread.count(kind)

    def list_by_kind(self, kind: str) -> list[AnyRecord]:
        """Return all records of the given kind, in ID order."""
        self._load(self.unread.list_ids_by_kind(kind))
        if kind not in self._sorted_kinds:
            self._sorted_kinds[kind] = tuple(sorted(self._kinds.get(kind, ())))
        return [self._by_id[record_id] for record_id in self._sorted_kinds[kind]]

    def find_adverse_records(
        self,
        subjects: Iterable[bytes],
        get_allowed_revokers: Callable[[bytes], Collection[_Signer]] | None = None,
    ) -> tuple[AnyRecord, ...]:
        """Return the records that count against any of the given record IDs (`subjects`), such as revocations.

        The result is in ID order. To keep anyone from flooding it, only the following are included for each subject:

        - Revocations and suspensions: up to `ADVERSE_PER_SUBJECT_MAX` from each key that may revoke the subject. The
          lowest IDs are chosen.
        - Other objections: up to `ADVERSE_PER_SUBJECT_MAX` from each member. Those signed by the organization key are
          chosen first, then those by nodes, and then those by people and agents. Within each of these groups, the keys
          take turns in ID order.

        Args:
            get_allowed_revokers: returns the keys that may revoke a subject, as `(member, key ID)` pairs. The key ID
                can be `ORGANIZATION_KEYS` or `NODE_KEYS` for all keys of that type. By default, every organization key
                may revoke.
        """
        ids: set[bytes] = set()
        subjects = tuple(subjects)
        self.load_records_about(subjects)
        for subject in subjects:
            for by_key in self._adverse_by_subject.get(subject, {}).values():
                ids.update(_select_round_robin(by_key))
            by_signer = self._revocations_by_subject.get(subject)
            if by_signer:
                organizations = self._organizations.get(subject, ())
                for signer in (
                    get_allowed_revokers(subject) if get_allowed_revokers is not None else organizations
                ):
                    ids.update(by_signer.get(signer, ()))
        return tuple(self._by_id[i] for i in sorted(ids))

    def find_conflicting_records(self, record: AnyRecord) -> tuple[AnyRecord, ...]:
        """Return the other records whose headers have the same author, kind, name, and sequence number as `record`.

        An author may sign only one such record. If there are several, evaluation ignores all of them, including
        `record`.
        """
        self._load(self.unread.find_ids_by_name(record.header))
        key = get_sequence_key(record)
        ids = self._by_sequence_key.get(key, set()) if key is not None else set[bytes]()
        return tuple(self._by_id[i] for i in sorted(ids - {record.id}))

    def find_successors(self, record: AnyRecord) -> tuple[AnyRecord, ...]:
        """Return the records that supersede `record`.

        Their headers have the same organization, kind, and name as `record`, but a higher sequence number.
        """
        header = record.header
        self._load(self.unread.find_ids_by_name(header))
        ids = self._by_name.get((header.kind, header.member, header.name), set())
        return tuple(self._by_id[i] for i in sorted(ids) if self._by_id[i].header.number > header.number)
