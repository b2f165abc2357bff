"""Finds the versions that need approval before they are released to a partner, and checks their state.

In this module, a *result* is a version that this organization wrote and that must be approved individually
(`each_version`) before a partner gets a copy. The functions check whether a result has been copied, has been superseded
by a newer version, or is outdated. `comity.node.access_checks.copy_status` computes the overall status of each result.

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
from comity.node.derived_state.filter_lists import get_filter_list_names
from comity.node.derived_state.record_gaps import find_record_gaps
from comity.node.derived_state.versions import list_records_across_coalitions
from comity.node.store.head_names import build_head_name
from comity.node.store.queries import iter_heads_by_asset
from comity.node.store.rows import Head
from comity.protocol.bodies.execution import MaterializationRecord, Observation, Permit, VoteRequest
from comity.protocol.bodies.governance import OwnerPolicy, Policy
from comity.protocol.pooling.records import Offer, is_site_response_asset
from comity.protocol.serialization.name_escaping import AssetName
from comity.protocol.serialization.verified import VerifiedRecord

PENDING_VERSIONS_MAX: Final = 16
"""A version can await approval only while it is among this many latest versions of its partition.

This covers two weeks of nightly runs while keeping disk usage bounded.
"""

VersionRecord: TypeAlias = VerifiedRecord[MaterializationRecord]


def iter_heads_needing_approval(core: CoalitionCore) -> Iterator[Head]:
    """Yield the latest version of each of this organization's partitions whose versions need individual approval.

    The approval is needed before a version is released to a partner. It can be required by a policy, or by an offer of
    a table for pooled queries. Past policies and offers count as well as current ones.
    """
    own_member = core.record_set.epoch.members.get(core.identity.member)
    policies = core.record_set.list_by_type(Policy)
    classes = {r.data_class for policy in policies for r in policy.body.releases if r.each_version}
    offers = (offer for offer in core.record_set.list_by_type(Offer) if offer.member == core.identity.member)
    has_offer_approvals = any(list_required_approvals(core.record_set, offer) for offer in offers)
    if own_member is None or not (classes or has_offer_approvals):
        return
    for domain in own_member.namespaces:
        for heads in iter_heads_by_asset(
            core.store, build_head_name(domain, get_default_environment(core)), core.coalition
        ):
            version = core.record_set.get(heads[-1].actuation, MaterializationRecord)
            if version is None or version.header.governance is None:
                continue
            if list_required_approvals(core.record_set, find_originating_offer(core.record_set, version)):
                yield from heads
                continue
            recorded_classes = version.header.governance.data_classes
            current_classes = (
                rule.data_class
                for bundle in core.policies
                if (rule := bundle.find_asset_rule(version.body.asset))
            )
            version_classes = (*recorded_classes, *current_classes)
            if any(is_class_within(name, outer) for name in version_classes for outer in classes):
                yield from heads


def is_subject_to_version_approval(core: CoalitionCore, version: VersionRecord, to: str) -> bool:
    """Check whether a version needs its own approval before it is released to the recipient `to`.

    The result is true if one of these holds in any coalition:

    - The version is awaiting such an approval, or has awaited one before.
    - Releasing the version now would require such an approval.
    """
    for coalition_core, counterpart in list_records_across_coalitions(core, version):
        if not uses_per_version_approval(coalition_core.record_set):
            continue
        pending_recipients = list_recipients_awaiting_approval(coalition_core.record_set, counterpart)
        if any(EVERYBODY in (to, recipient) or recipient == to for recipient in pending_recipients):
            return True
        blockers = merge_release_blockers(find_release_blockers(coalition_core, counterpart, to).values())
        if blockers.each_version and not blockers.withheld:
            return True
    return False


def list_shareable_records(
    core: CoalitionCore, version: VersionRecord, member: str
) -> list[tuple[CoalitionCore, VersionRecord]]:
    """List the coalitions through which a version could be released to a recipient.

    Each coalition is paired with the version's materialization record in that coalition. The recipient, `member`, is
    either a member ID or `EVERYBODY`. For a member ID, only the first suitable coalition is returned.
    """
    records = list_records_across_coalitions(core, version)
    present = core.coalitions.list_active_cores()
    if member != EVERYBODY:
        shared = (
            (coalition_core, counterpart)
            for coalition_core, counterpart in records
            if member in coalition_core.record_set.epoch.members
        )
        return [
            (coalition_core, counterpart)
            for coalition_core, counterpart in shared
            if coalition_core in present
        ][:1]
    # Members of a coalition that this organization has left may still be able to read the location.
    if all(coalition_core.is_sole_member for coalition_core in core.coalitions):
        return records[:1]
    return [
        (coalition_core, counterpart)
        for coalition_core, counterpart in records
        if coalition_core in present and not coalition_core.is_sole_member
    ]


def iter_versions_from_head(core: CoalitionCore, head: Head) -> Iterator[VersionRecord]:
    """Iterate over the versions of one asset partition, starting at `head` and going back in time."""
    newest = core.record_set.get(head.actuation, MaterializationRecord)
    return (
        chain([newest], iter_previous_versions(core.record_set, newest)) if newest is not None else iter(())
    )


def _iter_partition_versions(core: CoalitionCore, version: VersionRecord) -> Iterator[VersionRecord]:
    """Iterate over all versions with the same asset, partition, and environment as `version`, newest first."""
    body = version.body
    heads = core.store.list_heads(
        build_head_name(body.asset, version.header.realm), body.partition, coalition=core.coalition
    )
    return iter_versions_from_head(
        core, heads[0] if heads else Head(core.coalition, body.asset, body.partition, 0, version.id)
    )


def find_last_copied_version(core: CoalitionCore, version: VersionRecord, to: str) -> VersionRecord | None:
    """Return the newest version of the same partition that was copied to recipient `to` and not rolled back."""
    copied = (other for other in _iter_partition_versions(core, version) if is_copied(core, other, to))
    return next(
        (other for other in copied if "rolled_back" not in get_retraction_outcomes(core.record_set, other)),
        None,
    )


def is_copied(core: CoalitionCore, version: VersionRecord, to: str) -> bool:
    return any(
        find_copy_record_id(coalition_core.record_set, counterpart, to)
        for coalition_core, counterpart in list_records_across_coalitions(core, version)
    )


def is_delivered(core: CoalitionCore, version: VersionRecord, to: str) -> bool:
    """Check whether a version has actually been delivered to recipient `to`.

    Unlike `is_copied`, this is false for a version that the recipient is allowed to fetch but has not fetched yet.
    """
    return any(
        was_exported_to(coalition_core.record_set, counterpart, to)
        for coalition_core, counterpart in list_records_across_coalitions(core, version)
    )


def explain_superseded_result(core: CoalitionCore, version: VersionRecord, to: str) -> str:
    """Explain how newer versions have superseded a version awaiting release, or return `""` if they have not."""
    last = find_last_copied_version(core, version, to)
    if last is not None and last.body.generation > version.body.generation:
        return "a newer version was already copied"
    newest = {other.id for other in islice(_iter_partition_versions(core, version), PENDING_VERSIONS_MAX)}
    if version.id in newest or is_copied(core, version, to):
        return ""
    return f"it is not among the {PENDING_VERSIONS_MAX} most recent versions"


def list_version_approvals(
    core: CoalitionCore, version: VersionRecord, to: str
) -> list[VerifiedRecord[Observation]]:
    """Return the per-version approvals that count toward releasing a version to recipient `to`."""
    approvals: dict[bytes, VerifiedRecord[Observation]] = {}
    for member, blockers in find_release_blockers(core, version, to).items():
        decisions = iter_copy_decisions(
            core.record_set, require_governance(core), version, member, core.clock.now()
        )
        for approval, classes in decisions:
            if approval.body.claim != COPY_DECLINED and set(classes) & set(blockers.each_version):
                approvals[approval.id] = approval
    return list(approvals.values())


def explain_outdated_result(core: CoalitionCore, version: VersionRecord, to: str) -> str:
    """Explain why a version awaiting release is outdated, or return an empty string if it is not.

    A version is outdated if something relevant, such as the rules or a filter list, has changed since its permit was
    issued. Every coalition in which the version is recorded is checked.
    """
    records = list_records_across_coalitions(core, version)
    lists_seen = set[str]()
    extract_lists = {name for record in records for name in _get_extract_filter_lists(*record)}
    for coalition_core, counterpart in records:
        if reason := explain_outdated_permit(coalition_core, counterpart) or explain_changed_filter_list(
            coalition_core, counterpart, lists_seen, extract_lists
        ):
            return reason
        if any(
            blockers.withheld for blockers in find_release_blockers(coalition_core, counterpart, to).values()
        ):
            return "no release in the policy covers all of its recipients"
    applied_lists = set[str]()
    for _, version_record in records:
        applied_lists |= _get_applied_filter_lists(version_record) | extract_lists
    # These filter lists came from another coalition, so no record here identifies the version that was applied. Compare
    # timestamps instead.
    for name in sorted(applied_lists - lists_seen):
        permit = core.record_set.get(version.body.permit, Permit)
        newest = _find_latest_version(core, resolve_asset_id(core, name), version.header.realm)
        if any(permit is None or list_version.header.at >= permit.body.t for _, list_version in newest):
            return f"the list {name} has changed since the permit was issued"
        if any(find_record_gaps(*record, only_blocking=True) for record in newest):
            return f"the list {name} may have changed without a record since the permit was issued"
    return ""


def find_release_blockers(core: CoalitionCore, version: VersionRecord, to: str) -> dict[str, ReleaseNeeds]:
    """Return the unmet conditions, such as approvals, for releasing a version in one coalition, keyed by recipient.

    `to` is either one member or `EVERYBODY`, which stands for all partners.
    """
    others = [member for member in core.record_set.epoch.members if member != core.identity.member]
    if to == EVERYBODY and not others:
        partners = (
            coalition_core for coalition_core, _ in core.coalitions.find_counterpart_records(core, version)
        )
        others = [m for peer in partners for m in peer.record_set.epoch.members if m != core.identity.member]
    return {
        member: find_release_needs(
            core.record_set, require_governance(core), version, member, core.clock.now()
        )
        for member in (others if to == EVERYBODY and others else [to])
    }


def merge_release_blockers(blockers: Iterable[ReleaseNeeds]) -> ReleaseNeeds:
    """Merge the unmet conditions of several releases, such as missing approvals, and remove duplicates."""
    lists: Iterable[tuple[tuple[str, ...], ...]] = zip(*map(astuple, blockers), strict=True)
    return ReleaseNeeds(*(tuple(dict.fromkeys(chain.from_iterable(field))) for field in lists))


def explain_outdated_permit(core: CoalitionCore, version: VersionRecord) -> str:
    """Explain why a version's permit is outdated, or return an empty string if it is not.

    The possible reasons are a missing permit, an invalidated version or input, a restore from backup, and a change of
    rules.
    """
    record_set = core.record_set
    state = version.header.governance
    permit = record_set.get(version.body.permit, Permit)
    vote_request = record_set.get(permit.body.ask, VoteRequest) if permit is not None else None
    if permit is None or vote_request is None or state is None:
        return "this node does not have its permit"
    if is_invalidated_or_tainted(record_set, version.id, core.clock.now()):
        return "it, or data that it was derived from, was invalidated"
    if any(
        not restore.is_before_record(version.record) for restore in core.restore_state.read_restores()[-1:]
    ):
        return (
            "this node was later restored from a backup and may have lost the record of a decline or a"
            " newer copy"
        )
    permit_epoch = record_set.epochs[permit.body.epoch].body
    current_epoch = record_set.epoch.body
    if (set(permit_epoch.policies), permit_epoch.taxonomy) != (
        set(current_epoch.policies),
        current_epoch.taxonomy,
    ):
        return f"the rules of {core.name} have changed since the permit was issued"
    input_states = (
        source.header.governance for source in record_set.get_all(version.body.inputs, MaterializationRecord)
    )
    input_owners = {
        owner for input_state in input_states if input_state is not None for owner in input_state.owners
    }
    for rules in record_set.list_by_type(OwnerPolicy):
        is_new = rules.member in input_owners or rules.header.at > permit.body.t
        is_in_force = rules.member in state.owners and not record_set.state.find_successors(rules)
        if is_new and is_in_force and rules.id not in vote_request.body.relied:
            return f"{rules.member} has changed its owner policy since the permit was issued"
    return ""


def explain_changed_filter_list(
    core: CoalitionCore, version: VersionRecord, input_lists: set[str], extract_lists: set[str]
) -> str:
    """Describe a filter list that has changed since it was applied to a version or to that version's upstream data.

    Return an empty string if no list has changed.

    Args:
        input_lists: An output parameter. The names of the filter lists that are found among the inputs in the version's
            lineage are added to this set.
    """
    pending = [(version, _get_applied_filter_lists(version) | extract_lists)]
    seen = set[bytes]()
    while pending:
        reader, names = pending.pop()
        inputs = core.record_set.get_all(reader.body.inputs if names else (), MaterializationRecord)
        for input_version in inputs:
            if applied := names & {
                input_version.body.asset,
                AssetName.from_id(input_version.body.asset).path,
            }:
                names = names - applied
                input_lists |= applied
                name = format_local_asset_name(core, input_version.body.asset)
                table = format_local_asset_name(core, reader.body.asset)
                if any(
                    _has_filter_list_changed(input_version, new)
                    for _, new in _find_latest_version(core, input_version.body.asset, version.header.realm)
                ):
                    return f"the list {name} has changed since the permit for {table} was issued"
                if find_record_gaps(core, input_version, only_blocking=True):
                    return (
                        f"the list {name} may have changed without a record since the permit for {table} was"
                        " issued"
                    )
        pending += [
            (input_version, names & _get_applied_filter_lists(input_version))
            for input_version in inputs
            if input_version.id not in seen
        ]
        seen.update(input_version.id for input_version in inputs)
    return ""


def _get_applied_filter_lists(version: VersionRecord) -> set[str]:
    restrictions = version.header.governance.restrictions if version.header.governance is not None else ()
    return set(get_filter_list_names(restrictions))


def _get_extract_filter_lists(core: CoalitionCore, version: VersionRecord) -> set[str]:
    """Return the filter lists that were applied to the rows from which a site computed its pooled query response.

    The lists were not applied to the response itself, but to the filtered copy of the site's table (the *extract*) that
    the query ran on. One permit covers both the extract and the response, so the lists are read from that permit.
    """
    permit = (
        core.record_set.get(version.body.permit, Permit)
        if is_site_response_asset(version.body.asset)
        else None
    )
    if permit is None:
        return set()
    obligations = (obligation for claim in permit.body.claims for obligation in claim.obligations)
    return set(get_filter_list_names(obligations))


def _find_latest_version(
    core: CoalitionCore, asset: str, realm: str
) -> list[tuple[CoalitionCore, VersionRecord]]:
    versions: list[tuple[CoalitionCore, VersionRecord]] = []
    for coalition_core in core.coalitions.list_active_cores():
        for head in list_effective_heads(coalition_core, asset, "", realm):
            version = coalition_core.record_set.get(head.actuation, MaterializationRecord)
            if version:
                versions.append((coalition_core, version))
    return sorted(versions, key=lambda pair: pair[1].body.generation)[-1:]


def _has_filter_list_changed(old: VersionRecord, new: VersionRecord) -> bool:
    if new.body.content.salted and new.body.subjects is not None:
        # Salted digests always differ, so compare the subject indexes, which use one key for all versions of a list.
        return old.body.subjects != new.body.subjects
    is_unbound = old.body.content.bound_by == "nothing" and old.body.generation != new.body.generation
    return is_unbound or old.body.content.digest != new.body.content.digest
