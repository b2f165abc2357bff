"""Says who may see the rows of a result that waits for approval (`comity release show`). Functions of the core.

Spec: docs/spec/policy.md section 8.3.
"""

from __future__ import annotations

from comity.attestation.state_machines.releases import classes_for_version, recipients_waited_for
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import governance_in
from comity.node.derived_state.results import VersionRecord, lacking_for
from comity.node.derived_state.revocations import credential_state
from comity.protocol.bodies.governance import Credential
from comity.protocol.serialization.verified import VerifiedRecord


def viewer_classes(
    core: CoalitionCore, version: VersionRecord, credential: VerifiedRecord[Credential]
) -> list[str]:
    """The classes in which the holder of a credential may approve a result now. Without one, it sees no rows."""
    now = core.clock.now()
    if credential_state(core, credential, {}, now)["state"] != "in force":
        return []
    if core.holdings.sets_aside(credential.id):
        return []
    recipients = recipients_waited_for(core.holdings, version)
    lacks = (needs for to in recipients for needs in lacking_for(core, version, to).values())
    held = classes_for_version(core.holdings, governance_in(core), credential.id, version, now)
    return sorted({name for needs in lacks for name in needs.each_version if name in held})
