"""Remembers that a filter list missed an update, because its step got no permit, or a source failed or changed.

The list's own step leaves no start record then, although the list's latest record may lack someone's decision.
`node/access_checks/list_trust.py` therefore distrusts that record until the list is written again.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from functools import lru_cache
from typing import TypeAlias

from msgspec.structs import replace

from comity.node.client.step_schemas import StepRequest, StepResponse
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import resolve_asset_id
from comity.node.derived_state.filter_lists import (
    find_current_list_obligations,
    find_latest_list_records,
    get_filter_list_ids,
    list_lists_in_use,
)
from comity.node.derived_state.list_limits import find_list_limits
from comity.node.intents.drafting.credentials_and_tickets import predict_environment
from comity.node.intents.drafting.drafts import is_about_existing_data, resolve_output_asset_ids
from comity.node.node_dir.list_baselines import ListHistory, read_list_histories, write_list_histories
from comity.node.node_dir.node_directory import NodeDirectory
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.serialization.identifiers import PRODUCTION

_SourceVersions: TypeAlias = dict[str, set[tuple[str, bytes]]]
"""The partition and the content digest of each version that was read, by asset ID."""


def note_refused_lists(
    core: CoalitionCore, home: NodeDirectory, request: StepRequest, response: StepResponse | None = None
) -> None:
    """Mark the production lists among the outputs that a response doesn't permit, or among all if there is none."""
    # A test's data isn't the list, and an adoption or an inspection has nothing to write.
    if request.test_sign or is_about_existing_data(request):
        return
    if response is not None and response.outcome in ("execute", "restrict"):
        outputs = {resolve_asset_id(core, output.asset) for output in response.left_out}
    else:
        outputs = set(resolve_output_asset_ids(core, request).values())
    lists = outputs & list_lists_in_use(core)
    if lists and predict_environment(core, request.credential, request.ticket) == PRODUCTION:
        _mark_lists(core, home, lists)


def note_failed_list_sources(core: CoalitionCore, home: NodeDirectory, failed: Collection[str]) -> None:
    """Mark the lists that are derived from a production asset whose update has just failed."""
    if not failed:
        return
    missed = set[str]()
    for asset in list_lists_in_use(core):
        # A table that the list filters couldn't be retried otherwise.
        sources = _list_source_versions(core, asset).keys() & failed
        if any(not _is_filtered_with(core, source, asset) for source in sources):
            missed.add(asset)
    if missed:
        _mark_lists(core, home, missed)


def note_changed_list_source(core: CoalitionCore, home: NodeDirectory, new: MaterializationRecord) -> None:
    """Mark the lists that are derived from other contents of a production asset that has just been written."""
    missed = set[str]()
    for asset in list_lists_in_use(core):
        sources = _list_source_versions(core, asset)
        if new.asset not in sources:
            continue
        if new.content.media_type and (new.partition, new.content.digest) in sources[new.asset]:
            continue
        # `max_age` says how far a list may lag. A list that is downstream of its own filter always lags by one run.
        may_lag = find_list_limits(core, asset).max_age_s is not None
        if not may_lag and not any(_is_filtered_with(core, source, asset) for source in sources):
            missed.add(asset)
    if missed:
        _mark_lists(core, home, missed)


def _is_filtered_with(core: CoalitionCore, asset: str, filter_list: str) -> bool:
    return filter_list in get_filter_list_ids(core, find_current_list_obligations(core, asset))


def _list_source_versions(core: CoalitionCore, asset: str) -> _SourceVersions:
    """Return the other assets in the lineage of a list's latest version."""
    sources: _SourceVersions = {}
    for coalition, latest in find_latest_list_records(core, asset, PRODUCTION):
        sources |= _trace_sources(coalition, latest.id)
    sources.pop(asset, None)
    return sources


@lru_cache(maxsize=64)
def _trace_sources(core: CoalitionCore, version_id: bytes) -> _SourceVersions:
    sources: _SourceVersions = {}
    pending = list(core.record_set.get_all([version_id], MaterializationRecord))
    while pending:
        for version in core.record_set.get_all(pending.pop().body.inputs, MaterializationRecord):
            body = version.body
            # One version's lineage stands for that of all of an asset's partitions.
            if body.asset not in sources:
                pending.append(version)
            sources.setdefault(body.asset, set()).add((body.partition, body.content.digest))
    return sources


def _mark_lists(core: CoalitionCore, home: NodeDirectory, lists: Iterable[str]) -> None:
    histories = read_list_histories(home)
    for asset in lists:
        for _, version in find_latest_list_records(core, asset, PRODUCTION)[:1]:
            history = histories.get(asset, ListHistory())
            histories[asset] = replace(history, missed_after=version.body.generation)
    write_list_histories(home, histories)
