"""Decides whether a record that is missing from an audit report's log was removed by a signed pruning."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from comity.node.audit.past_governance import GovernanceHistory
from comity.node.audit.store_gaps import StoreCoverage
from comity.node.audit.timeline import is_control_record
from comity.node.audit.wording import Wording
from comity.node.store.history import StoredRecord
from comity.protocol.bodies.control_changes import get_int_parameter


def filter_control_records(records: Iterable[StoredRecord], history: GovernanceHistory) -> list[StoredRecord]:
    return [record for record in records if is_control_record(record, history)]


class PruningTracker:
    """A tracker that checks whether pruning (deleting old records) explains the records missing from a node's log.

    Each time a node prunes, it signs a pruning record that contains two counts:

    - The number of records that were removed.
    - The number of control records so far. A control record reports an event such as a change to audit mode. Without
      this count, someone could delete a control record and pass it off as pruned.

    Attributes:
        before: the latest cutoff time of any pruning.
        missing_controls_finding: a message that reports missing control records, or an empty string if none are
            missing.
    """

    def __init__(self, controls: Sequence[StoredRecord], wording: Wording) -> None:
        self._wording = wording
        prunings = [control.body.parameters for control in controls if control.body.claim == "pruned"]
        upgrades = (get_int_parameter(control.body.parameters, "pruned") for control in controls)
        self.before = max([0, *upgrades, *(get_int_parameter(pruning, "before") for pruning in prunings)])
        counts = (
            get_int_parameter(control.body.parameters, "controls") - n for n, control in enumerate(controls)
        )
        missing_count = max([0, *counts])
        self.missing_controls_finding = (
            wording("finding.controls_missing", count=missing_count) if missing_count else ""
        )
        self._remaining = sorted(
            [get_int_parameter(p, "position"), get_int_parameter(p, "records")] for p in prunings
        )

    def count_missing_record(
        self, position: int, record: bytes, coverage: StoreCoverage, *, report_after_prunings: bool = True
    ) -> bool:
        """Return whether a signed pruning (a deletion of old records) explains a record missing from the log.

        Each pruning states how many records it removed, and can explain at most that many missing records. This method
        keeps count, so call it for the missing records in log order.

        Args:
            report_after_prunings: whether to report a problem if the missing record was logged after the last pruning.
        """
        later_prunings = [pruning for pruning in self._remaining if position < pruning[0]]
        if covering := next((pruning for pruning in later_prunings if pruning[1]), None):
            covering[1] -= 1
        elif later_prunings:
            coverage.add_finding(self._wording("finding.more_than_pruned", id=record.hex()))
        elif report_after_prunings:
            coverage.add_finding(self._wording("finding.record_missing", id=record.hex(), place=position))
        return covering is not None
