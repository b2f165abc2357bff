"""Checks credential chains (expiry, delegation, and scope), and whether a launch ticket covers an intent.

A chain starts with the credential of the person, agent, or job that is acting, and follows each delegation back to a
root credential. The root is signed by an organization key that the epoch lists, and is limited by the taxonomy. Every
other credential is signed by its parent's key, and may grant no more than that parent. A vote request must list every
credential in the chain.

Spec: docs/spec/credentials.md.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TypeAlias

from comity.attestation.authority.epochs import EpochState
from comity.attestation.authority.findings import Finding, defer, refuse, shorten_record_id
from comity.attestation.authority.signing import compute_key_id
from comity.protocol.bodies.execution import Intent, LaunchTicket
from comity.protocol.bodies.governance import Credential, Taxonomy
from comity.protocol.bodies.outcome import Need
from comity.protocol.decision_inputs.launch_tickets import get_ticket_id
from comity.protocol.limits import CHAIN_MAX
from comity.protocol.serialization.identifiers import is_pattern_within, matches_pattern
from comity.protocol.serialization.verified import (
    AnyRecord,
    VerifiedRecord,
    filter_by_body_type,
    has_body_type,
)

DependencyRecords: TypeAlias = Mapping[bytes, AnyRecord]


@dataclass(frozen=True, slots=True)
class CredentialChain:
    """A validated chain of credentials, from the subject's own credential up to the root."""

    links: tuple[VerifiedRecord[Credential], ...]
    certified: tuple[str, ...] = ()
    """The additional classes that other members have certified. Only a requester's chain has any."""

    @property
    def subject_credential(self) -> Credential:
        return self.links[0].body

    @property
    def subject(self) -> str:
        return self.subject_credential.subject

    @property
    def subjects(self) -> frozenset[str]:
        """The IDs of the chain's subject and of everyone who delegated to that subject."""
        return frozenset(link.body.subject for link in self.links)

    @property
    def keys(self) -> frozenset[bytes]:
        """The key IDs of the acting credential's holder and of everyone who delegated to that holder.

        Use these IDs to recognize one holder who uses the same key under two names.
        """
        return frozenset(compute_key_id(link.body.key) for link in self.links)

    @property
    def classes(self) -> tuple[str, ...]:
        return (*self.subject_credential.classes, *self.certified)

    @property
    def ids(self) -> frozenset[bytes]:
        return frozenset(link.id for link in self.links)

    def overlaps(self, other: CredentialChain) -> bool:
        return bool(self.subjects & other.subjects or self.keys & other.keys)


def collect_credential_links(
    credential: bytes | None, find: Callable[[bytes], AnyRecord | None]
) -> list[VerifiedRecord[Credential]]:
    """Return a credential and its ancestors, without validating them, stopping at the first that can't be found."""
    links: list[VerifiedRecord[Credential]] = []
    while (
        credential is not None
        and len(links) < CHAIN_MAX
        and has_body_type(link := find(credential), Credential)
    ):
        links.append(link)
        credential = link.authority
    return links


def verify_credential_chain(
    start: bytes, dependency_records: DependencyRecords, epoch: EpochState, taxonomy: Taxonomy, t: int
) -> CredentialChain | Finding:
    """Validate a credential and the chain of credentials that it was delegated from.

    `start` is the ID of the first credential. Credentials are looked up in the records that a vote request lists. Each
    credential must be valid at time `t`, belong to the same member as its parent, and grant no more than that parent.
    The root credential must be signed by an organization key of this epoch. The taxonomy must allow the member to issue
    each of the root's authority classes.

    Returns:
        The chain, or a `Finding` that explains the problem. A missing credential defers the step, and the finding
            identifies the credential. An invalid credential refuses the step.
    """
    links: list[VerifiedRecord[Credential]] = []
    credential_id: bytes | None = start
    while credential_id is not None:
        if len(links) == CHAIN_MAX:
            return refuse("credential_chain_long", links_max=CHAIN_MAX)
        link = dependency_records.get(credential_id)
        if link is None:
            return defer(
                "credential_missing",
                Need(code="credential", parameters={"id": shorten_record_id(credential_id)}),
            )
        if not has_body_type(link, Credential):
            return refuse("credential_wrong", id=shorten_record_id(credential_id))
        if links:
            problem = _check_delegation(links[-1], link)
            if problem is not None:
                return problem
        problem = _check_validity_period(link, t)
        if problem is not None:
            return problem
        links.append(link)
        credential_id = link.authority
    return _check_root_credential(links[-1], epoch, taxonomy) or CredentialChain(tuple(links))


def _check_validity_period(link: VerifiedRecord[Credential], t: int) -> Finding | None:
    if t < link.body.not_before:
        return refuse("credential_early", subject=link.body.subject, not_before=link.body.not_before)
    if t >= link.body.not_after:
        return refuse("credential_expired", subject=link.body.subject, not_after=link.body.not_after)
    return None


def _check_delegation(
    child: VerifiedRecord[Credential], parent: VerifiedRecord[Credential]
) -> Finding | None:
    """Return a refusal unless the credential `child` was validly delegated from the credential `parent`.

    The child must be signed with a credential holder's key, belong to the parent's member, and grant no more than the
    parent.
    """
    delegated = child.body
    delegating = parent.body
    if child.role != "subject" or child.member != parent.member:
        return refuse("credential_not_delegated", subject=delegated.subject, delegator=delegating.subject)
    widened_field = find_widened_field(delegated, delegating)
    if widened_field is not None:
        return refuse("credential_widened", subject=delegated.subject, bound=widened_field)
    return None


def find_widened_field(delegated: Credential, delegating: Credential) -> str | None:
    """Return the field in which a delegated credential grants more than its parent, or `None` if there is none."""
    if delegated.delegations >= delegating.delegations:
        return "delegations"
    if delegated.not_before < delegating.not_before or delegated.not_after > delegating.not_after:
        return "validity"
    if not set(delegated.classes) <= set(delegating.classes):
        return "classes"
    if not set(delegated.actions) <= set(delegating.actions):
        return "actions"
    if not set(delegated.realms) <= set(delegating.realms):
        return "realms"
    if delegating.purposes and not (
        delegated.purposes and set(delegated.purposes) <= set(delegating.purposes)
    ):
        return "purposes"
    if not all(
        any(is_pattern_within(inner, outer) for outer in delegating.assets) for inner in delegated.assets
    ):
        return "assets"
    return None


def _check_root_credential(
    root: VerifiedRecord[Credential], epoch: EpochState, taxonomy: Taxonomy
) -> Finding | None:
    """Return a refusal unless the root credential of a chain was validly issued.

    It must be signed by a current organization key, and the taxonomy must allow that member to issue each of its
    classes.
    """
    if root.role != "organization" or root.header.key not in epoch.get_organization_key_ids(root.member):
        return refuse("credential_unrooted", subject=root.body.subject)
    published = {entry.name: entry for entry in taxonomy.classes}
    for name in root.body.classes:
        entry = published.get(name)
        if entry is None:
            return refuse("authority_class_unknown", authority_class=name)
        if entry.issuers and root.member not in entry.issuers:
            return refuse("authority_class_not_issued", authority_class=name, issuer=root.member)
    return None


def check_credential_scope(
    chain: CredentialChain, action: str, asset: str, realm: str, purpose: str
) -> Finding | None:
    """Return a refusal if the credential doesn't allow the action, asset, environment, or purpose, or else `None`.

    `chain` contains the credential being used, followed by the credentials that it was delegated from. Only the first
    is checked, because a delegated credential never grants more than its parent.
    """
    credential = chain.subject_credential
    if action not in credential.actions:
        return refuse("credential_bound", bound="actions", wanted=action, subject=credential.subject)
    if not any(matches_pattern(pattern, asset) for pattern in credential.assets):
        return refuse("credential_bound", bound="assets", wanted=asset, subject=credential.subject)
    if realm not in credential.realms:
        return refuse("credential_bound", bound="realms", wanted=realm, subject=credential.subject)
    if credential.purposes and purpose not in credential.purposes:
        return refuse("credential_bound", bound="purposes", wanted=purpose, subject=credential.subject)
    return None


def find_launch_ticket(
    intent: VerifiedRecord[Intent], chain: CredentialChain, dependency_records: DependencyRecords, t: int
) -> VerifiedRecord[LaunchTicket] | Finding | None:
    """Return the launch ticket that covers an intent, or a reason to defer or refuse if no ticket does.

    Return `None` if the node's own key holds the requester's `automation` credential, because no ticket is then
    required. Every other requester must sign a ticket with their own key.

    A ticket must be unexpired, and must match the intent's job and assets. If the ticket specifies a purpose or
    partitions, those must match too.

    A ticket is valid for one run: either the run that it specifies, or else the first run that uses it. A second run
    under the same ticket is refused by `attestation/evaluation/adverse.py`, not by this function.
    """
    credential = chain.subject_credential
    if credential.subject_kind == "automation" and compute_key_id(credential.key) == intent.header.key:
        return None
    problems: list[Finding] = []
    for record in filter_by_body_type(LaunchTicket, map(dependency_records.get, sorted(dependency_records))):
        if record.authority == chain.links[0].id:
            problem = _check_ticket_scope(record, intent, chain, t)
            if problem is None:
                return record
            problems.append(problem)
    if problems:
        return problems[0]
    return defer(
        "ticket_missing",
        Need(code="launch_ticket", parameters={"subject": credential.subject}),
        subject=credential.subject,
    )


def _check_ticket_scope(
    ticket: VerifiedRecord[LaunchTicket], intent: VerifiedRecord[Intent], chain: CredentialChain, t: int
) -> Finding | None:
    body = ticket.body
    intent_body = intent.body
    subject = chain.subject
    if not body.not_before <= t < body.not_after:
        return refuse("ticket_expired", subject=subject, not_after=body.not_after)
    if body.run != intent_body.run.run and (body.run or get_ticket_id(intent) != ticket.id):
        return refuse("ticket_bound", bound="run", subject=subject)
    if body.job != intent_body.run.job:
        return refuse("ticket_bound", bound="job", subject=subject, wanted=intent_body.run.job)
    if body.purpose and body.purpose != intent_body.purpose:
        return refuse("ticket_bound", bound="purpose", subject=subject, wanted=intent_body.purpose)
    for group in intent_body.classes:
        if not any(matches_pattern(pattern, group.asset) for pattern in body.assets):
            return refuse("ticket_bound", bound="assets", subject=subject, wanted=group.asset)
        if body.partitions and not {item.partition for item in group.items} <= set(body.partitions):
            return refuse("ticket_bound", bound="partitions", subject=subject, wanted=group.asset)
    return None
