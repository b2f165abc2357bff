"""`comity share`: the columns that a share lets leave, what it still lacks, and who has fetched which version.

Functions of the core.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Iterator, Mapping
from dataclasses import replace
from functools import partial
from itertools import chain
from typing import Final

from comity.attestation.policy.releases import EVERYBODY, releasable_classes
from comity.attestation.state_machines.releases import MEMBER, ReleaseNeeds, agreements, subject_of
from comity.node.access_checks.authorization import unmet_by
from comity.node.access_checks.copy_status import copy_causes, copy_request
from comity.node.client.export_schemas import REVIEW
from comity.node.client.share_schemas import Share, ShareRecipient, ShareState
from comity.node.core.core import CoalitionCore
from comity.node.core.heads import standing
from comity.node.core.peers import PeerConnection
from comity.node.derived_state.assets import governance_in, governs, named_here
from comity.node.derived_state.exports import list_of
from comity.node.derived_state.results import VersionRecord, is_copied
from comity.node.derived_state.shares import RETURN_A_TABLE, file_missing, file_type_of
from comity.node.derived_state.unconfirmed_restore import restore_refusal, term_of
from comity.node.messages.copy_causes import copy_lacks
from comity.node.messages.escaping import word
from comity.node.node_dir.shared_files import SharedFileStore
from comity.node.views.uses import in_portions
from comity.protocol.bodies.execution import MaterializationRecord, Permit, ShareRelease
from comity.protocol.decision_inputs.masked_columns import OLDER_ROWS
from comity.protocol.exchange.sealing import keys_subject
from comity.protocol.serialization.identifiers import member_of
from comity.protocol.serialization.name_escaping import column_as_written

RECORDS_READ_MAX: Final = 1_000
"""The newest records of an asset's fetches that are read. `comity uses` reads all."""
FETCHES_SINCE: Final = (0, 5)
READS_TERMS_SINCE: Final = (0, 6)


def relay_words(member: str, relay: str) -> str:
    return (
        f"{member} is reachable only through the node at {relay}, which has not enabled relaying of tables."
        " Its operator can set `relay_tables = true` in node.toml and restart the node. Alternatively, you"
        f" or {member} can open a port"
    )


def state_of(
    core: CoalitionCore, files: SharedFileStore, asset: str, seen: Mapping[str, PeerConnection]
) -> ShareState:
    share = core.shares.get(asset)
    if share is None:
        stopped = core.stopped_shares.get(asset)
        return ShareState(asset, core.name, [], is_restricted=stopped is not None and stopped.is_restricted)
    newest, fetched = _newest_version(core, asset), _last_fetches(core, asset)
    recipients = [
        replace(
            fetched.get(member) or ShareRecipient(member, []),
            missing=[*_missing_for(core, asset, newest, member), *_relays_missing(member, seen)],
            warnings=list(_check_release(core, member, share)),
        )
        for member in share.to
    ]
    lists = {other: list_of(other, asset) for other in core.coalitions.present() if governs(other, asset)}
    closed = [listed for listed in lists.values() if listed is not None]
    columns = newest.body.content.columns if newest is not None else ()
    if closed:
        columns = tuple(name for name in closed[0] if all(name in listed for listed in closed))
    has_file = newest is not None and files.path_of(newest.body).exists()
    missing = [
        f"the policy of {other.name} has no column allowlist for this asset. Run its step once, then run"
        f" `{REVIEW} --coalition {word(other.name)}`"
        for other, listed in lists.items()
        if listed == ()
    ]
    if newest is not None and not has_file:
        missing += _why_no_file(newest, share.since)
    if core.read_audit_mode().covers(asset):
        missing.append(
            "the asset is in audit mode, so its versions are not recorded. See `comity audit-mode`"
        )
    if core not in lists:
        missing.append(f"the policy of {core.name} no longer covers {named_here(core, asset)}")
    if core.restored.unconfirmed() is not None:
        missing.append(term_of(restore_refusal(core, "the share may have been stopped since then")).message)
    return ShareState(
        asset,
        core.name,
        recipients,
        share.since,
        list(map(column_as_written, columns)),
        is_closed=bool(closed),
        generation=newest.body.generation if newest is not None else 0,
        has_file=has_file,
        bytes_kept=files.bytes_in(files.folder_of(asset)),
        missing=missing,
        is_restricted=share.is_restricted,
    )


def _check_release(core: CoalitionCore, member: str, share: Share) -> Iterator[str]:
    """Warn if a recipient reports a release that cannot fetch shares or ignores their terms."""
    reported = [text for node, text in core.node_versions.items() if member_of(node) == member]
    oldest = min((tuple(map(int, re.findall(r"[0-9]+", text)[:2])) for text in reported), default=None)
    if oldest is None:
        yield (
            f"{member} has not reported its Comity version since this node started. It needs at least Comity"
            " 0.5.0 to fetch a share and 0.6.0 to enforce a recipient list."
        )
    elif oldest < FETCHES_SINCE:
        yield f"{member} runs Comity 0.4.0 or earlier, which cannot fetch a share. Ask it to upgrade."
    elif oldest < READS_TERMS_SINCE:
        if share.is_restricted:
            yield (
                f"{member} runs Comity 0.5.0, which ignores the recipient list and can pass the data on without your"
                " consent. Ask it to upgrade."
            )
        if share.partitioning is not None and any(part.windows for part in share.partitioning.dimensions):
            yield (
                f"{member} runs Comity 0.5.0, which ignores time windows, so its monthly or weekly assets can silently"
                " load a single partition. Ask it to upgrade."
            )


def _why_no_file(version: VersionRecord, since: int) -> list[str]:
    """A sentence if a version without a file suggests that the next one will have none either."""
    content = version.body.content
    if file_type_of(version.body):
        return []
    if version.header.at > since:
        return [file_missing(version.body).message]
    if content.media_type.endswith(OLDER_ROWS) or not content.columns:
        return [
            (
                "the latest version may not be a complete table returned by its step. In that case,"
                f" {RETURN_A_TABLE}"
            )
        ]
    return []


def _newest_version(core: CoalitionCore, asset: str) -> VersionRecord | None:
    """The version that was recorded last, in any partition, or the one that counts in its place."""
    heads = {head.actuation: head for head in core.store.heads(asset, coalition=core.coalition)}
    records = sorted(core.store.get(heads), key=lambda record: record.header.at)
    head = standing(core.holdings, heads[records[-1].id]) if records else None
    return core.holdings.get(head.actuation, MaterializationRecord) if head is not None else None


def _missing_for(core: CoalitionCore, asset: str, newest: VersionRecord | None, member: str) -> list[str]:
    if member not in core.holdings.epoch.members:
        return [f"{member} is no longer a member of {core.name}"]
    if newest is None:
        return [cause.message for cause in copy_lacks(asset, member, _needs_foreseen(core, asset, member))]
    request = copy_request(core, newest, member)
    if request.results and is_copied(core, newest, member):
        return []
    unmet = list(unmet_by(request))
    return [cause.message for cause in copy_causes(request, unmet)] if unmet else []


def _needs_foreseen(core: CoalitionCore, asset: str, member: str) -> ReleaseNeeds:
    """The needs of a first version, by the classes of the asset's entries. Its inputs may add others."""
    governance = governance_in(core)
    classes = sorted({rule.data_class for rule in governance.rules_for(asset)})
    terms = releasable_classes((bundle.policy for bundle in governance.bundles), classes, member)
    agreed = agreements(core.holdings, core.holdings.about(subject_of(asset)), core.clock.now())
    is_approved = any(record.body.parameters.get(MEMBER) in (member, EVERYBODY) for record in agreed)
    approvals = terms.each_version if is_approved else terms.approvals
    return ReleaseNeeds(terms.withheld, approvals, each_version=terms.each_version)


def _relays_missing(member: str, seen: Mapping[str, PeerConnection]) -> Iterator[str]:
    for node, connection in seen.items():
        if member_of(node) == member and connection.is_relay_unwilling:
            yield relay_words(member, member_of(connection.relay))


def _last_fetches(core: CoalitionCore, asset: str) -> dict[str, ShareRecipient]:
    """By member: the version that this node has given last."""
    last: dict[str, ShareRecipient] = {}
    rows = chain.from_iterable(in_portions(partial(core.store.filed, keys_subject(asset))))
    for row in reversed(deque(rows, RECORDS_READ_MAX)):
        given = (
            row.read(ShareRelease)
            if (row.kind, row.member) == ("share_release", core.identity.member)
            else None
        )
        if given is None or not given.files:
            continue
        permit = core.holdings.get(given.permit, Permit)
        member = permit.member if permit is not None else member_of(given.to or "")
        if member in last:
            continue
        for version in core.holdings.get_all(given.versions[-1:], MaterializationRecord):
            body = version.body
            last[member] = ShareRecipient(
                member, [], version.id.hex(), body.generation, body.partition, row.at
            )
    return last
