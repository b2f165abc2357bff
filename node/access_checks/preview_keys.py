"""Withholds the keys to other members' sealed production data from previews, which run code that nobody has merged.

An owner allows such code in the same way as any other untrusted code: with a trust transition to tier 0.

Spec: docs/spec/sealing.md.
"""

from __future__ import annotations

from collections.abc import Sequence

from comity.attestation.evaluation.claims import list_permitted_groups
from comity.attestation.evaluation.owners import find_applicable_transitions
from comity.node.access_checks.request import CoalitionPermit
from comity.node.client.problems import RequestRefusedError
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.results import VersionRecord
from comity.node.derived_state.revocations import get_revocation_status
from comity.node.derived_state.sealing import is_sealed
from comity.node.messages.trust_commands import format_trust_command
from comity.protocol.bodies.execution import Intent, Transition
from comity.protocol.bodies.governance import Credential
from comity.protocol.decision_inputs.execution_modes import ISOLATED_ENVIRONMENTS
from comity.protocol.serialization.identifiers import PRODUCTION
from comity.protocol.serialization.verified import VerifiedRecord


def require_preview_consent(step_permit: CoalitionPermit, versions: Sequence[VersionRecord]) -> None:
    """Check that the other owners of sealed production versions allow a step to decrypt them, if it runs in a preview.

    Raises:
        `RequestRefusedError`: `key_refused`, with the command by which an owner allows it.
    """
    core, intent, permit = step_permit
    if not _is_preview(core, intent):
        return
    sources = dict[str, str]()
    for version in versions:
        state = version.header.governance
        if version.header.realm == PRODUCTION and is_sealed(core, version):
            sources |= dict.fromkeys((version.member, *(state.owners if state else ())), version.body.asset)
    sources.pop(intent.member, None)
    # The step's code can write the plaintext to any of its outputs.
    for output in list_permitted_groups(intent.body, permit.body.claims) if sources else ():
        asset = output.group.asset
        if owners := sorted(sources.keys() - _list_consenting_owners(core, asset, intent.body.purpose)):
            raise RequestRefusedError(
                "key_refused",
                f"{sources[owners[0]]} is sealed, and {owners[0]} has not allowed previews to decrypt it.",
                hint=(
                    f"Run the step in production. Or, to let any tier 0 code that writes {asset} read its data,"
                    f" {owners[0]} can run: {format_trust_command(asset, 0, core.name)}"
                ),
            )


def _is_preview(core: CoalitionCore, intent: VerifiedRecord[Intent]) -> bool:
    # A production step's dry run or sample has an environment of its own, too.
    if intent.header.realm in ISOLATED_ENVIRONMENTS:
        credential = core.record_set.get(intent.body.credential, Credential)
        return credential is None or PRODUCTION not in credential.body.realms
    return intent.header.realm != PRODUCTION


def _list_consenting_owners(core: CoalitionCore, asset: str, purpose: str) -> set[str]:
    records = {record.id: record for record in core.record_set.list_by_type(Transition)}
    transitions = find_applicable_transitions(
        asset, purpose, records, core.record_set.epoch, core.clock.now()
    )
    return {
        record.member
        for record in transitions
        if (record.body.type, record.body.tier_to) == ("trust", 0) and not get_revocation_status(core, record)
    }
