"""Records audit mode in the node's signed log, so that auditors can see when it was on.

A record is signed before audit mode starts, changes, or ends, and once a day while it is on.

`observed.json` contains the asset patterns for which audit mode is requested. The node signs the patterns in each
coalition, and then copies them to the `signed` key of `governed.json`. An asset is in audit mode only if the patterns
in both files match it. All of this runs on the worker thread.

Spec: docs/spec/logs.md section 5.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec
import structlog

from comity.node.client.audit_mode_file import AuditModePatterns, read_audit_mode_patterns
from comity.node.clock import DAY_S
from comity.node.core.control_records import iter_control_records, list_control_records, write_control_record
from comity.node.core.core import CoalitionCore
from comity.node.core.signing_status import explain_signing_blocker
from comity.node.derived_state.audit_mode_records import AuditModeScope, parse_audit_mode_records
from comity.node.node_dir.node_directory import NodeDirectory, read_governed_file
from comity.node.node_dir.outage_files import invalidate_on_error
from comity.node.node_dir.private_files import write_file
from comity.node.node_dir.restore_history import read_restores
from comity.protocol.errors import ConfigError

log = structlog.get_logger("comity.node")


class SignedAuditMode:
    """A callable that returns the patterns that select the assets currently in audit mode.

    It implements `CoalitionCore.read_audit_mode` for a node that has a node directory. No asset is in audit mode until
    `sync_audit_mode` has been called.

    Attributes:
        signed: The patterns that the node has signed in its log.
        synced_state: The requested patterns, the day, and the policies as of the last sync. It is used to detect when
            another sync is needed.
    """

    def __init__(self, home: NodeDirectory) -> None:
        self.home = home
        self.signed = AuditModePatterns()
        self.synced_state: object = None

    def __call__(self) -> AuditModePatterns:
        return (
            AuditModePatterns(self.signed.patterns, self.read_requested_patterns())
            if self.signed.patterns
            else self.signed
        )

    def read_requested_patterns(self) -> AuditModePatterns:
        """Read the requested audit mode patterns from `observed.json`.

        If the file is corrupt, return no patterns, because enforcing the policy is the safe default.
        """
        try:
            return read_audit_mode_patterns(self.home.path)
        except ConfigError as exc:
            log.warning("observed_unreadable", detail=str(exc))
            return AuditModePatterns()


def sync_audit_mode(core: CoalitionCore, governed: Mapping[str, Any] | None = None) -> None:
    """Sign the requested audit mode patterns in each coalition whose log doesn't record them yet.

    The signed patterns are then saved in `governed.json`. Don't call this inside a batch of writes to the node's store.

    Args:
        governed: New content for the rest of `governed.json`. Pass this if that content may have changed.
    """
    mode = core.callbacks.read_audit_mode
    if not isinstance(mode, SignedAuditMode):
        return
    requested = mode.read_requested_patterns()
    cores = core.coalitions.list_active_cores()
    today = core.clock.now() // DAY_S
    state = (requested, today, [(core.record_set.epoch.number, len(core.policies)) for core in cores])
    if governed is None and state == mode.synced_state:
        return
    governed_file = read_governed_file(mode.home)
    if state != mode.synced_state or mode.signed != requested:
        earlier = (
            AuditModePatterns(tuple(governed_file.get("signed", ())))
            if mode.synced_state is None
            else mode.signed
        )
        if core.coalitions.unavailable or not all(map(_can_sign_audit_mode, cores)):
            # The previous state remains in effect as long as every coalition's log still records it.
            signed = (
                earlier if all(_is_logged(coalition, earlier) for coalition in cores) else AuditModePatterns()
            )
        else:
            signed = requested
            home = mode.home
            is_first = home.audit_mode_file.exists() and not (home.governed.exists() or read_restores(home))
            for coalition in filter(_can_sign_audit_mode, core.coalitions):
                _sign_audit_mode(
                    coalition,
                    requested,
                    is_first=is_first and not list_control_records(coalition.store, "audit_mode"),
                )
        for audit_mode in (coalition.callbacks.read_audit_mode for coalition in core.coalitions):
            if isinstance(audit_mode, SignedAuditMode):
                audit_mode.signed = signed
                audit_mode.synced_state = state
    content = {**(governed or governed_file), "signed": list(mode.signed.patterns)}
    if (governed or governed_file) and content != governed_file:
        with invalidate_on_error(mode.home.governed):
            write_file(mode.home.governed, msgspec.json.encode(content))


def _can_sign_audit_mode(core: CoalitionCore) -> bool:
    return bool(core.policies) and not explain_signing_blocker(core)


def _build_statement(core: CoalitionCore, patterns: AuditModePatterns) -> AuditModeScope:
    return AuditModeScope(
        *patterns.split_by_policy_coverage({rule.pattern for p in core.policies for rule in p.policy.assets})
    )


def _is_logged(core: CoalitionCore, patterns: AuditModePatterns) -> bool:
    *_, last = (
        AuditModeScope(),
        *parse_audit_mode_records(body.parameters for body in list_control_records(core.store, "audit_mode")),
    )
    # A new epoch's policies may arrive after the epoch itself.
    return last == _build_statement(core, patterns) if core.policies else last != AuditModeScope()


def _needs_daily_signature(core: CoalitionCore, requested: AuditModePatterns) -> bool:
    """Check whether audit mode is on and the node has not yet signed a record of that today.

    An audit report covers a range of dates. Without a daily record, a report that starts after audit mode was turned on
    might not show audit mode at all.
    """
    if _build_statement(core, requested) == AuditModeScope():
        return False
    today = core.clock.now() // DAY_S
    return all(at // DAY_S != today for _, at, _ in iter_control_records(core.store, "audit_mode"))


def _sign_audit_mode(core: CoalitionCore, requested: AuditModePatterns, *, is_first: bool) -> None:
    """Write a signed record of the requested audit mode patterns to the log, unless the log is up to date.

    Args:
        is_first: Whether this is the first signed record of an audit mode that was already on. Until now, that audit
            mode was configured only in `observed.json`.
    """
    if not is_first and _is_logged(core, requested) and not _needs_daily_signature(core, requested):
        return
    store = core.store
    now = core.clock.now()
    newest = core.log.get_latest_checkpoint()
    # Turning the clock back must not shorten the recorded time in audit mode.
    latest = max(now, newest.at if newest else 0, *(row.updated for row in store.list_observations()))
    extra_parameters = ({"latest": latest} if latest > now else {}) | ({"earlier": 1} if is_first else {})
    with store.open_batch(durable=True):
        for part in _build_statement(core, requested).to_record_parameters():
            write_control_record(
                store, core.identity.signing_identity, now, "audit_mode", {**part, **extra_parameters}
            )
