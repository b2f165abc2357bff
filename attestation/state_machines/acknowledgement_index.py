"""An index of the held acknowledgements: the members that state that they hold a revocation or suspension.

The index does not depend on the order in which records arrive.

Spec: docs/spec/decision.md section 8.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, TypeAlias

from comity.protocol.bodies.governance import Acknowledgement
from comity.protocol.decision_inputs.governance_index import REVOKING_KINDS
from comity.protocol.serialization.verified import AnyRecord

WAITING_PER_MEMBER_MAX: Final = 1_024
"""The most revocations of each member that wait because their subject is not held.

If there are more, the member's oldest one is forgotten. It is acknowledged when the node starts again."""
_Signer: TypeAlias = tuple[str, bytes]
"""A member and the id of one of its keys."""


class AcknowledgmentIndex:
    """The acknowledgements that one member holds, and the records that it has to acknowledge itself."""

    def __init__(self) -> None:
        # A member may acknowledge any subject, so a subject must take little memory here.
        self._signers_by_subject: dict[bytes, tuple[_Signer, ...]] = {}
        self._signers: dict[_Signer, _Signer] = {}
        self._pending: dict[bytes, None] = {}
        self._waiting: dict[bytes, dict[bytes, str]] = {}
        self._waiting_by_member: dict[str, dict[tuple[bytes, bytes], None]] = {}

    def add(self, record: AnyRecord) -> None:
        """Index a held record. Revocations that waited for it become new again."""
        if isinstance(record.body, Acknowledgement):
            signer = (record.member, record.header.key)
            signer = self._signers.setdefault(signer, signer)
            for subject in record.header.subject:
                signers = self._signers_by_subject.get(subject, ())
                if signer not in signers:
                    self._signers_by_subject[subject] = (*signers, signer)
        elif record.header.kind in REVOKING_KINDS:
            self._pending[record.id] = None
        for waiting, member in self._waiting.pop(record.id, {}).items():
            del self._waiting_by_member[member][record.id, waiting]
            self._pending[waiting] = None

    def get_acknowledging_keys(self, adverse: bytes, member: str) -> frozenset[bytes]:
        """The keys with which a member acknowledged an adverse record."""
        return frozenset(key for name, key in self._signers_by_subject.get(adverse, ()) if name == member)

    @property
    def has_pending(self) -> bool:
        """Whether `drain_pending` would return records."""
        return bool(self._pending)

    def add_pending(self, adverse: bytes) -> None:
        """Let `drain_pending` return a stored record that may still wait for its subject."""
        self._pending[adverse] = None

    def discard_pending(self, records: Iterable[AnyRecord]) -> None:
        """Leave records out of `drain_pending`: an earlier process has acknowledged them, or had no reason to."""
        for record in records:
            self._pending.pop(record.id, None)

    def drain_pending(self) -> tuple[bytes, ...]:
        """Ids of revocations and suspensions that arrived since the last call, or whose subject arrived since then."""
        new, self._pending = tuple(self._pending), {}
        return new

    def defer_until_subject_arrives(self, subject: bytes, adverse: AnyRecord) -> None:
        """Let `drain_pending` return an adverse record again when its subject is held.

        If a member has too many records waiting, its own oldest one is forgotten. Other members lose nothing.
        """
        self._waiting.setdefault(subject, {})[adverse.id] = adverse.member
        queue = self._waiting_by_member.setdefault(adverse.member, {})
        queue[subject, adverse.id] = None
        if len(queue) > WAITING_PER_MEMBER_MAX:
            oldest, forgotten = next(iter(queue))
            del queue[oldest, forgotten]
            del self._waiting[oldest][forgotten]
            if not self._waiting[oldest]:
                del self._waiting[oldest]
