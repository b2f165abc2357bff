"""Builds an audit report's rows for changes to a share's recipients, and states the basis of each disclosure.

Spec: docs/spec/report.md sections 4.4 and 4.5.
"""

from __future__ import annotations

from comity.node.audit.rows import DELIVERY_OUTCOME, KEY_OUTCOME, SERVED_STATUS, ReportRow
from comity.node.audit.wording import Wording
from comity.node.derived_state.disclosure_rules import How, get_basis
from comity.node.store.history import StoredRecord
from comity.protocol.bodies.recipient_changes import read_recipient_change
from comity.protocol.serialization.name_escaping import unescape_asset_names


def set_recipient_fields(row: ReportRow, record: StoredRecord, details: bytes, wording: Wording) -> None:
    """Fill in a `recipient_changed` row from the encoded change, if that is what the node signed."""
    change = read_recipient_change(record.body, details)
    row.recipient = ""
    row.rows_made = 0
    if change is None:
        row.text = wording("recipients.no_details")
        return
    row.asset, row.recipient = unescape_asset_names(change.asset), change.to
    row.change, row.change_details = change.change, details.hex()
    scope = "_all" if change.is_for_all and change.change == "added" else ""
    row.text = wording(f"recipients.{change.change}{scope}", to=change.to)


def find_basis(row: ReportRow, member: str) -> str:
    """Return on whose word a row of `member`'s report shows a disclosure, or an empty string if it shows none."""
    if (how := _classify_row(row, member)) is None:
        return ""
    return get_basis(
        how, is_own_record=row.member == member, has_declared_recipient=bool(row.declared_recipient)
    )


def _classify_row(row: ReportRow, member: str) -> How | None:
    is_own = row.member == member
    is_written = bool(row.decision and row.versions)
    if row.outcome == "copied":
        return "copy" if is_own else "forward"
    if is_own and row.outcome == DELIVERY_OUTCOME:
        return "delivery"
    if row.outcome == KEY_OUTCOME:
        return "key"
    if row.status == SERVED_STATUS and member in row.owners:
        return "agent"
    if is_written and row.classes_left:
        return "export"
    return "use" if is_written and not is_own and member in row.owners else None
