"""Finds own assets with a column or a partner's copy that a policy, in force or drafted, would withhold."""

from __future__ import annotations

from itertools import islice
from typing import Final

from comity.attestation.evaluation.evaluation_context import Governance
from comity.attestation.state_machines.releases import copy_record_id, release_needs
from comity.attestation.state_machines.stricter_policies import columns_withheld
from comity.node.client.governance_schemas import OutdatedAsset
from comity.node.core.core import CoalitionCore
from comity.node.core.heads import standing
from comity.node.derived_state.automation_credentials import usual_realm
from comity.node.derived_state.newly_masked_columns import columns_replaced
from comity.node.store.head_names import filed_as
from comity.node.store.queries import heads_by_asset
from comity.node.store.rows import Head
from comity.protocol.bodies.execution import Intent, MaterializationRecord
from comity.protocol.pooling.records import is_for_questions

PARTITIONS_SEEN: Final = 16
"""Partitions of one asset to look at. Each takes about half a millisecond, and votes wait meanwhile. One of them is
enough to name the asset."""


def outdated_assets(core: CoalitionCore, governance: Governance) -> list[OutdatedAsset]:
    """The own assets with a column or a copy that a governance, in force or drafted, would withhold.

    If an asset has many partitions, evenly spaced ones are examined.
    """
    if (own := core.holdings.epoch.members.get(core.identity.member)) is None:
        return []
    assets: list[OutdatedAsset] = []
    for domain in own.namespaces:
        below = filed_as(domain, usual_realm(core))
        for slots in heads_by_asset(core.store, below, core.coalition):
            if is_for_questions(slots[0].asset):
                continue
            seen = (*slots[:: -(-len(slots) // PARTITIONS_SEEN)], slots[-1])
            outdated = filter(None, (_outdated(core, governance, head) for head in seen))
            assets += islice(outdated, 1)
    return assets


def _outdated(core: CoalitionCore, governance: Governance, head: Head) -> OutdatedAsset | None:
    stands = standing(core.holdings, head)
    version = core.holdings.get(stands.actuation, MaterializationRecord) if stands is not None else None
    if version is None:
        return None
    withheld = dict.fromkeys(
        columns_withheld(core.holdings, governance, version)
        + columns_replaced(core.holdings, governance, version)
    )
    # A fetch leaves no copy that the writer could remove, and the node refuses the next one.
    copied = [
        member
        for member in governance.epoch.members
        if member != version.member
        and copy_record_id(core.holdings, version, member, in_exchange=True) is not None
        and release_needs(core.holdings, governance, version, member, core.clock.now()).withheld
    ]
    intent = core.holdings.get(version.body.intent, Intent) if withheld or copied else None
    if intent is None:
        return None
    return OutdatedAsset(version.body.asset, list(withheld), copied, intent.body.run.orchestrator)
