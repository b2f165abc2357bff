"""Remembers that a step was about to update a filter list, but got no permit for it.

Such a step leaves no start record, although it shows that the list's latest record may lack someone's decision.
`node/access_checks/list_trust.py` therefore distrusts that record until the list is written again.
"""

from __future__ import annotations

from msgspec.structs import replace

from comity.node.client.step_schemas import StepRequest, StepResponse
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import resolve_asset_id
from comity.node.derived_state.filter_lists import find_latest_list_records, list_lists_in_use
from comity.node.intents.drafting.credentials_and_tickets import predict_environment
from comity.node.intents.drafting.drafts import is_about_existing_data, resolve_output_asset_ids
from comity.node.node_dir.list_baselines import ListHistory, read_list_histories, write_list_histories
from comity.node.node_dir.node_directory import NodeDirectory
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
    if not lists or predict_environment(core, request.credential, request.ticket) != PRODUCTION:
        return

    histories = read_list_histories(home)
    for asset in lists:
        for _, version in find_latest_list_records(core, asset, PRODUCTION)[:1]:
            history = histories.get(asset, ListHistory())
            histories[asset] = replace(history, refused_after=version.body.generation)
    write_list_histories(home, histories)
