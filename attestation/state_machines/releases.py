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
from comity.protocol.pooling.records import AGGREGATES_RELEASED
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
DELIVERY_PARAMETER: Final = "way"
THROUGH_NODE: Final = "node"
"""The parameter and the value by which the record of a copy says that the member gets it from the writer's node."""
PERMIT: Final = "permit"
"""The parameter of such a record that names the permit of the member's first fetch. Without it, nothing has left."""
LISTED_APPROVALS_MAX: Final = 14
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
    identity: SigningIdentity, asset: str, member: str, not_after: int, at: int
) -> SignedRecord:
    """Sign that a member, or `EVERYBODY`, may get copies of an asset until a time."""
    body = Observation(salt=NO_SALT, claim=RELEASED_TO, not_after=not_after, parameters={MEMBER: member})
    return identity.create_record(
        "observation", body, at, subject=(compute_release_subject(asset),), outcome="approved"
    )


def sign_version_release_approval(
    identity: SigningIdentity, version: bytes, digest: bytes, member: str, not_after: int, at: int
) -> SignedRecord:
    """Sign that a member, or `EVERYBODY`, may get a copy of one version, whose content has a digest, until a time."""
    body = Observation(NO_SALT, RELEASED_TO, shown=digest, not_after=not_after, parameters={MEMBER: member})
    return identity.create_record("observation", body, at, subject=(version,), outcome="approved")


def sign_version_release_decline(
    identity: SigningIdentity, version: bytes, member: str, reason: str, at: int
) -> SignedRecord:
    """Sign that a member, or `EVERYBODY`, is to get no copy of one version."""
    body = Observation(NO_SALT, COPY_DECLINED, parameters={MEMBER: member, "reason": reason})
    return identity.create_record("observation", body, at, subject=(version,), outcome="observed")


def sign_copy_record(
    identity: SigningIdentity,
    materialization: AnyRecord,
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
    numbered = enumerate(approvals[:LISTED_APPROVALS_MAX], 1)
    approval_parameters = {f"approval_{number}": approval.hex() for number, approval in numbered}
    delivery = {DELIVERY_PARAMETER: THROUGH_NODE} if through_node else {}
    body = Observation(
        salt=NO_SALT, claim=claim, parameters={MEMBER: member, **approval_parameters, **delivery}
    )
    return identity.create_record("observation", body, at, subject=(materialization.id,), outcome="observed")


def sign_first_fetch_record(
    record_set: RecordSet,
    identity: SigningIdentity,
    materialization: AnyRecord,
    member: str,
    permit: bytes,
    at: int,
) -> SignedRecord:
    """Sign that the writer's node gives a member a version. It repeats the approvals of a result's release."""
    released = record_set.get(find_copy_record_id(record_set, materialization, member), Observation)
    approvals = list_copy_approval_ids(released.body) if released is not None else []
    approval_parameters = {
        f"approval_{number}": text for number, text in enumerate(approvals[: LISTED_APPROVALS_MAX - 1], 1)
    }
    body = Observation(
        NO_SALT,
        RELEASED_TO,
        parameters={
            MEMBER: member,
            **approval_parameters,
            DELIVERY_PARAMETER: THROUGH_NODE,
            PERMIT: permit.hex(),
        },
    )
    return identity.create_record("observation", body, at, subject=(materialization.id,), outcome="observed")


def list_copy_approval_ids(copy: Observation) -> list[str]:
    """The ids (hex) of the approvals that the record of a copy names."""
    return [str(value) for name, value in copy.parameters.items() if name.startswith("approval_")]


def is_delivered_by_node(copy: Observation) -> bool:
    """Whether the member of a copy's record gets the version from the writer's node, and not from an exchange."""
    return copy.parameters.get(DELIVERY_PARAMETER) == THROUGH_NODE


def is_fetch(copy: Observation) -> bool:
    """Whether the record of a copy says that the writer's node has given the version."""
    return is_delivered_by_node(copy) and PERMIT in copy.parameters


def is_fetch_permission_only(copy: Observation) -> bool:
    """Whether the record of a copy says no more than that its member may fetch the version."""
    return is_delivered_by_node(copy) and PERMIT not in copy.parameters


def _iter_version_observations(
    record_set: RecordSet, version: AnyRecord, *, in_exchange: bool
) -> Iterator[VerifiedRecord[Observation]]:
    observations = filter_by_body_type(Observation, record_set.list_by_subject(version.id))
    return (record for record in observations if not (in_exchange and is_delivered_by_node(record.body)))


def find_copy_record_id(
    record_set: RecordSet, materialization: AnyRecord, member: str, *, in_exchange: bool = False
) -> bytes | None:
    """The id of the record by which the writer says that a member gets a copy of a version; None if there is none.

    The record of a fetch comes last: a result's approval stood at its release, and may have ended before the fetch.
    """
    copies = _iter_copy_records(record_set, materialization, member, in_exchange=in_exchange)
    first = min(copies, key=lambda record: is_fetch(record.body), default=None)
    return first.id if first is not None else None


def has_fetched(record_set: RecordSet, materialization: AnyRecord, member: str) -> bool:
    return any(is_fetch(record.body) for record in _iter_copy_records(record_set, materialization, member))


def was_exported_to(record_set: RecordSet, materialization: AnyRecord, member: str) -> bool:
    """Whether a version was copied for a member, or fetched by it."""
    return not all(
        is_fetch_permission_only(record.body)
        for record in _iter_copy_records(record_set, materialization, member)
    )


def _iter_copy_records(
    record_set: RecordSet, materialization: AnyRecord, member: str, *, in_exchange: bool = False
) -> Iterator[VerifiedRecord[Observation]]:
    statements = _iter_version_observations(record_set, materialization, in_exchange=in_exchange)
    own = (
        record
        for record in statements
        if (record.member, record.header.outcome) == (materialization.member, "observed")
    )
    return (record for record in own if _is_release_to_member(record, member))


def list_versions_since_last_copy(
    record_set: RecordSet, newest: VersionRecord, member: str
) -> list[VersionRecord]:
    """The versions from one back to the newest that a member can have. Empty if it has none.

    Under `each_version` the member has the version that was copied last. Otherwise it is the version itself.
    """
    if member == newest.member or not _needs_per_version_approval(record_set, newest, member):
        return [newest]
    versions: list[VersionRecord] = []
    for version in chain([newest], iter_previous_versions(record_set, newest)):
        versions.append(version)
        was_copied = find_copy_record_id(record_set, version, member) is not None
        if was_copied and "rolled_back" not in get_retraction_outcomes(record_set, version):
            return versions
    return []


def _needs_per_version_approval(record_set: RecordSet, version: VersionRecord, member: str) -> bool:
    """Whether a member gets a version only with an approval of its own, by the policy here or by the writer's word.

    Another coalition of the writer may ask for it. A version exists just before its store says that it waits, so the
    word about the version before counts, too.
    """
    governance = record_set.get_governance()
    policies = [bundle.policy for bundle in governance.policies] if governance is not None else []
    if requires_per_version_approval(policies, version.header.governance, member):
        return True
    return any(
        {member, EVERYBODY} & {*list_recipients_awaiting_approval(record_set, recent)}
        for recent in _list_version_and_previous(record_set, version)
    )


def _list_version_and_previous(record_set: RecordSet, version: VersionRecord) -> list[VersionRecord]:
    return [version, *record_set.get_all([version.body.previous], MaterializationRecord)]


def iter_pending_approval_evidence(record_set: RecordSet, newest: VersionRecord) -> Iterator[AnyRecord]:
    """The records by which a reader knows that a version, or the one before it, has waited."""
    for version in _list_version_and_previous(record_set, newest):
        for record in filter_by_body_type(Observation, record_set.list_by_subject(version.id)):
            if (record.member, record.body.claim) == (version.member, COPY_WAITS):
                yield from (version, record)


def list_recipients_awaiting_approval(record_set: RecordSet, version: AnyRecord) -> list[str]:
    """The members, or `EVERYBODY`, for which the writer's store has kept a version."""
    return list_copy_recipients(record_set, version, COPY_WAITS)


def list_copy_recipients(
    record_set: RecordSet, version: AnyRecord, claim: str = RELEASED_TO, *, in_exchange: bool = False
) -> list[str]:
    """The members, or `EVERYBODY`, that the writer's node names in its records of copies of a version."""
    statements = _iter_version_observations(record_set, version, in_exchange=in_exchange)
    copies = (copy for copy in statements if copy.body.claim == claim)
    own = (copy for copy in copies if (copy.member, copy.role) == (version.member, version.role))
    return sorted({str(copy.body.parameters.get(MEMBER)) for copy in own})


def iter_copy_decisions(
    record_set: RecordSet, governance: Governance, materialization: VersionRecord, member: str, t: int
) -> Iterator[tuple[VerifiedRecord[Observation], tuple[str, ...]]]:
    """The approvals and declines of a copy of one version that stand at t, each with the classes that it counts for.

    Only people of the writer's organization count. A decline does not end, and counts against `EVERYBODY` too.
    An approval must name this content, be within its period, and not be set aside by a restore. Either answer falls if
    it or a credential above it is revoked or suspended. The classes are empty for outsiders, and for one's own work.
    """
    for observation in filter_by_body_type(Observation, record_set.list_by_subject(materialization.id)):
        to = observation.body.parameters.get(MEMBER)
        if observation.body.claim == COPY_DECLINED and (member == EVERYBODY or to in (member, EVERYBODY)):
            is_valid, checked_at = (
                _is_not_revoked_or_suspended(record_set, observation, t),
                observation.header.at,
            )
        elif observation.header.outcome == "approved" and _is_release_to_member(observation, member):
            is_same_content = observation.body.shown == materialization.body.content.digest
            is_valid, checked_at = is_same_content and _is_approval_valid(record_set, observation, t), t
        else:
            continue
        if is_valid and observation.role == "subject":
            yield (
                observation,
                get_version_approver_classes(
                    record_set, governance, observation.authority, materialization, checked_at
                ),
            )


def get_version_approver_classes(
    record_set: RecordSet, governance: Governance, credential: bytes | None, version: VersionRecord, t: int
) -> tuple[str, ...]:
    """The classes in which a credential may approve one version. Only people of the writer's organization may."""
    approver_chain = CredentialChain(tuple(get_credential_chain(credential, record_set)))
    is_own = is_person(approver_chain) and all(link.member == version.member for link in approver_chain.links)
    return _get_approver_classes(record_set, governance, credential, version, t) if is_own else ()


def find_release_needs(
    record_set: RecordSet, governance: Governance, version: VersionRecord, member: str, t: int
) -> ReleaseNeeds:
    """Find what a copy of a version for one member lacks at t. For `EVERYBODY`, only agreements for everybody count.

    An out-of-date version is never copied. Others lack nothing unless a policy has releases, or an offer or its terms
    demand approval. Then a copy needs the release of each data class, the approvals, and the other owners' agreement.
    Nobody approves their own work. The classes of `each_version` and of an offer need a person of the writer to approve
    this very content. An owner agrees with its organization key, or by a `release` transition for asset and purpose.
    Writer, recipient and owners that never were members need not agree. Ended, revoked or suspended agreements lapse.
    """
    if is_version_out_of_date(record_set, version.id, t):
        return ReleaseNeeds(out_of_date=(version.body.asset,))
    policies = [bundle.policy for bundle in governance.policies]
    state = version.header.governance
    offer_approvals = list_required_approvals(record_set, find_originating_offer(record_set, version))
    if state is None or not (offer_approvals or any(policy.releases for policy in policies)):
        return ReleaseNeeds()
    # A version is also released as what its asset is today.
    current_classes = (rule.data_class for rule in governance.list_asset_rules(version.body.asset))
    classes = tuple(sorted({*state.data_classes, *current_classes}))
    terms = get_release_terms(policies, msgspec.structs.replace(state, data_classes=classes), member)
    needed = tuple(sorted({*terms.approvals, *offer_approvals}))
    each_version = tuple(sorted({*terms.each_version, *offer_approvals}))
    about_asset = record_set.list_by_subject(compute_release_subject(version.body.asset))
    asset_approvals = [
        record
        for record in iter_valid_release_approvals(record_set, about_asset, t)
        if _is_release_to_member(record, member)
    ]
    people = (record.authority for record in asset_approvals if record.role == "subject")
    approved = {
        name
        for person in people
        for name in _get_approver_classes(record_set, governance, person, version, t)
    }
    approved -= set(each_version)
    if each_version:
        for record, names in iter_copy_decisions(record_set, governance, version, member, t):
            approved.update(names if record.body.claim == RELEASED_TO else ())
    agreed = find_consenting_owners(record_set, version, member, t)
    not_agreed = (owner for owner in state.owners if owner not in {*agreed, version.member, member})
    return ReleaseNeeds(
        withheld=terms.withheld,
        approvals=tuple(name for name in needed if name not in approved),
        owners=tuple(owner for owner in not_agreed if was_member(governance.epochs.values(), owner)),
        needed=needed,
        each_version=each_version,
    )


def find_consenting_owners(record_set: RecordSet, version: VersionRecord, member: str, t: int) -> set[str]:
    """Return the organizations that approve copies of a version's asset for a member at t, or have waived consent."""
    asset, state = version.body.asset, version.header.governance
    approving = {
        record.member
        for record in iter_valid_release_approvals(
            record_set, record_set.list_by_subject(compute_release_subject(asset)), t
        )
        if _is_release_to_member(record, member)
        and record.header.key in record_set.epoch.get_organization_key_ids(record.member)
    }
    transitions = _iter_valid_transitions(record_set, asset, state.purpose if state is not None else "", t)
    return approving | {record.member for record in transitions if record.body.type == "release"}


def iter_valid_release_approvals(
    record_set: RecordSet, records: Iterable[AnyRecord], t: int
) -> Iterator[VerifiedRecord[Observation]]:
    """Those of the records that agree to copies at t."""
    for observation in filter_by_body_type(Observation, records):
        agrees = observation.body.claim == RELEASED_TO and observation.header.outcome == "approved"
        if agrees and _is_approval_valid(record_set, observation, t):
            yield observation


def uses_per_version_approval(record_set: RecordSet) -> bool:
    """Whether any policy of the coalition, in force or not, asks for the approval of each version.

    Under a policy with tables, any site can ask for the approval of its answers.
    """
    policies = [policy.body for policy in record_set.list_by_type(Policy)]
    if any(policy.tables for policy in policies):
        return True
    return any(release.each_version for policy in policies for release in policy.releases)


def may_approve_site_response(
    record_set: RecordSet,
    governance: Governance,
    credential: bytes | None,
    site_response: VersionRecord,
    t: int,
) -> bool:
    """Whether a person may approve an answer: in a class that its offer asks for, or in any if it asks for none."""
    classes = set(get_version_approver_classes(record_set, governance, credential, site_response, t))
    return bool(
        classes.intersection(
            list_required_approvals(record_set, find_originating_offer(record_set, site_response)) or classes
        )
    )


def is_suppression_override_approved(
    record_set: RecordSet, governance: Governance, site_response: VersionRecord, t: int
) -> bool:
    """Whether a person has approved sending the figures that are withheld because of earlier answers."""
    for record in filter_by_body_type(Observation, record_set.list_by_subject(site_response.id)):
        if (record.body.claim, record.header.outcome, record.role) != (
            AGGREGATES_RELEASED,
            "approved",
            "subject",
        ):
            continue
        if not _is_approval_valid(record_set, record, t):
            continue
        if may_approve_site_response(record_set, governance, record.authority, site_response, t):
            return True
    return False


def _is_release_to_member(record: VerifiedRecord[Observation], member: str) -> bool:
    return record.body.claim == RELEASED_TO and record.body.parameters.get(MEMBER) in (member, EVERYBODY)


def _is_approval_valid(record_set: RecordSet, record: VerifiedRecord[Observation], t: int) -> bool:
    """Whether an agreement has not ended, and neither it nor the authority over its key was taken back."""
    if not record.header.at <= t < record.body.not_after:
        return False
    is_set_aside = record.authority is not None and record_set.is_set_aside(record.authority)
    return not is_set_aside and _is_not_revoked_or_suspended(record_set, record, t)


def _is_not_revoked_or_suspended(record_set: RecordSet, record: AnyRecord, t: int) -> bool:
    credentials = get_credential_chain(record.authority, record_set)
    return not any(
        adverse.header.kind == "revocation"
        or (isinstance(adverse.body, Suspension) and t < adverse.body.until)
        for adverse in record_set.list_adverse_records({record.id, *(link.id for link in credentials)})
    )


def _get_approver_classes(
    record_set: RecordSet, governance: Governance, credential: bytes | None, version: VersionRecord, t: int
) -> tuple[str, ...]:
    """The classes of authority for which a credential approves. Nobody approves copies of their own work.

    Its chain must be valid at t, and share no subject or key with the requester's. It must allow `approve` for the
    version's asset, realm and purpose.
    """
    state, intent = version.header.governance, record_set.get(version.body.intent, Intent)
    if credential is None or state is None or intent is None:
        return ()
    links = {link.id: link for link in get_credential_chain(credential, record_set)}
    approver_chain = verify_credential_chain(credential, links, governance.epoch, governance.taxonomy, t)
    if not isinstance(approver_chain, CredentialChain):
        return ()
    requester = CredentialChain(tuple(get_credential_chain(intent.body.credential, record_set)))
    if approver_chain.subjects & requester.subjects or approver_chain.keys & requester.keys:
        return ()
    scope_problem = check_credential_scope(
        approver_chain, "approve", version.body.asset, state.realm, state.purpose
    )
    return approver_chain.classes if scope_problem is None else ()


def _iter_valid_transitions(
    record_set: RecordSet, asset: str, purpose: str, t: int
) -> Iterator[VerifiedRecord[Transition]]:
    """The transitions for an asset and purpose that are neither ended, revoked nor suspended at t."""
    by_id = {record.id: record for record in record_set.list_by_type(Transition)}
    applicable = find_applicable_transitions(asset, purpose, by_id, record_set.epoch, t)
    return (record for record in applicable if _is_not_revoked_or_suspended(record_set, record, t))


def allows_transfer(record_set: RecordSet, owner: str, to: bytes, asset: str, purpose: str, t: int) -> bool:
    """Whether an owner agrees at t that its data cross into another coalition, into all assets of a pattern."""
    for record in _iter_valid_transitions(record_set, asset, purpose, t):
        body = record.body
        if is_pattern_within(asset, body.asset) and (record.member, body.type, body.to) == (
            owner,
            "cross",
            to,
        ):
            return True
    return False
