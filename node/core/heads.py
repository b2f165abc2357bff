"""Finds the newest version of each partition, for production or a preview, and notices overtaken intents.

A head is the newest actuation of a slot that this node knows.
A head decides which generation is asked for next and which version a step reads. An actuation without a permit must not
become a head, whoever signed it.

Generations only go up. If the newest version was rolled back, an earlier version counts in its place. The next version
still gets the generation after the highest one.

Each realm has heads of its own, and the generations of a slot are numbered across all realms: a version's identity
(asset, partition, generation) has no realm.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from dataclasses import replace
from typing import TypeAlias

from comity.attestation.state_machines.invalidation import resolve_head_version
from comity.attestation.state_machines.record_set import RecordSet
from comity.attestation.state_machines.releases import list_versions_since_last_copy
from comity.node.core.coalitions import BaseCore, C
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
"""One partition, several, or all."""


def iter_new_heads(record_set: RecordSet, coalition: bytes, arrived: Iterable[AnyRecord]) -> Iterator[Head]:
    """The heads that records raise as they arrive.

    If the permit or the intent of an actuation is not held, the actuation becomes a head when they arrive.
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
    """The highest generation of some slots that was promoted, over all realms; 0 if none was promoted."""
    highest = dict.fromkeys(partitions, 0)
    for core in cores:
        for name in (asset, build_head_name(asset, ALL_PREVIEWS)):
            for head in _read_stored_heads(core, name, partitions):
                highest[head.partition] = max(head.generation, highest[head.partition])
    return highest


def has_preview_version(core: BaseCore, asset: str) -> bool:
    """Whether a version of an asset was made in a preview."""
    return bool(
        core.store.list_heads(build_head_name(asset, ALL_PREVIEWS), coalition=core.coalition, limit=1)
    )


def _read_stored_heads(core: BaseCore, name: str, partitions: Partitions) -> list[Head]:
    if partitions is None or isinstance(partitions, str):
        return core.store.list_heads(name, partitions, coalition=core.coalition)
    # Most names have no heads in other coalitions and in previews.
    if len(partitions) > 1 and not core.store.list_heads(name, coalition=core.coalition, limit=1):
        return []
    return core.store.list_partition_heads(name, partitions, core.coalition)


def list_effective_heads(
    core: BaseCore, asset: str, partition: str | None = None, realm: str = PRODUCTION
) -> list[Head]:
    """The versions that count as the newest of the slots of an asset, by partition, for work in a realm.

    Versions that were rolled back do not count. A preview sees its own versions. For partitions that it has not made,
    it sees the versions of production. Work in a less harmful way (`comity.protocol.decision_inputs.execution_modes`) sees the
    newer of both.
    """
    newest = {head.partition: head for head in list_environment_heads(core, asset, partition, PRODUCTION)}
    if realm != PRODUCTION:
        for head in list_environment_heads(core, asset, partition, realm):
            before = newest.get(head.partition)
            if before is None or realm not in ISOLATED_ENVIRONMENTS or before.generation < head.generation:
                newest[head.partition] = head
    return [find_readable_head(core, newest[key]) or newest[key] for key in sorted(newest)]


def find_latest_heads(cores: Iterable[C], asset: str, partition: str, realm: str) -> dict[C, bytes]:
    """The ids of the version of a slot with the highest generation. Generations count across all coalitions."""
    heads = {core: head for core in cores for head in list_effective_heads(core, asset, partition, realm)}
    highest = max((head.generation for head in heads.values()), default=0)
    return {core: head.actuation for core, head in heads.items() if head.generation == highest}


def find_readable_head(core: BaseCore, head: Head) -> Head | None:
    """The version of a slot that this organization can read. None if a partner has approved no version for it yet."""
    record_set, member = core.record_set, core.identity.member
    is_copy = record_set.epoch.find_asset_writer(head.asset) != member
    version = record_set.get(head.actuation, MaterializationRecord) if is_copy else None
    if version is None:
        return head
    copied = list_versions_since_last_copy(record_set, version, member)[-1:]
    return replace(head, generation=copied[0].body.generation, actuation=copied[0].id) if copied else None


def list_environment_heads(core: BaseCore, asset: str, partitions: Partitions, realm: str) -> list[Head]:
    """The versions of one realm alone that count as the newest of the slots of an asset, by partition."""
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
    """Whether the preview that made a version has ended. Its credential is revoked then, and its data are deleted."""
    materialization = record_set.get(version, MaterializationRecord)
    intent = record_set.get(materialization.body.intent, Intent) if materialization is not None else None
    if intent is None:
        return False
    return any(
        r.header.kind == "revocation" for r in record_set.list_adverse_records({intent.body.credential})
    )


def get_previous_versions(core: BaseCore, asset: str, partitions: Partitions, realm: str) -> dict[str, bytes]:
    """The versions that the next ones made in a realm replace, by partition: the item's `previous`.

    Versions that are made in one of the less harmful ways name the version of production, but do not replace it.
    """
    target_realm = PRODUCTION if realm in ISOLATED_ENVIRONMENTS else realm
    return {
        head.partition: head.actuation
        for head in list_environment_heads(core, asset, partitions, target_realm)
    }


def resolve_effective_head(record_set: RecordSet, head: Head) -> Head | None:
    """The version that counts in a slot, if `head` is the newest version made; None if no version counts."""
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
    """The actuations that a new record may make heads: the record itself, those under a permit, those of an intent."""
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
    """Whether an actuation may be a head: its writer promoted it, under its own permit in an epoch of this coalition.

    The permit's intent must be the writer's, and name the slot. The votes are checked when the lineage is used.
    """
    body = record.body
    if record.header.outcome != "promoted" or record.header.coalition != coalition:
        return False
    if record_set.epoch.find_asset_writer(body.asset) != record.member:
        return False
    permit, intent = record_set.get(body.permit, Permit), record_set.get(body.intent, Intent)
    if permit is None or intent is None:
        return False
    permit_body, intent_body = permit.body, intent.body
    return (
        permit.member == intent.member == record.member
        and permit_body.intent == intent.id
        and permit_body.epoch in record_set.epochs
        and any(_includes_version_slot(group, body) for group in intent_body.classes)
    )


def _includes_version_slot(group: PartitionGroup, body: MaterializationRecord) -> bool:
    """Whether a class of an intent has the slot of an actuation."""
    if group.asset != body.asset:
        return False
    index = group.find_partition_index(body.partition)
    if index is not None and group.items[index].generation == body.generation:
        return True
    # An intent of another member may name a partition twice.
    return any((item.partition, item.generation) == (body.partition, body.generation) for item in group.items)


def is_intent_outdated(core: BaseCore, intent: VerifiedRecord[Intent]) -> bool:
    """Whether an intent has an expired credential or ticket, or an input or output whose version has changed.

    A new request for the same work would need a new intent, so an approval of this intent is useless.
    """
    return (
        _has_expired(core.record_set, intent, core.clock.now())
        or _has_newer_outputs(core, intent)
        or has_newer_inputs(core, intent)
    )


def _has_expired(record_set: RecordSet, intent: VerifiedRecord[Intent], now: int) -> bool:
    """Whether the credential or the launch ticket of an intent has expired."""
    authorizations = (
        record_set.get(record_id) for record_id in (intent.body.credential, *intent.header.subject)
    )
    return any(
        isinstance(record.body, (Credential, LaunchTicket)) and now >= record.body.not_after
        for record in authorizations
        if record is not None
    )


def has_newer_inputs(core: BaseCore, intent: VerifiedRecord[Intent]) -> bool:
    """Whether an input that an intent names has a newer version, which the work would read instead."""
    for input_id in intent.body.collect_input_ids():
        version = core.record_set.get(input_id, MaterializationRecord)
        if version is None:
            continue
        newest = list_effective_heads(core, version.body.asset, version.body.partition, intent.header.realm)
        if newest and newest[0].actuation != input_id:
            return True
    return False


def _has_newer_outputs(core: BaseCore, intent: VerifiedRecord[Intent]) -> bool:
    """Whether a version that an intent would make exists already, or the version that it would replace has changed."""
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
