"""Signs and revokes this organization's certifications of a partner's credential."""

from __future__ import annotations

from typing import TYPE_CHECKING

from comity.attestation.authority.authoring import NO_SALT, SigningIdentity
from comity.attestation.bundles.engine_ids import ENGINES
from comity.attestation.evaluation.certifications import CERTIFIED
from comity.attestation.policy.engine import expand_class_ancestors
from comity.node.clock import DAY_S
from comity.node.derived_state.record_limits import suggest_upgrade
from comity.node.messages.escaping import quote_for_shell
from comity.node.signing.context import SigningContext, now
from comity.node.signing.credentials import sign_record_revocation
from comity.protocol.bodies.execution import Observation
from comity.protocol.decision_inputs.editions import Edition, select_engine
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.envelope import SignedRecord

if TYPE_CHECKING:
    from comity.node.client.governance_responses import Coalition, CredentialEntry


def fetch_partner_credential(signing: SigningContext, credential: SignedRecord) -> CredentialEntry:
    """Return the node's entry for a credential, which must be one that another member has published."""
    if credential.header.member == signing.read_config().member:
        raise ConfigError(
            "This is your organization's own credential. To give it a class, issue it again with"
            " `comity credential issue`. If the class is reserved to another member, that member must run this"
            " command instead."
        )
    for entry in signing.create_reader_client().list_credentials():
        if entry["credential"] == credential.id.hex():
            return entry
    raise ConfigError(
        f"This node has not received the credential. Ask {credential.header.member} to publish it with"
        " `comity record submit FILE`."
    )


def sign_certification(
    identity: SigningIdentity, coalition: Coalition, credential: CredentialEntry, name: str, days: int
) -> tuple[SignedRecord, int]:
    """Sign that a partner's credential has the authority class `name`, and return the record and its expiry.

    Raises:
        ConfigError: if the members would ignore the certification.
    """
    _, edition = select_engine(map(bytes.fromhex, coalition["engines"]), ENGINES)
    if edition < Edition.SEVENTH:
        raise ConfigError(
            f"{coalition['name']} uses edition {edition.value} of the evaluation rules, which ignores"
            f" certifications. {suggest_upgrade(coalition['name'])}"
        )
    _require_reserved_class(coalition, name, identity.member)
    if credential["state"] not in ("in force", "not yet"):
        raise ConfigError(
            f"The credential of {credential['subject']} is {credential['state']}. To find the current one, run:",
            command=f"comity credential list --member {quote_for_shell(credential['member'])}",
        )
    not_after = min(now() + days * DAY_S, credential["not_after"])
    body = Observation(NO_SALT, CERTIFIED, not_after=not_after, parameters={"class": name})
    subject = (bytes.fromhex(credential["credential"]),)
    return identity.create_record("observation", body, now(), subject=subject, outcome="observed"), not_after


def _require_reserved_class(coalition: Coalition, name: str, member: str) -> None:
    """Refuse a class that isn't reserved to `member`, or that anyone can obtain through one of its subclasses."""
    classes = coalition["authority_classes"]
    parents = {entry["name"]: entry["within"] for entry in classes if "within" in entry}
    open_subclasses = [
        entry["name"]
        for entry in classes
        if not entry["issuers"] and name in expand_class_ancestors([entry["name"]], parents)
    ]
    if not any(entry["name"] == name and member in entry["issuers"] for entry in classes):
        problem = f"The taxonomy doesn't reserve the class {name!r:.80} to {member}. Give that class"
    elif open_subclasses:
        problem = (
            f"Any member can obtain {name} without a certification, by issuing {', '.join(open_subclasses)}."
            " Give each such subclass"
        )
    else:
        return
    raise ConfigError(
        f'Nothing was certified. {problem} `issuers = ["{member}"]` in the taxonomy file, and propose the change:',
        command=f"comity policy publish --coalition {quote_for_shell(coalition['name'])} --taxonomy FILE",
    )


def sign_certification_revocations(
    signing: SigningContext, identity: SigningIdentity, credential: CredentialEntry, name: str
) -> list[SignedRecord]:
    """Sign a revocation of each certification in which this organization gave the credential the class `name`."""
    ids = [
        entry["record"]
        for entry in credential.get("certifications", ())
        if (entry["member"], entry["authority_class"]) == (identity.member, name)
    ]
    if not ids:
        raise ConfigError(
            f"Nothing was revoked, because {identity.member} has no active certification of this credential as"
            f" {name!r:.80}. To see the certified classes, run:",
            command=f"comity credential list --member {quote_for_shell(credential['member'])}",
        )
    return [sign_record_revocation(identity, signing.load_record(i), "withdrawn") for i in ids]
