"""Opens a gap in an asset's latest record when data that a step has already stored can't be recorded."""

from __future__ import annotations

from collections.abc import Generator, Iterable
from contextlib import contextmanager, suppress
from http import HTTPStatus

from comity.node.client.problems import RequestRefusedError, parse_hex_id
from comity.node.client.step_schemas import MaterializationRequest
from comity.node.core.core import CoalitionCore
from comity.node.core.crossings import list_linked_intents
from comity.node.derived_state.assets import resolve_asset_id
from comity.node.derived_state.record_gaps import remember_unrecorded_write
from comity.node.derived_state.versions import list_intent_execution_records
from comity.node.intents.execution.list_indexes import ListTooLongError, is_list_version
from comity.protocol.bodies.execution import Intent, MaterializationRecord, Start


@contextmanager
def track_unrecorded_writes(core: CoalitionCore, request: MaterializationRequest) -> Generator[None]:
    """If the block refuses a request, remember the dbt models, unhashed data, and unstaged lists that it describes.

    Those are written in place. For any other data, either the step discards the new version, or readers hash it. A step
    gets a filter list from the node, so it wouldn't notice that the stored list has changed.
    """
    try:
        yield
    except RequestRefusedError as refusal:
        # A client repeats its request after a server error.
        if refusal.status < HTTPStatus.INTERNAL_SERVER_ERROR:
            for output in (request, *request.also):
                with suppress(RequestRefusedError):
                    is_stored_list = not output.is_staged and is_list_version(core, output)
                    if is_stored_list or output.build is not None or output.bound_by == "nothing":
                        _remember_if_started(core, output, refusal)
        raise


def remember_overwritten_outputs(core: CoalitionCore, intent_id: bytes, names: Iterable[str]) -> None:
    """Open the gaps that a failed step reports, for the partitions that it has started and hasn't recorded."""
    assets = {resolve_asset_id(core, name) for name in names}
    for coalition, linked in list_linked_intents(core, intent_id) if assets else ():
        intent = coalition.record_set.get(linked, Intent)
        if intent is None or intent.member != core.identity.member:
            continue
        bodies = [record.body for record in list_intent_execution_records(coalition, linked)]
        started = assets & {body.asset for body in bodies if isinstance(body, Start)}
        recorded = {
            (body.asset, body.partition) for body in bodies if isinstance(body, MaterializationRecord)
        }
        for group in intent.body.classes:
            for item in group.items:
                if group.asset in started and (group.asset, item.partition) not in recorded:
                    remember_unrecorded_write(coalition, group.asset, item.partition, intent.header.realm)


def _remember_if_started(
    core: CoalitionCore, output: MaterializationRequest, refusal: RequestRefusedError
) -> None:
    """Open the gap only for work that started under a permit and has no record, so no other asset can be blocked."""
    start_id = parse_hex_id(output.start, "start")
    coalition = core.coalitions.find_core_with_record(start_id, core)
    start = coalition.record_set.get(start_id, Start)
    linked = list_linked_intents(core, parse_hex_id(output.intent, "intent"))
    if start is None or (coalition, start.body.intent) not in linked:
        return
    intent = coalition.record_set.get(start.body.intent, Intent)
    # An adoption writes nothing, but a stored list that is too long can't be the list that was recorded.
    if intent is None or (intent.body.run.is_adoption and not isinstance(refusal, ListTooLongError)):
        return
    if start.body.asset != resolve_asset_id(core, output.asset) or not start.body.covers(output.partition):
        return
    for record in list_intent_execution_records(coalition, intent.id):
        body = record.body
        if isinstance(body, MaterializationRecord) and (body.start, body.partition) == (
            start_id,
            output.partition,
        ):
            return
    remember_unrecorded_write(coalition, start.body.asset, output.partition, intent.header.realm)
