"""Callbacks for a `CoalitionCore` that has no node directory."""

from comity.node.client.audit_mode_file import AuditModePatterns
from comity.node.core.core import CoreCallbacks
from comity.protocol.exchange.frames import DeclineFrame, ProblemFrame

DENY_ALL = CoreCallbacks(
    read_audit_mode=AuditModePatterns,
    has_left=lambda: False,
    find_recipients_awaiting_consent=lambda core, owner: {},
    handle_key_request=lambda core, request: ProblemFrame("no_answer"),
    handle_voucher_request=lambda core, request: DeclineFrame("starting"),
    can_roll_back_to=lambda core, version: False,
)
"""Provides no keys, vouchers, or rollbacks, and puts no asset in audit mode."""
