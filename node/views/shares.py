"""Builds the status that `comity share` shows for a shared asset.

The status lists the columns that are exported, what still blocks the share, and who has fetched which version. The
functions run on the node's worker thread.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Mapping
from dataclasses import replace
from functools import partial
from itertools import chain
from typing import Final

from comity.attestation.policy.releases import EVERYBODY, get_release_terms_for_classes, is_listed_approver
from comity.attestation.state_machines.releases import (
    MEMBER,
    ReleaseNeeds,
    compute_release_subject,
    iter_valid_release_approvals,
)
from comity.node.access_checks.authorization import iter_unmet_conditions
from comity.node.access_checks.copy_status import build_copy_request, list_copy_blockers
from comity.node.client.export_schemas import REVIEW_COMMAND
from comity.node.client.share_schemas import ShareRecipient, ShareState
from comity.node.core.core import CoalitionCore
from comity.node.core.heads import resolve_effective_head
from comity.node.core.peers import PeerConnection
from comity.node.derived_state.assets import format_local_asset_name, is_asset_governed, require_governance
from comity.node.derived_state.exports import get_column_allowlist
from comity.node.derived_state.file_checks import (
    explain_unserved_file,
    get_check_level,
    list_unchecked_partitions,
)
from comity.node.derived_state.renamed_shares import list_missing_own_entries
from comity.node.derived_state.results import VersionRecord, is_copied
from comity.node.derived_state.share_grants import list_recipient_changes
from comity.node.derived_state.shares import (
    RETURN_TABLE_HINT,
    build_missing_file_cause,
    get_transfer_media_type,
)
from comity.node.derived_state.unconfirmed_restore import (
    build_unconfirmed_restore_error,
    convert_error_to_cause,
)
from comity.node.messages.copy_causes import explain_missing_permissions
from comity.node.messages.escaping import quote_for_shell
from comity.node.node_dir.shared_files import SharedFileStore
from comity.node.views.uses import iter_record_batches
from comity.protocol.bodies.execution import MaterializationRecord, Permit, ShareRelease
from comity.protocol.decision_inputs.masked_columns import OLDER_ROWS_SUFFIX
from comity.protocol.exchange.sealing import compute_key_release_subject
from comity.protocol.serialization.identifiers import get_member_id
from comity.protocol.serialization.name_escaping import unescape_column_name

RECORDS_READ_MAX: Final = 1_000
"""The number of an asset's most recent fetch records to read. In contrast, `comity uses` reads all of them."""


def format_relay_disabled_message(member: str, relay: str) -> str:
    return (
        f"{member} is reachable only through the node at {relay}, which has not enabled relaying of tables."
        " Its operator can set `relay_tables = true` in node.toml and restart the node. Alternatively, you"
        f" or {member} can open a port"
    )


def get_share_state(
    core: CoalitionCore, files: SharedFileStore, asset: str, connections: Mapping[str, PeerConnection]
) -> ShareState:
    share = core.shares.get(asset)
    if share is None:
        stopped = core.stopped_shares.get(asset)
        return ShareState(asset, core.name, [], is_restricted=stopped is not None and stopped.is_restricted)
    newest = _find_latest_version(core, asset)
    fetched = _find_last_fetches(core, asset)
    recipients = [
        replace(
            fetched.get(member) or ShareRecipient(member, []),
            missing=[
                *_list_recipient_blockers(core, asset, newest, member),
                *_iter_relay_blockers(member, connections),
            ],
            granted=list_recipient_changes(core, asset, member),
        )
        for member in share.to
    ]
    allowlists = {
        other: get_column_allowlist(other, asset)
        for other in core.coalitions.list_active_cores()
        if is_asset_governed(other, asset)
    }
    closed = [allowlist for allowlist in allowlists.values() if allowlist is not None]
    columns = newest.body.content.columns if newest is not None else ()
    if closed:
        columns = tuple(name for name in closed[0] if all(name in allowlist for allowlist in closed))
    has_file = newest is not None and files.has_version_file(newest.body)
    missing = [
        f"the policy of {other.name} has no column allowlist for this asset. Run its step once, then run"
        f" `{REVIEW_COMMAND} --coalition {quote_for_shell(other.name)}`"
        for other, allowlist in allowlists.items()
        if allowlist == ()
    ]
    if newest is not None and not has_file:
        missing += _explain_missing_file(newest, share.since)
    if core.read_audit_mode().covers(asset):
        missing.append(
            "the asset is in audit mode, so its versions are not recorded. See `comity audit-mode`"
        )
    if core not in allowlists:
        missing.append(
            f"the policy of {core.name} no longer covers {format_local_asset_name(core, asset)}, so new versions aren't"
            " shared. To stop serving the existing ones, use --stop"
        )
    if core.restore_state.find_unconfirmed_restore() is not None:
        missing.append(
            convert_error_to_cause(
                build_unconfirmed_restore_error(core, "the share may have been stopped since then")
            ).message
        )
    state = ShareState(
        asset,
        core.name,
        recipients,
        share.since,
        list(map(unescape_column_name, columns)),
        stopped_partitions=share.stopped_partitions,
        is_closed=bool(closed),
        generation=newest.body.generation if newest is not None else 0,
        has_file=has_file,
        bytes_kept=files.compute_folder_size(files.get_folder(asset)),
        missing=missing,
        warnings=list_missing_own_entries(core, asset),
        is_restricted=share.is_restricted,
    )
    return _add_file_checks(core, files, state, newest if has_file else None)


def _add_file_checks(
    core: CoalitionCore, files: SharedFileStore, state: ShareState, newest: VersionRecord | None
) -> ShareState:
    unchecked = list_unchecked_partitions(
        core, state.asset, files.has_version_file, requires_full_check=files.requires_full_check
    )
    state = replace(state, unchecked_partitions=unchecked, can_check=files.can_check)
    if newest is None:
        return state
    if text := explain_unserved_file(core, newest, requires_full_check=files.requires_full_check):
        state.missing.append(text)
    return replace(state, check=get_check_level(core, newest))


def _explain_missing_file(version: VersionRecord, since: int) -> list[str]:
    """Explain why a version has no file for partners to download.

    Return an empty list if the version has such a file, or if the asset's next version probably will.
    """
    content = version.body.content
    if get_transfer_media_type(version.body):
        return []
    if version.header.at > since:
        return [build_missing_file_cause(version.body).message]
    if content.media_type.endswith(OLDER_ROWS_SUFFIX) or not content.columns:
        return [
            (
                "the latest version may not be a complete table returned by its step. In that case,"
                f" {RETURN_TABLE_HINT}"
            )
        ]
    return []


def _find_latest_version(core: CoalitionCore, asset: str) -> VersionRecord | None:
    """Return the asset's most recently recorded version in any partition that is still shared.

    If that version was rolled back, return the version that is in effect in its place.
    """
    stopped = core.shares[asset].stopped_partitions
    heads = {
        head.actuation: head
        for head in core.store.list_heads(asset, coalition=core.coalition)
        if head.partition not in stopped
    }
    records = sorted(core.store.get(heads), key=lambda record: record.header.at)
    head = resolve_effective_head(core.record_set, heads[records[-1].id]) if records else None
    return core.record_set.get(head.actuation, MaterializationRecord) if head is not None else None


def _list_recipient_blockers(
    core: CoalitionCore, asset: str, newest: VersionRecord | None, member: str
) -> list[str]:
    if member not in core.record_set.epoch.members:
        return [f"{member} is no longer a member of {core.name}"]
    if newest is None:
        return [
            cause.message
            for cause in explain_missing_permissions(
                asset, member, _predict_release_needs(core, asset, member)
            )
        ]
    request = build_copy_request(core, newest, member)
    if request.results and is_copied(core, newest, member):
        return []
    unmet = list(iter_unmet_conditions(request))
    return [cause.message for cause in list_copy_blockers(request, unmet)] if unmet else []


def _predict_release_needs(core: CoalitionCore, asset: str, member: str) -> ReleaseNeeds:
    """Predict the approvals and other requirements for releasing an asset to `member`, before any version exists.

    The prediction uses the data classes in the asset's policy entries. A real version may inherit more classes from its
    inputs.
    """
    governance = require_governance(core)
    classes = sorted({rule.data_class for rule in governance.list_asset_rules(asset)})
    policies = [bundle.policy for bundle in governance.policies]
    terms = get_release_terms_for_classes(policies, classes, member)
    agreement_records = iter_valid_release_approvals(
        core.record_set, core.record_set.list_by_subject(compute_release_subject(asset)), core.clock.now()
    )
    is_approved = any(
        record.role == "subject" and record.body.parameters.get(MEMBER) in (member, EVERYBODY)
        for record in agreement_records
        if record.member == core.identity.member
        or is_listed_approver(policies, governance.taxonomy, terms.approvals, record.member)
    )
    approvals = terms.each_version if is_approved else terms.approvals
    return ReleaseNeeds(terms.withheld, approvals, each_version=terms.each_version)


def _iter_relay_blockers(member: str, connections: Mapping[str, PeerConnection]) -> Iterator[str]:
    for node, connection in connections.items():
        if get_member_id(node) == member and connection.is_relay_unwilling:
            yield format_relay_disabled_message(member, get_member_id(connection.relay))


def _find_last_fetches(core: CoalitionCore, asset: str) -> dict[str, ShareRecipient]:
    """Return the version of an asset that each member most recently fetched from this node, keyed by member."""
    last: dict[str, ShareRecipient] = {}
    rows = chain.from_iterable(
        iter_record_batches(partial(core.store.list_rows_by_subject, compute_key_release_subject(asset)))
    )
    for row in reversed(deque(rows, RECORDS_READ_MAX)):
        release = (
            row.read_body(ShareRelease)
            if (row.kind, row.member) == ("share_release", core.identity.member)
            else None
        )
        if release is None or not release.files:
            continue
        permit = core.record_set.get(release.permit, Permit)
        member = permit.member if permit is not None else get_member_id(release.to or "")
        if member in last:
            continue
        for version in core.record_set.get_all(release.versions[-1:], MaterializationRecord):
            body = version.body
            last[member] = ShareRecipient(
                member, [], version.id.hex(), body.generation, body.partition, row.at
            )
    return last
