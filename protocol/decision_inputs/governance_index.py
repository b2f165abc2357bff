"""Indexes a coalition's verified governance records in memory (`GovernanceIndex`), and finds adverse ones, rivals, successors.

Law 5: state is a function of the set. Adding is commutative and idempotent, nothing is ever overwritten, and
no query depends on the order of arrival.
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
"""The order of a member's adverse records about a subject, by the key that signed them. Only the first are read."""
REVOKING_KINDS: Final = list_kinds_with_trait("revokes")
"""Kinds that only certain keys may use on a subject. They are counted for each key, so no key crowds out another."""
_Signer: TypeAlias = tuple[str, bytes]
"""A member and the id of one of its keys."""
_RankedKey: TypeAlias = tuple[int, bytes]
"""The rank of a key and its id."""
ORGANIZATION_KEYS: Final = b""
"""Stands for all keys that are an organization's own."""
NODE_KEYS: Final = b"nodes"
"""Stands for all keys of an organization's nodes."""


def get_signer_keys(record: AnyRecord) -> tuple[_Signer, ...]:
    """The signer of a revocation or suspension: its key, and the group of keys that it belongs to."""
    if record.role == "organization":
        return ((record.member, ORGANIZATION_KEYS),)
    signer = (record.member, record.header.key)
    return (signer, (record.member, NODE_KEYS)) if record.role == "node" else (signer,)


def _insert_keeping_smallest_ids(ids: list[bytes], record_id: bytes) -> None:
    # The smallest ids are the same in any order of arrival. The other records are held, but never read as adverse.
    insort(ids, record_id)
    del ids[ADVERSE_PER_SUBJECT_MAX:]


def _select_round_robin(by_key: Mapping[_RankedKey, list[bytes]]) -> list[bytes]:
    """The ids of one member's adverse records about a subject, at most `ADVERSE_PER_SUBJECT_MAX`.

    Keys of the same rank take turns, so no key crowds out another of its rank.
    """
    turns = sorted((rank, turn, i) for (rank, _), ids in by_key.items() for turn, i in enumerate(ids))
    return [i for _, _, i in turns[:ADVERSE_PER_SUBJECT_MAX]]


def get_sequence_key(record: AnyRecord) -> _SequenceKey | None:
    """The key that must be unique: kind, author (organization and key), name and number. None without a name."""
    header = record.header
    if not header.name:
        return None
    return (header.kind, header.member, header.key, header.name, header.number)


class GovernanceIndex:
    """The governance records that are held, with the indices that judgement needs.

    Args:
        read: adds records that are in `unread` to this state, by their ids. Every query reads those that concern it.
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
        """Hold a record. Returns whether it was new."""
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
        """Read those of the records that are not in memory, and the authorities above them."""
        unloaded_ids = self.unread.pop_with_authorities(ids)
        if unloaded_ids and self._read is not None:
            self._read(unloaded_ids)

    def load_records_about(self, subjects: Iterable[bytes]) -> None:
        """Read the records about some subjects that are not in memory."""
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
        """All records in the order of their ids."""
        self._load(self.unread.list_ids())
        for record_id in sorted(self._by_id):
            yield self._by_id[record_id]

    def count(self, kind: str) -> int:
        return len(self._kinds.get(kind, ())) + self.unread.count(kind)

    def list_by_kind(self, kind: str) -> list[AnyRecord]:
        """All records of a kind, in the order of their ids."""
        self._load(self.unread.list_ids_by_kind(kind))
        if kind not in self._sorted_kinds:
            self._sorted_kinds[kind] = tuple(sorted(self._kinds.get(kind, ())))
        return [self._by_id[record_id] for record_id in self._sorted_kinds[kind]]

    def find_adverse_records(
        self,
        subjects: Iterable[bytes],
        get_allowed_revokers: Callable[[bytes], Collection[_Signer]] | None = None,
    ) -> tuple[AnyRecord, ...]:
        """Adverse records about any of the subjects, in the order of their ids.

        For each subject these records are returned, at most `ADVERSE_PER_SUBJECT_MAX` of each key or member:

        - Revocations and suspensions by each key that may take the subject back: the first by id.
        - Other adverse records of each member: first those that the organization's own key signed, then those of its
          nodes, then those of persons and agents. Within each of these groups the first record by id of every key
          comes before the second of any key, and so on.

        Args:
            may_take_back: gives the keys that may take a subject back: each a member with the id of one key, or with
                `ORGANIZATION` or `NODES` for a group of keys. Without it, every organization's own keys may.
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
        """Other records with the same author, kind, name and number. If there is one, neither record counts."""
        self._load(self.unread.find_ids_by_name(record.header))
        key = get_sequence_key(record)
        ids = self._by_sequence_key.get(key, set()) if key is not None else set[bytes]()
        return tuple(self._by_id[i] for i in sorted(ids - {record.id}))

    def find_successors(self, record: AnyRecord) -> tuple[AnyRecord, ...]:
        """Records of the same organization, kind and name with a higher number."""
        header = record.header
        self._load(self.unread.find_ids_by_name(header))
        ids = self._by_name.get((header.kind, header.member, header.name), set())
        return tuple(self._by_id[i] for i in sorted(ids) if self._by_id[i].header.number > header.number)
