"""Remembers that a filter list missed an update, because its step got no permit, or one of its sources failed.

The list's own step leaves no start record then, although the list's latest record may lack someone's decision.
`node/access_checks/list_trust.py` therefore distrusts that record until the list is written again.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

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
from comity.node.intents.drafting.credentials_and_tickets import predict_environment
from comity.node.intents.drafting.drafts import is_about_existing_data, resolve_output_asset_ids
from comity.node.node_dir.list_baselines import ListHistory, read_list_histories, write_list_histories
from comity.node.node_dir.node_directory import NodeDirectory
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.serialization.identifiers import PRODUCTION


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
        for source in _list_sources(core, asset).intersection(failed):
            # A table that the list filters couldn't be retried otherwise.
            if asset not in get_filter_list_ids(core, find_current_list_obligations(core, source)):
                missed.add(asset)
    if missed:
        _mark_lists(core, home, missed)


def _list_sources(core: CoalitionCore, asset: str) -> set[str]:
    """Return the IDs of the other assets in the lineage of a list's latest version."""
    sources = set[str]()
    for coalition, latest in find_latest_list_records(core, asset, PRODUCTION):
        pending = [latest]
        while pending:
            inputs = coalition.record_set.get_all(pending.pop().body.inputs, MaterializationRecord)
            for version in inputs:
                # One version stands for all of an asset's partitions.
                if version.body.asset not in sources:
                    sources.add(version.body.asset)
                    pending.append(version)
    return sources - {asset}


def _mark_lists(core: CoalitionCore, home: NodeDirectory, lists: Iterable[str]) -> None:
    histories = read_list_histories(home)
    for asset in lists:
        for _, version in find_latest_list_records(core, asset, PRODUCTION)[:1]:
            history = histories.get(asset, ListHistory())
            histories[asset] = replace(history, missed_after=version.body.generation)
    write_list_histories(home, histories)
