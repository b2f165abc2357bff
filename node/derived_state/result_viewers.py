"""Determines who may view the rows of a result that is awaiting approval (`comity release show`).

Spec: docs/spec/policy.md section 8.3.
"""

from __future__ import annotations

from comity.attestation.state_machines.releases import (
    get_version_approver_classes,
    list_recipients_awaiting_approval,
)
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import require_governance
from comity.node.derived_state.results import VersionRecord, find_release_blockers
from comity.node.derived_state.revocations import compute_credential_state
from comity.protocol.bodies.governance import Credential
from comity.protocol.serialization.verified import VerifiedRecord


def list_viewer_authority_classes(
    core: CoalitionCore, version: VersionRecord, credential: VerifiedRecord[Credential]
) -> list[str]:
    """Return the authority classes under which a credential's holder may currently approve a pending result.

    If the list is empty, the holder may not view the result's rows.
    """
    now = core.clock.now()
    if compute_credential_state(core, credential, {}, now)["state"] != "in force":
        return []
    if core.record_set.is_distrusted_after_restore(credential.id):
        return []
    recipients = list_recipients_awaiting_approval(core.record_set, version)
    blockers = (needs for to in recipients for needs in find_release_blockers(core, version, to).values())
    authority_classes = get_version_approver_classes(
        core.record_set, require_governance(core), credential.id, version, now
    )
    return sorted({name for needs in blockers for name in needs.each_version if name in authority_classes})
