"""The versions whose state may have changed by new records. `invalidation` looks at them, a few at a time."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import Final

from comity.attestation.evaluation.reporting_rights import is_report
from comity.attestation.state_machines.record_set import RecordSet
from comity.node.store.queries import Store
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.decision_inputs.governance_index import TAKING_BACK
from comity.protocol.serialization.verified import AnyRecord, VerifiedRecord

LOOKS_PER_TURN_MAX: Final = 32
"""Versions that are looked at before the node does something else. Each takes at most a millisecond or two."""
TOLD_MAX: Final = 16_384
"""Versions for which the node remembers the reason of the last look at their descendants.

Descendants of other versions are looked at once more."""


class VersionsToRecheck:
    """The versions that have to be looked at again, in the order in which the reason for it came."""

    def __init__(self) -> None:
        self._wrong: OrderedDict[bytes, None] = OrderedDict()
        self._made: OrderedDict[bytes, None] = OrderedDict()
        self._authors: OrderedDict[str, None] = OrderedDict()
        self._used: OrderedDict[bytes, int] = OrderedDict()
        self._reasons: OrderedDict[bytes, int] = OrderedDict()

    def __bool__(self) -> bool:
        return bool(self._wrong or self._made or self._authors or self._used)

    def queue_affected_versions(self, record: AnyRecord, find: Callable[[bytes], AnyRecord | None]) -> None:
        """Note the versions whose state may change because of a new record."""
        if is_report(record):
            self._wrong.update(dict.fromkeys(record.header.subject))
        elif record.header.kind in TAKING_BACK:
            for report in map(find, record.header.subject):
                if report is None or not is_report(report):
                    # An authority was taken back, so the reports under it no longer count.
                    self._authors[record.member] = None
                else:
                    self._wrong.update(dict.fromkeys(report.header.subject))
        elif isinstance(record.body, MaterializationRecord) and record.header.outcome == "promoted":
            self._wrong[record.id] = self._made[record.id] = None

    def queue_input_check(self, version: bytes) -> None:
        """Note that the inputs of a version have to be looked at."""
        self._made[version] = None

    def queue_descendant_check(self, version: bytes, *, wrong: int) -> None:
        """Note that the descendants of a version have to be looked at, unless that was done for the same reason.

        The reason is the version's `Soundness`. One version may have very many descendants, and
        members without any right over it may write reports about it without end.
        """
        if self._reasons.pop(version, None) != wrong:
            self._used[version] = 0
        self._reasons[version] = wrong
        if len(self._reasons) > TOLD_MAX:
            self._reasons.popitem(last=False)

    def _expand_queued_descendants(self, store: Store) -> None:
        """Note a few descendants of the versions that wait for a look, one version after the other."""
        for _ in range(min(LOOKS_PER_TURN_MAX, len(self._used))):
            if len(self._made) >= LOOKS_PER_TURN_MAX:
                return
            version, after = self._used.popitem(last=False)
            descendants = store.list_derived_versions(version, after, LOOKS_PER_TURN_MAX)
            self._made.update((record.id, None) for record in descendants)
            if len(descendants) == LOOKS_PER_TURN_MAX:
                self._used[version] = descendants[-1].place

    def pop_batch(
        self, holdings: RecordSet, store: Store
    ) -> tuple[list[VerifiedRecord[MaterializationRecord]], list[VerifiedRecord[MaterializationRecord]]]:
        """A few versions with new adverse records, and a few versions whose inputs are to be looked at."""
        while self._authors:
            member, _ = self._authors.popitem(last=False)
            for kind in ("observation", "verification"):
                for record in holdings.state.list_by_kind(kind):
                    if record.member == member:
                        self._wrong.update(dict.fromkeys(record.header.subject))
        self._expand_queued_descendants(store)
        return _pop_versions(self._wrong, holdings), _pop_versions(self._made, holdings)


def _pop_versions(
    waiting: OrderedDict[bytes, None], holdings: RecordSet
) -> list[VerifiedRecord[MaterializationRecord]]:
    chosen = [waiting.popitem(last=False)[0] for _ in range(min(LOOKS_PER_TURN_MAX, len(waiting)))]
    return holdings.get_all(chosen, MaterializationRecord)
