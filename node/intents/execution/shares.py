"""Begins and stops shares, admits a step's file for partners, releases approved results, and says which files stay.

Functions of the core.

Spec: docs/spec/sharing.md.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from itertools import islice
from typing import Final

import msgspec

from comity.attestation.evaluation.claims import permitted_items
from comity.attestation.state_machines.releases import back_to_copy, has_results, recipients_waited_for
from comity.node.access_checks.authorization import unmet_by
from comity.node.access_checks.copy_status import copy_causes, copy_request, results_in
from comity.node.client.governance_schemas import ReleaseRequest
from comity.node.client.problems import RequestRefusedError
from comity.node.client.share_schemas import Share, ShareRequest
from comity.node.client.step_schemas import CodedReason
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import asset_id, governs, named_here
from comity.node.derived_state.results import WAITING_MAX, VersionRecord, is_copied, is_result, versions_in
from comity.node.derived_state.sealing import must_be_sealed
from comity.node.derived_state.shares import (
    RETURN_A_TABLE,
    file_missing,
    newest_generation,
    sharing_coalitions,
)
from comity.node.derived_state.unconfirmed_restore import restore_refusal, term_of
from comity.node.derived_state.versions import findings_against, held_version, with_twins
from comity.node.intents.execution.copies import releasable_to
from comity.node.intents.execution.reported_refusals import forget_recipients, note_held_back
from comity.node.messages.escaping import named
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.share_state import write_shares
from comity.node.node_dir.shared_files import RetainedFiles, SharedFileStore, Upload
from comity.node.store.rows import Head
from comity.protocol.bodies.engine_media_types import is_in_engine
from comity.protocol.bodies.execution import Intent, MaterializationRecord, Permit, Start
from comity.protocol.errors import ConfigError
from comity.protocol.exchange.partitioning import KEY_SEPARATOR, Partitioning
from comity.protocol.limits import PARTITIONING_BYTES_MAX
from comity.protocol.serialization.encoding import encode
from comity.protocol.serialization.identifiers import PRODUCTION
from comity.protocol.serialization.verified import VerifiedRecord

NEWEST_KEPT: Final = 2
"""The newest version, and the one before it: a step that was just permitted reads that one, and so does a rollback."""
_CHECK_FAILED: Final = "observation_failed"


def change(core: CoalitionCore, home: NodeDirectory, form: ShareRequest) -> None:
    """Add or remove the recipients of a share. It holds for the next range of any transfer.

    Raises:
        Refused: `form_invalid`: a recipient is no partner, or the asset cannot be shared in this coalition;
            `not_found`: there is no such share to stop; `shares_full`: the note cannot be written.
    """
    asset = asset_id(core, form.asset)
    before = core.shares.get(asset)
    recipients = set(before.to if before is not None else ())
    if form.stop:
        stopped = recipients.intersection(form.to or recipients)
        if not stopped:
            whom = " or ".join(map(named, form.to)) or "anyone"
            text = f"{named(form.asset)} is not shared with {whom}."
            raise RequestRefusedError("not_found", text, 404, "To list your shares, run `comity share`.")
        recipients -= stopped
        forget_recipients(core, asset, stopped)
    else:
        recipients |= _partners_named(core, form.to)
        _require_shareable(core, asset)
    now = core.clock.now()
    share = before or replace(core.stopped_shares.get(asset, Share(asset, [], now)), since=now)
    share = replace(share, to=sorted(recipients))
    if form.to or not form.stop:
        share = replace(share, is_restricted=bool(form.to))
    # A share stops even if the disk is full.
    _save_share(core, home, share, applies_unsaved=form.stop)


def _save_share(core: CoalitionCore, home: NodeDirectory, share: Share, *, applies_unsaved: bool) -> None:
    shares = {**core.stopped_shares, **core.shares, share.asset: share}.values()
    if applies_unsaved:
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
    """Store the partitioning that a step reported with a new production version, if this coalition shares the asset.

    Raises:
        Refused: `shares_full`.
    """
    version = held_version(core.coalitions.holder(version_id, core), version_id)
    share = core.shares.get(version.body.asset)
    if share is None or version.header.realm != PRODUCTION:
        return
    if not version.body.partition:
        partitioning = Partitioning(())
    elif partitioning is not None:
        partitioning = _hide_unused_keys(core, share.asset, partitioning)
    if partitioning == share.partitioning:
        return
    if partitioning is not None and len(encode(partitioning)) > PARTITIONING_BYTES_MAX:
        partitioning = None
    _save_share(core, home, replace(share, partitioning=partitioning), applies_unsaved=True)


def _hide_unused_keys(core: CoalitionCore, asset: str, partitioning: Partitioning) -> Partitioning:
    """Drop dynamic keys that have no version. They are data, such as customer IDs, that partners have never seen."""
    dimensions = list(partitioning.dimensions)
    for index, dimension in enumerate(dimensions):
        if not dimension.is_dynamic:
            continue
        heads = core.store.heads(asset, coalition=core.coalition)
        keys = (head.partition.split(KEY_SEPARATOR, len(dimensions) - 1) for head in heads)
        used = {parts[index] for parts in keys if len(parts) == len(dimensions)}
        dimensions[index] = msgspec.structs.replace(
            dimension, keys=tuple(key for key in dimension.keys if key in used)
        )
    return Partitioning(tuple(dimensions))


def _partners_named(core: CoalitionCore, names: Sequence[str]) -> set[str]:
    partners = set(core.holdings.epoch.members) - {core.identity.member}
    if not partners:
        text = f"The coalition {core.name} has no other members."
        raise RequestRefusedError(
            "form_invalid",
            text,
            422,
            "Invite a partner first. For the options, run: comity coalition invite --help",
        )
    if others := set(names) - partners:
        text = f"{named(min(others))} is not a partner in {core.name}."
        raise RequestRefusedError(
            "form_invalid", text, 422, f"Your partners are: {', '.join(sorted(partners))}."
        )
    return set(names) or partners


def _require_shareable(core: CoalitionCore, asset: str) -> None:
    name = named(named_here(core, asset))
    if "*" in asset:
        raise RequestRefusedError(
            "form_invalid", f"{name} is a pattern. Share each asset individually by name.", 422
        )
    if core.holdings.epoch.writer_of(asset) != core.identity.member:
        raise RequestRefusedError(
            "form_invalid",
            f"{name} does not belong to your organization. Only the member that writes an asset can share"
            " it.",
            422,
        )
    if not governs(core, asset):
        patterns = sorted({rule.pattern for bundle in core.policies for rule in bundle.policy.assets})
        hint = (
            f"The policy covers {', '.join(patterns[:8])}. Add an `[[assets]]` entry and run `comity policy"
            " publish`."
        )
        raise RequestRefusedError(
            "form_invalid", f"The policy of {core.name} does not cover {name}.", 422, hint
        )
    for coalition in core.coalitions.present():
        for head in coalition.store.heads(asset, coalition=coalition.coalition, limit=1):
            if is_in_engine(held_version(coalition, head.actuation).body.content.media_type):
                text = (
                    f"{name} cannot be shared because it is computed inside a database or Spark, so its rows"
                    " never pass through a step."
                )
                raise RequestRefusedError("form_invalid", text, 422, f"To share this data, {RETURN_A_TABLE}.")


def start_of(core: CoalitionCore, start_id: bytes) -> tuple[CoalitionCore, VerifiedRecord[Start]]:
    """An own start, with its coalition. Raises: Refused: `start_unknown`."""
    core = core.coalitions.holder(start_id, core)
    start = core.holdings.get(start_id, Start)
    if start is None or start.member != core.identity.member:
        raise RequestRefusedError(
            "start_unknown",
            "Start record not found. The node has no record that your organization's step began work on"
            " this output.",
            404,
        )
    return core, start


def upload_under(core: CoalitionCore, start: VerifiedRecord[Start], partition: str) -> Upload | None:
    """The version whose file a step sends under a start; None if the asset is not shared.

    Raises:
        Refused: `start_unknown`: the start is of another partition; `slot_taken`: the version is recorded already.
    """
    asset = start.body.asset
    if not sharing_coalitions(core, asset):
        return None
    permit, intent = (
        core.holdings.get(start.body.permit, Permit),
        core.holdings.get(start.body.intent, Intent),
    )
    if permit is None or intent is None:
        raise RequestRefusedError(
            "start_unknown",
            "The start record has no permit. The node cannot find the permit or intent under which the step"
            " began work on this output.",
            409,
        )
    permitted = next(permitted_items(intent.body, permit.body, asset, partition), None)
    if permitted is None or not start.body.covers(partition):
        raise RequestRefusedError(
            "start_unknown",
            "The start record is for a different partition. A step can upload only the partitions that it"
            " told the node it was starting.",
            409,
        )
    generation = permitted.item.generation
    if newest_generation(core, asset, partition) >= generation:
        raise RequestRefusedError("slot_taken", "Another run has already materialized this version.")
    return Upload(asset, partition, generation, start.id)


def offer_new(core: CoalitionCore, files: SharedFileStore, version_ids: Sequence[bytes]) -> list[CodedReason]:
    """Note new versions of one asset that wait for an approval. Returns why recipients cannot fetch the versions.

    Versions of one step mostly lack the same things, so only the first is cleared unless each needs an approval.
    """
    core = core.coalitions.holder(version_ids[0], core)
    causes: list[CodedReason] = []
    for number, version in enumerate(core.holdings.get_all(version_ids, MaterializationRecord)):
        if version.header.realm != PRODUCTION:
            continue
        shared = [
            (holder, twin) for holder, twin in with_twins(core, version) if twin.body.asset in holder.shares
        ]
        if shared and not files.path_of(version.body).exists():
            causes.append(file_missing(version.body))
            continue
        for holder, twin in shared:
            for member in _recipients(holder, twin.body.asset):
                if _needs_release(holder, twin, member):
                    causes += _release(holder, twin, member)
                elif number == 0:
                    causes += _lacking(holder, twin, member)
        if shared and core.restored.unconfirmed() is not None:
            causes.append(term_of(restore_refusal(core, "a share may have been stopped since then")))
    return list({cause.message: cause for cause in causes}.values())


def _recipients(core: CoalitionCore, asset: str) -> list[str]:
    return [member for member in core.shares[asset].to if member in core.holdings.epoch.members]


def _needs_release(core: CoalitionCore, version: VersionRecord, member: str) -> bool:
    """Whether a member's node waits for a record before it reads a version. It does also just after `each_version`."""
    if is_result(core, version, member):
        return True
    return [readable.id for readable in back_to_copy(core.holdings, version, member)] != [version.id]


def _lacking(core: CoalitionCore, version: VersionRecord, member: str) -> list[CodedReason]:
    request = copy_request(core, version, member)
    unmet = list(unmet_by(request))
    if not unmet:
        return []
    note_held_back(core, version, member)
    return copy_causes(request, unmet)


def _release(core: CoalitionCore, result: VersionRecord, member: str) -> list[CodedReason]:
    """Record that a member may fetch a result, or else that the result waits. Returns the causes for which it does."""
    form = ReleaseRequest(result.id.hex(), member, copying=True, sealed=bool(result.body.seal))
    return releasable_to(core, result.id, form, through_node=True).causes


def settle(
    core: CoalitionCore, files: SharedFileStore, asset: str, partitions: Iterable[str]
) -> list[RetainedFiles]:
    """Release the approved results of some partitions, and say which of their files stay."""
    wanted: list[RetainedFiles] = []
    coalitions = sharing_coalitions(core, asset)
    if core.coalitions.out:
        # A coalition that is out may share the asset, or hold a result back.
        return []
    if any(coalition.holdings.governance() is None for coalition in core.coalitions.present()):
        # The policies of a new epoch are on their way. All files are settled when they arrive.
        return []
    may_wait = any(has_results(coalition.holdings) for coalition in core.coalitions)
    for partition in partitions:
        kept: list[VersionRecord] = []
        for coalition in coalitions:
            for head in coalition.store.heads(asset, partition, coalition=coalition.coalition):
                newest = _usable(coalition, islice(versions_in(coalition, head), WAITING_MAX))
                kept += islice(newest, NEWEST_KEPT)
                if may_wait:
                    _release_approved(coalition, files, head)
                    kept += _usable(coalition, (r.made for r in results_in(coalition, head) if not r.reason))
        names = {files.path_of(version.body).name for version in kept}
        wanted.append(
            RetainedFiles(files.folder_of(asset, partition), names, newest_generation(core, asset, partition))
        )
    return wanted


def _release_approved(core: CoalitionCore, files: SharedFileStore, head: Head) -> None:
    """Let each recipient fetch its newest approved result. A new recipient's result begins to wait."""
    if core.restored.unconfirmed() is not None:
        return
    waiting = set(_recipients(core, head.asset))
    newest = held_version(core, head.actuation)
    if files.path_of(newest.body).exists():
        for member in sorted(waiting.difference(recipients_waited_for(core.holdings, newest))):
            if _needs_release(core, newest, member) and not is_copied(core, newest, member):
                _release(core, newest, member)
    for result in list(results_in(core, head)):
        if result.state != "approved" or result.to not in waiting:
            continue
        if files.path_of(result.made.body).exists() and not _release(core, result.made, result.to):
            waiting.remove(result.to)


def _usable(core: CoalitionCore, versions: Iterable[VersionRecord]) -> Iterator[VersionRecord]:
    """The versions that are neither invalidated nor out of date, nor in clear against today's policy."""
    for version in versions:
        findings = (finding for record in with_twins(core, version) for finding in findings_against(*record))
        if any(finding.cause.code != _CHECK_FAILED for finding in findings):
            continue
        if version.body.seal or not must_be_sealed(core, version):
            yield version
