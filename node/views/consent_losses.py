"""Lists the protections that this organization's tables would lose if it consented to copies of a partner's table."""

from __future__ import annotations

from collections.abc import Iterable

from comity.attestation.policy.releases import EVERYBODY
from comity.attestation.state_machines.releases import find_stricter_sources
from comity.node.client.consent_client import ConsentLoss
from comity.node.core.core import CoalitionCore
from comity.node.core.heads import list_effective_heads
from comity.node.derived_state.automation_credentials import get_default_environment
from comity.node.derived_state.results import VersionRecord
from comity.protocol.bodies.execution import MaterializationRecord


def list_asset_consent_losses(core: CoalitionCore, asset: str, to: str) -> list[ConsentLoss]:
    """List the losses for the latest version of each of an asset's partitions. `to` is a member or `EVERYBODY`."""
    heads = list_effective_heads(core, asset, None, get_default_environment(core))
    versions = core.record_set.get_all({head.actuation for head in heads}, MaterializationRecord)
    return list_version_consent_losses(core, versions, to)


def list_version_consent_losses(
    core: CoalitionCore, versions: Iterable[VersionRecord], to: str
) -> list[ConsentLoss]:
    recipients = (*core.record_set.epoch.members, EVERYBODY) if to == EVERYBODY else (to,)
    losses = {
        (source, data_class, recipient)
        for version in versions
        for recipient in recipients
        for source, data_class in find_stricter_sources(
            core.record_set, version, core.identity.member, recipient
        )
    }
    return [ConsentLoss(*loss) for loss in sorted(losses)]
