"""Finds results that need approval before a copy (`each_version`), and says if they are copied, replaced or outdated.

A result is an own version whose copies need the approval of each version.
`comity.node.access_checks.copy_status` has their states. Functions of the core.

Spec: docs/spec/policy.md section 8.2.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import astuple
from itertools import chain, islice
from typing import Final, TypeAlias

from comity.attestation.policy.releases import EVERYBODY, is_class_within
from comity.attestation.state_machines.invalidation import (
    get_retraction_outcomes,
    is_invalidated_or_tainted,
    iter_previous_versions,
)
from comity.attestation.state_machines.pooling import find_originating_offer, list_required_approvals
from comity.attestation.state_machines.releases import (
    COPY_DECLINED,
    ReleaseNeeds,
    find_copy_record_id,
    find_release_needs,
    iter_copy_decisions,
    list_recipients_awaiting_approval,
    uses_per_version_approval,
    was_exported_to,
)
from comity.node.core.core import CoalitionCore
from comity.node.core.heads import list_effective_heads
from comity.node.derived_state.assets import format_local_asset_name, require_governance, resolve_asset_id
from comity.node.derived_state.automation_credentials import get_default_environment
from comity.node.derived_state.versions import list_records_across_coalitions, was_in_audit_mode
from comity.node.store.head_names import build_head_name
from comity.node.store.queries import iter_heads_by_asset
from comity.node.store.rows import Head
from comity.protocol.bodies.execution import MaterializationRecord, Observation, Permit, VoteRequest
from comity.protocol.bodies.governance import OwnerPolicy, Policy
from comity.protocol.decision_inputs.value_obligations import LISTS
from comity.protocol.pooling.records import Offer, is_site_response_asset
from comity.protocol.serialization.name_escaping import AssetName
from comity.protocol.serialization.verified import VerifiedRecord

WAITING_MAX: Final = 16
"""A version waits while it is one of so many newest of its partition: two weeks of nightly runs, on a bounded disk."""

VersionRecord: TypeAlias = VerifiedRecord[MaterializationRecord]


def iter_heads_needing_approval(core: CoalitionCore) -> Iterator[Head]:
    """The partitions of own assets for which a policy or an offer has ever asked for the approval of each version."""
    own, policies = core.holdings.epoch.members.get(core.identity.member), core.holdings.list_by_type(Policy)
    classes = {r.data_class for policy in policies for r in policy.body.releases if r.each_version}
    offers = (offer for offer in core.holdings.list_by_type(Offer) if offer.member == core.identity.member)
    has_answers = any(list_required_approvals(core.holdings, offer) for offer in offers)
    if own is None or not (classes or has_answers):
        return
    for domain in own.namespaces:
        for heads in iter_heads_by_asset(
            core.store, build_head_name(domain, get_default_environment(core)), core.coalition
        ):
            version = core.holdings.get(heads[-1].actuation, MaterializationRecord)
            if version is None or version.header.governance is None:
                continue
            if list_required_approvals(core.holdings, find_originating_offer(core.holdings, version)):
                yield from heads
                continue
            had = version.header.governance.data_classes
            has = (
                rule.data_class
                for bundle in core.policies
                if (rule := bundle.find_asset_rule(version.body.asset))
            )
            if any(is_class_within(name, outer) for name in (*had, *has) for outer in classes):
                yield from heads


def is_subject_to_version_approval(core: CoalitionCore, version: VersionRecord, to: str) -> bool:
    """Whether a version waits for a recipient, has waited, or would have to, in any of its coalitions."""
    for holder, twin in list_records_across_coalitions(core, version):
        if not uses_per_version_approval(holder.holdings):
            continue
        waited = list_recipients_awaiting_approval(holder.holdings, twin)
        if any(EVERYBODY in (to, recipient) or recipient == to for recipient in waited):
            return True
        lacks = merge_release_blockers(find_release_blockers(holder, twin, to).values())
        if lacks.each_version and not lacks.withheld:
            return True
    return False


def list_shareable_records(
    core: CoalitionCore, version: VersionRecord, member: str
) -> list[tuple[CoalitionCore, VersionRecord]]:
    """The records of a version in the coalitions in which it could be given to a member, or to everybody."""
    records, present = list_records_across_coalitions(core, version), core.coalitions.list_active_cores()
    if member != EVERYBODY:
        shared = ((holder, twin) for holder, twin in records if member in holder.holdings.epoch.members)
        return [(holder, twin) for holder, twin in shared if holder in present][:1]
    # The members of a coalition that the organization has left may still read the location.
    if all(holder.is_sole_member for holder in core.coalitions):
        return records[:1]
    return [(holder, twin) for holder, twin in records if holder in present and not holder.is_sole_member]


def iter_versions_from_head(core: CoalitionCore, head: Head) -> Iterator[VersionRecord]:
    """The versions of a slot, the newest first."""
    newest = core.holdings.get(head.actuation, MaterializationRecord)
    return chain([newest], iter_previous_versions(core.holdings, newest)) if newest is not None else iter(())


def _iter_partition_versions(core: CoalitionCore, version: VersionRecord) -> Iterator[VersionRecord]:
    """All versions of the same asset, partition and realm, the newest first."""
    body = version.body
    heads = core.store.list_heads(
        build_head_name(body.asset, version.header.realm), body.partition, coalition=core.coalition
    )
    return iter_versions_from_head(
        core, heads[0] if heads else Head(core.coalition, body.asset, body.partition, 0, version.id)
    )


def find_last_copied_version(core: CoalitionCore, version: VersionRecord, to: str) -> VersionRecord | None:
    """The newest version of the same asset and partition that was copied to a recipient, and not rolled back."""
    copied = (other for other in _iter_partition_versions(core, version) if is_copied(core, other, to))
    return next(
        (other for other in copied if "rolled_back" not in get_retraction_outcomes(core.holdings, other)),
        None,
    )


def is_copied(core: CoalitionCore, made: VersionRecord, to: str) -> bool:
    return any(
        find_copy_record_id(holder.holdings, twin, to)
        for holder, twin in list_records_across_coalitions(core, made)
    )


def is_delivered(core: CoalitionCore, made: VersionRecord, to: str) -> bool:
    """Unlike `is_copied`, this is false for a result that a member may fetch, and has not fetched yet."""
    return any(
        was_exported_to(holder.holdings, twin, to)
        for holder, twin in list_records_across_coalitions(core, made)
    )


def explain_superseded_result(core: CoalitionCore, version: VersionRecord, to: str) -> str:
    """How newer versions have ended a result; empty if they have not."""
    last = find_last_copied_version(core, version, to)
    if last is not None and last.body.generation > version.body.generation:
        return "a newer version was already copied"
    newest = {other.id for other in islice(_iter_partition_versions(core, version), WAITING_MAX)}
    if version.id in newest or is_copied(core, version, to):
        return ""
    return f"it is not among the {WAITING_MAX} most recent versions"


def list_version_approvals(
    core: CoalitionCore, version: VersionRecord, to: str
) -> list[VerifiedRecord[Observation]]:
    """The approvals of a version itself that count for its copy."""
    approvals = {
        answer.id: answer
        for member, lacks in find_release_blockers(core, version, to).items()
        for answer, classes in iter_copy_decisions(
            core.holdings, require_governance(core), version, member, core.clock.now()
        )
        if answer.body.claim != COPY_DECLINED and set(classes) & set(lacks.each_version)
    }
    return list(approvals.values())


def explain_outdated_result(core: CoalitionCore, version: VersionRecord, to: str) -> str:
    """The change since its permit that outdates a result, in any of its coalitions; empty if there is none."""
    records, lists_seen = list_records_across_coalitions(core, version), set[str]()
    of_extract = {name for record in records for name in _get_extract_filter_lists(*record)}
    for holder, twin in records:
        if reason := _explain_outdated_permit(holder, twin) or _explain_changed_filter_list(
            holder, twin, lists_seen, of_extract
        ):
            return reason
        if any(lacks.withheld for lacks in find_release_blockers(holder, twin, to).values()):
            return "no release in the policy covers all of its recipients"
    # These lists have crossed from another coalition, so no record here names their version. The time decides.
    for name in sorted(
        {name for _, twin in records for name in _get_applied_filter_lists(twin) | of_extract} - lists_seen
    ):
        permit = core.holdings.get(version.body.permit, Permit)
        newest = _find_latest_version(core, resolve_asset_id(core, name), version.header.realm)
        if any(permit is None or listed.header.at >= permit.body.t for _, listed in newest):
            return f"the list {name} has changed since the permit was issued"
        if any(was_in_audit_mode(*record) for record in newest):
            return f"the list {name} may have changed in audit mode since the permit was issued"
    return ""


def find_release_blockers(core: CoalitionCore, version: VersionRecord, to: str) -> dict[str, ReleaseNeeds]:
    """By member: what a copy for a recipient lacks in one coalition."""
    others = [member for member in core.holdings.epoch.members if member != core.identity.member]
    if to == EVERYBODY and not others:
        partners = (holder for holder, _ in core.coalitions.find_counterpart_records(core, version))
        others = [m for peer in partners for m in peer.holdings.epoch.members if m != core.identity.member]
    return {
        member: find_release_needs(core.holdings, require_governance(core), version, member, core.clock.now())
        for member in (others if to == EVERYBODY and others else [to])
    }


def merge_release_blockers(lacks: Iterable[ReleaseNeeds]) -> ReleaseNeeds:
    """All reasons against several copies."""
    lists: Iterable[tuple[tuple[str, ...], ...]] = zip(*map(astuple, lacks), strict=True)
    return ReleaseNeeds(*(tuple(dict.fromkeys(name for some in field for name in some)) for field in lists))


def _explain_outdated_permit(core: CoalitionCore, version: VersionRecord) -> str:
    """A tainted input, a restore or a change of rules that outdates a version; empty if there is none."""
    holdings, state = core.holdings, version.header.governance
    permit = holdings.get(version.body.permit, Permit)
    ask = holdings.get(permit.body.ask, VoteRequest) if permit is not None else None
    if permit is None or ask is None or state is None:
        return "this node does not have its permit"
    if is_invalidated_or_tainted(holdings, version.id, core.clock.now()):
        return "it, or data that it was derived from, was invalidated"
    if any(not restore.is_before_record(version.record) for restore in core.restored.read()[-1:]):
        return (
            "this node was later restored from a backup and may have lost the record of a decline or a"
            " newer copy"
        )
    then, now = holdings.epochs[permit.body.epoch].body, holdings.epoch.body
    if (set(then.policies), then.taxonomy) != (set(now.policies), now.taxonomy):
        return f"the rules of {core.name} have changed since the permit was issued"
    read = (
        source.header.governance for source in holdings.get_all(version.body.inputs, MaterializationRecord)
    )
    asked = {owner for above in read if above is not None for owner in above.owners}
    for rules in holdings.list_by_type(OwnerPolicy):
        is_new = rules.member in asked or rules.header.at > permit.body.t
        is_in_force = rules.member in state.owners and not holdings.state.find_successors(rules)
        if is_new and is_in_force and rules.id not in ask.body.relied:
            return f"{rules.member} has changed its owner policy since the permit was issued"
    return ""


def _explain_changed_filter_list(
    core: CoalitionCore, version: VersionRecord, input_lists: set[str], of_extract: set[str]
) -> str:
    """Name a list that has changed since it was last applied: to a version, or to data that it was made from.

    Args:
        input_lists: gets the lists that the records name as inputs.
    """
    todo, seen = [(version, _get_applied_filter_lists(version) | of_extract)], set[bytes]()
    while todo:
        reader, names = todo.pop()
        inputs = core.holdings.get_all(reader.body.inputs if names else (), MaterializationRecord)
        for read in inputs:
            if applied := names & {read.body.asset, AssetName.from_id(read.body.asset).path}:
                names = names - applied
                input_lists |= applied
                name, table = (
                    format_local_asset_name(core, read.body.asset),
                    format_local_asset_name(core, reader.body.asset),
                )
                if any(
                    _has_filter_list_changed(read, new)
                    for _, new in _find_latest_version(core, read.body.asset, version.header.realm)
                ):
                    return f"the list {name} has changed since the permit for {table} was issued"
                if was_in_audit_mode(core, read):
                    return (
                        f"the list {name} may have changed in audit mode since the permit for {table} was"
                        " issued"
                    )
        todo += [(read, names & _get_applied_filter_lists(read)) for read in inputs if read.id not in seen]
        seen.update(read.id for read in inputs)
    return ""


def _get_applied_filter_lists(version: VersionRecord) -> set[str]:
    restrictions = version.header.governance.restrictions if version.header.governance is not None else ()
    return {str(term.parameters.get("list")) for term in restrictions if term.code in LISTS}


def _get_extract_filter_lists(core: CoalitionCore, version: VersionRecord) -> set[str]:
    """The lists that have filtered the rows behind an answer. Its extract is another output of its permit."""
    permit = (
        core.holdings.get(version.body.permit, Permit) if is_site_response_asset(version.body.asset) else None
    )
    terms = (
        term for claim in (permit.body.claims if permit is not None else ()) for term in claim.obligations
    )
    return {str(term.parameters.get("list")) for term in terms if term.code in LISTS}


def _find_latest_version(
    core: CoalitionCore, asset: str, realm: str
) -> list[tuple[CoalitionCore, VersionRecord]]:
    versions = [
        (holder, version)
        for holder in core.coalitions.list_active_cores()
        for head in list_effective_heads(holder, asset, "", realm)
        if (version := holder.holdings.get(head.actuation, MaterializationRecord))
    ]
    return sorted(versions, key=lambda pair: pair[1].body.generation)[-1:]


def _has_filter_list_changed(old: VersionRecord, new: VersionRecord) -> bool:
    if new.body.content.salted and new.body.subjects is not None:
        # Salted digests always differ. All versions of a list have their index under one key.
        return old.body.subjects != new.body.subjects
    is_unbound = old.body.content.bound_by == "nothing" and old.body.generation != new.body.generation
    return is_unbound or old.body.content.digest != new.body.content.digest
