"""Decides whether a partner may get a copy of a version now, and signs the records that concern such copies.

Those records approve a copy, decline it, or state that it was made. Whether a copy is allowed depends on policy, on
approvals, and on the consent of the data's other owners.

An approval is an observation record with the claim `released_to`. It is signed by a person or an organization, and
always has an expiry. An approval for one version refers to that version's materialization record. An approval for all
versions of an asset refers to a digest of the asset's name.

Spec: docs/spec/policy.md section 8.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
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
from comity.attestation.authority.roles import list_role_sets
from comity.attestation.evaluation.evaluation_context import Governance
from comity.attestation.evaluation.owners import find_applicable_transitions, was_member
from comity.attestation.evaluation.reviews import is_person
from comity.attestation.policy.releases import (
    EVERYBODY,
    get_release_terms,
    get_release_terms_for_classes,
    is_listed_issuer,
    requires_per_version_approval,
)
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
from comity.protocol.bodies.governance import Policy, Release, Suspension, Taxonomy
from comity.protocol.decision_inputs.masked_columns import OLDER_ROWS_SUFFIX
from comity.protocol.pooling.records import AGGREGATES_RELEASED
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.identifiers import is_pattern_within, sha256
from comity.protocol.serialization.verified import AnyRecord, VerifiedRecord, filter_by_body_type

RELEASED_TO: Final = "released_to"
"""The claim of an approval of copies (outcome `approved`), and of a record that a copy is made (outcome `observed`)."""
COPY_WAITS: Final = "copy_waits"
"""The claim by which a writer states that a version stays in its store until a person approves a copy (outcome
`observed`).
"""
COPY_DECLINED: Final = "copy_declined"
"""The claim by which a person declines a copy of one version (outcome `observed`). The `reason` parameter explains why.
"""
MEMBER: Final = "member"
"""The parameter that specifies the recipient, or `EVERYBODY`."""
ACCEPTED_PREFIX: Final = "accepted_"
"""The prefix of the numbered parameters in which an owner's consent lists the data classes whose terms it gives up."""
ACCEPTED_CLASSES_MAX: Final = 15
DELIVERY_PARAMETER: Final = "way"
THROUGH_NODE: Final = "node"
"""The parameter and value by which a copy record states that the member downloads the version from the writer's node.
"""
PERMIT: Final = "permit"
"""The copy record parameter that specifies the permit for the member's first download. Without it, no data has been
sent.
"""
LISTED_APPROVALS_MAX: Final = 14
"""The maximum number of approvals that a copy record lists. An observation has 16 parameters, so a download record
lists one fewer.
"""


@dataclass(frozen=True, slots=True)
class ReleaseNeeds:
    """The reasons why a member may not get a copy of a version yet. The object is falsy if the copy is allowed.

    Attributes:
        withheld: the data classes that some policy doesn't release to the member. Policies that define no releases are
            ignored.
        approvals: the authority classes whose approval is still missing.
        owners: the other owners of the data that have neither consented nor waived their right to consent.
        needed: the authority classes whose approval the policy requires, whether or not it has been given.
        each_version: the classes in `needed` that must approve this specific version.
        out_of_date: the asset's name if a withdrawal of consent affects the version, and otherwise empty.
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
    """Return the digest that an approval refers to when it allows copies of every version of `asset`."""
    return sha256(asset.encode())


def sign_asset_release_approval(
    identity: SigningIdentity, asset: str, member: str, not_after: int, at: int, accepted: Sequence[str] = ()
) -> SignedRecord:
    """Sign an approval for `member` (or `EVERYBODY`) to get copies of `asset` until `not_after`.

    Args:
        accepted: for an owner's consent, the data classes from `find_stricter_sources` that it knowingly covers.
    """
    numbered = enumerate(accepted[:ACCEPTED_CLASSES_MAX], 1)
    classes = {f"{ACCEPTED_PREFIX}{number}": name for number, name in numbered}
    body = Observation(NO_SALT, RELEASED_TO, not_after=not_after, parameters={MEMBER: member, **classes})
    return identity.create_record(
        "observation", body, at, subject=(compute_release_subject(asset),), outcome="approved"
    )


def sign_version_release_approval(
    identity: SigningIdentity, version: bytes, digest: bytes, member: str, not_after: int, at: int
) -> SignedRecord:
    """Sign an approval for `member` (or `EVERYBODY`) to get a copy of one version until `not_after`.

    `digest` is the digest of the version's content.
    """
    body = Observation(NO_SALT, RELEASED_TO, shown=digest, not_after=not_after, parameters={MEMBER: member})
    return identity.create_record("observation", body, at, subject=(version,), outcome="approved")


def sign_version_release_decline(
    identity: SigningIdentity, version: bytes, member: str, reason: str, at: int
) -> SignedRecord:
    """Sign a record that declines to let `member` (or `EVERYBODY`) get a copy of one version."""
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
    """Sign a record stating that a partner gets a copy of a version, or that the copy is waiting for approval.

    Args:
        member: the partner, or `EVERYBODY` for all members.
        approvals: the IDs of the approvals of this specific version that authorize the copy.
        claim: what the record states. Pass `COPY_WAITS` if the copy is waiting for approval.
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
    """Sign a record stating that the writer's node is sending a version to `member` for the first time.

    An earlier record may have released the version to that member. If that record lists approvals, the new record lists
    them too.
    """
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
    """Return the hex IDs of the approvals that are listed in the record of a copy for a partner."""
    return [str(value) for name, value in copy.parameters.items() if name.startswith("approval_")]


def is_delivered_by_node(copy: Observation) -> bool:
    """Check whether the record of a partner's copy specifies delivery from the writer's node, not an exchange."""
    return copy.parameters.get(DELIVERY_PARAMETER) == THROUGH_NODE


def is_fetch(copy: Observation) -> bool:
    """Check whether the record of a partner's copy states that the writer's node has actually sent the version."""
    return is_delivered_by_node(copy) and PERMIT in copy.parameters


def is_fetch_permission_only(copy: Observation) -> bool:
    """Check whether the record of a partner's copy only allows a download, instead of stating that one happened."""
    return is_delivered_by_node(copy) and PERMIT not in copy.parameters


def _iter_version_observations(
    record_set: RecordSet, version: AnyRecord, *, in_exchange: bool
) -> Iterator[VerifiedRecord[Observation]]:
    observations = filter_by_body_type(Observation, record_set.list_by_subject(version.id))
    return (record for record in observations if not (in_exchange and is_delivered_by_node(record.body)))


def find_copy_record_id(
    record_set: RecordSet, materialization: AnyRecord, member: str, *, in_exchange: bool = False
) -> bytes | None:
    """Return the ID of the record in which the writer states that `member` gets a copy of a version, or `None`.

    There may be two such records: one for the release, and a later one for the download. The release record is
    preferred, because the approval for the copy may have expired by the time of the download.
    """
    copies = _iter_copy_records(record_set, materialization, member, in_exchange=in_exchange)
    first = min(copies, key=lambda record: is_fetch(record.body), default=None)
    return first.id if first is not None else None


def has_fetched(record_set: RecordSet, materialization: AnyRecord, member: str) -> bool:
    return any(is_fetch(record.body) for record in _iter_copy_records(record_set, materialization, member))


def was_exported_to(record_set: RecordSet, materialization: AnyRecord, member: str) -> bool:
    """Check whether a version was copied for `member` or downloaded by it."""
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
    """Return a partition's versions from `newest` back to the latest one that `member` can get, inclusive.

    Normally the result is just `newest`. If each version needs its own approval, the list ends with the last version
    that was copied for the member. If no version was copied, the list is then empty.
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
    """Check whether `member` can get a version only if that specific version is approved.

    The result is true in either of these cases:

    - This coalition's policy requires approval of each version.
    - The writer has recorded that the member's copy is waiting for approval. This reveals a requirement from another of
      the writer's coalitions.

    That record is written shortly after the version and may not exist yet, so the previous version's record counts too.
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
    """Yield the records showing that a partner's copy of a recent version had to wait for approval.

    The recent versions are `newest`, which is a partition's latest version, and the version before it.
    """
    for version in _list_version_and_previous(record_set, newest):
        for record in filter_by_body_type(Observation, record_set.list_by_subject(version.id)):
            if (record.member, record.body.claim) == (version.member, COPY_WAITS):
                yield from (version, record)


def list_recipients_awaiting_approval(record_set: RecordSet, version: AnyRecord) -> list[str]:
    """Return the members (or `EVERYBODY`) whose copy of a version the writer has held back for approval."""
    return list_copy_recipients(record_set, version, COPY_WAITS)


def list_copy_recipients(
    record_set: RecordSet, version: AnyRecord, claim: str = RELEASED_TO, *, in_exchange: bool = False
) -> list[str]:
    """Return the members (or `EVERYBODY`) that the writer's node has recorded as recipients of a version."""
    statements = _iter_version_observations(record_set, version, in_exchange=in_exchange)
    copies = (copy for copy in statements if copy.body.claim == claim)
    own = (copy for copy in copies if (copy.member, copy.role) == (version.member, version.role))
    return sorted({str(copy.body.parameters.get(MEMBER)) for copy in own})


def iter_copy_decisions(
    record_set: RecordSet, governance: Governance, materialization: VersionRecord, member: str, t: int
) -> Iterator[tuple[VerifiedRecord[Observation], tuple[str, ...]]]:
    """Yield the valid decisions in which people approved or declined giving `member` a copy of a version.

    Each item is a pair of a decision and the authority classes (roles) in which its signer may decide on this copy. The
    tuple of classes is empty if the signer isn't a person in the writer's organization, or if the signer requested the
    step that wrote the version.

    A decision is skipped if any of the following is true:

    - The decision, or any credential in its signer's chain, is revoked or suspended at time `t`.
    - It is an approval that doesn't match the version's content digest, or is outside its validity period.
    - It is an approval under a credential that the node temporarily distrusts after being restored from a backup.

    A decline never expires. If `member` is `EVERYBODY` (all members), a decline for any single member is included.
    """
    for observation in filter_by_body_type(Observation, record_set.list_by_subject(materialization.id)):
        to = observation.body.parameters.get(MEMBER)
        if observation.body.claim == COPY_DECLINED and (member == EVERYBODY or to in (member, EVERYBODY)):
            is_valid = _is_not_revoked_or_suspended(record_set, observation, t)
            checked_at = observation.header.at
        elif observation.header.outcome == "approved" and _is_release_to_member(observation, member):
            is_same_content = observation.body.shown == materialization.body.content.digest
            is_valid = is_same_content and _is_approval_valid(record_set, observation, t)
            checked_at = t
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
    """Return the authority classes in which `credential` may approve a copy of `version`.

    The result is empty unless the credential belongs to a person in the writer's organization.
    """
    approver_chain = CredentialChain(tuple(get_credential_chain(credential, record_set)))
    is_own = all(link.member == version.member for link in approver_chain.links)
    return _get_approver_classes(record_set, governance, credential, version, t) if is_own else ()


def find_release_needs(
    record_set: RecordSet, governance: Governance, version: VersionRecord, member: str, t: int
) -> ReleaseNeeds:
    """Return what is still required at time `t` before `member` may get a copy of `version`.

    A version is never copied if a withdrawal of consent has made it out of date. Otherwise, requirements apply only if
    a policy has release settings, or if the version is a site's response to a pooled query and needs approval. A copy
    then needs all of the following:

    - The policies must release each of the version's data classes to the member.
    - A different person must approve for each authority class that a release requires. That person must belong to the
      writer, to an owner other than the recipient, or to a member that the release or the class's `issuers` lists.
    - For a per-version approval or a site's response, the approver must belong to the writer, and must approve this
      exact content.
    - Each owner must consent, except for the writer, the recipient, and owners that were never members. An owner
      consents by approving with its organization key, or by waiving its right to consent for the asset and purpose.

    Nobody can approve their own work. Expired, revoked, and suspended approvals are ignored. If `member` is `EVERYBODY`
    (all members), only approvals for all members count.
    """
    if is_version_out_of_date(record_set, version.id, t):
        return ReleaseNeeds(out_of_date=(version.body.asset,))
    policies = [bundle.policy for bundle in governance.policies]
    state = version.header.governance
    offer_approvals = list_required_approvals(record_set, find_originating_offer(record_set, version))
    if state is None or not (offer_approvals or any(policy.releases for policy in policies)):
        return ReleaseNeeds()
    classes = _list_data_classes(governance, version)
    terms = get_release_terms(policies, msgspec.structs.replace(state, data_classes=classes), member)
    needed = tuple(sorted({*terms.approvals, *offer_approvals}))
    each_version = tuple(sorted({*terms.each_version, *offer_approvals}))
    approvers = _list_approvers(record_set, governance, version, member, each_version, t)
    members = _list_approving_members(version, member)
    missing: set[str] = set()
    # An offer's approvals work like those of one more release.
    for release in (*terms.releases, Release("", (member,), offer_approvals)):
        missing |= _find_unfilled_roles(release, approvers, members, governance.taxonomy)
    agreed = find_consenting_owners(record_set, version, member, t)
    not_agreed = (owner for owner in state.owners if owner not in {*agreed, version.member, member})
    return ReleaseNeeds(
        withheld=terms.withheld,
        approvals=tuple(sorted(missing)),
        owners=tuple(owner for owner in not_agreed if was_member(governance.epochs.values(), owner)),
        needed=needed,
        each_version=each_version,
    )


def _list_data_classes(governance: Governance, version: VersionRecord) -> tuple[str, ...]:
    """Return the data classes that a release must cover: the version's own, and those that its asset has today."""
    state = version.header.governance
    current_classes = (rule.data_class for rule in governance.list_asset_rules(version.body.asset))
    return tuple(sorted({*(state.data_classes if state is not None else ()), *current_classes}))


def _list_approving_members(version: VersionRecord, recipient: str) -> set[str]:
    """Return the members that may approve a copy without being listed: the writer, and owners that don't receive it."""
    state = version.header.governance
    owners = state.owners if state is not None and recipient != EVERYBODY else ()
    return {version.member, *(owner for owner in owners if owner != recipient)}


def _list_approvers(
    record_set: RecordSet,
    governance: Governance,
    version: VersionRecord,
    member: str,
    each_version: tuple[str, ...],
    t: int,
) -> list[tuple[CredentialChain, str]]:
    """List the credential chain of each person who approved a copy, once for each class that they approved in."""
    decisions: list[tuple[AnyRecord, Iterable[str]]] = []
    about_asset = record_set.list_by_subject(compute_release_subject(version.body.asset))
    for record in iter_valid_release_approvals(record_set, about_asset, t):
        if record.role == "subject" and _is_release_to_member(record, member):
            classes = _get_approver_classes(record_set, governance, record.authority, version, t)
            decisions.append((record, [name for name in classes if name not in each_version]))
    if each_version:
        for record, classes in iter_copy_decisions(record_set, governance, version, member, t):
            if record.body.claim == RELEASED_TO:
                decisions.append((record, classes))
    return [
        (CredentialChain(tuple(get_credential_chain(decision.authority, record_set))), name)
        for decision, names in decisions
        for name in names
    ]


def _find_unfilled_roles(
    release: Release, approvers: Iterable[tuple[CredentialChain, str]], members: set[str], taxonomy: Taxonomy
) -> set[str]:
    """Return the roles that a release still needs, given that each person fills one. `members` may always approve."""
    choices: list[tuple[CredentialChain, frozenset[str]]] = []
    for approver, role in approvers:
        member = approver.links[0].member
        is_entitled = member in (*members, *release.approvers) or is_listed_issuer(taxonomy, role, member)
        if is_entitled and role in release.approvals:
            choices.append((approver, frozenset({role})))
    return set(release.approvals) - list_role_sets(choices)[0]


def find_consenting_owners(record_set: RecordSet, version: VersionRecord, member: str, t: int) -> set[str]:
    """Return the organizations that consent, at time `t`, to `member` getting a copy of a version.

    An organization consents by approving copies of the asset, or by waiving its right to consent. An approval must list
    each data class from `find_stricter_sources`, because the writer can change what the asset is derived from.
    """
    asset = version.body.asset
    state = version.header.governance
    approving = {
        record.member
        for record in iter_valid_release_approvals(
            record_set, record_set.list_by_subject(compute_release_subject(asset)), t
        )
        if _is_release_to_member(record, member)
        and record.header.key in record_set.epoch.get_organization_key_ids(record.member)
        and _accepts_stricter_sources(record_set, record, version, member)
    }
    return approving | find_waiving_owners(record_set, asset, state.purpose if state is not None else "", t)


def find_waiving_owners(record_set: RecordSet, asset: str, purpose: str, t: int) -> set[str]:
    """Return the organizations that waive their right to consent for an asset and purpose at time `t`."""
    transitions = _iter_valid_transitions(record_set, asset, purpose, t)
    return {record.member for record in transitions if record.body.type == "release"}


def _accepts_stricter_sources(
    record_set: RecordSet, consent: VerifiedRecord[Observation], version: VersionRecord, member: str
) -> bool:
    parameters = consent.body.parameters
    accepted = [value for name, value in parameters.items() if name.startswith(ACCEPTED_PREFIX)]
    sources = find_stricter_sources(record_set, version, consent.member, member)
    return all(data_class in accepted for _, data_class in sources)


def find_stricter_sources(
    record_set: RecordSet, version: VersionRecord, owner: str, member: str
) -> set[tuple[str, str]]:
    """Return the asset and data class of each source of `owner` that `member` can't get on the version's own terms.

    A derived table has the class of its own policy entry, whose release may list more recipients or fewer approvals.
    """
    governance = record_set.get_governance()
    policies = [bundle.policy for bundle in governance.policies] if governance is not None else []
    if governance is None or not any(policy.releases for policy in policies):
        return set()
    terms = get_release_terms_for_classes(policies, _list_data_classes(governance, version), member)
    if terms.withheld or member in (owner, version.member) or owner == version.member:
        return set()

    def is_stricter(data_class: str) -> bool:
        own = get_release_terms_for_classes(policies, [data_class], member)
        return bool(
            own.withheld
            or set(own.approvals).difference(terms.approvals)
            or set(own.each_version).difference(terms.each_version)
        )

    return {
        (source.body.asset, data_class)
        for source in _iter_owner_sources(record_set, version, owner)
        for data_class in _list_data_classes(governance, source) or ("",)
        if is_stricter(data_class)
    }


def _iter_owner_sources(record_set: RecordSet, version: VersionRecord, owner: str) -> Iterator[VersionRecord]:
    """Yield the nearest version that `owner` wrote on each path upstream of a version, unless it waived that path."""
    pending = [version]
    visited = set[bytes]()
    while pending:
        current = pending.pop()
        body = current.body
        state = current.header.governance
        if current.member == owner:
            yield current
        elif state is not None and owner in state.owners:
            ids = set(body.inputs)
            if body.previous is not None and body.content.media_type.endswith(OLDER_ROWS_SUFFIX):
                ids.add(body.previous)
            pending += record_set.get_all(sorted(ids - visited), MaterializationRecord)
            visited |= ids


def iter_valid_release_approvals(
    record_set: RecordSet, records: Iterable[AnyRecord], t: int
) -> Iterator[VerifiedRecord[Observation]]:
    """Yield the items in `records` that approve copies for a partner and are valid at time `t`."""
    for observation in filter_by_body_type(Observation, records):
        agrees = observation.body.claim == RELEASED_TO and observation.header.outcome == "approved"
        if agrees and _is_approval_valid(record_set, observation, t):
            yield observation


def uses_per_version_approval(record_set: RecordSet) -> bool:
    """Check whether any of the coalition's policies, current or not, can require approval of each version.

    A policy that defines pooled tables counts, because any site can require approval of its query responses.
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
    """Check whether the person with `credential` may approve a site's response to a pooled query.

    The person needs one of the authority classes that the offer requires, or any class if it requires none.
    """
    classes = set(get_version_approver_classes(record_set, governance, credential, site_response, t))
    return bool(
        classes.intersection(
            list_required_approvals(record_set, find_originating_offer(record_set, site_response)) or classes
        )
    )


def is_suppression_override_approved(
    record_set: RecordSet, governance: Governance, site_response: VersionRecord, t: int
) -> bool:
    """Check whether a person has approved sending the suppressed statistics in a site's response to a pooled query.

    A site may suppress a statistic because of what its earlier responses already revealed. The approval overrides only
    that kind of suppression.
    """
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
    """Check whether an approval is valid at time `t`.

    It must be within its validity period, and neither it nor its credential may be revoked or suspended. It is also
    invalid while its credential is distrusted because this node was restored from a backup.
    """
    if not record.header.at <= t < record.body.not_after:
        return False
    is_set_aside = record.authority is not None and record_set.is_distrusted_after_restore(record.authority)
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
    """Return the authority classes of `credential` that count when its holder approves copies of `version`.

    The result is empty unless all of the following are true:

    - The credential, and those that it was delegated from, are valid at time `t`.
    - They all belong to people.
    - The credential allows `approve` for the version's asset, environment, and purpose.
    - The approver isn't approving their own work. Their credential chain must share no holder or key with the chain of
      the requester whose step wrote the version.
    """
    state = version.header.governance
    intent = record_set.get(version.body.intent, Intent)
    if credential is None or state is None or intent is None:
        return ()
    links = {link.id: link for link in get_credential_chain(credential, record_set)}
    approver_chain = verify_credential_chain(credential, links, governance.epoch, governance.taxonomy, t)
    if not isinstance(approver_chain, CredentialChain) or not is_person(approver_chain):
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
    """Yield the transitions for `asset` and `purpose` that aren't expired, revoked, or suspended at time `t`."""
    by_id = {record.id: record for record in record_set.list_by_type(Transition)}
    applicable = find_applicable_transitions(asset, purpose, by_id, record_set.epoch, t)
    return (record for record in applicable if _is_not_revoked_or_suspended(record_set, record, t))


def allows_transfer(record_set: RecordSet, owner: str, to: bytes, asset: str, purpose: str, t: int) -> bool:
    """Check whether `owner` allows, at time `t`, its data to be transferred to the coalition `to`.

    The permission must cover `purpose` and every asset that matches the pattern `asset`.
    """
    for record in _iter_valid_transitions(record_set, asset, purpose, t):
        body = record.body
        if is_pattern_within(asset, body.asset) and (record.member, body.type, body.to) == (
            owner,
            "cross",
            to,
        ):
            return True
    return False
