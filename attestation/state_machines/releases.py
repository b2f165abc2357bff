"""Decides whether a partner may get a copy of a version now, and signs approvals, declines and records of copies.

A copy depends on policy, on approvals, and on the agreement of the other owners.
People and organizations agree by an observation with the claim `released_to`. It always has an end. If it is about
every version of an asset, its subject is a digest of the asset's name. If it is about one version, its subject is the
actuation.

Spec: docs/spec/policy.md section 8.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import chain
from typing import Final

import msgspec

from comity.attestation.authority.authoring import NO_SALT, SigningIdentity
from comity.attestation.authority.credentials import (
    CredentialChain,
    check_credential_scope,
    verify_credential_chain,
)
from comity.attestation.evaluation.evaluation_context import Governance
from comity.attestation.evaluation.owners import find_applicable_transitions, was_member
from comity.attestation.evaluation.reviews import is_person
from comity.attestation.policy.releases import EVERYBODY, get_release_terms, requires_per_version_approval
from comity.attestation.state_machines.invalidation import (
    VersionRecord,
    get_retraction_outcomes,
    is_version_out_of_date,
    iter_previous_versions,
)
from comity.attestation.state_machines.pooling import find_originating_offer, list_required_approvals
from comity.attestation.state_machines.record_set import RecordSet
from comity.attestation.state_machines.supporting_records import get_credential_chain
from comity.protocol.bodies.execution import Intent, MaterializationRecord, Observation, Transition
from comity.protocol.bodies.governance import Policy, Suspension
from comity.protocol.pooling.records import LET_GO
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.identifiers import is_pattern_within, sha256
from comity.protocol.serialization.verified import AnyRecord, VerifiedRecord, filter_by_body_type

RELEASED_TO: Final = "released_to"
"""The claim of an agreement to copies (outcome `approved`), and of the record that a copy is made (`observed`)."""
COPY_WAITS: Final = "copy_waits"
"""The claim by which a writer says that its store keeps a version until people approve a copy (`observed`)."""
COPY_DECLINED: Final = "copy_declined"
"""The claim by which a person declines a copy of one version (`observed`). The parameter `reason` says why."""
MEMBER: Final = "member"
"""The parameter that names the recipient, or `EVERYBODY`."""
WAY: Final = "way"
THROUGH_NODE: Final = "node"
"""The parameter and the value by which the record of a copy says that the member gets it from the writer's node."""
PERMIT: Final = "permit"
"""The parameter of such a record that names the permit of the member's first fetch. Without it, nothing has left."""
APPROVALS_NAMED_MAX: Final = 14
"""Approvals that the record of a copy names. An observation has 16 parameters, so a fetch names one approval less."""


@dataclass(frozen=True, slots=True)
class ReleaseNeeds:
    """The reasons why a member may not get a copy yet. If there are none, it may.

    Attributes:
        withheld: the data classes that no release of a policy gives to the member.
        approvals: the classes of authority of which nobody has approved.
        owners: the other owners of the data that have neither agreed nor released their say.
        needed: the classes of authority whose approvals policy asks for, given or not.
        each_version: those of `needed` that have to approve the version itself.
        out_of_date: the asset, if a withdrawal has reached the version.
    """

    withheld: tuple[str, ...] = ()
    approvals: tuple[str, ...] = ()
    owners: tuple[str, ...] = ()
    needed: tuple[str, ...] = ()
    each_version: tuple[str, ...] = ()
    out_of_date: tuple[str, ...] = ()

    def __bool__(self) -> bool:
        return bool(self.withheld or self.approvals or self.owners or self.out_of_date)


def compute_release_subject(asset: str) -> bytes:
    """The subject of agreements to copies of an asset."""
    return sha256(asset.encode())


def sign_asset_release_approval(
    author: SigningIdentity, asset: str, member: str, not_after: int, at: int
) -> SignedRecord:
    """Sign that a member, or `EVERYBODY`, may get copies of an asset until a time."""
    body = Observation(salt=NO_SALT, claim=RELEASED_TO, not_after=not_after, parameters={MEMBER: member})
    return author.create_record(
        "observation", body, at, subject=(compute_release_subject(asset),), outcome="approved"
    )


def sign_version_release_approval(
    author: SigningIdentity, version: bytes, digest: bytes, member: str, not_after: int, at: int
) -> SignedRecord:
    """Sign that a member, or `EVERYBODY`, may get a copy of one version, whose content has a digest, until a time."""
    body = Observation(NO_SALT, RELEASED_TO, shown=digest, not_after=not_after, parameters={MEMBER: member})
    return author.create_record("observation", body, at, subject=(version,), outcome="approved")


def sign_version_release_decline(
    author: SigningIdentity, version: bytes, member: str, reason: str, at: int
) -> SignedRecord:
    """Sign that a member, or `EVERYBODY`, is to get no copy of one version."""
    body = Observation(NO_SALT, COPY_DECLINED, parameters={MEMBER: member, "reason": reason})
    return author.create_record("observation", body, at, subject=(version,), outcome="observed")


def sign_copy_record(
    author: SigningIdentity,
    made: AnyRecord,
    member: str,
    at: int,
    *approvals: bytes,
    claim: str = RELEASED_TO,
    through_node: bool = False,
) -> SignedRecord:
    """Sign that a member, or `EVERYBODY`, gets a copy of a version; or, with `COPY_WAITS`, that the copy waits.

    Args:
        approvals: the approvals of the version itself on which the copy rests.
    """
    numbered = enumerate(approvals[:APPROVALS_NAMED_MAX], 1)
    named = {f"approval_{number}": approval.hex() for number, approval in numbered}
    way = {WAY: THROUGH_NODE} if through_node else {}
    body = Observation(salt=NO_SALT, claim=claim, parameters={MEMBER: member, **named, **way})
    return author.create_record("observation", body, at, subject=(made.id,), outcome="observed")


def sign_first_fetch_record(
    holdings: RecordSet, author: SigningIdentity, made: AnyRecord, member: str, permit: bytes, at: int
) -> SignedRecord:
    """Sign that the writer's node gives a member a version. It repeats the approvals of a result's release."""
    released = holdings.get(find_copy_record_id(holdings, made, member), Observation)
    approvals = list_copy_approval_ids(released.body) if released is not None else []
    named = {
        f"approval_{number}": text for number, text in enumerate(approvals[: APPROVALS_NAMED_MAX - 1], 1)
    }
    body = Observation(
        NO_SALT, RELEASED_TO, parameters={MEMBER: member, **named, WAY: THROUGH_NODE, PERMIT: permit.hex()}
    )
    return author.create_record("observation", body, at, subject=(made.id,), outcome="observed")


def list_copy_approval_ids(copy: Observation) -> list[str]:
    """The ids (hex) of the approvals that the record of a copy names."""
    return [str(value) for name, value in copy.parameters.items() if name.startswith("approval_")]


def is_delivered_by_node(copy: Observation) -> bool:
    """Whether the member of a copy's record gets the version from the writer's node, and not from an exchange."""
    return copy.parameters.get(WAY) == THROUGH_NODE


def is_fetch(copy: Observation) -> bool:
    """Whether the record of a copy says that the writer's node has given the version."""
    return is_delivered_by_node(copy) and PERMIT in copy.parameters


def is_fetch_permission_only(copy: Observation) -> bool:
    """Whether the record of a copy says no more than that its member may fetch the version."""
    return is_delivered_by_node(copy) and PERMIT not in copy.parameters


def _iter_version_observations(
    holdings: RecordSet, version: AnyRecord, *, in_exchange: bool
) -> Iterator[VerifiedRecord[Observation]]:
    about = filter_by_body_type(Observation, holdings.list_by_subject(version.id))
    return (record for record in about if not (in_exchange and is_delivered_by_node(record.body)))


def find_copy_record_id(
    holdings: RecordSet, made: AnyRecord, member: str, *, in_exchange: bool = False
) -> bytes | None:
    """The id of the record by which the writer says that a member gets a copy of a version; None if there is none.

    The record of a fetch comes last: a result's approval stood at its release, and may have ended before the fetch.
    """
    copies = _iter_copy_records(holdings, made, member, in_exchange=in_exchange)
    first = min(copies, key=lambda record: is_fetch(record.body), default=None)
    return first.id if first is not None else None


def has_fetched(holdings: RecordSet, made: AnyRecord, member: str) -> bool:
    return any(is_fetch(record.body) for record in _iter_copy_records(holdings, made, member))


def was_exported_to(holdings: RecordSet, made: AnyRecord, member: str) -> bool:
    """Whether a version was copied for a member, or fetched by it."""
    return not all(
        is_fetch_permission_only(record.body) for record in _iter_copy_records(holdings, made, member)
    )


def _iter_copy_records(
    holdings: RecordSet, made: AnyRecord, member: str, *, in_exchange: bool = False
) -> Iterator[VerifiedRecord[Observation]]:
    statements = _iter_version_observations(holdings, made, in_exchange=in_exchange)
    own = (
        record for record in statements if (record.member, record.header.outcome) == (made.member, "observed")
    )
    return (record for record in own if _is_release_to_member(record, member))


def list_versions_since_last_copy(
    holdings: RecordSet, newest: VersionRecord, member: str
) -> list[VersionRecord]:
    """The versions from one back to the newest that a member can have. Empty if it has none.

    Under `each_version` the member has the version that was copied last. Otherwise it is the version itself.
    """
    if member == newest.member or not _needs_per_version_approval(holdings, newest, member):
        return [newest]
    versions: list[VersionRecord] = []
    for version in chain([newest], iter_previous_versions(holdings, newest)):
        versions.append(version)
        was_copied = find_copy_record_id(holdings, version, member) is not None
        if was_copied and "rolled_back" not in get_retraction_outcomes(holdings, version):
            return versions
    return []


def _needs_per_version_approval(holdings: RecordSet, version: VersionRecord, member: str) -> bool:
    """Whether a member gets a version only with an approval of its own, by the policy here or by the writer's word.

    Another coalition of the writer may ask for it. A version exists just before its store says that it waits, so the
    word about the version before counts, too.
    """
    governance = holdings.get_governance()
    policies = [bundle.policy for bundle in governance.bundles] if governance is not None else []
    if requires_per_version_approval(policies, version.header.governance, member):
        return True
    return any(
        {member, EVERYBODY} & {*list_recipients_awaiting_approval(holdings, recent)}
        for recent in _list_version_and_previous(holdings, version)
    )


def _list_version_and_previous(holdings: RecordSet, version: VersionRecord) -> list[VersionRecord]:
    return [version, *holdings.get_all([version.body.previous], MaterializationRecord)]


def iter_pending_approval_evidence(holdings: RecordSet, newest: VersionRecord) -> Iterator[AnyRecord]:
    """The records by which a reader knows that a version, or the one before it, has waited."""
    for version in _list_version_and_previous(holdings, newest):
        for record in filter_by_body_type(Observation, holdings.list_by_subject(version.id)):
            if (record.member, record.body.claim) == (version.member, COPY_WAITS):
                yield from (version, record)


def list_recipients_awaiting_approval(holdings: RecordSet, version: AnyRecord) -> list[str]:
    """The members, or `EVERYBODY`, for which the writer's store has kept a version."""
    return list_copy_recipients(holdings, version, COPY_WAITS)


def list_copy_recipients(
    holdings: RecordSet, version: AnyRecord, claim: str = RELEASED_TO, *, in_exchange: bool = False
) -> list[str]:
    """The members, or `EVERYBODY`, that the writer's node names in its records of copies of a version."""
    statements = _iter_version_observations(holdings, version, in_exchange=in_exchange)
    copies = (copy for copy in statements if copy.body.claim == claim)
    own = (copy for copy in copies if (copy.member, copy.role) == (version.member, version.role))
    return sorted({str(copy.body.parameters.get(MEMBER)) for copy in own})


def iter_copy_decisions(
    holdings: RecordSet, governance: Governance, made: VersionRecord, member: str, t: int
) -> Iterator[tuple[VerifiedRecord[Observation], tuple[str, ...]]]:
    """The approvals and declines of a copy of one version that stand at t, each with the classes that it counts for.

    Only people of the writer's organization count. A decline does not end, and counts against `EVERYBODY` too.
    An approval must name this content, be within its period, and not be set aside by a restore. Either answer falls if
    it or a credential above it is revoked or suspended. The classes are empty for outsiders, and for one's own work.
    """
    for observation in filter_by_body_type(Observation, holdings.list_by_subject(made.id)):
        to = observation.body.parameters.get(MEMBER)
        if observation.body.claim == COPY_DECLINED and (member == EVERYBODY or to in (member, EVERYBODY)):
            stands, then = _is_not_revoked_or_suspended(holdings, observation, t), observation.header.at
        elif observation.header.outcome == "approved" and _is_release_to_member(observation, member):
            is_same_content = observation.body.shown == made.body.content.digest
            stands, then = is_same_content and _is_approval_valid(holdings, observation, t), t
        else:
            continue
        if stands and observation.role == "subject":
            yield (
                observation,
                get_version_approver_classes(holdings, governance, observation.authority, made, then),
            )


def get_version_approver_classes(
    holdings: RecordSet, governance: Governance, credential: bytes | None, version: VersionRecord, t: int
) -> tuple[str, ...]:
    """The classes in which a credential may approve one version. Only people of the writer's organization may."""
    held = CredentialChain(tuple(get_credential_chain(credential, holdings)))
    is_own = is_person(held) and all(link.member == version.member for link in held.links)
    return _get_approver_classes(holdings, governance, credential, version, t) if is_own else ()


def find_release_needs(
    holdings: RecordSet, governance: Governance, version: VersionRecord, member: str, t: int
) -> ReleaseNeeds:
    """Find what a copy of a version for one member lacks at t. For `EVERYBODY`, only agreements for everybody count.

    An out-of-date version is never copied. Others lack nothing unless a policy has releases, or an offer or its terms
    demand approval. Then a copy needs the release of each data class, the approvals, and the other owners' agreement.
    Nobody approves their own work. The classes of `each_version` and of an offer need a person of the writer to approve
    this very content. An owner agrees with its organization key, or by a `release` transition for asset and purpose.
    Writer, recipient and owners that never were members need not agree. Ended, revoked or suspended agreements lapse.
    """
    if is_version_out_of_date(holdings, version.id, t):
        return ReleaseNeeds(out_of_date=(version.body.asset,))
    policies = [bundle.policy for bundle in governance.bundles]
    state = version.header.governance
    of_answer = list_required_approvals(holdings, find_originating_offer(holdings, version))
    if state is None or not (of_answer or any(policy.releases for policy in policies)):
        return ReleaseNeeds()
    # A version is also released as what its asset is today.
    today = (rule.data_class for rule in governance.list_asset_rules(version.body.asset))
    classes = tuple(sorted({*state.data_classes, *today}))
    terms = get_release_terms(policies, msgspec.structs.replace(state, data_classes=classes), member)
    needed = tuple(sorted({*terms.approvals, *of_answer}))
    each_version = tuple(sorted({*terms.each_version, *of_answer}))
    about_asset = holdings.list_by_subject(compute_release_subject(version.body.asset))
    heard = [
        record
        for record in iter_valid_release_approvals(holdings, about_asset, t)
        if _is_release_to_member(record, member)
    ]
    people = (record.authority for record in heard if record.role == "subject")
    approved = {
        name for person in people for name in _get_approver_classes(holdings, governance, person, version, t)
    }
    approved -= set(each_version)
    if each_version:
        for record, names in iter_copy_decisions(holdings, governance, version, member, t):
            approved.update(names if record.body.claim == RELEASED_TO else ())
    agreed = find_consenting_owners(holdings, version, member, t)
    not_agreed = (owner for owner in state.owners if owner not in {*agreed, version.member, member})
    return ReleaseNeeds(
        withheld=terms.withheld,
        approvals=tuple(name for name in needed if name not in approved),
        owners=tuple(owner for owner in not_agreed if was_member(governance.epochs.values(), owner)),
        needed=needed,
        each_version=each_version,
    )


def find_consenting_owners(holdings: RecordSet, version: VersionRecord, member: str, t: int) -> set[str]:
    """Return the organizations that approve copies of a version's asset for a member at t, or have waived consent."""
    asset, state = version.body.asset, version.header.governance
    approving = {
        record.member
        for record in iter_valid_release_approvals(
            holdings, holdings.list_by_subject(compute_release_subject(asset)), t
        )
        if _is_release_to_member(record, member)
        and record.header.key in holdings.epoch.get_organization_key_ids(record.member)
    }
    transitions = _iter_valid_transitions(holdings, asset, state.purpose if state is not None else "", t)
    return approving | {record.member for record in transitions if record.body.type == "release"}


def iter_valid_release_approvals(
    holdings: RecordSet, records: Iterable[AnyRecord], t: int
) -> Iterator[VerifiedRecord[Observation]]:
    """Those of the records that agree to copies at t."""
    for observation in filter_by_body_type(Observation, records):
        agrees = observation.body.claim == RELEASED_TO and observation.header.outcome == "approved"
        if agrees and _is_approval_valid(holdings, observation, t):
            yield observation


def uses_per_version_approval(holdings: RecordSet) -> bool:
    """Whether any policy of the coalition, in force or not, asks for the approval of each version.

    Under a policy with tables, any site can ask for the approval of its answers.
    """
    policies = [policy.body for policy in holdings.list_by_type(Policy)]
    if any(policy.tables for policy in policies):
        return True
    return any(release.each_version for policy in policies for release in policy.releases)


def may_approve_site_response(
    holdings: RecordSet, governance: Governance, credential: bytes | None, answer: VersionRecord, t: int
) -> bool:
    """Whether a person may approve an answer: in a class that its offer asks for, or in any if it asks for none."""
    classes = set(get_version_approver_classes(holdings, governance, credential, answer, t))
    return bool(
        classes.intersection(
            list_required_approvals(holdings, find_originating_offer(holdings, answer)) or classes
        )
    )


def is_suppression_override_approved(
    holdings: RecordSet, governance: Governance, answer: VersionRecord, t: int
) -> bool:
    """Whether a person has approved sending the figures that are withheld because of earlier answers."""
    for record in filter_by_body_type(Observation, holdings.list_by_subject(answer.id)):
        if (record.body.claim, record.header.outcome, record.role) != (LET_GO, "approved", "subject"):
            continue
        if not _is_approval_valid(holdings, record, t):
            continue
        if may_approve_site_response(holdings, governance, record.authority, answer, t):
            return True
    return False


def _is_release_to_member(record: VerifiedRecord[Observation], member: str) -> bool:
    return record.body.claim == RELEASED_TO and record.body.parameters.get(MEMBER) in (member, EVERYBODY)


def _is_approval_valid(holdings: RecordSet, record: VerifiedRecord[Observation], t: int) -> bool:
    """Whether an agreement has not ended, and neither it nor the authority over its key was taken back."""
    if not record.header.at <= t < record.body.not_after:
        return False
    is_set_aside = record.authority is not None and holdings.sets_aside(record.authority)
    return not is_set_aside and _is_not_revoked_or_suspended(holdings, record, t)


def _is_not_revoked_or_suspended(holdings: RecordSet, record: AnyRecord, t: int) -> bool:
    above = get_credential_chain(record.authority, holdings)
    return not any(
        adverse.header.kind == "revocation"
        or (isinstance(adverse.body, Suspension) and t < adverse.body.until)
        for adverse in holdings.list_adverse_records({record.id, *(link.id for link in above)})
    )


def _get_approver_classes(
    holdings: RecordSet, governance: Governance, credential: bytes | None, version: VersionRecord, t: int
) -> tuple[str, ...]:
    """The classes of authority for which a credential approves. Nobody approves copies of their own work.

    Its chain must be valid at t, and share no subject or key with the requester's. It must allow `approve` for the
    version's asset, realm and purpose.
    """
    state, intent = version.header.governance, holdings.get(version.body.intent, Intent)
    if credential is None or state is None or intent is None:
        return ()
    links = {link.id: link for link in get_credential_chain(credential, holdings)}
    held = verify_credential_chain(credential, links, governance.epoch, governance.taxonomy, t)
    if not isinstance(held, CredentialChain):
        return ()
    requester = CredentialChain(tuple(get_credential_chain(intent.body.credential, holdings)))
    if held.subjects & requester.subjects or held.keys & requester.keys:
        return ()
    beyond = check_credential_scope(held, "approve", version.body.asset, state.realm, state.purpose)
    return held.classes if beyond is None else ()


def _iter_valid_transitions(
    holdings: RecordSet, asset: str, purpose: str, t: int
) -> Iterator[VerifiedRecord[Transition]]:
    """The transitions for an asset and purpose that are neither ended, revoked nor suspended at t."""
    by_id = {record.id: record for record in holdings.list_by_type(Transition)}
    applying = find_applicable_transitions(asset, purpose, by_id, holdings.epoch, t)
    return (record for record in applying if _is_not_revoked_or_suspended(holdings, record, t))


def allows_transfer(holdings: RecordSet, owner: str, to: bytes, asset: str, purpose: str, t: int) -> bool:
    """Whether an owner agrees at t that its data cross into another coalition, into all assets of a pattern."""
    for record in _iter_valid_transitions(holdings, asset, purpose, t):
        body = record.body
        if is_pattern_within(asset, body.asset) and (record.member, body.type, body.to) == (
            owner,
            "cross",
            to,
        ):
            return True
    return False
