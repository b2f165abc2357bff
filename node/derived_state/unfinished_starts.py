"""Finds the steps that have started to replace a version, and have recorded no result."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from typing import Final, cast

from comity.node.core.core import CoalitionCore
from comity.node.derived_state.stopped_steps import list_permit_stops
from comity.node.derived_state.versions import (
    Version,
    list_intent_execution_records,
)
from comity.node.store.state_rows import VersionRelationRow
from comity.protocol.bodies.execution import Intent, Permit, Start
from comity.protocol.bodies.stops import MODEL_SKIPPED, Stop
from comity.protocol.serialization.verified import VerifiedRecord

LATER_INTENTS_MAX: Final = 16
"""The number of an asset's newest intents that are searched for an unfinished start."""
ABANDONED_AFTER_S: Final = 3_600
"""How long after its start a step without a result counts as failed. A step that is killed can't report that."""


def has_unfinished_start(core: CoalitionCore, version: Version, except_intent: bytes) -> bool:
    """Check whether a step that may have overwritten a version has started, and has recorded no result."""
    body = version.body
    since = get_intent_time(core, version)
    slot = (version.header.realm, body.asset, body.partition, body.generation)
    ignored = {body.intent, except_intent}
    if any(iter_unfinished_starts(core, slot, since, ignored)):
        return True
    relation = core.coalitions.node_state.find(VersionRelationRow, *slot[:3])
    if relation is None or relation.generation != body.generation:
        return False
    # dbt writes in place, so a job without a lease that started during this version's build may have finished later.
    own_position = core.store.get_row_number(body.start)
    rivals = iter_unfinished_starts(core, (*slot[:3], body.generation - 1), since, ignored)
    return any(core.store.get_row_number(start.id) > own_position for start in rivals)


def has_failed_rewrite(core: CoalitionCore, version: Version) -> bool:
    """Check whether a step has started to replace a version, and has reported that it failed, or seems dead."""
    body = version.body
    slot = (version.header.realm, body.asset, body.partition, body.generation)
    since = get_intent_time(core, version)
    for start in iter_unfinished_starts(core, slot, since, [body.intent], with_discarded=True):
        if core.clock.now() - start.header.at > ABANDONED_AFTER_S:
            return True
        permit = core.record_set.get(start.body.permit, Permit)
        if permit is not None and list_permit_stops(core, permit):
            return True
    return False


def was_rewrite_blocked(core: CoalitionCore, version: Version) -> bool:
    """Check whether Comity itself has stopped every step that started to replace a version without a result."""
    body = version.body
    slot = (version.header.realm, body.asset, body.partition, body.generation)
    statuses = list[set[str]]()
    for start in iter_unfinished_starts(core, slot, get_intent_time(core, version), [body.intent]):
        statuses.append({stop.status for stop in _list_start_stops(core, start.body)})
    # A start that a follow-up decision has replaced is reported as discarded.
    return all(statuses) and set[str]().union(*statuses) - {"discarded"} == {"blocked"}


def get_intent_time(core: CoalitionCore, version: Version) -> int:
    intent = core.record_set.get(version.body.intent, Intent)
    return intent.header.at if intent is not None else version.header.at


def iter_unfinished_starts(
    core: CoalitionCore,
    slot: tuple[str, str, str, int],
    since: int,
    except_intents: Iterable[bytes] = (),
    *,
    with_discarded: bool = False,
) -> Iterator[VerifiedRecord[Start]]:
    """Yield the start records without a result that would replace a version, under intents from the time `since`.

    `slot` is the version's environment, asset, partition, and generation, which is 0 if there is no version yet.
    With `with_discarded`, a result that was discarded counts as no result.
    """
    realm, asset, partition, generation = slot
    candidates = core.store.find_intent_ids(
        core.coalition,
        asset=asset,
        partition=partition,
        member=core.identity.member,
        since=since,
        limit=LATER_INTENTS_MAX,
    )
    for intent in core.record_set.get_all(set(candidates).difference(except_intents), Intent):
        if intent.header.realm != realm:
            continue
        items = (item for group in intent.body.classes if group.asset == asset for item in group.items)
        if any(item.partition == partition and item.generation > generation for item in items):
            yield from list_unfinished_starts(core, intent, asset, [partition], with_discarded=with_discarded)


def list_unfinished_starts(
    core: CoalitionCore,
    intent: VerifiedRecord[Intent],
    asset: str,
    partitions: Collection[str],
    *,
    with_discarded: bool,
) -> list[VerifiedRecord[Start]]:
    """Return an intent's start records that have no result for one of an asset's `partitions`."""
    if intent.body.run.is_adoption or not partitions:
        return []
    started = list[VerifiedRecord[Start]]()
    finished = set[tuple[bytes, str]]()
    for record in list_intent_execution_records(core, intent.id):
        if record.body.asset != asset:
            continue
        if isinstance(record.body, Start):
            if any(map(record.body.covers, partitions)):
                started.append(cast("VerifiedRecord[Start]", record))
        elif record.header.outcome == "promoted" or not with_discarded:
            finished.add((record.body.start, record.body.partition))
    unfinished = list[VerifiedRecord[Start]]()
    for start in started:
        if any((start.id, partition) not in finished for partition in filter(start.body.covers, partitions)):
            unfinished.append(start)
    # A report of a skipped model doesn't say which attempt it is about.
    if unfinished and len(started) == 1 and _was_skipped(core, started[0].body):
        return []
    return unfinished


def _was_skipped(core: CoalitionCore, start: Start) -> bool:
    """Check whether a step has reported that dbt didn't try to build the model that it started."""
    stops = _list_start_stops(core, start)
    return bool(stops) and all(MODEL_SKIPPED in stop.causes for stop in stops)


def _list_start_stops(core: CoalitionCore, start: Start) -> list[Stop]:
    intent = core.record_set.get(start.intent, Intent)
    permit = core.record_set.get(start.permit, Permit)
    if intent is None or permit is None:
        return []
    outputs = {index for index, group in enumerate(intent.body.classes) if group.asset == start.asset}
    return [stop for stop in list_permit_stops(core, permit) if stop.outputs & outputs]
