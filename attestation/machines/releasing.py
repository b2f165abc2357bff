"""Whether a member may get a copy of a version now: by policy, by approvals, and by the word of the other owners.

People and organizations agree by an observation with the claim `released_to`. It is about every version of an asset, so
its subject is a digest of the asset's name, and it always has an end.

Spec: docs/spec/policy.md section 8.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Final

from comity.attestation.authority.authoring import NO_SALT, Author
from comity.attestation.authority.credentials import Chain, bound_problem, read_chain
from comity.attestation.judgement.case import Governance
from comity.attestation.judgement.lineage import transitions_for, was_member
from comity.attestation.machines.gathering import chain_of
from comity.attestation.machines.holdings import Holdings
from comity.attestation.policy.releases import EVERYBODY, releasable
from comity.protocol.envelope import SignedRecord
from comity.protocol.execution import Actuation, Intent, Observation, Transition
from comity.protocol.governance import Suspension
from comity.protocol.identifiers import sha256
from comity.protocol.verified import AnyRecord, VerifiedRecord, only

RELEASED_TO: Final = "released_to"
"""The claim of an agreement to copies (outcome `approved`), and of the record that a copy is made (`observed`)."""
MEMBER: Final = "member"
"""The parameter that names the recipient, or `EVERYBODY`."""


@dataclass(frozen=True, slots=True)
class Lacking:
    """The reasons why a member may not get a copy yet. If there are none, it may.

    Attributes:
        withheld: the data classes that no release of a policy gives to the member.
        approvals: the classes of authority of which nobody has approved.
        owners: the other owners of the data that have neither agreed nor released their say.
        needed: the classes of authority whose approvals policy asks for, given or not.
    """

    withheld: tuple[str, ...] = ()
    approvals: tuple[str, ...] = ()
    owners: tuple[str, ...] = ()
    needed: tuple[str, ...] = ()

    def __bool__(self) -> bool:
        return bool(self.withheld or self.approvals or self.owners)


def subject_of(asset: str) -> bytes:
    """The subject of agreements to copies of an asset."""
    return sha256(asset.encode())


def agreement(author: Author, asset: str, member: str, not_after: int, at: int) -> SignedRecord:
    """Sign that a member, or `EVERYBODY`, may get copies of an asset until a time."""
    body = Observation(salt=NO_SALT, claim=RELEASED_TO, not_after=not_after, parameters={MEMBER: member})
    return author.write("observation", body, at, subject=(subject_of(asset),), outcome="approved")


def release(author: Author, made: AnyRecord, member: str, at: int) -> SignedRecord:
    """Sign that a member, or `EVERYBODY`, gets a copy of a version."""
    body = Observation(salt=NO_SALT, claim=RELEASED_TO, parameters={MEMBER: member})
    return author.write("observation", body, at, subject=(made.id,), outcome="observed")


def released(holdings: Holdings, made: AnyRecord, member: str) -> bytes | None:
    """The id of the record by which the writer says that a member gets a copy of a version; None if there is none."""
    for each in holdings.about(made.id):
        if each.member == made.member and each.header.outcome == "observed" and _is_for(each, member):
            return each.id
    return None


def lacking(
    holdings: Holdings, governance: Governance, made: VerifiedRecord[Actuation], member: str, t: int
) -> Lacking:
    """Find what a copy of a version for one member lacks at t. For `EVERYBODY`, only agreements for everybody count."""
    policies = [bundle.policy for bundle in governance.bundles]
    state = made.header.governance
    if state is None or not any(policy.releases for policy in policies):
        return Lacking()
    found = releasable(policies, state, member)
    heard = [
        each
        for each in agreements(holdings, holdings.about(subject_of(made.body.asset)), t)
        if _is_for(each, member)
    ]
    approved = {name for each in heard for name in _classes(holdings, governance, each, made, t)}
    agreed = {each.member for each in heard if _is_of_organization(governance, each)}
    transitions = _transitions(holdings, made.body.asset, state.purpose, t)
    agreed |= {each.member for each in transitions if each.body.type == "release"} | {made.member, member}
    return Lacking(
        withheld=found.withheld,
        approvals=tuple(name for name in found.approvals if name not in approved),
        owners=tuple(
            owner
            for owner in state.owners
            if owner not in agreed and was_member(governance.epochs.values(), owner)
        ),
        needed=found.approvals,
    )


def agreements(
    holdings: Holdings, records: Iterable[AnyRecord], t: int
) -> Iterator[VerifiedRecord[Observation]]:
    """Those of the records that agree to copies at t."""
    for each in only(Observation, records):
        if each.body.claim == RELEASED_TO and each.header.outcome == "approved" and _holds(holdings, each, t):
            yield each


def _is_for(record: AnyRecord, member: str) -> bool:
    body = record.body
    return (
        isinstance(body, Observation)
        and body.claim == RELEASED_TO
        and body.parameters.get(MEMBER) in (member, EVERYBODY)
    )


def _holds(holdings: Holdings, record: VerifiedRecord[Observation], t: int) -> bool:
    """Whether an agreement has not ended, and neither it nor the authority over its key was taken back."""
    if not record.header.at <= t < record.body.not_after:
        return False
    is_set_aside = record.authority is not None and holdings.sets_aside(record.authority)
    return not is_set_aside and _stands(holdings, record, t)


def _stands(holdings: Holdings, record: AnyRecord, t: int) -> bool:
    above = chain_of(record.authority, holdings)
    return not any(
        each.header.kind == "revocation" or (isinstance(each.body, Suspension) and t < each.body.until)
        for each in holdings.adverse_about({record.id, *(link.id for link in above)})
    )


def _is_of_organization(governance: Governance, record: AnyRecord) -> bool:
    return record.header.key in governance.epoch.organization_keys(record.member)


def _classes(
    holdings: Holdings, governance: Governance, record: AnyRecord, made: VerifiedRecord[Actuation], t: int
) -> tuple[str, ...]:
    """The classes of authority for which a person has approved. Nobody approves copies of their own work."""
    state, intent = made.header.governance, holdings.get(made.body.intent, Intent)
    if record.role != "subject" or record.authority is None or state is None or intent is None:
        return ()
    links = {link.id: link for link in chain_of(record.authority, holdings)}
    chain = read_chain(record.authority, links, governance.epoch, governance.taxonomy, t)
    if not isinstance(chain, Chain):
        return ()
    requester = Chain(tuple(chain_of(intent.body.credential, holdings)))
    if chain.subjects & requester.subjects or chain.keys & requester.keys:
        return ()
    beyond = bound_problem(chain, "approve", made.body.asset, state.realm, state.purpose)
    return chain.classes if beyond is None else ()


def _transitions(
    holdings: Holdings, asset: str, purpose: str, t: int
) -> Iterator[VerifiedRecord[Transition]]:
    """The transitions that hold for an asset at t."""
    held = {each.id: each for each in holdings.every(Transition)}
    return (
        each
        for each in transitions_for(asset, purpose, held, holdings.epoch, t)
        if _stands(holdings, each, t)
    )


def lets_cross(holdings: Holdings, owner: str, to: bytes, asset: str, purpose: str, t: int) -> bool:
    """Whether an owner agrees at t that its data cross into another coalition, as a part of an asset."""
    found = _transitions(holdings, asset, purpose, t)
    return any((each.member, each.body.type, each.body.to) == (owner, "cross", to) for each in found)
