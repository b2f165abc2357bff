"""Authorizes and records partners' downloads of shared files, and prepares this node's own download requests.

Neither node stores any transfer state, so a download can resume at any offset. These functions run on the worker
thread.

Spec: docs/spec/sharing.md.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from itertools import takewhile
from pathlib import Path
from typing import Literal, NamedTuple

from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.evaluation.claims import list_permitted_groups
from comity.attestation.state_machines.releases import has_fetched, sign_first_fetch_record
from comity.node.access_checks.authorization import AccessGrant
from comity.node.access_checks.request import AccessRequest, CoalitionPermit, list_step_permits
from comity.node.client.problems import RequestRefusedError, parse_hex_id
from comity.node.client.share_schemas import FetchRangeRequest, PartnerFile
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import resolve_asset_id
from comity.node.derived_state.results import (
    VersionRecord,
    find_last_copied_version,
    is_subject_to_version_approval,
)
from comity.node.derived_state.sealing import iter_permitted_inputs
from comity.node.derived_state.shares import get_latest_generation, get_transfer_media_type
from comity.node.derived_state.stopped_inputs import map_shared_assets
from comity.node.intents.execution import permitted_reads
from comity.node.intents.execution.reported_refusals import clear_copy_refusals
from comity.node.intents.execution.sealing_keys import (
    find_already_released_versions,
    record_release,
    require_ready_to_seal,
)
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.shared_files import SharedFileStore, get_file_size
from comity.protocol.bodies.execution import MaterializationRecord, ShareRelease
from comity.protocol.exchange.file_ranges import FileRangeHeader, FileRangeRequest
from comity.protocol.limits import FILE_RANGE_BYTES, INT_MAX, KEYS_MAX
from comity.protocol.serialization.name_escaping import unescape_asset_names

# The writer's side


def authorize_file_download(
    core: CoalitionCore, files: SharedFileStore, member: str, request: FileRangeRequest
) -> tuple[FileRangeHeader, list[Path]]:
    """Authorize a member's request to download a range of shared files, and return the files' sizes and paths.

    The transfer has been recorded by the time this function returns.

    Raises:
        `RequestRefusedError`: any error from `authorize_reader`, or `version_replaced` or `shared_file_missing` if this
            node does not have the first file.
    """
    active_permit = permitted_reads.require_partner_permit(core, request.permit, "fetch")
    if active_permit.intent.member != member:
        raise RequestRefusedError("fetch_refused", "The permit belongs to a different member.")
    first, *others = permitted_reads.require_own_permitted_inputs(active_permit, request.versions, "fetch")
    first_size = get_file_size(files.get_version_path(first.body))
    versions = [first]
    sizes = [first_size or 0]
    for version in others:
        size = get_file_size(files.get_version_path(version.body))
        if size is None or sum(sizes) + size - request.offset > FILE_RANGE_BYTES:
            break
        versions.append(version)
        sizes.append(size)
    fetch = AccessRequest(
        "fetch",
        core,
        [(core, version) for version in versions],
        [active_permit],
        member,
        # A missing file gets its own error.
        requires_full_check=files.requires_full_check and first_size is not None,
    )
    grant = permitted_reads.authorize_reader(fetch)
    if first_size is None:
        raise _build_missing_file_error(core, first, member)
    if request.offset > first_size:
        raise RequestRefusedError(
            "fetch_refused", "The offset is past the end of the file that the download request refers to."
        )
    _record_download(grant)
    return FileRangeHeader(tuple(sizes)), [files.get_version_path(version.body) for version in versions]


def _build_missing_file_error(core: CoalitionCore, record: VersionRecord, member: str) -> RequestRefusedError:
    version = record.body
    version_label = f"version {version.generation} of {version.asset}" + (
        f"@{version.partition}" if version.partition else ""
    )
    newest = get_latest_generation(core, version.asset, version.partition)
    text = (
        f"The writer's node has no file for {version_label}. A share covers only versions created after it starts,"
        " so the writer must materialize a new version"
    )
    if is_subject_to_version_approval(core, record, member):
        # Use the last copied version, because retrying would not get the reader a version that is awaiting approval.
        newest = (find_last_copied_version(core, record, member) or record).body.generation
        text += " and have it approved"
    if newest > version.generation:
        return RequestRefusedError("version_replaced", f"A newer version has replaced {version_label}.")
    return RequestRefusedError("shared_file_missing", f"{text}.")


def _record_download(grant: AccessGrant[Literal["fetch"]]) -> None:
    """Record that a member downloaded the given versions, once per version and permit.

    The first time that a member downloads a version, the node also signs a record that the member now has a copy.
    """
    request = grant.request
    ((core, intent, permit),) = request.permits
    member = request.receiver
    share_release = ShareRelease(
        NO_SALT, to=intent.body.requester, intent=intent.id, permit=permit.id, files=True
    )
    recorded = find_already_released_versions(core, share_release)
    versions = [version for _, version in request.versions if version.id not in recorded]
    if not versions:
        return
    uncopied = [version for version in versions if not has_fetched(core.record_set, version, member)]
    copies = [
        sign_first_fetch_record(
            core.record_set, core.identity.signing_identity, version, member, permit.id, core.clock.now()
        )
        for version in uncopied
    ]
    if core.publish(copies, {member, *_collect_member_owners(core, uncopied)}).rejected:
        raise RequestRefusedError("fetch_refused", "The writer's node could not record the transfer.")
    by_asset: defaultdict[str, list[bytes]] = defaultdict(list)
    for version in versions:
        by_asset[version.body.asset].append(version.id)
        clear_copy_refusals(core, version, member)
    record_release(core, share_release, by_asset)


def _collect_member_owners(core: CoalitionCore, versions: Sequence[VersionRecord]) -> set[str]:
    states = (version.header.governance for version in versions)
    owners = {owner for state in states if state is not None for owner in state.owners}
    return owners & core.record_set.epoch.members.keys()


# The reader's side


class OutgoingFileRequest(NamedTuple):
    permit: CoalitionPermit
    writer: str
    message: FileRangeRequest


def _require_permits(core: CoalitionCore, intent: bytes) -> list[CoalitionPermit]:
    permits = list_step_permits(core, intent)
    if not permits:
        raise RequestRefusedError("permit_expired", "The intent does not currently have a permit.")
    return permits


def list_partner_files(core: CoalitionCore, intent: bytes, name: str) -> list[PartnerFile]:
    """Return the files of a partner's asset that a local step needs for its permitted outputs, one per partition.

    If a version is recorded in several of the step's coalitions, prefer one in which the partner serves the file.
    """
    asset = resolve_asset_id(core, name)
    by_partition = dict[str, PartnerFile]()
    for coalition, intent_record, permit in _require_permits(core, intent):
        stopped = map_shared_assets([coalition]).get(asset)
        for origin, version in iter_permitted_inputs(
            coalition, intent_record, list_permitted_groups(intent_record.body, permit.body.claims)
        ):
            # Skip cross-coalition inputs, because a partner's version is also listed as an input in its own coalition.
            if (origin, version.body.asset) == (coalition, asset):
                body = version.body
                if body.partition in by_partition and (stopped is None or body.partition in stopped):
                    continue
                size = (body.shared or body.content).size
                salted = body.content.salted and body.shared is None
                by_partition[body.partition] = PartnerFile(
                    version.id.hex(),
                    body.partition,
                    size,
                    get_transfer_media_type(body),
                    salted,
                    bool(body.seal),
                )
    return [by_partition[partition] for partition in sorted(by_partition)]


def build_file_request(
    core: CoalitionCore, home: NodeDirectory, request: FetchRangeRequest
) -> OutgoingFileRequest:
    """Build the request that asks a partner's node for the files of some of a local step's inputs.

    The partner's node checks that the permit covers those inputs.

    Raises:
        `RequestRefusedError`: `form_invalid`, `not_found`, `sealing_unready`, or any error from
            `authorize_or_request_new_vote`.
    """
    if not 1 <= len(request.versions) <= KEYS_MAX:
        raise RequestRefusedError(
            "form_invalid", f"The request field `versions` must have between 1 and {KEYS_MAX} entries.", 422
        )
    if not 0 <= request.offset <= INT_MAX:
        raise RequestRefusedError("form_invalid", "The request field `offset` is out of range.", 422)
    ids = tuple(parse_hex_id(version, "versions") for version in request.versions)
    permits = _require_permits(core, parse_hex_id(request.intent, "intent"))
    if not request.offset:
        # The writer checks access for each range, but only this node knows the step's permits in other coalitions.
        permitted_reads.authorize_or_request_new_vote(AccessRequest("own_key", core, permits=permits))
        require_ready_to_seal(home, permits)
    for active_permit in permits:
        version = active_permit.core.record_set.get(ids[0], MaterializationRecord)
        if version is None:
            continue
        if version.member == core.identity.member:
            text = (
                "This asset belongs to your organization. Refer to it with your own domain:"
                f" {unescape_asset_names(version.body.asset)}"
            )
            raise RequestRefusedError("form_invalid", text, 422)
        # The step requests the files that another coalition serves later, as it does those that don't fit the range.
        recorded = active_permit.core.store.find_existing_ids(ids) if len(permits) > 1 else set(ids)
        ids = tuple(takewhile(recorded.__contains__, ids))
        return OutgoingFileRequest(
            active_permit, version.member, FileRangeRequest(active_permit.permit.id, ids, request.offset)
        )
    raise RequestRefusedError("not_found", "This version was not found in any of the step's coalitions.", 404)


def renew_rejected_permit(lapsed: CoalitionPermit) -> None:
    """Request a new vote after a partner's node rejected a permit as expired.

    The partner's clock may be ahead of this node's clock.
    """
    tracked = lapsed.core.requester.get_tracked_intent(lapsed.intent.id)
    current_permit = tracked.current_permit if tracked is not None else None
    if current_permit is not None and current_permit.id == lapsed.permit.id:
        lapsed.core.retry_vote_request(lapsed.intent.id)
