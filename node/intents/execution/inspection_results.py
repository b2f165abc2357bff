"""Validates and stores the results of `comity inspect`, ignoring those that overlap a governed write."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from contextlib import ExitStack
from typing import Final

import msgspec

from comity.node.client.adoption_schemas import InspectionResult, InspectionsRequest, InspectionsResponse
from comity.node.client.problems import RequestRefusedError, parse_hex_id
from comity.node.client.stored_data_schemas import (
    FAILED_INSPECTIONS,
    PARTITIONS_PER_REQUEST_MAX,
    PartitionName,
)
from comity.node.core.core import CoalitionCore
from comity.node.core.crossings import load_intent_state
from comity.node.derived_state.assets import is_asset_governed, resolve_asset_id
from comity.node.derived_state.automation_credentials import get_default_environment
from comity.node.derived_state.inspections import (
    STATUSES_BY_RANK,
    UNRECORDED_RESULT_LIFETIME_S,
    InspectionDetails,
    find_inspection,
    was_found_overwritten,
)
from comity.node.derived_state.unfinished_starts import iter_unfinished_starts
from comity.node.derived_state.versions import Version, list_intent_execution_records, list_latest_versions
from comity.node.messages.escaping import escape_inline
from comity.node.store.head_names import build_head_name
from comity.node.store.state_rows import InspectionRow
from comity.protocol.bodies.execution import Intent, Start
from comity.protocol.serialization.identifiers import AssetId, Realm, ShortText, matches_type

WRITE_DURATION_MAX_S: Final = 6 * 3_600
"""How long a start without a result counts as a write in progress. A killed step reports nothing, and may have left
data behind, so the next nightly inspection has to count.
"""
FAILED_STARTS_MAX: Final = 10_000
"""The number of failed steps' starts that are remembered, in memory. Others count as in progress for a few hours."""
UNRECORDED_RESULTS_MAX: Final = 10_000
"""The number of results for partitions without a record that are stored for each caller, worst first. The records
limit the number of all other results.
"""
REASON_CHARS_MAX: Final = 1_000
"""The stored length of a result's reason, which is enough for several sentences."""
ENTRY_CHARS_MAX: Final = 200
"""The stored length of a column name, or of the description of something that wasn't checked."""
ENTRIES_MAX: Final = 20
"""The number of columns, and of things that weren't checked, that are stored for a result."""


def require_valid_request(request: InspectionsRequest) -> None:
    """Refuse a request with `form_invalid` if it has too many results, or a malformed environment, partition, or ID."""
    problem = ""
    if max(len(request.results), len(request.hook_writes)) > PARTITIONS_PER_REQUEST_MAX:
        problem = f"A request can contain at most {PARTITIONS_PER_REQUEST_MAX} results."
    elif request.realm and not matches_type(request.realm, Realm):
        problem = "The environment must be `production` or `preview/NAME`."
    elif not all(matches_type(result.partition, ShortText) for result in request.results):
        problem = "A partition key is too long or contains control characters."
    if problem:
        raise RequestRefusedError("form_invalid", problem, 422)
    for result in request.results:
        if result.actuation:
            parse_hex_id(result.actuation, "actuation")
    for write in request.hook_writes:
        parse_hex_id(write.after, "digest")


def remember_failed_starts(core: CoalitionCore, intent: bytes) -> None:
    """Remember that a failed step is no longer writing, so that inspections of its outputs count."""
    state = load_intent_state(core.coalitions.find_core_with_record(intent, core), intent)
    for intent_id in {intent, *map(bytes.fromhex, state.together_with)}:
        coalition = core.coalitions.find_core_with_record(intent_id, core)
        failed = coalition.failed_starts
        for record in list_intent_execution_records(coalition, intent_id):
            if isinstance(record.body, Start):
                failed[record.id] = None
        while len(failed) > FAILED_STARTS_MAX:
            del failed[next(iter(failed))]


def save_results(
    core: CoalitionCore,
    results: Sequence[InspectionResult],
    realm: str,
    reporter: str,
    finished_runs: Collection[str],
) -> InspectionsResponse:
    """Store each result in the coalitions that govern or have recorded its asset, and return the ignored partitions.

    A result is ignored if it overlaps a write, or if its asset is ungoverned or belongs to a partner.
    """
    realm = realm or get_default_environment(core)
    now = core.clock.now()
    coalitions = core.coalitions.list_active_cores()
    response = InspectionsResponse()
    with ExitStack() as batches:
        for coalition in coalitions:
            batches.enter_context(coalition.store.open_batch())
        for result in results:
            is_saved, runs = _save_result(core, result, realm, reporter, finished_runs)
            if not is_saved:
                response.ignored.append(PartitionName(result.asset, result.partition))
                response.writing_runs.extend(runs)
        for coalition in coalitions:
            coalition.store.delete_unrecorded_inspections(
                now - UNRECORDED_RESULT_LIFETIME_S, reporter, UNRECORDED_RESULTS_MAX
            )
    return response


def _save_result(
    core: CoalitionCore, result: InspectionResult, realm: str, reporter: str, finished_runs: Collection[str]
) -> tuple[bool, list[str]]:
    """Return whether the result was stored, and the runs whose unfinished writes prevented that."""
    asset = resolve_asset_id(core, result.asset)
    partition = result.partition
    if not matches_type(asset, AssetId):
        return False, []
    versions = dict(list_latest_versions(core, asset, partition, realm))
    if result.actuation.lower() not in ({version.id.hex() for version in versions.values()} or {""}):
        return False, []
    generation = max((version.body.generation for version in versions.values()), default=0)
    coalitions = [
        coalition
        for coalition in core.coalitions.list_active_cores()
        if coalition.record_set.epoch.find_asset_writer(asset) == core.identity.member
        and (coalition in versions or is_asset_governed(coalition, asset))
    ]
    slot = (realm, asset, partition, generation)
    runs = {run for each in coalitions for run in _iter_writing_runs(each, slot, versions.get(each))}
    if writing := sorted(run for run in runs if run not in finished_runs):
        return False, writing
    name = build_head_name(asset, realm)
    rank = STATUSES_BY_RANK.index(result.status)
    details = msgspec.json.encode(_build_details(result, opens_gap=result.is_overwritten and not reporter))
    can_replace_gap = not reporter and (result.is_overwritten or result.status not in FAILED_INSPECTIONS)
    for coalition in coalitions:
        if (
            not can_replace_gap
            and coalition in versions
            and was_found_overwritten(coalition, versions[coalition])
        ):
            continue
        # A failure to read the data doesn't show that a violation has been fixed.
        earlier = (
            find_inspection(coalition, asset, partition, realm) if result.status == "unreadable" else None
        )
        if earlier is not None and earlier["status"] == "violates":
            continue
        heads = coalition.store.list_heads(name, partition, coalition=coalition.coalition)
        head = heads[0].generation if heads else 0
        coalition.store.save(
            InspectionRow(name, partition, realm, generation, head, rank, core.clock.now(), reporter, details)
        )
    return bool(coalitions), []


def _iter_writing_runs(
    core: CoalitionCore, slot: tuple[str, str, str, int], version: Version | None
) -> Iterator[str]:
    intent = core.record_set.get(version.body.intent, Intent) if version is not None else None
    since, own_intents = (intent.header.at, [intent.id]) if intent is not None else (0, [])
    restores = core.restore_state.read_restores()[-1:]
    for start in iter_unfinished_starts(core, slot, since, own_intents):
        if start.id in core.failed_starts or start.header.at <= core.clock.now() - WRITE_DURATION_MAX_S:
            continue
        # A partner may return a start from before a restore without its result.
        if all(restore.is_before_record(start.record) for restore in restores):
            yield start.body.run.run


def _build_details(result: InspectionResult, *, opens_gap: bool) -> InspectionDetails:
    return InspectionDetails(
        _sanitize(result.reason, REASON_CHARS_MAX),
        _sanitize_entries(result.unchecked),
        _sanitize_entries(result.columns),
        opens_gap,
    )


def _sanitize_entries(entries: Sequence[str]) -> list[str]:
    stored = [_sanitize(entry, ENTRY_CHARS_MAX) for entry in entries[:ENTRIES_MAX]]
    return [*stored, f"and {len(entries) - ENTRIES_MAX} more"] if len(entries) > ENTRIES_MAX else stored


def _sanitize(text: str, chars_max: int) -> str:
    """Escape and shorten a caller's string, so that it is safe wherever it is displayed."""
    escaped = escape_inline(text[: chars_max + 1])
    return escaped if len(escaped) <= chars_max else f"{escaped[: chars_max - 3]}..."
