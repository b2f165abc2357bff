"""Authorizes and records copies of versions for partners, and lists the versions that stores must retain.

The module also tracks assets that are published to partners only because they match a wildcard pattern. The node keeps
a marker file for each such asset, until the asset is published by name. `comity node doctor` reads the marker files
(see `node/maintenance/doctor_node_dir.py`).
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Literal

import msgspec

from comity.attestation.evaluation.claims import iter_permitted_partitions
from comity.attestation.policy.releases import requires_per_version_approval
from comity.attestation.state_machines.deletions import EXCHANGE
from comity.attestation.state_machines.invalidation import is_version_out_of_date
from comity.attestation.state_machines.releases import (
    COPY_WAITS,
    find_copy_record_id,
    list_recipients_awaiting_approval,
    sign_copy_record,
    uses_per_version_approval,
)
from comity.node.access_checks.authorization import AccessDeniedError, AccessGrant, authorize_access
from comity.node.access_checks.copy_status import (
    CopyStatus,
    build_copy_request,
    iter_partition_copy_statuses,
    list_copy_blockers,
)
from comity.node.access_checks.request import AccessRequest, UnmetCondition
from comity.node.client.governance_schemas import (
    ALL_MEMBERS,
    ApprovedCopy,
    ReleaseRequest,
    ReleaseResponse,
    RetainedVersions,
)
from comity.node.client.problems import RequestRefusedError, build_not_found_error
from comity.node.client.step_schemas import GovernanceSummary, PublicationRequest
from comity.node.core.core import CoalitionCore
from comity.node.core.covered_assets import GOVERNANCE_MISSING
from comity.node.derived_state.assets import format_local_asset_name
from comity.node.derived_state.results import (
    find_release_blockers,
    iter_heads_needing_approval,
    list_shareable_records,
    list_version_approvals,
    merge_release_blockers,
)
from comity.node.derived_state.versions import get_version_record
from comity.node.intents.execution.out_of_date_versions import describe_out_of_date_version
from comity.node.intents.execution.reported_refusals import clear_copy_refusals, remember_blocked_recipient
from comity.node.intents.execution.sidecars import build_sidecar
from comity.node.messages.coded_reasons import build_governance_summary
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.private_files import write_file
from comity.node.node_dir.wildcard_copies import WildcardCopy
from comity.node.store.head_names import build_head_name
from comity.protocol.bodies.execution import Intent, MaterializationRecord, Permit
from comity.protocol.decision_inputs.extracts import get_extract_source
from comity.protocol.decision_inputs.governance_state import GovernanceState
from comity.protocol.serialization.identifiers import sha256
from comity.protocol.serialization.verified import VerifiedRecord, has_body_type


def authorize_copy(
    core: CoalitionCore, version_id: bytes, release_request: ReleaseRequest, *, through_node: bool = False
) -> ReleaseResponse:
    """Decide whether a member, or all other members, may now receive a copy of one of this organization's versions.

    The version must be valid under the current rules, the policy must allow the release, and the version's approvers
    and owners must agree (see `access_checks/condition_table.py`). Otherwise, the response denies the copy and lists
    the causes.

    Args:
        release_request: The recipient, and whether the copy is about to be made (`copying`). An allowed copy is
            recorded only if `copying` is set.
        through_node: Whether to record that the recipient downloads the copy from this node.

    Raises:
        `RequestRefusedError`: `not_found` if this organization has no such version, `form_invalid` if the recipient is
            not a member of the node's only coalition, or `governance_missing`.
    """
    core = core.coalitions.find_core_with_record(version_id, core)
    version, _ = _get_own_version(core, version_id)
    is_known = (
        release_request.member == ALL_MEMBERS or release_request.member in core.record_set.epoch.members
    )
    if not is_known and not core.coalitions.has_multiple:
        raise RequestRefusedError(
            "form_invalid", f"{release_request.member!r:.80} is not a member of the coalition.", 422
        )
    request = build_copy_request(
        core,
        version,
        release_request.member,
        is_unencrypted=release_request.copying and not release_request.sealed,
    )
    try:
        response = _allow_copy(
            authorize_access(request), copying=release_request.copying, through_node=through_node
        )
    except AccessDeniedError as refusal:
        if refusal.code == GOVERNANCE_MISSING:
            raise
        response = _refuse_copy(request, refusal.unmet, copying=release_request.copying)
    blockers = merge_release_blockers(blocker.needs for blocker in request.missing_releases)
    response = replace(response, approvals=sorted(blockers.needed), withheld=sorted(blockers.withheld))
    if any(uses_per_version_approval(coalition.record_set) for coalition in core.coalitions):
        retained = _find_versions_to_retain(
            core, version.body.asset, version.body.partition, version.header.realm
        )
        response = replace(response, kept=retained.digests, each_version=bool(request.results))
    previous = next(
        (shared.body.previous for _, shared in list_shareable_records(core, version, release_request.member)),
        None,
    )
    if release_request.copying and previous is not None:
        # Also tell the store whether its copy of the previous version is out of date.
        return replace(
            response,
            old=describe_out_of_date_version(
                core.coalitions.find_core_with_record(previous, core), previous, EXCHANGE
            ),
        )
    return response


def _allow_copy(grant: AccessGrant[Literal["copy"]], *, copying: bool, through_node: bool) -> ReleaseResponse:
    """Build the response that allows a partner to receive a copy of a version.

    If the copy is about to be made (`copying`), a record of the copy is stored first. The response then includes the
    sidecar, which is the file of signed records that accompanies the data.
    """
    request = grant.request
    (requested,) = request.versions
    receiver = request.receiver
    ((core, version),) = list_shareable_records(*requested, receiver)
    record = find_copy_record_id(core.record_set, version, receiver, in_exchange=copying and not through_node)
    if not copying:
        return ReleaseResponse(True, record=record.hex() if record else "")
    _record_awaiting_approval(request)
    clear_copy_refusals(core, version, receiver)
    if record is None:
        now = core.clock.now()
        approvals: list[bytes] = []
        for counterpart in request.records:
            approvals.extend(approval.id for approval in list_version_approvals(*counterpart, receiver))
        copy = sign_copy_record(
            core.identity.signing_identity, version, receiver, now, *approvals, through_node=through_node
        )
        to_notify = set(version.header.governance.owners if version.header.governance else ())
        if any(uses_per_version_approval(coalition.record_set) for coalition in core.coalitions):
            # A recipient reads the last version that it received, so it has to be notified of the copy.
            to_notify.update(find_release_blockers(core, version, receiver))
        core.publish([copy], to_notify & core.record_set.epoch.members.keys(), durable=bool(request.results))
        record = copy.id
    return ReleaseResponse(True, record=record.hex(), sidecar=build_sidecar(core, version.id))


def _refuse_copy(
    request: AccessRequest[Literal["copy"]], unmet: Sequence[UnmetCondition], *, copying: bool
) -> ReleaseResponse:
    """Build the response that denies a partner a copy of a version.

    The response lists the causes. If the version can never be exported, that is the only cause listed. If the partner
    received a copy earlier, the response also has the ID of that copy's record.

    Args:
        copying: Whether the caller was about to make the copy. If so, the node remembers in memory that the partner was
            blocked. If the policy requires approval of each version, the node also signs an "awaiting approval" record,
            once per partner.
    """
    ((core, version),) = request.versions
    records = [
        find_copy_record_id(coalition.record_set, counterpart, request.receiver)
        for coalition, counterpart in list_shareable_records(core, version, request.receiver)
    ]
    if copying:
        remember_blocked_recipient(core, version, request.receiver)
    if copying and len(records) == 1 and not core.is_disk_reverted:
        _record_awaiting_approval(request)
    record = next(filter(None, records), b"")
    return ReleaseResponse(False, causes=list_copy_blockers(request, unmet), record=record.hex())


def _record_awaiting_approval(request: AccessRequest[Literal["copy"]]) -> None:
    """Publish a record stating that a version is waiting for approval before a partner may receive it.

    The record lets the partner's steps keep reading the last copy that they received in the meantime. It is written in
    every coalition whose policy requires approval of each version (`each_version`). It is also written in the partner's
    coalition, even if that coalition has no such requirement.
    """
    receiver = request.receiver
    for result in request.results:
        approving_coalitions = [
            (blocker.core, blocker.version)
            for blocker in request.missing_releases
            if blocker.needs.each_version
        ]
        for coalition, version in (*approving_coalitions, *list_shareable_records(*result, receiver)):
            if receiver not in list_recipients_awaiting_approval(coalition.record_set, version):
                waiting_record = sign_copy_record(
                    coalition.identity.signing_identity,
                    version,
                    receiver,
                    coalition.clock.now(),
                    claim=COPY_WAITS,
                )
                coalition.publish([waiting_record], (), durable=True)


def iter_versions_to_retain(core: CoalitionCore) -> Iterator[list[RetainedVersions] | None]:
    """List the versions that stores must retain, for partitions whose versions each need approval for export.

    This generator yields `None` after each partition so that other tasks can run, and yields the complete list last.
    """
    partitions: list[RetainedVersions] = []
    slots: dict[tuple[str, str], tuple[CoalitionCore, bytes]] = {}
    for coalition in core.coalitions.list_active_cores():
        for head in iter_heads_needing_approval(coalition):
            slots[head.asset, head.partition] = (coalition, head.actuation)
    for coalition, version_id in slots.values():
        version = get_version_record(coalition, version_id)
        retained = _find_versions_to_retain(
            core, version.body.asset, version.body.partition, version.header.realm
        )
        partitions.append(replace(retained, version=version_id.hex()))
        yield None
    yield partitions


def _find_versions_to_retain(core: CoalitionCore, asset: str, partition: str, realm: str) -> RetainedVersions:
    """Find which versions of a partition its store must retain, when each version needs approval for export.

    The store must retain the last version that each recipient received, and any newer versions that may still be
    exported. Versions that a consent withdrawal has made out of date are never retained.

    Returns:
        The digests of the versions to retain, and which versions are approved for which recipients.
    """
    results = [
        result
        for coalition, result in _iter_copy_statuses(core, asset, partition, realm)
        if not result.reason
        and not is_version_out_of_date(coalition.record_set, result.version.id, core.clock.now())
    ]
    results.sort(key=lambda result: -result.version.body.generation)
    digests = {result.version.id: result.version.body.content.digest.hex() for result in results}
    # A version with records in several coalitions is listed only once, under any one of its IDs.
    ready = {
        (result.recipient, result.version.body.generation): result.version.id
        for result in results
        if result.state != "waiting"
    }
    approved = [ApprovedCopy(to, version.hex(), digests[version]) for (to, _), version in ready.items()]
    return RetainedVersions(asset, partition, "", sorted(set(digests.values())), approved)


def _iter_copy_statuses(
    core: CoalitionCore, asset: str, partition: str, realm: str
) -> Iterator[tuple[CoalitionCore, CopyStatus]]:
    """Yield the approval statuses of a partition's recent versions in every active coalition, with that coalition."""
    for coalition in core.coalitions.list_active_cores():
        heads = coalition.store.list_heads(
            build_head_name(asset, realm), partition, coalition=coalition.coalition
        )
        for head in heads:
            for status in iter_partition_copy_statuses(coalition, head):
                yield coalition, status


def refuse_if_version_approval_required(
    core: CoalitionCore, intent: Intent, permit: Permit, asset: str, partition: str
) -> None:
    """Refuse an output that needs approval of each version, because its store can't wait for that approval.

    Call this only for a store that can't hide a new version from partners until the version is approved. The refusal
    code is `store_without_copies`. Adopted data is exempt because it already exists, and query extracts are exempt
    because they are not tables in a store.
    """
    if get_extract_source(asset) or intent.run.is_adoption:
        return
    policies = [bundle.policy for bundle in core.policies]
    recipients: set[str] = set()
    for policy in policies:
        for entry in policy.releases:
            recipients.update(entry.recipients)
    for output in iter_permitted_partitions(intent, permit, asset, partition):
        state = output.claim.state
        if any(
            requires_per_version_approval(policies, state, member)
            for member in recipients - {core.identity.member}
        ):
            raise RequestRefusedError(
                "store_without_copies",
                f"Data of the class {' and '.join(state.data_classes)} requires approval of each version"
                f" before it is exported (each_version), but Comity cannot hold {format_local_asset_name(core, asset)}"
                " for approval in this store.",
                hint=(
                    "Write it with GovernedFilesIOManager or comity.Files. If it is an internal table,"
                    " assign it a data class that is not covered by any release with each_version."
                ),
            )


def update_wildcard_copy(
    core: CoalitionCore, home: NodeDirectory, version_id: bytes, request: PublicationRequest
) -> GovernanceSummary:
    """Store or remove the marker file showing that an asset was published only by matching a wildcard pattern.

    Returns:
        A summary of the published version's governance state, such as its owners and classes.

    Raises:
        `RequestRefusedError`: `not_found` if this organization has no such version.
    """
    version, state = _get_own_version(core.coalitions.find_core_with_record(version_id, core), version_id)
    asset = version.body.asset
    path = home.wildcard_copies / f"{sha256(asset.encode()).hex()[:32]}.json"
    if request.wildcard:
        home.wildcard_copies.mkdir(mode=0o700, exist_ok=True)
        wildcard_copy = WildcardCopy(
            asset, request.wildcard, request.copy, request.exchange, state.data_classes
        )
        write_file(path, msgspec.json.encode(wildcard_copy))
    else:
        path.unlink(missing_ok=True)
    return build_governance_summary(state)


def _get_own_version(
    core: CoalitionCore, version_id: bytes
) -> tuple[VerifiedRecord[MaterializationRecord], GovernanceState]:
    record = core.record_set.get(version_id)
    state = record.header.governance if record is not None and record.member == core.identity.member else None
    if not has_body_type(record, MaterializationRecord) or state is None:
        kind = record.header.kind if record is not None else ""
        missing = f"This node has no version {version_id.hex()[:16]} written by your organization."
        raise build_not_found_error(version_id, kind, "a version written by your organization", missing, "")
    return record, state
