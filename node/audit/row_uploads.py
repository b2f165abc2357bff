"""Derives the recipient and classes of an upload: an export that has no recorded table and reads other exports.

Spec: docs/spec/report.md section 4.2.
"""

from __future__ import annotations

from collections.abc import Iterable

from comity.node.audit.past_governance import GovernanceHistory
from comity.node.audit.row_classes import find_contained_classes
from comity.node.audit.rows import ReportRow, format_truncated_list
from comity.node.store.history import StoredRecord
from comity.protocol.decision_inputs.column_classes import PLAIN
from comity.protocol.serialization.name_escaping import unescape_asset_names


def set_upload_fields(
    row: ReportRow, history: GovernanceHistory, inputs: Iterable[StoredRecord]
) -> list[str]:
    """Add the classes and declared recipients of the exports in `inputs`, and return sentences for the row's text."""
    classes = set[str]()
    recipients = set[str]()
    undeclared = set[str]()
    for version in inputs:
        epoch = history.find_version_epoch(version)
        asset = version.body.asset
        if not history.is_export(epoch, asset):
            continue
        classes |= find_contained_classes(history, epoch, version) - {PLAIN}
        # A partner's entry declares where the partner sends the data, not where this organization forwards it.
        if version.member == row.member and (recipient := history.find_declared_recipient(epoch, asset)):
            recipients.add(recipient)
        else:
            undeclared.add(unescape_asset_names(asset))
    row.classes = tuple(sorted(classes.union(row.classes)))
    if row.versions:
        row.classes_left = tuple(sorted(classes.union(row.classes_left)))
    if row.declared_recipient or not recipients:
        return []
    row.declared_recipient, wording = "; ".join(sorted(recipients)), history.wording
    assets = format_truncated_list(tuple(sorted(undeclared)), wording)
    return [wording("policy.upload"), wording("policy.undeclared", assets=assets) if assets else ""]
