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

from comity.attestation.state_machines.invalidation import standing_version
from comity.attestation.state_machines.record_set import RecordSet
from comity.attestation.state_machines.releases import back_to_copy
from comity.node.core.coalitions import BaseCore, C
from comity.node.store.head_names import PREVIEWS, filed_as, names_raised
from comity.node.store.rows import Head
from comity.protocol.bodies.execution import (
    Intent,
    LaunchTicket,
    MaterializationRecord,
    PartitionGroup,
    Permit,
)
from comity.protocol.bodies.governance import Credential
from comity.protocol.decision_inputs.execution_modes import APART
from comity.protocol.serialization.identifiers import PRODUCTION
from comity.protocol.serialization.verified import AnyRecord, VerifiedRecord, is_a, only

Partitions: TypeAlias = str | Collection[str] | None
"""One partition, several, or all."""


def heads_among(holdings: RecordSet, coalition: bytes, arrived: Iterable[AnyRecord]) -> Iterator[Head]:
    """The heads that records raise as they arrive.

    If the permit or the intent of an actuation is not held, the actuation becomes a head when they arrive.
    """
    seen: set[bytes] = set()
    for record in arrived:
        for actuation in _actuations_of(holdings, record):
            if actuation.id not in seen and _may_be_head(holdings, coalition, actuation):
                seen.add(actuation.id)
                body = actuation.body
                for name in names_raised(body.asset, actuation.header.realm):
                    yield Head(coalition, name, body.partition, body.generation, actuation.id)


def generations_made(cores: Iterable[BaseCore], asset: str, partitions: Collection[str]) -> dict[str, int]:
    """The highest generation of some slots that was promoted, over all realms; 0 if none was promoted."""
    highest = dict.fromkeys(partitions, 0)
    for core in cores:
        for name in (asset, filed_as(asset, PREVIEWS)):
            for head in _filed_heads(core, name, partitions):
                highest[head.partition] = max(head.generation, highest[head.partition])
    return highest


def is_previewed(core: BaseCore, asset: str) -> bool:
    """Whether a version of an asset was made in a preview."""
    return bool(core.store.heads(filed_as(asset, PREVIEWS), coalition=core.coalition, limit=1))


def _filed_heads(core: BaseCore, name: str, partitions: Partitions) -> list[Head]:
    if partitions is None or isinstance(partitions, str):
        return core.store.heads(name, partitions, coalition=core.coalition)
    # Most names have no heads in other coalitions and in previews.
    if len(partitions) > 1 and not core.store.heads(name, coalition=core.coalition, limit=1):
        return []
    return core.store.heads_of(name, partitions, core.coalition)


def standing_heads(
    core: BaseCore, asset: str, partition: str | None = None, realm: str = PRODUCTION
) -> list[Head]:
    """The versions that count as the newest of the slots of an asset, by partition, for work in a realm.

    Versions that were rolled back do not count. A preview sees its own versions. For partitions that it has not made,
    it sees the versions of production. Work in a less harmful way (`comity.protocol.decision_inputs.execution_modes`) sees the
    newer of both.
    """
    newest = {head.partition: head for head in own_heads(core, asset, partition, PRODUCTION)}
    if realm != PRODUCTION:
        for head in own_heads(core, asset, partition, realm):
            before = newest.get(head.partition)
            if before is None or realm not in APART or before.generation < head.generation:
                newest[head.partition] = head
    return [readable_head(core, newest[key]) or newest[key] for key in sorted(newest)]


def newest_heads(cores: Iterable[C], asset: str, partition: str, realm: str) -> dict[C, bytes]:
    """The ids of the version of a slot with the highest generation. Generations count across all coalitions."""
    heads = {core: head for core in cores for head in standing_heads(core, asset, partition, realm)}
    highest = max((head.generation for head in heads.values()), default=0)
    return {core: head.actuation for core, head in heads.items() if head.generation == highest}


def readable_head(core: BaseCore, head: Head) -> Head | None:
    """The version of a slot that this organization can read. None if a partner has approved no version for it yet."""
    holdings, member = core.holdings, core.identity.member
    is_copy = holdings.epoch.writer_of(head.asset) != member
    version = holdings.get(head.actuation, MaterializationRecord) if is_copy else None
    if version is None:
        return head
    copied = back_to_copy(holdings, version, member)[-1:]
    return replace(head, generation=copied[0].body.generation, actuation=copied[0].id) if copied else None


def own_heads(core: BaseCore, asset: str, partitions: Partitions, realm: str) -> list[Head]:
    """The versions of one realm alone that count as the newest of the slots of an asset, by partition."""
    heads = _filed_heads(core, filed_as(asset, realm), partitions)
    counting = (standing(core.holdings, replace(head, asset=asset)) for head in heads)
    is_preview = realm != PRODUCTION and realm not in APART
    return [
        stands
        for stands in counting
        if stands is not None and not (is_preview and _has_preview_ended(core.holdings, stands.actuation))
    ]


def _has_preview_ended(holdings: RecordSet, version: bytes) -> bool:
    """Whether the preview that made a version has ended. Its credential is revoked then, and its data are deleted."""
    actuation = holdings.get(version, MaterializationRecord)
    intent = holdings.get(actuation.body.intent, Intent) if actuation is not None else None
    if intent is None:
        return False
    return any(r.header.kind == "revocation" for r in holdings.adverse_about({intent.body.credential}))


def replaced(core: BaseCore, asset: str, partitions: Partitions, realm: str) -> dict[str, bytes]:
    """The versions that the next ones made in a realm replace, by partition: the item's `previous`.

    Versions that are made in one of the less harmful ways name the version of production, but do not replace it.
    """
    of = PRODUCTION if realm in APART else realm
    return {head.partition: head.actuation for head in own_heads(core, asset, partitions, of)}


def standing(holdings: RecordSet, head: Head) -> Head | None:
    """The version that counts in a slot, if `head` is the newest version made; None if no version counts."""
    version = standing_version(holdings, head.actuation)
    if version == head.actuation:
        return head
    actuation = holdings.get(version, MaterializationRecord)
    if actuation is None:
        return None
    return Head(head.coalition, head.asset, head.partition, actuation.body.generation, actuation.id)


def _actuations_of(holdings: RecordSet, record: AnyRecord) -> list[VerifiedRecord[MaterializationRecord]]:
    """The actuations that a new record may make heads: the record itself, those under a permit, those of an intent."""
    if is_a(record, MaterializationRecord):
        return [record]
    if is_a(record, Permit):
        return only(MaterializationRecord, holdings.about(record.id))
    if is_a(record, Intent):
        permits = only(Permit, holdings.about(record.id))
        return [version for permit in permits for version in _actuations_of(holdings, permit)]
    return []


def _may_be_head(
    holdings: RecordSet, coalition: bytes, record: VerifiedRecord[MaterializationRecord]
) -> bool:
    """Whether an actuation may be a head: its writer promoted it, under its own permit in an epoch of this coalition.

    The permit's intent must be the writer's, and name the slot. The votes are checked when the lineage is used.
    """
    body = record.body
    if record.header.outcome != "promoted" or record.header.coalition != coalition:
        return False
    if holdings.epoch.writer_of(body.asset) != record.member:
        return False
    permit, intent = holdings.get(body.permit, Permit), holdings.get(body.intent, Intent)
    if permit is None or intent is None:
        return False
    granted, asked = permit.body, intent.body
    return (
        permit.member == intent.member == record.member
        and granted.intent == intent.id
        and granted.epoch in holdings.epochs
        and any(_asks_for(group, body) for group in asked.classes)
    )


def _asks_for(group: PartitionGroup, body: MaterializationRecord) -> bool:
    """Whether a class of an intent has the slot of an actuation."""
    if group.asset != body.asset:
        return False
    index = group.index_of(body.partition)
    if index is not None and group.items[index].generation == body.generation:
        return True
    # An intent of another member may name a partition twice.
    return any((item.partition, item.generation) == (body.partition, body.generation) for item in group.items)


def is_overtaken(core: BaseCore, intent: VerifiedRecord[Intent]) -> bool:
    """Whether an intent has an expired credential or ticket, or an input or output whose version has changed.

    A new request for the same work would need a new intent, so an approval of this intent is useless.
    """
    return (
        _has_expired(core.holdings, intent, core.clock.now())
        or _has_newer_outputs(core, intent)
        or has_newer_inputs(core, intent)
    )


def _has_expired(holdings: RecordSet, intent: VerifiedRecord[Intent], now: int) -> bool:
    """Whether the credential or the launch ticket of an intent has expired."""
    under = (holdings.get(named) for named in (intent.body.credential, *intent.header.subject))
    return any(
        isinstance(record.body, (Credential, LaunchTicket)) and now >= record.body.not_after
        for record in under
        if record is not None
    )


def has_newer_inputs(core: BaseCore, intent: VerifiedRecord[Intent]) -> bool:
    """Whether an input that an intent names has a newer version, which the work would read instead."""
    for read in intent.body.inputs():
        version = core.holdings.get(read, MaterializationRecord)
        if version is None:
            continue
        newest = standing_heads(core, version.body.asset, version.body.partition, intent.header.realm)
        if newest and newest[0].actuation != read:
            return True
    return False


def _has_newer_outputs(core: BaseCore, intent: VerifiedRecord[Intent]) -> bool:
    """Whether a version that an intent would make exists already, or the version that it would replace has changed."""
    for group in intent.body.classes:
        partitions = {item.partition for item in group.items}
        highest = generations_made([core], group.asset, partitions)
        before = replaced(core, group.asset, partitions, intent.header.realm)
        if any(
            before.get(item.partition) != item.previous or item.generation <= highest[item.partition]
            for item in group.items
        ):
            return True
    return False
