"""Decides whether a signed pruning covers a record that is missing in a report's log."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from comity.node.audit.past_governance import GovernanceHistory
from comity.node.audit.store_gaps import StoreCoverage
from comity.node.audit.timeline import is_control_record
from comity.node.audit.wording import Wording
from comity.node.store.history import StoredRecord
from comity.protocol.bodies.control_changes import get_int_parameter


def filter_control_records(records: Iterable[StoredRecord], past: GovernanceHistory) -> list[StoredRecord]:
    return [record for record in records if is_control_record(record, past)]


class PruningTracker:
    """The records that signed prunings may have removed.

    Attributes:
        before: the latest time that one of them states.
        lacking: a finding, if a pruning counted more records of control before itself. Without that count, one of
            them could be removed in the place of a pruned record.
    """

    def __init__(self, controls: Sequence[StoredRecord], words: Wording) -> None:
        self._wording = words
        prunings = [control.body.parameters for control in controls if control.body.claim == "pruned"]
        upgrades = (get_int_parameter(control.body.parameters, "pruned") for control in controls)
        self.before = max([0, *upgrades, *(get_int_parameter(pruning, "before") for pruning in prunings)])
        counts = (
            get_int_parameter(control.body.parameters, "controls") - n for n, control in enumerate(controls)
        )
        missing_count = max([0, *counts])
        self.missing_controls_finding = (
            words("finding.controls_missing", count=missing_count) if missing_count else ""
        )
        self._remaining = sorted(
            [get_int_parameter(p, "position"), get_int_parameter(p, "records")] for p in prunings
        )

    def count_missing_record(
        self, position: int, record: bytes, coverage: StoreCoverage, *, report_after_prunings: bool = True
    ) -> bool:
        """Count a missing record, in the order of the log. Returns whether a pruning covers it.

        Args:
            is_named: whether a record that lies after all prunings is a finding here.
        """
        later_prunings = [pruning for pruning in self._remaining if position < pruning[0]]
        if covering := next((pruning for pruning in later_prunings if pruning[1]), None):
            covering[1] -= 1
        elif later_prunings:
            coverage.add_finding(self._wording("finding.more_than_pruned", id=record.hex()))
        elif report_after_prunings:
            coverage.add_finding(self._wording("finding.record_missing", id=record.hex(), place=position))
        return covering is not None
