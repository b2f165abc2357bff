"""Lists the approved and pending releases to partners, for `comity release list`, `waiting`, and `why`.

These functions run on the node's worker thread.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Final, cast

from comity.attestation.policy.releases import find_approval_problem
from comity.attestation.state_machines.releases import (
    MEMBER,
    ReleaseNeeds,
    compute_release_subject,
    iter_valid_release_approvals,
    list_recipients_awaiting_approval,
)
from comity.node.access_checks.authorization import iter_unmet_conditions
from comity.node.access_checks.copy_status import (
    CopyStatus,
    build_copy_request,
    iter_all_copy_statuses,
    iter_partition_copy_statuses,
    list_copy_blockers,
    reopen_withdrawn_copy,
)
from comity.node.access_checks.request import Remedy
from comity.node.client.governance_schemas import list_copy_refusal_codes
from comity.node.client.json_values import reason_to_json
from comity.node.client.step_schemas import CodedReason
from comity.node.core.core import CoalitionCore
from comity.node.core.heads import list_effective_heads, resolve_effective_head
from comity.node.derived_state.approvers import get_signer_name, get_signing_credential
from comity.node.derived_state.automation_credentials import get_default_environment
from comity.node.derived_state.recipient_lists import find_exclusions, find_source_writers
from comity.node.derived_state.results import (
    is_copied,
    is_delivered,
    iter_heads_needing_approval,
    list_shareable_records,
    list_version_approvals,
    merge_release_blockers,
)
from comity.node.derived_state.shares import is_shared_with
from comity.node.derived_state.versions import list_records_across_coalitions
from comity.node.messages.copy_causes import explain_missing_permissions, explain_pending_copy
from comity.node.messages.pooled import PADDED_CONTENT_DESCRIPTIONS
from comity.node.store.head_names import build_head_name
from comity.node.store.queries import iter_heads_by_asset
from comity.node.views.intents_and_decisions import build_intent_summary
from comity.protocol.bodies.execution import Intent, MaterializationRecord, Observation
from comity.protocol.serialization.verified import VerifiedRecord

if TYPE_CHECKING:
    from comity.node.client.explanation_responses import BridgeRefusal
    from comity.node.client.governance_responses import ReleaseEntry
    from comity.node.client.responses import WaitingSummary

_APPROVAL_PROBLEMS: Final = {
    "needs_no_consent": "the consent of {member} is not needed. An organization's consent counts only if it owns data"
    " in the latest version, and is neither the writer nor the recipient",
    "not_an_owner": "{member} is the recipient or owns no data in the latest version, and neither the release's"
    " `approvers` nor the class's `issuers` lists it",
    "not_an_approver": "the signer is not a person who may approve all versions of this asset in an authority class"
    " that a release requires",
}


def list_release_entries(core: CoalitionCore) -> list[ReleaseEntry]:
    """List the active release approvals, and the releases of the organization's assets that await approval."""
    domains = (domain for member in core.record_set.epoch.members.values() for domain in member.namespaces)
    newest = _find_latest_versions(core, domains)
    rows = [
        *_iter_approved_release_rows(core, newest),
        *_iter_waiting_release_rows(core, newest),
        *_iter_version_approval_rows(core),
    ]
    return sorted(rows, key=lambda row: (row["asset"], row["to"], row["state"], row["until"]))


def list_results_awaiting_approval(core: CoalitionCore, versions_per_asset: int) -> list[CopyStatus]:
    """List the asset versions that someone in this organization must approve before a partner gets a copy.

    Within each partition, the newest version comes first.

    Args:
        versions_per_asset: a soft limit, because each version takes a millisecond to read. Once this many versions of
            an asset have been found, the asset's earlier partitions are skipped.
    """
    results: list[CopyStatus] = []
    versions: defaultdict[str, set[bytes]] = defaultdict(set)
    for head in reversed(list(iter_heads_needing_approval(core))):
        if len(versions[head.asset]) >= versions_per_asset:
            continue
        for result in iter_partition_copy_statuses(core, head):
            if result.state == "waiting" and result.missing_approvals.approvals:
                versions[head.asset].add(result.version.id)
                results.append(result)
    return results


def build_deferred_row(core: CoalitionCore, intent: VerifiedRecord[Intent]) -> WaitingSummary:
    """Build a `comity waiting` row for work that is still pending after its intent was decided.

    An example is a copy for a partner that awaits approval. The caller fills in the row's `needs` field, which lists
    the unmet requirements.
    """
    row: dict[str, object] = {
        **build_intent_summary(core, intent),
        # Approving the intent wouldn't help, so its ID is left out to keep anyone from trying.
        "intent": "",
        "standing": "deferred",
        "causes": [],
        "needs": [],
        "votes": {},
        "asks": 0,
        "goes_on_by_itself": False,
    }
    return cast("WaitingSummary", row)


def list_copies_awaiting_approval(core: CoalitionCore) -> list[WaitingSummary]:
    """List the steps whose outputs will be released to partners once approved, as rows for the waiting list."""
    governance = core.record_set.get_governance()
    own_member = core.record_set.epoch.members.get(core.identity.member)
    if (
        governance is None
        or own_member is None
        or not any(bundle.policy.releases for bundle in governance.policies)
    ):
        return []
    needs: dict[str, list[CodedReason]] = {}
    newest = _find_latest_versions(core, own_member.namespaces)
    for asset, member, unmet_needs in _iter_releases_awaiting_approval(core, newest):
        needs.setdefault(asset, []).extend(explain_missing_permissions(asset, member, unmet_needs))
    rows: dict[tuple[str, str], WaitingSummary] = {}
    for asset, asset_needs in needs.items():
        intent_record = core.record_set.get(newest[asset].body.intent, Intent)
        if intent_record is None:
            continue
        summary = build_deferred_row(core, intent_record)
        empty: WaitingSummary = {**summary, "at": newest[asset].header.at, "assets": []}
        row = rows.setdefault((summary["run"], summary["step"]), empty)
        row["assets"] += [output for output in summary["assets"] if output["asset"] == asset]
        for need in asset_needs:
            row["needs"].append({**reason_to_json(need), "deed": ""})
    return list(rows.values())


def explain_blocked_copies(
    core: CoalitionCore, version: VerifiedRecord[MaterializationRecord]
) -> list[BridgeRefusal]:
    """Explain why partners can't currently receive a copy of a version.

    The explanation normally covers the partners whose copy of this version is pending or was refused. If there are
    none, it covers the partners that aren't yet approved to receive any version of the asset.
    """
    asset = version.body.asset
    intent_record = core.record_set.get(version.body.intent, Intent)
    if version.member != core.identity.member or intent_record is None:
        return []
    records = list_records_across_coalitions(core, version)
    waiting = {
        to
        for version_core, counterpart in records
        for to in list_recipients_awaiting_approval(version_core.record_set, counterpart)
    }
    recipients = {to for to in waiting if not is_copied(core, version, to)}
    recipients |= core.coalitions.refused_recipients.get((asset, version.body.partition), set())
    causes: dict[bool, list[CodedReason]] = {False: [], True: []}
    has_releases = any(bundle.policy.releases for bundle in core.policies)
    for to in sorted(
        recipients or {member for _, member, _ in _iter_releases_awaiting_approval(core, {asset: version})}
    ):
        if not has_releases and any(
            version_core is not core for version_core, _ in list_shareable_records(core, version, to)
        ):
            # The recipient's coalition reports this copy, and the suggested commands refer to that coalition.
            continue
        request = build_copy_request(core, version, to)
        has_copy = is_delivered(core, version, to)
        unmet = list(iter_unmet_conditions(request))
        causes[has_copy] += list_copy_blockers(request, unmet, has_copy=has_copy)
        if is_shared_with(core, asset, to):
            # No copy is ever due for a shared asset, because the member's steps fetch the version themselves.
            continue
        if not unmet and not is_copied(core, version, to):
            causes[has_copy].append(explain_pending_copy(asset, is_result=bool(request.results)))
    states = {
        False: "was written, but it was not copied to some or all partners",
        True: "was copied, but further copies and keys are blocked for some or all partners",
    }
    return [
        {
            "at": version.header.at,
            "run": intent_record.body.run.run,
            "step": intent_record.body.run.step,
            "message": f"{asset} {states[has_copy]}: {'; '.join(sorted({reason.message for reason in reasons}))}",
            "codes": list_copy_refusal_codes(reasons),
            "has_copy": has_copy,
        }
        for has_copy, reasons in causes.items()
        if reasons
    ]


def _find_latest_versions(
    core: CoalitionCore, domains: Iterable[str]
) -> dict[str, VerifiedRecord[MaterializationRecord]]:
    """Map each asset in the given domains to its latest valid version, using the last partition if it has several."""
    by_asset: dict[str, VerifiedRecord[MaterializationRecord]] = {}
    realm = get_default_environment(core)
    for domain in domains:
        for heads in iter_heads_by_asset(core.store, build_head_name(domain, realm), core.coalition):
            effective_head = next(
                filter(None, (resolve_effective_head(core.record_set, head) for head in reversed(heads))),
                None,
            )
            version = (
                core.record_set.get(effective_head.actuation, MaterializationRecord)
                if effective_head is not None
                else None
            )
            if version is not None:
                by_asset[version.body.asset] = version
    return by_asset


def _iter_approved_release_rows(
    core: CoalitionCore, newest: dict[str, VerifiedRecord[MaterializationRecord]]
) -> Iterator[ReleaseEntry]:
    names = {compute_release_subject(asset): asset for asset in newest}
    own_observations = core.store.find_by_kind(
        "observation", coalition=core.coalition, member=core.identity.member
    )
    # A release approval identifies its asset by a digest. An owner may approve copies of an asset that it doesn't have.
    candidates = {
        record.id: record for subject in names for record in core.record_set.list_by_subject(subject)
    }
    candidates |= {
        agreement.id: agreement
        for row in own_observations
        if (agreement := core.record_set.get(row.id)) is not None
    }
    for agreement in iter_valid_release_approvals(core.record_set, candidates.values(), core.clock.now()):
        if agreement.body.shown is not None:
            # This approval applies to a single version.
            continue
        asset = names.get(agreement.header.subject[0], "")
        row: ReleaseEntry = {
            "asset": asset,
            "to": str(agreement.body.parameters[MEMBER]),
            "state": "approved",
            "who": [get_signer_name(core, agreement)],
            "until": agreement.body.not_after,
            "at": agreement.header.at,
            "data_classes": _get_data_classes(newest[asset]) if asset else [],
            "record": agreement.id.hex(),
        }
        reason = _explain_ignored_approval(core, agreement, newest[asset]) if asset else ""
        yield {**row, "state": "ignored", "reason": reason} if reason else row


def _explain_ignored_approval(
    core: CoalitionCore, approval: VerifiedRecord[Observation], newest: VerifiedRecord[MaterializationRecord]
) -> str:
    """Explain why a release approval counts for no partition's latest version, or return `""` if it may count."""
    governance = core.record_set.get_governance()
    if governance is None:
        return ""
    policies = [bundle.policy for bundle in governance.policies]
    credential = get_signing_credential(core, approval)
    recipient = str(approval.body.parameters.get(MEMBER))
    asset = newest.body.asset

    def find_problem(version: VerifiedRecord[MaterializationRecord]) -> str:
        owners = set(version.header.governance.owners if version.header.governance is not None else ())
        if credential is None and approval.member not in owners:
            # An organization's consent also lifts the recipient list of any upstream asset that it shared.
            owners |= find_source_writers(core, version)
        return find_approval_problem(
            policies,
            governance.taxonomy,
            asset,
            version.member,
            owners,
            recipient,
            approval.member,
            credential,
        )

    if not (problem := find_problem(newest)):
        return ""
    heads = list_effective_heads(core, asset, None, get_default_environment(core))
    versions = core.record_set.get_all({head.actuation for head in heads}, MaterializationRecord)
    return (
        _APPROVAL_PROBLEMS[problem].format(member=approval.member) if all(map(find_problem, versions)) else ""
    )


def _iter_version_approval_rows(core: CoalitionCore) -> Iterator[ReleaseEntry]:
    """Yield the `comity release list` rows for releases in which each version needs its own approval.

    Versions that were already copied to the partner are skipped, unless their approval was withdrawn. A fully approved
    version gets one row for each approval. Any other version gets one row that shows what is missing.
    """
    for status in iter_all_copy_statuses(core):
        result = reopen_withdrawn_copy(core, status)
        if result.state == "copied":
            continue
        version = result.version
        state = result.state
        row: ReleaseEntry = {
            "asset": version.body.asset,
            "to": result.recipient,
            "state": state,
            "who": []
            if result.reason
            else [*result.missing_approvals.approvals, *result.missing_approvals.owners],
            "until": 0,
            "at": version.header.at,
            "data_classes": _get_data_classes(version),
            "record": "",
            "version": version.id.hex(),
            "partition": version.body.partition,
            "generation": version.body.generation,
            "digest": version.body.content.digest.hex(),
            "rows": version.body.content.rows,
            "reason": result.reason
            or ("" if result.missing_approvals else "; ".join(cause.message for cause in result.causes)),
            "shared": is_shared_with(core, version.body.asset, result.recipient),
        }
        if version.body.content.media_type in PADDED_CONTENT_DESCRIPTIONS:
            del row["rows"]
        is_approved = not result.reason and not result.missing_approvals
        approvals = list_version_approvals(core, version, result.recipient) if is_approved else []
        for approval in approvals:
            who = [get_signer_name(core, approval)]
            yield {**row, "who": who, "until": approval.body.not_after, "record": approval.id.hex()}
        if not approvals:
            yield row


def _get_data_classes(version: VerifiedRecord[MaterializationRecord]) -> list[str]:
    return list(version.header.governance.data_classes) if version.header.governance is not None else []


def _iter_waiting_release_rows(
    core: CoalitionCore, newest: dict[str, VerifiedRecord[MaterializationRecord]]
) -> Iterator[ReleaseEntry]:
    for asset, member, unmet_needs in _iter_releases_awaiting_approval(core, newest):
        yield {
            "asset": asset,
            "to": member,
            "state": "waiting",
            "who": [*unmet_needs.approvals, *unmet_needs.owners],
            "until": 0,
            "at": newest[asset].header.at,
            "data_classes": _get_data_classes(newest[asset]),
            "record": "",
        }


def _iter_releases_awaiting_approval(
    core: CoalitionCore, newest: dict[str, VerifiedRecord[MaterializationRecord]]
) -> Iterator[tuple[str, str, ReleaseNeeds]]:
    """Yield each of the organization's releases that is blocked only by a missing approval.

    Each result is an `(asset, partner, unmet requirements)` tuple.
    """
    own_member = core.identity.member
    has_releases = any(bundle.policy.releases for bundle in core.policies)
    for asset, version in newest.items():
        if not has_releases and asset not in core.shares:
            continue
        # This coalition's rules also apply to copies in the coalitions that the version has been transferred to.
        members = {
            member
            for version_core, _ in list_records_across_coalitions(core, version)
            for member in version_core.record_set.epoch.members
        }
        if version.member != own_member:
            continue
        for member in sorted(members - {own_member}):
            request = build_copy_request(core, version, member)
            exclusions = find_exclusions(core, version, member) if is_shared_with(core, asset, member) else []
            excluding = ReleaseNeeds(owners=tuple(exclusion.owner for exclusion in exclusions))
            unmet_needs = merge_release_blockers(
                [excluding, *(lack.needs for lack in request.missing_releases if lack.core is core)]
            )
            if not unmet_needs or unmet_needs.withheld or unmet_needs.each_version:
                continue
            if all(unmet.remedy is not Remedy.NEW_VERSION for unmet in iter_unmet_conditions(request)):
                yield asset, member, unmet_needs
