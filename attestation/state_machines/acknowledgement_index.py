"""An index of the members that have acknowledged receiving each revocation or suspension.

The index doesn't depend on the order in which records arrive.

Spec: docs/spec/decision.md section 8.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, TypeAlias

from comity.protocol.bodies.governance import Acknowledgement
from comity.protocol.decision_inputs.governance_index import REVOKING_KINDS
from comity.protocol.serialization.verified import AnyRecord

WAITING_PER_MEMBER_MAX: Final = 1_024
"""The maximum number of revocations per member that can wait for the record that they revoke to arrive.

Above this limit, the member's oldest revocation is dropped from the queue. It is acknowledged when the node restarts.
"""
_Signer: TypeAlias = tuple[str, bytes]
"""A member's name and the ID of one of its keys."""


class AcknowledgmentIndex:
    """An index of who has acknowledged each revocation or suspension, and a queue of those left to acknowledge."""

    def __init__(self) -> None:
        # A member may acknowledge any subject, so each subject must use little memory here.
        self._signers_by_subject: dict[bytes, tuple[_Signer, ...]] = {}
        self._signers: dict[_Signer, _Signer] = {}
        self._pending: dict[bytes, None] = {}
        self._waiting: dict[bytes, dict[bytes, str]] = {}
        self._waiting_by_member: dict[str, dict[tuple[bytes, bytes], None]] = {}

    def add(self, record: AnyRecord) -> None:
        """Index `record`, and requeue any revocations or suspensions that were waiting for it to arrive."""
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
        """Return the IDs of the keys with which `member` acknowledged the revocation or suspension `adverse`."""
        return frozenset(key for name, key in self._signers_by_subject.get(adverse, ()) if name == member)

    @property
    def has_pending(self) -> bool:
        """Whether any revocations or suspensions are queued to be considered for acknowledgment."""
        return bool(self._pending)

    def add_pending(self, adverse: bytes) -> None:
        """Queue a revocation or suspension from the node's store, so that the node acknowledges receiving it.

        Even a stored revocation may still be unacknowledged, because acknowledgment waits until the revoked record has
        arrived.
        """
        self._pending[adverse] = None

    def discard_pending(self, records: Iterable[AnyRecord]) -> None:
        """Remove `records` from the acknowledgment queue, because an earlier node process already handled them.

        That process either acknowledged them or had no reason to.
        """
        for record in records:
            self._pending.pop(record.id, None)

    def drain_pending(self) -> tuple[bytes, ...]:
        """Return the IDs of the revocations and suspensions that are queued for acknowledgment, and clear the queue.

        A revocation or suspension is queued when it arrives, and again if the record that it is about arrives later.
        """
        new = tuple(self._pending)
        self._pending = {}
        return new

    def defer_until_subject_arrives(self, subject: bytes, adverse: AnyRecord) -> None:
        """Postpone acknowledging a revocation or suspension until its target record, with the ID `subject`, arrives.

        Each member has its own limit on postponed revocations and suspensions, so one member can't crowd out the
        others. Beyond that limit, the member's oldest is dropped.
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
