"""Finds the organization's assets that were written or shared under looser rules than a policy now sets.

The policy can be active or a draft. It may withhold a column that the asset contains, or forbid a copy that a partner
already has. Partners' assets are included if they contain a withheld column of the organization's data.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Final

from comity.attestation.evaluation.evaluation_context import Governance
from comity.attestation.state_machines.releases import find_copy_record_id, find_release_needs
from comity.node.client.governance_schemas import OutdatedAsset
from comity.node.core.core import CoalitionCore
from comity.node.core.heads import resolve_effective_head
from comity.node.derived_state.automation_credentials import get_default_environment
from comity.node.derived_state.draft_sources import find_newly_protected_draft_columns
from comity.node.derived_state.partner_columns import (
    find_inherited_columns,
    find_newly_protected_columns,
    find_newly_protected_inherited_columns,
)
from comity.node.derived_state.results import VersionRecord
from comity.node.derived_state.versions import list_records_across_coalitions
from comity.node.store.head_names import build_head_name
from comity.node.store.queries import iter_heads_by_asset
from comity.protocol.bodies.execution import Intent, MaterializationRecord
from comity.protocol.pooling.records import is_pooled_query_pattern
from comity.protocol.serialization.identifiers import PRODUCTION

PARTITIONS_SAMPLED: Final = 16
"""How many of an asset's partitions to examine. Each takes about half a millisecond, during which votes have to wait.
One outdated partition is enough to report the asset.
"""


def find_outdated_assets(core: CoalitionCore, governance: Governance) -> list[OutdatedAsset]:
    """Find the organization's assets whose stored data the given policies would no longer allow.

    An asset is listed if the policies would withhold one of its columns, or would forbid a copy that a partner already
    has. `governance` contains the policies, which may be the active ones or a draft. If an asset has many partitions,
    an evenly spaced sample is examined.
    """
    own_member = core.identity.member
    if own_member not in core.record_set.epoch.members:
        return []
    assets: list[OutdatedAsset] = []
    for sample in _iter_samples(core, own_member, get_default_environment(core)):
        outdated = (_check_version_against_policies(core, governance, version) for version in sample)
        assets += islice(filter(None, outdated), 1)
    # Partners derive their assets in any coalition, which need not be the one whose policies change.
    for other in core.coalitions.list_active_cores():
        for partner in sorted(other.record_set.epoch.members.keys() - {own_member}):
            for sample in _iter_samples(other, partner, PRODUCTION):
                outdated = (_check_partner_version(core, governance, other, version) for version in sample)
                assets += islice(filter(None, outdated), 1)
    return assets


def _iter_samples(core: CoalitionCore, member: str, realm: str) -> Iterator[list[VersionRecord]]:
    """Yield the latest versions of a sample of partitions, for each of a member's assets that this node knows."""
    for domain in core.record_set.epoch.members[member].namespaces:
        for heads in iter_heads_by_asset(core.store, build_head_name(domain, realm), core.coalition):
            if is_pooled_query_pattern(heads[0].asset):
                continue
            sample = (*heads[:: -(-len(heads) // PARTITIONS_SAMPLED)], heads[-1])
            effective = filter(None, (resolve_effective_head(core.record_set, head) for head in sample))
            yield core.record_set.get_all([head.actuation for head in effective], MaterializationRecord)


def _check_partner_version(
    core: CoalitionCore, governance: Governance, origin: CoalitionCore, version: VersionRecord
) -> OutdatedAsset | None:
    """Check a partner's version in the coalition `origin` against the policies of `core` for its sources."""

    def iter_withheld_columns(source: VersionRecord) -> Iterator[str]:
        if source.member != core.identity.member:
            return
        for holder, record in list_records_across_coalitions(origin, source):
            if holder is core:
                yield from find_newly_protected_columns(core.record_set, governance, record)

    columns = find_inherited_columns(origin.record_set, version, iter_withheld_columns)
    return OutdatedAsset(version.body.asset, list(columns), [], partner=version.member) if columns else None


def _check_version_against_policies(
    core: CoalitionCore, governance: Governance, version: VersionRecord
) -> OutdatedAsset | None:
    withheld = dict.fromkeys(
        find_newly_protected_columns(core.record_set, governance, version)
        + find_newly_protected_inherited_columns(core.record_set, governance, version)
        + find_newly_protected_draft_columns(core, governance, version)
    )
    # Only copies in an exchange count. A direct fetch leaves no copy that the writer could remove, and the node refuses
    # the next fetch.
    copied = [
        member
        for member in governance.epoch.members
        if member != version.member
        and find_copy_record_id(core.record_set, version, member, in_exchange=True) is not None
        and find_release_needs(core.record_set, governance, version, member, core.clock.now()).withheld
    ]
    intent = core.record_set.get(version.body.intent, Intent) if withheld or copied else None
    if intent is None:
        return None
    return OutdatedAsset(version.body.asset, list(withheld), copied, intent.body.run.orchestrator)
