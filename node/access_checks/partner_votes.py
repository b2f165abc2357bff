"""Decides whether this node abstains from permitting a partner's step that reads data it no longer shares.

The node checks its current rules before it sends a file or a key. It sends neither for an unencrypted copy in an
exchange, or for a table that a partner derived, so it withholds its vote instead. It can't vote to refuse, because the
other members would compute a different vote.

Spec: docs/spec/policy.md section 8.1.
"""

from __future__ import annotations

from functools import lru_cache, partial

from comity.attestation.state_machines.releases import find_copy_record_id
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.partner_columns import find_inherited_columns, find_newly_protected_columns
from comity.node.derived_state.results import VersionRecord
from comity.node.derived_state.stricter_rules import CACHED_VERSIONS_MAX, explain_stricter_rules
from comity.node.derived_state.versions import list_records_across_coalitions
from comity.protocol.bodies.execution import Intent, MaterializationRecord
from comity.protocol.serialization.verified import VerifiedRecord


def has_outdated_input(core: CoalitionCore, intent: VerifiedRecord[Intent]) -> bool:
    """Check whether a partner's step reads data that this organization's current rules withhold."""
    if intent.member == core.identity.member:
        return False
    epochs = tuple(
        other.record_set.epoch.id for other in core.coalitions if other.record_set.get_governance()
    )
    outputs = {group.asset for group in intent.body.classes}
    for version in core.record_set.get_all(intent.body.collect_input_ids(), MaterializationRecord):
        # Adopting an asset lists the version that it replaces.
        is_replaced = intent.body.run.is_adoption and version.body.asset in outputs
        if is_replaced or _is_checked_when_sent(core, version, intent.member):
            continue
        if _is_outdated(core, epochs, version.id):
            return True
    return False


def _is_checked_when_sent(core: CoalitionCore, version: VersionRecord, reader: str) -> bool:
    if version.member != core.identity.member:
        return False
    if version.body.seal:
        return True
    is_shared = version.body.asset in core.shares
    return is_shared and find_copy_record_id(core.record_set, version, reader, in_exchange=True) is None


@lru_cache(maxsize=CACHED_VERSIONS_MAX)
def _is_outdated(core: CoalitionCore, epochs: tuple[bytes, ...], version_id: bytes) -> bool:
    """Check one input. `epochs` serves only to invalidate the cache."""
    del epochs
    version = core.record_set.get(version_id, MaterializationRecord)
    if version is None:
        return False
    if version.member != core.identity.member:
        return bool(
            find_inherited_columns(core.record_set, version, partial(_list_own_withheld_columns, core))
        )
    # The step's own node applies this coalition's rules, but can't see those of any other.
    counterparts = core.coalitions.find_counterpart_records(core, version)
    return any(
        not other.record_set.get_governance() or explain_stricter_rules(other, counterpart)
        for other, counterpart in counterparts
    )


def _list_own_withheld_columns(core: CoalitionCore, version: VersionRecord) -> list[str]:
    columns = list[str]()
    if version.member == core.identity.member:
        for other, record in list_records_across_coalitions(core, version):
            if (governance := other.record_set.get_governance()) is not None:
                columns += find_newly_protected_columns(other.record_set, governance, record)
    return columns
