"""Manages the assets that this node shares with partners.

The functions start and stop shares, authorize a step's file upload, release approved versions, and decide which shared
files to retain. They run on the worker thread.

Spec: docs/spec/sharing.md.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import islice
from typing import Final

import msgspec

from comity.attestation.evaluation.claims import iter_permitted_partitions
from comity.attestation.state_machines.releases import (
    list_recipients_awaiting_approval,
    list_versions_since_last_copy,
    uses_per_version_approval,
)
from comity.node.access_checks.authorization import iter_unmet_conditions
from comity.node.access_checks.copy_status import (
    build_copy_request,
    iter_partition_copy_statuses,
    list_copy_blockers,
)
from comity.node.access_checks.recipient_checks import require_no_recipient
from comity.node.client.governance_schemas import ReleaseRequest
from comity.node.client.problems import RequestRefusedError
from comity.node.client.share_commands import format_share_command
from comity.node.client.share_schemas import Share, ShareRequest
from comity.node.client.step_schemas import CodedReason
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import format_local_asset_name, is_asset_governed, resolve_asset_id
from comity.node.derived_state.file_checks import explain_unserved_file
from comity.node.derived_state.results import (
    PENDING_VERSIONS_MAX,
    VersionRecord,
    is_copied,
    is_subject_to_version_approval,
    iter_versions_from_head,
)
from comity.node.derived_state.sealing import must_be_sealed
from comity.node.derived_state.shares import (
    RETURN_TABLE_HINT,
    build_missing_file_cause,
    get_latest_generation,
    is_partition_stopped,
    list_sharing_coalitions,
)
from comity.node.derived_state.unconfirmed_restore import (
    build_unconfirmed_restore_error,
    convert_error_to_cause,
)
from comity.node.derived_state.versions import (
    get_version_record,
    list_adverse_findings,
    list_records_across_coalitions,
)
from comity.node.intents.execution.copies import authorize_copy
from comity.node.intents.execution.recipient_observations import (
    sign_recipient_changes,
    sign_unrecorded_changes,
)
from comity.node.intents.execution.reported_refusals import (
    clear_blocked_recipients,
    remember_blocked_recipient,
)
from comity.node.messages.escaping import quote_for_shell, quote_if_needed
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.share_state import write_shares
from comity.node.node_dir.shared_files import RetainedFiles, SharedFileStore, Upload
from comity.node.store.rows import Head
from comity.protocol.bodies.engine_media_types import is_engine_table
from comity.protocol.bodies.execution import Intent, MaterializationRecord, Permit, Start
from comity.protocol.errors import ConfigError, StoreError
from comity.protocol.exchange.partitioning import KEY_SEPARATOR, Partitioning
from comity.protocol.limits import INT_MAX, PARTITIONING_BYTES_MAX
from comity.protocol.serialization.encoding import encode
from comity.protocol.serialization.identifiers import PRODUCTION
from comity.protocol.serialization.verified import VerifiedRecord

RETAINED_VERSION_COUNT: Final = 2
"""Files are retained for the newest version and its predecessor, which a rollback or a step that was just permitted may
still read.
"""
_CHECK_FAILED: Final = "observation_failed"


def update_share(core: CoalitionCore, home: NodeDirectory, request: ShareRequest) -> None:
    """Add or remove the recipients of a share, after signing the change in the node's log.

    The change also applies to transfers in progress, starting with their next byte range.

    Raises:
        `RequestRefusedError`: `form_invalid` if a recipient is not a partner or the asset can't be shared in this
            coalition, `not_found` if there is no matching share to stop, `share_would_widen`, `share_not_signed`, or
            `shares_full` if the shares file can't be written.
    """
    asset = resolve_asset_id(core, request.asset)
    existing = core.shares.get(asset)
    recipients = set(existing.to if existing is not None else ())
    if request.stop:
        stopped = recipients.intersection(request.to or recipients)
        if not stopped:
            recipient_text = " or ".join(map(quote_if_needed, request.to)) or "anyone"
            text = f"{quote_if_needed(request.asset)} is not shared with {recipient_text}."
            raise RequestRefusedError("not_found", text, 404, "To list your shares, run `comity share`.")
        recipients -= stopped
        clear_blocked_recipients(core, asset, stopped)
    else:
        recipients |= _resolve_partner_names(core, request.to)
        _require_shareable(core, asset)
        require_no_recipient(core, [asset])
    now = core.clock.now()
    share = existing or replace(core.stopped_shares.get(asset, Share(asset, [], now)), since=now)
    share = replace(share, to=sorted(recipients))
    if existing is None:
        # Sharing an asset in another coalition must not bring back its stopped partitions.
        for other in core.coalitions:
            if earlier := other.shares.get(asset) or other.stopped_shares.get(asset):
                share = replace(
                    share, stopped_partitions=earlier.stopped_partitions | share.stopped_partitions
                )
    changed = recipients.symmetric_difference(existing.to if existing is not None else ())
    is_widened = not (request.to or request.stop) and (share.is_restricted or (existing and changed))
    if is_widened and not request.may_widen:
        raise _build_widening_error(core, share)
    if request.to or not request.stop:
        share = replace(share, is_restricted=bool(request.to))
    with suppress(StoreError):
        sign_unrecorded_changes(core)
    pairs = ((asset, member) for member in changed)
    sign_recipient_changes(core, "removed" if request.stop else "added", pairs, is_for_all=not request.to)
    try:
        # Stopping a share must take effect even if the disk is full.
        save_share(core, home, share, apply_before_saving=request.stop)
    except RequestRefusedError:
        sign_unrecorded_changes(core)
        raise


def _build_widening_error(core: CoalitionCore, share: Share) -> RequestRefusedError:
    name = format_local_asset_name(core, share.asset)
    text = (
        f"This would share {name} with all members of {core.name}:"
        f" {', '.join(share.to)}. They could fetch any versions that the node already stores, and the share"
        " would not restrict onward sharing."
    )
    hint = (
        "Nothing was changed. To widen the share, run"
        f" `comity share {quote_for_shell(name)} --coalition {quote_for_shell(core.name)} --yes`."
        " To list your shares, omit the asset."
    )
    return RequestRefusedError("share_would_widen", text, hint=hint)


def save_share(core: CoalitionCore, home: NodeDirectory, share: Share, *, apply_before_saving: bool) -> None:
    shares = {**core.stopped_shares, **core.shares, share.asset: share}.values()
    if apply_before_saving:
        core.set_shares(shares)
    try:
        write_shares(home, shares)
    except ConfigError as exc:
        raise RequestRefusedError(
            "shares_full",
            str(exc),
            hint=("The change was not saved. Run the command again before the node restarts."),
        ) from exc
    core.set_shares(shares)


def save_partitioning(
    core: CoalitionCore, home: NodeDirectory, version_id: bytes, partitioning: Partitioning | None
) -> None:
    """Store how a shared asset is partitioned, as reported by the step that wrote its new version.

    Nothing is stored unless this coalition shares the asset and the version is in production.

    Raises:
        `RequestRefusedError`: `shares_full`.
    """
    version = get_version_record(core.coalitions.find_core_with_record(version_id, core), version_id)
    share = core.shares.get(version.body.asset)
    if share is None or version.header.realm != PRODUCTION:
        return
    if not version.body.partition:
        partitioning = Partitioning(())
    elif partitioning is not None:
        partitioning = _drop_unused_partition_keys(core, share.asset, partitioning)
    if partitioning == share.partitioning:
        return
    if partitioning is not None and len(encode(partitioning)) > PARTITIONING_BYTES_MAX:
        partitioning = None
    save_share(core, home, replace(share, partitioning=partitioning), apply_before_saving=True)


def _drop_unused_partition_keys(core: CoalitionCore, asset: str, partitioning: Partitioning) -> Partitioning:
    """Remove dynamic partition keys that have no materialized version from a partitioning shown to partners.

    Such keys can themselves be sensitive data, such as customer IDs, that partners have never seen.
    """
    dimensions = list(partitioning.dimensions)
    for index, dimension in enumerate(dimensions):
        if not dimension.is_dynamic:
            continue
        heads = core.store.list_heads(asset, coalition=core.coalition)
        keys = (head.partition.split(KEY_SEPARATOR, len(dimensions) - 1) for head in heads)
        used = {parts[index] for parts in keys if len(parts) == len(dimensions)}
        dimensions[index] = msgspec.structs.replace(
            dimension, keys=tuple(key for key in dimension.keys if key in used)
        )
    return Partitioning(tuple(dimensions))


def _resolve_partner_names(core: CoalitionCore, names: Sequence[str]) -> set[str]:
    partners = set(core.record_set.epoch.members) - {core.identity.member}
    if not partners:
        text = f"The coalition {core.name} has no other members."
        raise RequestRefusedError(
            "form_invalid",
            text,
            422,
            "Invite a partner first. For the options, run: comity coalition invite --help",
        )
    if others := set(names) - partners:
        text = f"{quote_if_needed(min(others))} is not a partner in {core.name}."
        raise RequestRefusedError(
            "form_invalid", text, 422, f"Your partners are: {', '.join(sorted(partners))}."
        )
    return set(names) or partners


def _require_shareable(core: CoalitionCore, asset: str) -> None:
    name = quote_if_needed(format_local_asset_name(core, asset))
    if "*" in asset:
        raise RequestRefusedError(
            "form_invalid", f"{name} is a pattern. Share each asset individually by name.", 422
        )
    if core.record_set.epoch.find_asset_writer(asset) != core.identity.member:
        raise RequestRefusedError(
            "form_invalid",
            f"{name} does not belong to your organization. Only the member that writes an asset can share"
            " it.",
            422,
        )
    if not is_asset_governed(core, asset):
        patterns = sorted({rule.pattern for bundle in core.policies for rule in bundle.policy.assets})
        option = f"--coalition {quote_for_shell(core.name)}"
        hint = (
            f"The policy covers {', '.join(patterns[:8])}. Run `comity policy review {option}` to create or update"
            f" your copy of it, add an `[[assets]]` entry, and run `comity policy publish {option}`. Every member"
            " must sign the change."
        )
        raise RequestRefusedError(
            "form_invalid", f"The policy of {core.name} does not cover {name}.", 422, hint
        )
    for coalition in core.coalitions.list_active_cores():
        for head in coalition.store.list_heads(asset, coalition=coalition.coalition, limit=1):
            if is_engine_table(get_version_record(coalition, head.actuation).body.content.media_type):
                text = (
                    f"{name} cannot be shared because it is computed inside a database or Spark, so its rows"
                    " never pass through a step."
                )
                raise RequestRefusedError(
                    "form_invalid", text, 422, f"To share this data, {RETURN_TABLE_HINT}."
                )


def require_own_start_record(
    core: CoalitionCore, start_id: bytes
) -> tuple[CoalitionCore, VerifiedRecord[Start]]:
    """Look up this organization's record that a step started work, and return it along with its coalition.

    Raises:
        `RequestRefusedError`: `start_unknown`.
    """
    core = core.coalitions.find_core_with_record(start_id, core)
    start = core.record_set.get(start_id, Start)
    if start is None or start.member != core.identity.member:
        raise RequestRefusedError(
            "start_unknown",
            "Start record not found. The node has no record that your organization's step began work on"
            " this output.",
            404,
        )
    return core, start


def authorize_upload(core: CoalitionCore, start: VerifiedRecord[Start], partition: str) -> Upload | None:
    """Determine which version's file a step may upload to its node for sharing with partners.

    `start` is the record that the step has begun work on the output. Return `None` if the partition is not shared.

    Raises:
        `RequestRefusedError`: `start_unknown` if `start` is for a different partition, or `slot_taken` if the version
            has already been recorded.
    """
    asset = start.body.asset
    if is_partition_stopped(core, asset, partition):
        return None
    permit = core.record_set.get(start.body.permit, Permit)
    intent = core.record_set.get(start.body.intent, Intent)
    if permit is None or intent is None:
        raise RequestRefusedError(
            "start_unknown",
            "The start record has no permit. The node cannot find the permit or intent under which the step"
            " began work on this output.",
            409,
        )
    permitted = next(iter_permitted_partitions(intent.body, permit.body, asset, partition), None)
    if permitted is None or not start.body.covers(partition):
        raise RequestRefusedError(
            "start_unknown",
            "The start record is for a different partition. A step can upload only the partitions that it"
            " told the node it was starting.",
            409,
        )
    generation = permitted.item.generation
    if get_latest_generation(core, asset, partition) >= generation:
        raise RequestRefusedError("slot_taken", "Another run has already materialized this version.")
    return Upload(asset, partition, generation, start.id)


def offer_new_versions(
    core: CoalitionCore, files: SharedFileStore, version_ids: Sequence[bytes]
) -> list[CodedReason]:
    """Offer a shared asset's new versions to partners, and return the causes that block any downloads.

    Every version that needs its own release (see `_needs_release`) is checked, and unapproved ones are recorded as
    waiting. Otherwise, only the first version is checked. This saves time, because versions from one step are usually
    blocked for the same reasons.
    """
    core = core.coalitions.find_core_with_record(version_ids[0], core)
    causes: list[CodedReason] = []
    for number, version in enumerate(core.record_set.get_all(version_ids, MaterializationRecord)):
        if version.header.realm != PRODUCTION:
            continue
        shared = [
            (coalition, counterpart)
            for coalition, counterpart in list_records_across_coalitions(core, version)
            if counterpart.body.asset in coalition.shares
        ]
        stopped = [
            coalition
            for coalition, _ in shared
            if coalition.shares[version.body.asset].stopped_partitions.get(version.body.partition)
            == "stopped"
        ]
        causes += (_build_stopped_cause(coalition, version.body) for coalition in stopped)
        shared = [(coalition, counterpart) for coalition, counterpart in shared if coalition not in stopped]
        if shared and not files.has_version_file(version.body):
            causes.append(build_missing_file_cause(version.body))
            continue
        if shared and (
            text := explain_unserved_file(core, version, requires_full_check=files.requires_full_check)
        ):
            causes.append(CodedReason("share_check_failed", message=text))
            continue
        for coalition, counterpart in shared:
            for member in _list_recipients(coalition, counterpart.body.asset):
                if _needs_release(coalition, counterpart, member):
                    causes += _try_release(coalition, counterpart, member)
                elif number == 0:
                    causes += _check_fetch_blockers(coalition, counterpart, member)
        if shared and core.restore_state.find_unconfirmed_restore() is not None:
            causes.append(
                convert_error_to_cause(
                    build_unconfirmed_restore_error(core, "a share may have been stopped since then")
                )
            )
    return list({cause.message: cause for cause in causes}.values())


def _build_stopped_cause(core: CoalitionCore, version: MaterializationRecord) -> CodedReason:
    command = format_share_command(version.asset, [version.partition])
    text = (
        f"sharing of partition {version.partition!r} has been stopped. To resume it, run"
        f" `{command} --coalition {quote_for_shell(core.name)}`, and materialize the partition again"
    )
    return CodedReason("asset_not_shared", message=text)


def _list_recipients(core: CoalitionCore, asset: str) -> list[str]:
    return [member for member in core.shares[asset].to if member in core.record_set.epoch.members]


def _needs_release(core: CoalitionCore, version: VersionRecord, member: str) -> bool:
    """Check whether a partner may read a version only after this node has signed a release for it.

    This is the case if the policy requires an approval for each version (`each_version`).

    Removing that setting doesn't free the versions that were already waiting. An unreleased version still needs a
    release if it, or the version before it, was recorded as awaiting approval.
    """
    if is_subject_to_version_approval(core, version, member):
        return True
    return [readable.id for readable in list_versions_since_last_copy(core.record_set, version, member)] != [
        version.id
    ]


def _check_fetch_blockers(core: CoalitionCore, version: VersionRecord, member: str) -> list[CodedReason]:
    request = build_copy_request(core, version, member)
    unmet = list(iter_unmet_conditions(request))
    if not unmet:
        return []
    remember_blocked_recipient(core, version, member)
    return list_copy_blockers(request, unmet)


def _try_release(core: CoalitionCore, result: VersionRecord, member: str) -> list[CodedReason]:
    """Record either that a member may download a version that needs approval, or that the version is still waiting.

    Return the causes that block the download, or an empty list if there are none.
    """
    request = ReleaseRequest(result.id.hex(), member, copying=True, sealed=bool(result.body.seal))
    return authorize_copy(core, result.id, request, through_node=True).causes


def release_and_plan_retention(
    core: CoalitionCore, files: SharedFileStore, asset: str, partitions: Iterable[str]
) -> list[RetainedFiles]:
    """Release the approved versions of the given partitions, and return the shared files to retain for each."""
    retained_files: list[RetainedFiles] = []
    coalitions = list_sharing_coalitions(core, asset)
    if core.coalitions.unavailable:
        # An unavailable coalition might share the asset or be blocking a result.
        return []
    if any(
        coalition.record_set.get_governance() is None for coalition in core.coalitions.list_active_cores()
    ):
        # The policies of a new epoch haven't arrived yet. All files are reevaluated when they do.
        return []
    may_wait = any(uses_per_version_approval(coalition.record_set) for coalition in core.coalitions)
    for partition in partitions:
        if is_partition_stopped(core, asset, partition):
            # Also delete the files of versions that are still being written.
            retained_files.append(RetainedFiles(files.get_folder(asset, partition), generation=INT_MAX))
            continue
        retained: list[VersionRecord] = []
        for coalition in coalitions:
            if partition in coalition.shares[asset].stopped_partitions:
                continue
            for head in coalition.store.list_heads(asset, partition, coalition=coalition.coalition):
                newest = _iter_usable_versions(
                    coalition, islice(iter_versions_from_head(coalition, head), PENDING_VERSIONS_MAX)
                )
                retained += islice(newest, RETAINED_VERSION_COUNT)
                if may_wait:
                    _release_approved_versions(coalition, files, head)
                    retained += _iter_usable_versions(
                        coalition,
                        (r.version for r in iter_partition_copy_statuses(coalition, head) if not r.reason),
                    )
        names = {files.get_version_path(version.body).name for version in retained}
        retained_files.append(
            RetainedFiles(
                files.get_folder(asset, partition), names, get_latest_generation(core, asset, partition)
            )
        )
    return retained_files


def _release_approved_versions(core: CoalitionCore, files: SharedFileStore, head: Head) -> None:
    """Let each partner download the newest version of a partition that has been approved for that partner.

    If a partner was only just added, the partition's latest version is recorded as awaiting approval for that partner.
    """
    if core.restore_state.find_unconfirmed_restore() is not None:
        return
    waiting = set(_list_recipients(core, head.asset))
    newest = get_version_record(core, head.actuation)
    if files.has_version_file(newest.body):
        for member in sorted(waiting.difference(list_recipients_awaiting_approval(core.record_set, newest))):
            if _needs_release(core, newest, member) and not is_copied(core, newest, member):
                _try_release(core, newest, member)
    for result in list(iter_partition_copy_statuses(core, head)):
        if result.state != "approved" or result.recipient not in waiting:
            continue
        if files.has_version_file(result.version.body) and not _try_release(
            core, result.version, result.recipient
        ):
            waiting.remove(result.recipient)


def _iter_usable_versions(core: CoalitionCore, versions: Iterable[VersionRecord]) -> Iterator[VersionRecord]:
    """Yield the versions that are not invalidated, not out of date, and sealed if the current policy requires it."""
    for version in versions:
        if _has_blocking_finding(core, version):
            continue
        if version.body.seal or not must_be_sealed(core, version):
            yield version


def _has_blocking_finding(core: CoalitionCore, version: VersionRecord) -> bool:
    """Check whether any coalition has a finding against a version, other than a failed check."""
    for record in list_records_across_coalitions(core, version):
        if any(finding.cause.code != _CHECK_FAILED for finding in list_adverse_findings(*record)):
            return True
    return False
