"""Tracks which OpenLineage events are still unsent, using a position in the node's log.

The module also stores dataset locations and step failures, because the events need them and no signed record contains
them.

`read_next_unsent` doesn't write anything. All other functions must run on the worker thread.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace

from comity.node.client.problems import parse_hex_id
from comity.node.client.step_schemas import (
    FailureRequest,
    FailureResponse,
    MaterializationRequest,
    MaterializationResponse,
)
from comity.node.core.core import CoalitionCore
from comity.node.core.crossings import list_linked_intents
from comity.node.derived_state.assets import resolve_asset_id
from comity.node.derived_state.relations import find_dataset_location
from comity.node.intents.drafting.drafts import RUN_ID_CHARS_MAX
from comity.node.store.state_rows import DatasetRow, LineageOutboxRow, StepFailureRow
from comity.protocol.bodies.execution import MaterializationRecord, Permit, Start
from comity.protocol.bodies.stops import MODEL_SKIPPED
from comity.protocol.serialization.encoding import pack
from comity.protocol.serialization.verified import filter_by_body_type

RECORD_BATCH_SIZE: Final = 32
"""Number of records sent between saves of the position. After a crash, this many records' events may be sent again."""
FAILURES_MAX: Final = 10_000
"""Maximum number of step failures waiting to be sent. Beyond this, a new failure replaces the oldest."""
NAME_CHARS_MAX: Final = 4_096
"""Maximum length of a dataset location, which is the longest path on Linux. A longer location is treated as unknown."""
CODES_MAX: Final = 16
CODE_CHARS_MAX: Final = 64


@dataclass(frozen=True, slots=True)
class OutboxPosition:
    """A position in the queue of OpenLineage events to send.

    Events come from two sources, so the position has two counts: records in the node's own log, and step failures.
    """

    records: int
    failures: int


def _get_or_create_outbox(core: CoalitionCore) -> LineageOutboxRow:
    """Return a coalition's outbox, the database row that tracks which OpenLineage events have been sent.

    A newly created outbox starts at the end of the node's log, so no events are sent for older records.
    """
    outbox = core.store.find(LineageOutboxRow, core.coalition)
    if outbox is None:
        outbox = LineageOutboxRow(
            core.coalition, core.store.get_own_log_size(core.coalition, "execution"), 0, 0
        )
        core.store.save(outbox)
    return outbox


def get_sent_position(core: CoalitionCore) -> OutboxPosition:
    """Return the position up to which events have been sent."""
    outbox = _get_or_create_outbox(core)
    return OutboxPosition(outbox.records_sent, outbox.failures_sent)


def get_end_position(core: CoalitionCore) -> OutboxPosition:
    return OutboxPosition(
        core.store.get_own_log_size(core.coalition, "execution"), _get_or_create_outbox(core).failures
    )


def mark_sent(core: CoalitionCore, sent: OutboxPosition) -> None:
    core.store.save(
        replace(_get_or_create_outbox(core), records_sent=sent.records, failures_sent=sent.failures)
    )


def read_next_unsent(
    core: CoalitionCore, sent: OutboxPosition, last: OutboxPosition
) -> tuple[list[bytes] | StepFailureRow, OutboxPosition]:
    """Return the next item to send to OpenLineage, and the queue position after that item.

    The item is either one step failure or a batch of record IDs. `sent` is the position reached so far, and `last` is
    the position at which to stop.
    """
    number = max(sent.failures, last.failures - FAILURES_MAX)
    failure = core.store.find(StepFailureRow, core.coalition, number) if number < last.failures else None
    if failure is not None and failure.records_before <= sent.records:
        return failure, OutboxPosition(sent.records, number + 1)
    stop = min(
        sent.records + RECORD_BATCH_SIZE, failure.records_before if failure is not None else last.records
    )
    ids = core.store.list_own_record_ids(core.coalition, "execution", sent.records, RECORD_BATCH_SIZE)
    later = core.store.list_own_record_ids(core.coalition, "execution", stop, RECORD_BATCH_SIZE)
    # Pruning leaves gaps in the log, so the first query may return records beyond `stop`.
    return [record for record in ids if record not in later], OutboxPosition(stop, number)


def save_dataset_locations(
    core: CoalitionCore, request: MaterializationRequest, response: MaterializationResponse
) -> None:
    """Save where newly recorded versions were written, so that OpenLineage events can name their datasets."""
    state = core.coalitions.node_state
    with state.open_batch(durable=True):
        for output_request, output_response in zip(
            (request, *request.also), (response, *response.also), strict=False
        ):
            location = output_request.dataset
            record = bytes.fromhex(output_response.actuation)
            version = core.coalitions.find_core_with_record(record, core).record_set.get(
                record, MaterializationRecord
            )
            if version is not None and location and len(location.namespace + location.name) <= NAME_CHARS_MAX:
                dataset_key = (version.header.realm, version.body.asset, version.body.partition)
                if find_dataset_location(core, *dataset_key) != location:
                    state.save(DatasetRow(*dataset_key, location.namespace, location.name))


def record_step_failure(core: CoalitionCore, request: FailureRequest) -> FailureResponse:
    """Queue an OpenLineage failure event for a failed step, in each coalition that decided on the step.

    The event refers to the run's latest attempt at each of the step's outputs.
    """
    codes = [code[:CODE_CHARS_MAX] for code in request.codes[:CODES_MAX]]
    skipped = {
        resolve_asset_id(core, name) for name, own in request.codes_by_asset.items() if MODEL_SKIPPED in own
    }
    count = 0
    for coalition, intent in list_linked_intents(core, parse_hex_id(request.intent, "intent")):
        permits = [
            record.id
            for record in coalition.record_set.list_by_subject(intent)
            if isinstance(record.body, Permit)
        ]
        run_starts = [
            start
            for permit in permits
            for start in filter_by_body_type(Start, coalition.record_set.list_permit_records(permit))
            if (start.member, start.body.run.run)
            == (coalition.identity.member, request.run[:RUN_ID_CHARS_MAX])
        ]
        run_starts.sort(key=lambda start: (start.header.at, start.body.attempt))
        newest = {(start.body.asset, start.body.partition): start.id for start in run_starts}
        if failed := [start for (asset, _), start in newest.items() if asset not in skipped]:
            _add_failure(coalition, failed, codes)
        if aborted := [start for (asset, _), start in newest.items() if asset in skipped]:
            _add_failure(coalition, aborted, [MODEL_SKIPPED])
        count += len(newest)
    return FailureResponse(count)


def _add_failure(core: CoalitionCore, starts: list[bytes], codes: list[str]) -> None:
    store = core.store
    last = get_end_position(core)
    now = core.clock.now()
    with store.open_batch():
        store.save(
            StepFailureRow(core.coalition, last.failures, last.records, now, pack(starts), pack(codes))
        )
        store.delete(StepFailureRow, core.coalition, last.failures - FAILURES_MAX)
        store.save(replace(_get_or_create_outbox(core), failures=last.failures + 1))
