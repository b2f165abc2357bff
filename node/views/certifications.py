"""Lists the classes that members have certified for other members' credentials."""

from __future__ import annotations

from typing import TYPE_CHECKING

from comity.attestation.evaluation.certifications import get_certified_class, is_valid_certification
from comity.node.core.certifications import list_unexpired_certifications
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.revocations import get_revocation_status
from comity.protocol.bodies.governance import Credential

if TYPE_CHECKING:
    from comity.node.client.governance_responses import CertificationEntry


def group_certification_entries(core: CoalitionCore) -> dict[bytes, list[CertificationEntry]]:
    """Return the certifications that are neither expired nor revoked, keyed by the ID of the credential."""
    entries: dict[bytes, list[CertificationEntry]] = {}
    governance = core.record_set.get_governance()
    now = core.clock.now()
    for member in core.record_set.epoch.members:
        for record in list_unexpired_certifications(core, member):
            status = get_revocation_status(core, record)
            if status == "revoked":
                continue
            for credential in core.record_set.get_all(record.header.subject, Credential):
                is_valid = governance is not None and is_valid_certification(
                    record, credential, governance, now
                )
                entries.setdefault(credential.id, []).append(
                    {
                        "record": record.id.hex(),
                        "member": member,
                        "authority_class": get_certified_class(record),
                        "not_after": record.body.not_after,
                        "counts": is_valid and not status,
                    }
                )
    return entries
