"""Queues the versions whose validity new records may have changed, to be rechecked in small batches.

`node/core/invalidation.py` does the rechecking.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import Final

from comity.attestation.evaluation.reporting_rights import is_report
from comity.attestation.state_machines.record_set import RecordSet
from comity.node.store.queries import Store
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.decision_inputs.governance_index import REVOKING_KINDS
from comity.protocol.serialization.verified import AnyRecord, VerifiedRecord

RECHECK_BATCH_MAX: Final = 32
"""The number of versions to recheck before the node does other work. Each takes at most a millisecond or two."""
REASONS_CACHED_MAX: Final = 16_384
"""The number of versions for which the node remembers why their descendants were last rechecked.

The descendants of any other version are simply rechecked one more time.
"""


class VersionsToRecheck:
    """A first-in, first-out queue of the asset versions whose validity must be rechecked."""

    def __init__(self) -> None:
        self._possibly_invalid: OrderedDict[bytes, None] = OrderedDict()
        self._inputs_to_check: OrderedDict[bytes, None] = OrderedDict()
        self._reporters_to_check: OrderedDict[str, None] = OrderedDict()
        self._descendants_to_check: OrderedDict[bytes, int] = OrderedDict()
        self._reasons: OrderedDict[bytes, int] = OrderedDict()

    def __bool__(self) -> bool:
        return bool(
            self._possibly_invalid
            or self._inputs_to_check
            or self._reporters_to_check
            or self._descendants_to_check
        )

    def queue_affected_versions(self, record: AnyRecord, find: Callable[[bytes], AnyRecord | None]) -> None:
        """Queue the versions whose validity may change because of a new record."""
        if is_report(record):
            self._possibly_invalid.update(dict.fromkeys(record.header.subject))
        elif record.header.kind in REVOKING_KINDS:
            for report in map(find, record.header.subject):
                if report is None or not is_report(report):
                    # A credential or other authority was revoked or suspended, so the reports signed under it are no
                    # longer valid.
                    self._reporters_to_check[record.member] = None
                else:
                    self._possibly_invalid.update(dict.fromkeys(report.header.subject))
        elif isinstance(record.body, MaterializationRecord) and record.header.outcome == "promoted":
            self._possibly_invalid[record.id] = self._inputs_to_check[record.id] = None

    def queue_input_check(self, version: bytes) -> None:
        """Queue a version to have the validity of its inputs rechecked."""
        self._inputs_to_check[version] = None

    def queue_descendant_check(self, version: bytes, *, validity: int) -> None:
        """Queue a version's descendants for rechecking, because the version's validity has changed.

        `validity` is the version's new `VersionValidity`. If the last call for this version passed the same value,
        nothing is queued. This limits the load that a member can cause by filing many reports about a version that has
        many descendants.
        """
        if self._reasons.pop(version, None) != validity:
            self._descendants_to_check[version] = 0
        self._reasons[version] = validity
        if len(self._reasons) > REASONS_CACHED_MAX:
            self._reasons.popitem(last=False)

    def _expand_queued_descendants(self, store: Store) -> None:
        """Look up the next few descendants of each queued version in turn, and queue them for an input check."""
        for _ in range(min(RECHECK_BATCH_MAX, len(self._descendants_to_check))):
            if len(self._inputs_to_check) >= RECHECK_BATCH_MAX:
                return
            version, after = self._descendants_to_check.popitem(last=False)
            descendants = store.list_derived_versions(version, after, RECHECK_BATCH_MAX)
            self._inputs_to_check.update((record.id, None) for record in descendants)
            if len(descendants) == RECHECK_BATCH_MAX:
                self._descendants_to_check[version] = descendants[-1].row_number

    def pop_batch(
        self, record_set: RecordSet, store: Store
    ) -> tuple[list[VerifiedRecord[MaterializationRecord]], list[VerifiedRecord[MaterializationRecord]]]:
        """Remove and return the next two batches of versions to recheck.

        The first batch contains versions that new reports may have invalidated. The second contains versions whose
        inputs must be rechecked.
        """
        while self._reporters_to_check:
            member, _ = self._reporters_to_check.popitem(last=False)
            for kind in ("observation", "verification"):
                for record in record_set.state.list_by_kind(kind):
                    if record.member == member:
                        self._possibly_invalid.update(dict.fromkeys(record.header.subject))
        self._expand_queued_descendants(store)
        return _pop_versions(self._possibly_invalid, record_set), _pop_versions(
            self._inputs_to_check, record_set
        )


def _pop_versions(
    queue: OrderedDict[bytes, None], record_set: RecordSet
) -> list[VerifiedRecord[MaterializationRecord]]:
    chosen = [queue.popitem(last=False)[0] for _ in range(min(RECHECK_BATCH_MAX, len(queue)))]
    return record_set.get_all(chosen, MaterializationRecord)
