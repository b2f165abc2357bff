"""Finds the latest version of each partition, in production or a preview, and detects outdated intents.

A *head* is the latest materialization record that this node knows for a partition. It determines which version a step
reads, and which *generation* (version number) the next write requests. A materialization record without a permit must
never become a head, regardless of who signed it.

Generations only increase. After a rollback, an earlier version becomes the head, but the next write still continues
from the highest generation so far.

Each environment has its own heads, but all environments share one sequence of generations per partition. The reason is
that a version is identified only by its asset, partition, and generation.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from dataclasses import replace
from typing import TypeAlias

from comity.attestation.state_machines.invalidation import resolve_head_version
from comity.attestation.state_machines.record_set import RecordSet
from comity.attestation.state_machines.releases import list_versions_since_last_copy
from comity.node.core.coalitions import BaseCore
from comity.node.store.head_names import ALL_PREVIEWS, build_head_name, list_head_names
from comity.node.store.rows import Head
from comity.protocol.bodies.execution import (
    Intent,
    LaunchTicket,
    MaterializationRecord,
    PartitionGroup,
    Permit,
)
from comity.protocol.bodies.governance import Credential
from comity.protocol.decision_inputs.execution_modes import ISOLATED_ENVIRONMENTS
from comity.protocol.serialization.identifiers import PRODUCTION
from comity.protocol.serialization.verified import (
    AnyRecord,
    VerifiedRecord,
    filter_by_body_type,
    has_body_type,
)

Partitions: TypeAlias = str | Collection[str] | None
"""One partition, a collection of partitions, or `None` for all partitions."""


def iter_new_heads(record_set: RecordSet, coalition: bytes, arrived: Iterable[AnyRecord]) -> Iterator[Head]:
    """Yield a `Head`, which marks a partition's latest version, for each version that has just become complete.

    A version is complete once the node has three records: its materialization record, its permit, and its intent. These
    can arrive in any order. `arrived` contains the records that the node has just received.
    """
    seen: set[bytes] = set()
    for record in arrived:
        for materialization in _find_related_materializations(record_set, record):
            if materialization.id not in seen and _can_be_head(record_set, coalition, materialization):
                seen.add(materialization.id)
                body = materialization.body
                for name in list_head_names(body.asset, materialization.header.realm):
                    yield Head(coalition, name, body.partition, body.generation, materialization.id)


def get_highest_generations(
    cores: Iterable[BaseCore], asset: str, partitions: Collection[str]
) -> dict[str, int]:
    """Return each partition's highest committed generation (version number) in any environment, or 0 if it has none."""
    highest = dict.fromkeys(partitions, 0)
    for core in cores:
        for name in (asset, build_head_name(asset, ALL_PREVIEWS)):
            for head in _read_stored_heads(core, name, partitions):
                highest[head.partition] = max(head.generation, highest[head.partition])
    return highest


def has_preview_version(core: BaseCore, asset: str) -> bool:
    """Check whether any version of `asset` was created in a preview."""
    return bool(
        core.store.list_heads(build_head_name(asset, ALL_PREVIEWS), coalition=core.coalition, limit=1)
    )


def _read_stored_heads(core: BaseCore, name: str, partitions: Partitions) -> list[Head]:
    if partitions is None or isinstance(partitions, str):
        return core.store.list_heads(name, partitions, coalition=core.coalition)
    # Shortcut: most names have no heads in other coalitions or in previews.
    if len(partitions) > 1 and not core.store.list_heads(name, coalition=core.coalition, limit=1):
        return []
    return core.store.list_partition_heads(name, partitions, core.coalition)


def list_effective_heads(
    core: BaseCore, asset: str, partition: str | None = None, realm: str = PRODUCTION
) -> list[Head]:
    """List the latest version of each of an asset's partitions, as seen by a step in the given environment.

    Versions that were rolled back are ignored. Outside production, there are two cases:

    - A step in a preview sees the preview's own versions. For partitions that the preview has not written, the step
      sees the production version.
    - A step in a dry run, a sampled run, or an isolated run sees the newer of two versions: the latest one written in
      that mode, and the latest one in production (see `comity.protocol.decision_inputs.execution_modes`).
    """
    newest = {head.partition: head for head in list_environment_heads(core, asset, partition, PRODUCTION)}
    if realm != PRODUCTION:
        for head in list_environment_heads(core, asset, partition, realm):
            before = newest.get(head.partition)
            if before is None or realm not in ISOLATED_ENVIRONMENTS or before.generation < head.generation:
                newest[head.partition] = head
    return [find_readable_head(core, newest[key]) or newest[key] for key in sorted(newest)]


def find_latest_heads[C: BaseCore](
    cores: Iterable[C], asset: str, partition: str, realm: str
) -> dict[C, bytes]:
    """Find a partition's latest version across coalitions, and return its record ID in each coalition that has it.

    The latest version is the one with the highest version number, because all coalitions share one numbering. The
    result is keyed by each coalition's core (the object that manages its records).
    """
    heads = {core: head for core in cores for head in list_effective_heads(core, asset, partition, realm)}
    highest = max((head.generation for head in heads.values()), default=0)
    return {core: head.actuation for core, head in heads.items() if head.generation == highest}


def find_readable_head(core: BaseCore, head: Head) -> Head | None:
    """Given a partition's latest version (`head`), return the newest version that this organization may read.

    The result can be older than `head` if a partner approves each version before sharing it. Returns `None` if that
    partner has not yet approved any version for this organization.
    """
    record_set = core.record_set
    member = core.identity.member
    is_copy = record_set.epoch.find_asset_writer(head.asset) != member
    version = record_set.get(head.actuation, MaterializationRecord) if is_copy else None
    if version is None:
        return head
    copied = list_versions_since_last_copy(record_set, version, member)[-1:]
    return replace(head, generation=copied[0].body.generation, actuation=copied[0].id) if copied else None


def list_environment_heads(core: BaseCore, asset: str, partitions: Partitions, realm: str) -> list[Head]:
    """List the latest version (head) of each of an asset's partitions in one environment, with no fallback.

    Versions that were rolled back, and versions from a preview that has been closed, are ignored.
    """
    heads = _read_stored_heads(core, build_head_name(asset, realm), partitions)
    effective_heads = (resolve_effective_head(core.record_set, replace(head, asset=asset)) for head in heads)
    is_preview = realm != PRODUCTION and realm not in ISOLATED_ENVIRONMENTS
    return [
        effective_head
        for effective_head in effective_heads
        if effective_head is not None
        and not (is_preview and _is_preview_closed(core.record_set, effective_head.actuation))
    ]


def _is_preview_closed(record_set: RecordSet, version: bytes) -> bool:
    """Check whether the preview that created a version is closed, with its credential revoked and its data deleted."""
    materialization = record_set.get(version, MaterializationRecord)
    intent = record_set.get(materialization.body.intent, Intent) if materialization is not None else None
    if intent is None:
        return False
    return any(
        r.header.kind == "revocation" for r in record_set.list_adverse_records({intent.body.credential})
    )


def get_previous_versions(core: BaseCore, asset: str, partitions: Partitions, realm: str) -> dict[str, bytes]:
    """Return the IDs of the versions that precede an asset's next write in an environment, keyed by partition.

    The write's intent lists these IDs in its `previous` fields. Normally, they are the environment's latest versions,
    which the write replaces. For a dry run, a sampled run, or an isolated run, they are the latest production
    versions, which the write doesn't replace.
    """
    target_realm = PRODUCTION if realm in ISOLATED_ENVIRONMENTS else realm
    return {
        head.partition: head.actuation
        for head in list_environment_heads(core, asset, partitions, target_realm)
    }


def resolve_effective_head(record_set: RecordSet, head: Head) -> Head | None:
    """Return the version that is in effect after any rollbacks, given a partition's most recently created version.

    Returns `None` if no version is in effect.
    """
    version = resolve_head_version(record_set, head.actuation)
    if version == head.actuation:
        return head
    materialization = record_set.get(version, MaterializationRecord)
    if materialization is None:
        return None
    return Head(
        head.coalition, head.asset, head.partition, materialization.body.generation, materialization.id
    )


def _find_related_materializations(
    record_set: RecordSet, record: AnyRecord
) -> list[VerifiedRecord[MaterializationRecord]]:
    """Return the materialization records that may become a partition's latest version now that `record` has arrived.

    - For a materialization record, the result is that record.
    - For a permit or an intent, the result is the materialization records that were written under it.
    """
    if has_body_type(record, MaterializationRecord):
        return [record]
    if has_body_type(record, Permit):
        return filter_by_body_type(MaterializationRecord, record_set.list_by_subject(record.id))
    if has_body_type(record, Intent):
        permits = filter_by_body_type(Permit, record_set.list_by_subject(record.id))
        return [
            version for permit in permits for version in _find_related_materializations(record_set, permit)
        ]
    return []


def _can_be_head(
    record_set: RecordSet, coalition: bytes, record: VerifiedRecord[MaterializationRecord]
) -> bool:
    """Check whether a materialization record is eligible to be the latest version (head) of its partition.

    All of the following must be true:

    - The asset's writer committed the version.
    - The version's permit and intent both belong to that writer.
    - The permit was issued in an epoch of this coalition.
    - The intent lists the version's asset, partition, and version number.

    The permit's votes are not checked until the version's lineage is used.
    """
    body = record.body
    if record.header.outcome != "promoted" or record.header.coalition != coalition:
        return False
    if record_set.epoch.find_asset_writer(body.asset) != record.member:
        return False
    permit = record_set.get(body.permit, Permit)
    intent = record_set.get(body.intent, Intent)
    if permit is None or intent is None:
        return False
    permit_body = permit.body
    intent_body = intent.body
    return (
        permit.member == intent.member == record.member
        and permit_body.intent == intent.id
        and permit_body.epoch in record_set.epochs
        and any(_includes_version_slot(group, body) for group in intent_body.classes)
    )


def _includes_version_slot(group: PartitionGroup, body: MaterializationRecord) -> bool:
    """Check whether an intent's output `group` includes the version that a materialization record describes.

    A group lists the partitions of one asset that the step will write. The asset, partition, and version number must
    all match.
    """
    if group.asset != body.asset:
        return False
    index = group.find_partition_index(body.partition)
    if index is not None and group.items[index].generation == body.generation:
        return True
    # Another member's intent may list the same partition twice.
    return any((item.partition, item.generation) == (body.partition, body.generation) for item in group.items)


def is_intent_outdated(core: BaseCore, intent: VerifiedRecord[Intent]) -> bool:
    """Check whether an intent's credential or ticket has expired, or one of its inputs or outputs has a new version.

    Requesting the same work again would create a new intent, so approving an outdated intent is pointless.
    """
    return (
        _has_expired(core.record_set, intent, core.clock.now())
        or _has_newer_outputs(core, intent)
        or has_newer_inputs(core, intent)
    )


def _has_expired(record_set: RecordSet, intent: VerifiedRecord[Intent], now: int) -> bool:
    """Check whether an intent's credential or launch ticket has expired."""
    authorizations = (
        record_set.get(record_id) for record_id in (intent.body.credential, *intent.header.subject)
    )
    return any(
        isinstance(record.body, (Credential, LaunchTicket)) and now >= record.body.not_after
        for record in authorizations
        if record is not None
    )


def has_newer_inputs(core: BaseCore, intent: VerifiedRecord[Intent]) -> bool:
    """Check whether any input of an intent has a newer version, which the step would read instead."""
    for input_id in intent.body.collect_input_ids():
        version = core.record_set.get(input_id, MaterializationRecord)
        if version is None:
            continue
        newest = list_effective_heads(core, version.body.asset, version.body.partition, intent.header.realm)
        if newest and newest[0].actuation != input_id:
            return True
    return False


def _has_newer_outputs(core: BaseCore, intent: VerifiedRecord[Intent]) -> bool:
    """Check whether an intent's outputs have changed since the intent was created.

    This is the case if a version number that the intent requests is already taken, or if the version that it would
    replace is no longer the latest.
    """
    for group in intent.body.classes:
        partitions = {item.partition for item in group.items}
        highest = get_highest_generations([core], group.asset, partitions)
        before = get_previous_versions(core, group.asset, partitions, intent.header.realm)
        if any(
            before.get(item.partition) != item.previous or item.generation <= highest[item.partition]
            for item in group.items
        ):
            return True
    return False
