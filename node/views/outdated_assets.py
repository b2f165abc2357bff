"""Finds the organization's assets that were written or shared under looser rules than a policy now sets.

The policy can be active or a draft. It may withhold a column that the asset contains, or forbid a copy that a partner
already has.
"""

from __future__ import annotations

from itertools import islice
from typing import Final

from comity.attestation.evaluation.evaluation_context import Governance
from comity.attestation.state_machines.releases import find_copy_record_id, find_release_needs
from comity.attestation.state_machines.stricter_policies import find_newly_withheld_columns
from comity.node.client.governance_schemas import OutdatedAsset
from comity.node.core.core import CoalitionCore
from comity.node.core.heads import resolve_effective_head
from comity.node.derived_state.automation_credentials import get_default_environment
from comity.node.derived_state.draft_sources import find_newly_protected_draft_columns
from comity.node.derived_state.newly_masked_columns import find_newly_masked_columns
from comity.node.store.head_names import build_head_name
from comity.node.store.queries import iter_heads_by_asset
from comity.node.store.rows import Head
from comity.protocol.bodies.execution import Intent, MaterializationRecord
from comity.protocol.pooling.records import is_pooled_query_pattern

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
    if (own_member := core.record_set.epoch.members.get(core.identity.member)) is None:
        return []
    assets: list[OutdatedAsset] = []
    for domain in own_member.namespaces:
        head_prefix = build_head_name(domain, get_default_environment(core))
        for heads in iter_heads_by_asset(core.store, head_prefix, core.coalition):
            if is_pooled_query_pattern(heads[0].asset):
                continue
            sample = (*heads[:: -(-len(heads) // PARTITIONS_SAMPLED)], heads[-1])
            outdated = filter(
                None, (_check_version_against_policies(core, governance, head) for head in sample)
            )
            assets += islice(outdated, 1)
    return assets


def _check_version_against_policies(
    core: CoalitionCore, governance: Governance, head: Head
) -> OutdatedAsset | None:
    effective_head = resolve_effective_head(core.record_set, head)
    version = (
        core.record_set.get(effective_head.actuation, MaterializationRecord)
        if effective_head is not None
        else None
    )
    if version is None:
        return None
    withheld = dict.fromkeys(
        find_newly_withheld_columns(core.record_set, governance, version)
        + find_newly_masked_columns(core.record_set, governance, version)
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
