"""Checks that a run may use a permit, counts its attempts, and records the start of its work.

A start record is synced to disk in each coalition before the work begins. Every coalition validates the request before
any of them writes a record. The pipeline integration receives the IDs from the first coalition.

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
    """The data needed to record the start of work on several partitions of one asset in one request.

    Attributes:
        records: For each partition, the start and materialization records that already exist under the permit.
        since: Set if the request may be a retry. An unfinished attempt from this time or later is reused.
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
        """Proof that the access checks allow new work to start under the step's permit.

        Raises:
            `AccessDeniedError`: if no new work may start.
        """
        return authorize_access(
            AccessRequest("start", self.core, permits=[CoalitionPermit(self.core, self.intent, self.permit)])
        )


def record_start(core: CoalitionCore, request: StartRequest, since: int | None = None) -> StartResponse:
    """Record that a step is starting work on one or more partitions of an output under its permit.

    The records are on disk when this function returns.

    Every coalition that decides on the output must have a permit that is in force, belongs to this run, and has not
    been used for the partition. If each version of the output needs an approval, the output's store must be able to
    keep it from partners until then (`request.copies`).

    Additional partitions are started in order, stopping at the first that can't be started. To find out why, request
    that partition on its own.

    Args:
        since: Pass a time if the request may be a retry. If the run has an unfinished attempt from this time or later,
            that attempt's record is returned again.

    Raises:
        `RequestRefusedError`: `not_permitted`, `permit_expired`, `permit_used`, `permit_of_another_run`, `slot_taken`,
            `attempts_used`, `store_without_copies`, `not_found`, `form_invalid`, or any refusal from
            `authorize_access`. Nothing is started in these cases.
    """
    linked = list_linked_intents(core, parse_hex_id(request.intent, "intent"))
    asset = resolve_asset_id(core, request.asset)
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
    # The step proceeds without the outputs that are still waiting for a decision.
    decisions.withdraw_undecided(linked)
    return responses[0]


def replicate_start(core: CoalitionCore, request: StartRequest) -> None:
    """Record in this coalition the start of outputs that were already started in another coalition.

    Raises:
        `RequestRefusedError`: for the same reasons as `record_start`.
    """
    _write_starts(*_find_startable_partitions(core, request, None))


def _find_common_run(deciders: decisions.LinkedIntents) -> str:
    """Return the run that may start work under all of a step's intents, or an empty string if there is none.

    A step has one intent per coalition, and they usually come from the same run. After a crash, however, a later run
    may have submitted some of them.
    """
    intents = (coalition.record_set.get(intent_id, Intent) for coalition, intent_id in deciders)
    runs = [intent.body.run.run for intent in intents if intent is not None]
    for run in runs:
        if all(can_run_start_intent(coalition, intent_id, run) for coalition, intent_id in deciders):
            return run
    return ""


def _write_starts(context: _StartContext, startable: Sequence[_StartablePartition]) -> StartResponse:
    """Record in one coalition that a step is starting work on the given partitions.

    The partitions are recorded in groups, stopping at the first group that is refused. An error is raised only if no
    partition was started.
    """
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
    """Validate a step's request to start work in one coalition, and return the partitions that may start.

    The partitions are checked in order, stopping at the first that is refused. An error is raised only if the very
    first partition is refused. The result also includes the `_StartContext` needed to record the start.
    """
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
            startable.append(_check_partition(core, request, context, partition))  # noqa: PERF401  # keep earlier partitions on refusal
    return context, startable


@dataclass(frozen=True, slots=True)
class _StartablePartition:
    """A partition that has passed the checks for starting work.

    Attributes:
        basis: What allows the work. For a new attempt, this is the proof that the access checks passed. For an
            unfinished attempt that continues, it is the ID of the record signed when that attempt started.
    """

    partition: str
    restore_digest: str
    attempt: int
    basis: AccessGrant[Literal["start"]] | bytes


def _check_permit(core: CoalitionCore, request: StartRequest, since: int | None) -> _StartContext:
    """Check that a run may start work on an asset under a permit, and collect the records of earlier attempts.

    These conditions must hold:

    - The permit lists the partition and has not been used for it.
    - The run submitted the intent, or requested the same work.
    - No other run has started under the permit, except for runs that this one resumes.
    - The permit has not expired, belongs to the current epoch, and still has its quorum.
    - Since the permit was issued, no owner has published new rules, and no record such as a revocation has disqualified
      it.

    On a retry (`since` is set), the permit doesn't have to be current, but it still must not have been disqualified.
    """
    intent_id = parse_hex_id(request.intent, "intent")
    asset = resolve_asset_id(core, request.asset)
    tracked = core.requester.get_tracked_intent(intent_id)
    if tracked is None:
        raise RequestRefusedError(
            "not_found", f"This node has no intent with the ID {intent_id.hex()[:16]}.", 404
        )
    permit = tracked.current_permit
    intent = tracked.intent
    now = core.clock.now()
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
        # A retry may find its open start record. If it doesn't, `_check_partition` requires the grant for a new start.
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
    """Check that work on a partition may start, and choose its attempt number.

    The partition is refused if the permit doesn't list it, if the permit was already used for it, or if another intent
    has already written this version.

    If the run has an unfinished attempt, that attempt is reused when the step continues it (`request.goes_on`) or
    retries its request. A new attempt needs a permit that is in force, and gets the lowest unused number. This function
    doesn't enforce the limit on attempts; `_start_group` does.
    """
    permit = context.permit
    intent = context.intent
    asset = context.asset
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
    """Group partitions so that a single record can state that work started on the whole group.

    Partitions are grouped if they are adjacent in sort order and have the same attempt number. Protocol version 1
    doesn't support grouping.
    """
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
    """Write a single record that work has started on a group of partitions.

    A new record is appended to the list `written`. If the group continues an unfinished attempt, the existing record is
    returned instead.

    If the node's store already has a record with this attempt number, each partition is started separately, with its
    own next unused number. If that would exceed the intent's `attempts_max`, the start is refused with `attempts_used`.
    """
    core = context.core
    first, *others = group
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
            # The store has a start record for one of these partitions that isn't in memory.
            return [response for output in group for response in _start_group(context, [output], written)]
    raise RequestRefusedError(
        "attempts_used", f"This intent has used all {intent.body.attempts_max} of its attempts."
    )


def _get_restore_digest(core: CoalitionCore, asset: str, partition: str, realm: str) -> str:
    """Return the hex digest of the version that a partition was rolled back to, or `""` if there was no rollback."""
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
    """Return the start record of a run's latest attempt, unless its result was already committed or discarded."""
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
