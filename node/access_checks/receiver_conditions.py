"""Checks that a partner may receive a version: membership, releases, approvals, declines, and owner consent.

Spec: docs/spec/policy.md section 8.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

from comity.attestation.policy.releases import EVERYBODY
from comity.attestation.state_machines.pooling import (
    find_originating_offer,
    find_originating_query,
    is_withdrawn,
)
from comity.attestation.state_machines.releases import (
    COPY_DECLINED,
    ReleaseNeeds,
    find_copy_record_id,
    find_release_needs,
    iter_copy_decisions,
)
from comity.node.access_checks.request import AccessKind, AccessRequest, MissingReleases, UnmetCondition
from comity.node.client.step_schemas import CodedReason
from comity.node.core.core import CoalitionCore
from comity.node.core.voucher_state import find_owners_without_consent
from comity.node.derived_state.approvers import get_signing_credential
from comity.node.derived_state.assets import require_governance
from comity.node.derived_state.pooled_queries import explain_query_declined
from comity.node.derived_state.recipient_lists import find_exclusions
from comity.node.derived_state.results import (
    VersionRecord,
    explain_outdated_result,
    explain_superseded_result,
    list_shareable_records,
)
from comity.node.derived_state.unconfirmed_restore import (
    build_unconfirmed_restore_error,
    list_unconfirmed_approver_causes,
)
from comity.node.derived_state.versions import list_records_across_coalitions
from comity.node.messages.copy_causes import (
    explain_exclusion,
    explain_missing_permissions,
    explain_missing_transfer_consent,
    explain_no_common_coalition,
)
from comity.node.messages.escaping import quote_if_needed
from comity.protocol.pooling.records import is_site_response_asset


def check_receiver_is_member(request: AccessRequest[AccessKind]) -> Iterator[UnmetCondition]:
    """Yield an unmet condition unless a version's writer and receiver have exactly one coalition in common.

    Only the coalitions that have a record of the version count.

    The check also fails if one of those coalitions has removed the writer as a member. In that case, it keeps failing
    until the writer runs `comity coalition leave`.
    """
    for core, version in request.versions:
        asset = version.body.asset
        shared = list_shareable_records(core, version, request.receiver)
        if len(shared) != 1:
            yield UnmetCondition(
                explain_no_common_coalition(asset, request.receiver, [holder.name for holder, _ in shared]),
                None,
                asset,
            )
        for holder, _ in core.coalitions.find_versions_in_slot(
            (version.member, asset, version.body.partition, version.body.generation)
        ):
            if core.coalitions.has_unconfirmed_dismissal(holder):
                text = (
                    f"{asset} was decided by the coalition {holder.name}, which has since removed your"
                    " organization"
                )
                leave_command = (
                    f"comity coalition leave --immediately --coalition {holder.coalition.hex()[:16]}"
                )
                yield UnmetCondition(
                    CodedReason("member_left", message=text),
                    None,
                    asset,
                    f"To continue without that coalition's rules, run: {leave_command}",
                )


def check_asset_is_shared(request: AccessRequest[AccessKind]) -> Iterator[UnmetCondition]:
    """Yield an unmet condition for each asset or partition that this coalition doesn't share with the receiver."""
    core = request.core
    for asset in sorted({version.body.asset for _, version in request.versions}):
        share = core.shares.get(asset)
        if request.receiver not in (share.to if share is not None else ()):
            text = f"{core.identity.member} does not share {asset} with {request.receiver}"
            yield UnmetCondition(CodedReason("asset_not_shared", message=text), core, asset)
    for body in (version.body for _, version in request.versions):
        if body.asset in core.shares and body.partition in core.shares[body.asset].stopped_partitions:
            text = f"{core.identity.member} has stopped sharing partition {body.partition!r} of {body.asset}"
            yield UnmetCondition(CodedReason("asset_not_shared", message=text), core, body.asset)


def check_share_confirmed_after_restore(request: AccessRequest[AccessKind]) -> Iterator[UnmetCondition]:
    """Yield an unmet condition if the node was restored from a backup and the operator hasn't confirmed the restore.

    The operator may have stopped sharing an asset after the backup was taken. The restored node can't learn this from
    any other node, so without this check it would share the asset again by mistake.
    """
    if request.core.restore_state.find_unconfirmed_restore() is not None:
        yield UnmetCondition.from_refusal(
            build_unconfirmed_restore_error(request.core, "a share may have been stopped since then")
        )


def _iter_unmet_release_conditions(
    request: AccessRequest[AccessKind], select_needs: Callable[[ReleaseNeeds], ReleaseNeeds]
) -> Iterator[UnmetCondition]:
    for core, version, reader, unmet_needs in request.missing_releases:
        needs = select_needs(unmet_needs)
        # An owner that shares several coalitions with this organization must be told in which one to consent.
        others = core.coalitions.list_other_cores(core)
        is_ambiguous = any(
            owner in other.record_set.epoch.members for other in others for owner in needs.owners
        )
        name = core.name if is_ambiguous else _get_coalition_name_for_hint(request, core, version)
        for cause in explain_missing_permissions(version.body.asset, reader, needs, name):
            yield UnmetCondition(cause, core, version.body.asset)


def _get_coalition_name_for_hint(
    request: AccessRequest[AccessKind], core: CoalitionCore, version: VersionRecord
) -> str:
    """Return the coalition name to include in a command that an error message suggests, or `""` to omit the name.

    The error is about copying a version to a partner. The command needs a name only if it could be ambiguous, because
    there is another coalition that meets all of these conditions:

    - The partner is not a member of it.
    - It has a record of the version.
    - It has release rules.
    """
    shared = [holder for holder, _ in list_shareable_records(core, version, request.receiver)]
    others = (holder for holder, _ in list_records_across_coalitions(core, version) if holder not in shared)
    needs_name = any(bundle.policy.releases for holder in others for bundle in holder.policies)
    return core.name if needs_name else ""


def check_release_covers_version(request: AccessRequest[AccessKind]) -> Iterator[UnmetCondition]:
    return _iter_unmet_release_conditions(
        request, lambda unmet_needs: ReleaseNeeds(withheld=unmet_needs.withheld)
    )


def check_asset_is_approved(request: AccessRequest[AccessKind]) -> Iterator[UnmetCondition]:
    """Yield an unmet condition for each missing asset-level approval.

    An asset-level approval covers all versions of an asset. Approvals of individual versions are checked separately.
    """

    def select_asset_approvals(unmet_needs: ReleaseNeeds) -> ReleaseNeeds:
        return ReleaseNeeds(
            approvals=tuple(name for name in unmet_needs.approvals if name not in unmet_needs.each_version)
        )

    yield from _iter_unmet_release_conditions(request, select_asset_approvals)
    for core, version, _, unmet_needs in request.missing_releases:
        for cause in list_unconfirmed_approver_causes(core, unmet_needs.approvals):
            yield UnmetCondition(cause, None, version.body.asset)


def check_owner_consent(request: AccessRequest[AccessKind]) -> Iterator[UnmetCondition]:
    """Yield an unmet condition for each owner whose consent is missing for copying a version to a partner.

    This applies to the version's owners other than its writer. An owner's consent is required in either of these cases:

    - A policy has release rules.
    - The owner shared its data only with a list of recipients, and the partner is not on that list.
    """
    yield from _iter_unmet_release_conditions(
        request, lambda unmet_needs: ReleaseNeeds(owners=unmet_needs.owners)
    )
    for coalition_version in request.versions:
        for core, version in list_shareable_records(*coalition_version, request.receiver):
            partners = sorted(core.record_set.epoch.members.keys() - {core.identity.member})
            for reader in partners if request.receiver == EVERYBODY else [request.receiver]:
                yield from _check_recipient_lists(core, version, reader)


def _check_recipient_lists(
    core: CoalitionCore, version: VersionRecord, reader: str
) -> Iterator[UnmetCondition]:
    asset = version.body.asset
    for origin, owner, source in find_exclusions(core, version, reader):
        is_member = reader in origin.record_set.epoch.members
        cause = explain_exclusion(asset, reader, owner, source, origin.name, is_member=is_member)
        yield UnmetCondition(cause, origin if source else None, asset)


def check_cross_coalition_consent(request: AccessRequest[AccessKind]) -> Iterator[UnmetCondition]:
    """Yield an unmet condition for each owner that no longer allows its data into the receiver's coalition."""
    for version in request.versions:
        for core, counterpart in list_shareable_records(*version, request.receiver):
            for owner in find_owners_without_consent(core, counterpart, request.receiver):
                # The owner may belong only to another coalition, so don't disclose this cause to a partner.
                yield UnmetCondition(
                    explain_missing_transfer_consent(counterpart.body, request.receiver, owner),
                    None,
                    counterpart.body.asset,
                )


def check_query_response_receiver(request: AccessRequest[AccessKind]) -> Iterator[UnmetCondition]:
    """Yield an unmet condition if a site's response to a pooled query may not be sent to the receiver.

    All of the following must be true:

    - The receiver is the member that submitted the query.
    - The query is still valid, and so is the site's offer of the table.
    - No rule or filter list has changed since the response was permitted.
    """
    for core, response in request.versions:
        if not is_site_response_asset(response.body.asset):
            continue
        reason = _explain_withheld_response(core, response, request.receiver) or explain_outdated_result(
            core, response, request.receiver
        )
        if reason:
            yield UnmetCondition(CodedReason("copy_outdated", message=reason), None, response.body.asset)


def _explain_withheld_response(core: CoalitionCore, response: VersionRecord, receiver: str) -> str:
    for holder, counterpart in list_records_across_coalitions(core, response):
        query = find_originating_query(holder.record_set, counterpart)
        offer = find_originating_offer(holder.record_set, counterpart)
        if query is None or offer is None:
            continue
        if receiver != query.member:
            return f"only {query.member}, which submitted the query, can receive it"
        if is_withdrawn(holder.record_set, offer):
            return "the offer it was based on was withdrawn or replaced"
        return explain_query_declined(holder, query)
    return "this node does not have the query and offer that it was based on"


# Results: versions that must be approved individually


def _select_version_approvals(unmet_needs: ReleaseNeeds) -> ReleaseNeeds:
    unapproved = tuple(name for name in unmet_needs.approvals if name in unmet_needs.each_version)
    return ReleaseNeeds(approvals=unapproved, each_version=unmet_needs.each_version)


def check_result_is_approved(request: AccessRequest[AccessKind]) -> Iterator[UnmetCondition]:
    return _iter_unmet_release_conditions(request, _select_version_approvals)


def check_result_not_declined(request: AccessRequest[AccessKind]) -> Iterator[UnmetCondition]:
    """Yield an unmet condition for each approver who declined to release a requested version.

    This applies to versions that must be approved individually. A decline counts only if the person belongs to the
    writer's organization and has an authority class that approves individual versions. A decline never expires.
    """
    if not request.results:
        return
    for core, result, reader, unmet_needs in request.missing_releases:
        for response, classes in iter_copy_decisions(
            core.record_set, require_governance(core), result, reader, core.clock.now()
        ):
            if response.body.claim != COPY_DECLINED:
                continue
            if set(classes).isdisjoint(unmet_needs.each_version):
                continue
            person = getattr(get_signing_credential(core, response), "subject", "")
            text = f"{person} declined it: {quote_if_needed(str(response.body.parameters.get('reason', '')))}"
            yield UnmetCondition(CodedReason("copy_declined", message=text), core, result.body.asset)


def check_result_is_current(request: AccessRequest[AccessKind]) -> Iterator[UnmetCondition]:
    """Yield an unmet condition for each version that needs individual approval and has become outdated.

    A version becomes outdated after an event that its approver could not have taken into account:

    - A rule, a filter list, or one of the version's inputs changed.
    - A newer version was copied to the receiver.
    - The node was restored from a backup.
    """
    for core, result in request.results:
        reason = explain_superseded_result(core, result, request.receiver) or explain_outdated_result(
            core, result, request.receiver
        )
        if reason:
            yield UnmetCondition(CodedReason("copy_outdated", message=reason), None, result.body.asset)


def check_result_was_copied(request: AccessRequest[AccessKind]) -> Iterator[UnmetCondition]:
    """Yield an unmet condition for each version that needs individual approval but wasn't copied to the receiver.

    A copy counts only if the version's approvals were valid when it was made, and have not been withdrawn since.
    """
    for core, result in request.results:
        if not _list_copy_times(core, result, request.receiver):
            text = f"this version was not copied to {request.receiver}"
            yield UnmetCondition(CodedReason("copy_not_approved", message=text), core, result.body.asset)
    if not request.results:
        return
    for missing in request.missing_releases:
        unapproved = _select_version_approvals(missing.needs)
        if unapproved and not _was_approved_when_copied(missing):
            for cause in explain_missing_permissions(missing.version.body.asset, missing.reader, unapproved):
                yield UnmetCondition(cause, missing.core, missing.version.body.asset)


def _list_copy_times(core: CoalitionCore, version: VersionRecord, receiver: str) -> list[int]:
    copies = (
        holder.record_set.get(find_copy_record_id(holder.record_set, counterpart, receiver))
        for holder, counterpart in list_records_across_coalitions(core, version)
    )
    return [copy.header.at for copy in copies if copy is not None]


def _was_approved_when_copied(missing: MissingReleases) -> bool:
    core, result, reader, _ = missing
    times = _list_copy_times(core, result, reader)
    return any(
        not _select_version_approvals(
            find_release_needs(core.record_set, require_governance(core), result, reader, at)
        )
        for at in times
    )
