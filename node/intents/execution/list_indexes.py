"""Refuses a filter list that is too long, and finds the indexes that a version of a list is compared with."""

from __future__ import annotations

from contextlib import suppress

from comity.libraries.data_subjects.subject_index import LIST_ENTRIES_MAX
from comity.node.client.problems import RequestRefusedError, parse_hex_id
from comity.node.client.step_schemas import MaterializationRequest
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import format_local_asset_name, resolve_asset_id
from comity.node.derived_state.filter_lists import find_latest_list_records, is_filter_list
from comity.node.node_dir.list_baselines import read_list_histories
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.subject_indexes import cache_index_comparisons, count_index_entries
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.identifiers import PRODUCTION


class ListTooLongError(RequestRefusedError):
    """A new version of a filter list has more IDs than a step can receive."""


def is_list_version(core: CoalitionCore, output: MaterializationRequest) -> bool:
    """Check whether a request to record a version concerns an asset that a policy filters rows with."""
    return not output.partition and is_filter_list(core, resolve_asset_id(core, output.asset))


def require_list_within_limit(
    core: CoalitionCore, home: NodeDirectory, output: MaterializationRequest
) -> None:
    """Refuse to record a version of a filter list that no step could use.

    Raises:
        `ListTooLongError`: with the code `list_unusable`.
    """
    if not output.subjects or not is_list_version(core, output):
        return
    count = count_index_entries(home, parse_hex_id(output.subjects, "subjects")) or 0
    if count > LIST_ENTRIES_MAX:
        name = format_local_asset_name(core, resolve_asset_id(core, output.asset))
        raise ListTooLongError(
            "list_unusable",
            f"The list {name} has {count:,} distinct IDs, but a filter list can have at most"
            f" {LIST_ENTRIES_MAX:,}.",
            409,
            "Limit the list to the people who appear in the filtered tables, for example with a join.",
        )


def list_compared_indexes(core: CoalitionCore, home: NodeDirectory, asset: str, realm: str) -> set[bytes]:
    """Return the digests of the indexes of a list's latest version and its baselines."""
    digests = {record.body.subjects for _, record in find_latest_list_records(core, asset, realm)}
    # The step that uses the list reports unreadable baselines.
    with suppress(ConfigError):
        if history := read_list_histories(home).get(asset):
            digests.update(baseline.index for baseline in history.baselines)
            digests.update(incomplete.index for incomplete in history.incomplete)
    return {digest for digest in digests if digest is not None}


def cache_baseline_comparisons(core: CoalitionCore, home: NodeDirectory) -> None:
    """Compare each opt-out list with its baselines at startup, before any vote can be waiting."""
    with suppress(ConfigError):
        for asset in read_list_histories(home):
            for _, latest in find_latest_list_records(core, asset, PRODUCTION)[:1]:
                if latest.body.subjects is not None:
                    others = list_compared_indexes(core, home, asset, PRODUCTION)
                    cache_index_comparisons(home, latest.body.subjects, others)
