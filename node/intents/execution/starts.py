"""Checks that a run may use a permit, counts its attempts, and syncs the start in each coalition before the work.

All coalitions check a request before the first one writes. The bridge gets the ids of the first.

Spec: docs/spec/execution.md section 11, and docs/spec/crossing.md section 4.
"""

from __future__ import annotations

import contextlib
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Literal

import msgspec

from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.evaluation.claims import iter_permitted_partitions
from comity.node.access_checks.authorization import AccessGrant, authorize_access
from comity.node.access_checks.request import AccessRequest, CoalitionPermit
from comity.node.client.problems import RequestRefusedError, parse_hex_id
from comity.node.client.step_schemas import ADDITIONAL_PARTITIONS_MAX, StartRequest, StartResponse
from comity.node.core.core import CoalitionCore
from comity.node.core.crossings import list_linked_intents
from comity.node.core.heads import resolve_effective_head
from comity.node.derived_state.assets import resolve_asset_id
from comity.node.derived_state.permit_use import (
    get_committed_partitions,
    require_version_slot_free,
)
from comity.node.intents.deciding import decisions
from comity.node.intents.deciding.intent_submission import can_run_start_intent, is_started_by_other_run
from comity.node.intents.drafting.drafts import RUN_ID_CHARS_MAX
from comity.node.intents.execution.copies import refuse_if_version_approval_required
from comity.node.store.head_names import build_head_name
from comity.protocol.bodies.execution import Intent, MaterializationRecord, Permit, RunReference, Start
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.decision_inputs.execution_modes import ISOLATED_ENVIRONMENTS
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.verified import AnyRecord, VerifiedRecord, filter_by_body_type


@dataclass(frozen=True)
class _StartContext:
    """The values that outputs share when they begin together.

    `records` maps each partition of the asset to its starts and actuations under the permit. `since` is as in `start`.
    """

    core: CoalitionCore
    permit: VerifiedRecord[Permit]
    intent: VerifiedRecord[Intent]
    asset: str
    run: RunReference
    now: int
    records: dict[str, list[AnyRecord]]
    since: int | None

    @cached_property
    def grant(self) -> AccessGrant[Literal["start"]]:
        """Raises: NotCleared: no new work may begin."""
        return authorize_access(
            AccessRequest("start", self.core, permits=[CoalitionPermit(self.core, self.intent, self.permit)])
        )


def record_start(core: CoalitionCore, request: StartRequest, since: int | None = None) -> StartResponse:
    """Begin an output under its permit, and further partitions of it. The start records are on disk when this returns.

    Every deciding coalition needs a permit that is in force, is this run's, and is unused for the partition. An output
    whose versions each need approval must go to a store that can hold them back (`form.copies`). Further partitions
    begin in order, up to the first that cannot. Ask for that partition by itself to learn the reason.

    Args:
        since: set if the request may be a retry. An open start of the run from this time or later is returned again.

    Raises:
        Refused: `not_permitted`, `permit_expired`, `permit_used`, `permit_of_another_run`, `slot_taken`,
            `attempts_used`, `store_without_copies`, `not_found`, `form_invalid`, or as `clear`. Nothing is begun then.
    """
    linked, asset = (
        list_linked_intents(core, parse_hex_id(request.intent, "intent")),
        resolve_asset_id(core, request.asset),
    )
    decisions.require_permitted(linked, (asset, request.partition))
    deciders = decisions.find_intents_for_output(linked, asset)
    run = request.run or _find_common_run(deciders)
    checked = {
        coalition: _find_startable_partitions(
            coalition, replace(request, intent=intent_id.hex(), run=run), since
        )
        for coalition, intent_id in deciders
    }
    if not request.copies:
        for coalition, (context, _) in checked.items():
            refuse_if_version_approval_required(
                coalition, context.intent.body, context.permit.body, asset, request.partition
            )
    count = min(len(startable) for _, startable in checked.values())
    responses = [_write_starts(context, startable[:count]) for context, startable in checked.values()]
    # The step goes on without the outputs that wait.
    decisions.withdraw_undecided(linked)
    return responses[0]


def replicate_start(core: CoalitionCore, request: StartRequest) -> None:
    """Begin in one coalition the outputs that another one has begun. Raises: Refused: as `start`."""
    _write_starts(*_find_startable_partitions(core, request, None))


def _find_common_run(deciders: decisions.LinkedIntents) -> str:
    """The run that may begin under all intents of a step. After a crash, a later run may have filed some of them."""
    intents = (coalition.record_set.get(intent_id, Intent) for coalition, intent_id in deciders)
    runs = [intent.body.run.run for intent in intents if intent is not None]
    for run in runs:
        if all(can_run_start_intent(coalition, intent_id, run) for coalition, intent_id in deciders):
            return run
    return ""


def _write_starts(context: _StartContext, startable: Sequence[_StartablePartition]) -> StartResponse:
    """Write the starts in one coalition, up to the first group that is refused. Raises only if nothing has begun."""
    responses: list[StartResponse] = []
    written: list[SignedRecord] = []
    with context.core.store.open_batch(durable=True):
        try:
            for group in _group_adjacent_partitions(context, startable):
                responses += _start_group(context, group, written)
        except RequestRefusedError:
            if not responses:
                raise
        context.core.admit_records(written, own=True)
    first, *also = responses
    return replace(first, also=also)


def _find_startable_partitions(
    core: CoalitionCore, request: StartRequest, since: int | None
) -> tuple[_StartContext, list[_StartablePartition]]:
    """The partitions that may begin in one coalition, up to the first refusal. Raises only for the first partition."""
    if len(request.also) > ADDITIONAL_PARTITIONS_MAX:
        raise RequestRefusedError(
            "form_invalid",
            f"The request field `also` can have at most {ADDITIONAL_PARTITIONS_MAX} partitions.",
            422,
        )
    context = _check_permit(core, request, since)
    startable = [_check_partition(core, request, context, request.partition)]
    with contextlib.suppress(RequestRefusedError):
        for partition in request.also:
            startable.append(_check_partition(core, request, context, partition))  # noqa: PERF401  # a refusal leaves those before it
    return context, startable


@dataclass(frozen=True, slots=True)
class _StartablePartition:
    """A partition that may begin. `basis` is the clearance for a new start, or the id of an open start that goes on."""

    partition: str
    restore_digest: str
    attempt: int
    basis: AccessGrant[Literal["start"]] | bytes


def _check_permit(core: CoalitionCore, request: StartRequest, since: int | None) -> _StartContext:
    """Check that a run may begin an asset under its intent's permit, and collect the earlier work on its partitions.

    The permit has to be in force, list the partition, and be unused for it. The run has to be the intent's own, or
    one that has asked for the same. No other run may have begun, except those that this one resumes. On a retry
    (`since`), the permit may have lapsed, but no later record may speak against it.
    In force means: not expired, of this epoch, with its quorum, and with no new owner's rules or adverse record since.
    """
    intent_id, asset = parse_hex_id(request.intent, "intent"), resolve_asset_id(core, request.asset)
    tracked = core.requester.get_tracked_intent(intent_id)
    if tracked is None:
        raise RequestRefusedError(
            "not_found", f"This node has no intent with the ID {intent_id.hex()[:16]}.", 404
        )
    permit, intent, now = tracked.current_permit, tracked.intent, core.clock.now()
    if permit is None:
        raise RequestRefusedError("not_permitted", f"The intent has no permit (status: {tracked.status}).")
    _require_partition_in_permit(intent.body, permit.body, asset, request.partition)
    records = core.record_set.list_permit_records(permit.id)
    run = msgspec.structs.replace(intent.body.run, run=request.run[:RUN_ID_CHARS_MAX] or intent.body.run.run)
    by_partition: defaultdict[str, list[AnyRecord]] = defaultdict(list)
    context = _StartContext(core, permit, intent, asset, run, now, by_partition, since)
    if since is None:
        _ = context.grant
    else:
        # A retry may find its open start. If it does not, `_check_partition` demands the clearance to start.
        authorize_access(AccessRequest("finish", core, permits=[CoalitionPermit(core, intent, permit)]))
    if request.partition in get_committed_partitions(records, permit.id, asset):
        raise RequestRefusedError("permit_used", "This permit was already used to write this output.")
    if not can_run_start_intent(core, intent_id, run.run):
        raise RequestRefusedError(
            "permit_of_another_run",
            f"The permit was issued for run {intent.body.run.run}, and run {run.run} has not requested the"
            " same work, so it cannot use this permit.",
            hint="Submit the step first. The run is then assigned either this intent or a new one.",
        )
    if is_started_by_other_run(records, permit.id, {run.run, *request.resumes}):
        raise RequestRefusedError(
            "permit_of_another_run",
            "Another run has already started work under this permit.",
            hint="Submit the step again to get a separate intent for this run.",
        )
    for record in records:
        if isinstance(record.body, Start) and record.body.asset == asset:
            for partition in filter(record.body.covers, {request.partition, *request.also}):
                by_partition[partition].append(record)
        elif isinstance(record.body, MaterializationRecord) and record.body.asset == asset:
            by_partition[record.body.partition].append(record)
    return context


def _require_partition_in_permit(intent: Intent, permit: Permit, asset: str, partition: str) -> None:
    if not any(iter_permitted_partitions(intent, permit, asset, partition)):
        raise RequestRefusedError(
            "not_permitted", f"The permit does not cover {asset} {partition}".rstrip() + "."
        )


def _check_partition(
    core: CoalitionCore, request: StartRequest, context: _StartContext, partition: str
) -> _StartablePartition:
    """Refuse a partition unless the permit lists it, is unused for it, and no other intent has filled its slot.

    The run's open start, which has no result yet, is reused if the step continues it (`goes_on`) or retries its
    request. A new start needs a permit in force, and gets the lowest free attempt. If all attempts are used,
    `_start_group` refuses later.
    """
    permit, intent, asset = context.permit, context.intent, context.asset
    records = context.records.get(partition, [])
    _require_partition_in_permit(intent.body, permit.body, asset, partition)
    if partition in get_committed_partitions(records, permit.id, asset):
        raise RequestRefusedError("permit_used", "This permit was already used to write this output.")
    require_version_slot_free(core, intent, asset, partition)
    restore_digest = _get_restore_digest(core, asset, partition, intent.header.realm)
    open_start = _find_open_start(records, context.run.run)
    if open_start is not None:
        is_retry = context.since is not None and open_start.header.at >= context.since
        if request.goes_on or is_retry:
            return _StartablePartition(partition, restore_digest, open_start.body.attempt, open_start.id)
    grant = context.grant
    used_attempts = {start_record.body.attempt for start_record in filter_by_body_type(Start, records)}
    attempts = range(1, intent.body.attempts_max + 1)
    attempt = next((number for number in attempts if number not in used_attempts), attempts.stop)
    return _StartablePartition(partition, restore_digest, attempt, grant)


def _group_adjacent_partitions(
    context: _StartContext, startable: Sequence[_StartablePartition]
) -> Iterator[list[_StartablePartition]]:
    """Group new starts of partitions that sort next to each other and share an attempt; never in the first edition."""
    classes = context.intent.body.classes
    partitions = sorted(
        {slot.partition for output in classes if output.asset == context.asset for slot in output.items}
    )
    positions = {partition: position for position, partition in enumerate(partitions)}
    group = [startable[0]]
    for output in startable[1:]:
        previous = group[-1]
        if (
            context.core.record_set.edition is Edition.FIRST
            or isinstance(output.basis, bytes)
            or (previous.basis, previous.attempt) != (output.basis, output.attempt)
            or positions[previous.partition] + 1 != positions[output.partition]
        ):
            yield group
            group = []
        group.append(output)
    yield group


def _start_group(
    context: _StartContext, group: Sequence[_StartablePartition], written: list[SignedRecord]
) -> list[StartResponse]:
    """Begin a group of partitions with one start, and add its record, if it is new, to those that are `written`.

    An open start is returned again. If the store has the attempt already, the partitions begin one by one, each with
    its next free attempt. Beyond the intent's `attempts_max`, the start is refused with `attempts_used`.
    """
    core, (first, *others) = context.core, group
    if isinstance(first.basis, bytes):
        return [StartResponse(first.basis.hex(), first.attempt, first.restore_digest)]
    ((_, intent, permit),) = first.basis.request.permits
    for attempt in range(first.attempt, intent.body.attempts_max + 1):
        body = Start(
            salt=NO_SALT,
            intent=intent.id,
            permit=permit.id,
            asset=context.asset,
            partition=first.partition,
            last=others[-1].partition if others else "",
            attempt=attempt,
            run=context.run,
        )
        record = core.identity.signing_identity.create_record(
            "start", body, context.now, subject=(permit.id,)
        )
        also = [output.partition for output in others]
        stored = core.store.put_start_once(permit.id, context.asset, first.partition, attempt, record, also)
        if stored.id == record.id:
            written.append(record)
            return [StartResponse(record.id.hex(), attempt, output.restore_digest) for output in group]
        if others:
            # The store has a start of one of them that is not in memory.
            return [response for output in group for response in _start_group(context, [output], written)]
    raise RequestRefusedError(
        "attempts_used", f"This intent has used all {intent.body.attempts_max} of its attempts."
    )


def _get_restore_digest(core: CoalitionCore, asset: str, partition: str, realm: str) -> str:
    """The digest (hex) of the version that stands in a slot after a newer one was rolled back; otherwise empty."""
    newest = core.store.list_heads(build_head_name(asset, realm), partition, coalition=core.coalition)
    current_head = resolve_effective_head(core.record_set, newest[0]) if newest else None
    if (
        current_head is None
        or current_head.actuation == newest[0].actuation
        or realm in ISOLATED_ENVIRONMENTS
    ):
        return ""
    version = core.record_set.get(current_head.actuation, MaterializationRecord)
    return version.body.content.digest.hex() if version is not None else ""


def _find_open_start(records: Sequence[AnyRecord], run: str) -> VerifiedRecord[Start] | None:
    """The newest attempt of a run, if its result was neither promoted nor discarded yet."""
    run_starts = (
        start_record
        for start_record in filter_by_body_type(Start, records)
        if start_record.body.run.run == run
    )
    newest = max(run_starts, key=lambda start_record: start_record.body.attempt, default=None)
    if newest is None:
        return None
    is_finished = any(
        isinstance(record.body, MaterializationRecord) and record.body.start == newest.id
        for record in records
    )
    return None if is_finished else newest
