"""Refuses to send an export out of the coalition while a partner still owns some of its rows.

Spec: docs/spec/execution.md section 12.3.
"""

from __future__ import annotations

from comity.attestation.evaluation.claims import list_permitted_groups
from comity.attestation.evaluation.owners import was_member
from comity.attestation.state_machines.releases import find_waiving_owners
from comity.node.access_checks.list_trust import STALE_LIST
from comity.node.access_checks.output_refusals import OutputRefusals
from comity.node.client.problems import RequestRefusedError
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import format_local_asset_name, require_governance
from comity.node.derived_state.exports import get_export_kind, is_export
from comity.node.derived_state.shares import list_sharing_coalitions
from comity.node.derived_state.step_lists import StepLists
from comity.node.derived_state.versions import Version
from comity.node.messages.escaping import quote_for_shell
from comity.protocol.bodies.contradictions import get_version_slot
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.decision_inputs.governance_state import GovernanceState


def require_step_waived(step: StepLists, refusals: OutputRefusals) -> None:
    """Refuse a step that sends an export, or may upload one, without the owners' waivers."""
    # An export may be sent as it is written, as in `comity export`, or stand for an upload of other tables.
    uploads = step.list_uploads_of_partner_data()
    for core, intent, permit in step.permits:
        for permitted in list_permitted_groups(intent.body, permit.body.claims):
            asset = permitted.group.asset
            is_sent = permitted.group.external_effect or (
                asset in uploads and not _is_for_partners(core, asset)
            )
            if is_sent and not intent.body.run.is_adoption and is_export(core, asset):
                try:
                    _require_waivers(core, asset, permitted.claim.state)
                except RequestRefusedError as error:
                    refusals.refuse([asset], error)

    for core, version, is_upload in step.iter_possible_uploads():
        with refusals.catch(step.list_outputs_sending, version.body.asset):
            require_version_waived(core, version, is_upload=is_upload)


def require_version_waived(core: CoalitionCore, version: Version, *, is_upload: bool) -> None:
    """Refuse to send a recorded export without the owners' waivers.

    Args:
        is_upload: Whether the version is certain to be sent. Otherwise, a step only reads it, which is an ordinary use
            of an export that is meant for partners.
    """
    asset = version.body.asset
    if not is_export(core, asset):
        return
    # A coalition that this organization has left still shows who owns the rows.
    slot = get_version_slot(version)
    for coalition, record in core.coalitions.find_versions_in_slot(slot) if slot else [(core, version)]:
        if record.header.governance is not None and (is_upload or not _is_for_partners(coalition, asset)):
            _require_waivers(coalition, asset, record.header.governance)


def _is_for_partners(core: CoalitionCore, asset: str) -> bool:
    """Check whether an asset is shared, or is an export under the policy that this coalition's members have signed."""
    governance = core.record_set.get_governance()
    is_agreed = governance is not None and get_export_kind(governance, asset) is not None
    return is_agreed or bool(list_sharing_coalitions(core, asset))


def _require_waivers(core: CoalitionCore, asset: str, state: GovernanceState) -> None:
    # Only an owner's own coalition records its waiver, so the others go on listing that owner.
    partners = {owner for owner in state.owners if was_member(core.record_set.chain, owner)}
    partners.discard(core.identity.member)
    if not partners:
        return
    owners = sorted(partners - find_waiving_owners(core.record_set, asset, state.purpose, core.clock.now()))
    if not owners:
        return
    command = f"comity waive --asset {quote_for_shell(asset)} --coalition {quote_for_shell(core.name)}"
    if Edition.THIRD <= require_governance(core).edition < Edition.SEVENTH:
        command += " --column-classes"
    names = " and ".join(owners)
    message = (
        f"The export {format_local_asset_name(core, asset)} can't be sent, because it is derived from data of {names},"
        " and needs a waiver from each owner."
    )
    raise RequestRefusedError(STALE_LIST, message, 409, f"Ask {names} to run `{command}`, and try again.")
