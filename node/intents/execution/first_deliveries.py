"""Stops the first delivery of an export that lacks the list filter of another export of the same people.

A list can legitimately apply to only one recipient, so an operator can exempt the new export. An export that has been
delivered before is never stopped.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from msgspec.structs import replace

from comity.node.client.list_loss_schemas import ListExemption
from comity.node.client.problems import RequestRefusedError
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.applied_lists import AppliedList, find_own_lists
from comity.node.derived_state.assets import format_local_asset_name, resolve_asset_id
from comity.node.derived_state.deliveries import find_route
from comity.node.derived_state.export_attempts import list_attempts
from comity.node.derived_state.exports import is_export
from comity.node.derived_state.filter_lists import (
    collect_applied_restrictions,
    find_current_list_obligations,
    get_filter_list_ids,
    list_filtered_assets,
    list_lists_in_use,
)
from comity.node.derived_state.list_tracing import ListTracer
from comity.node.derived_state.recipients import get_feed_asset, list_recipients
from comity.node.derived_state.step_lists import keeps_personal_data
from comity.node.derived_state.versions import CoalitionVersion, Version, list_latest_versions
from comity.node.messages.escaping import quote_for_shell
from comity.node.node_dir.list_baselines import ListHistory, read_list_histories, write_list_histories
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.store.state_rows import DeliveryRow
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.decision_inputs.column_classes import filter_listed_columns
from comity.protocol.decision_inputs.value_obligations import FIXED, ONLY_LISTED, resolve_obligation_columns
from comity.protocol.serialization.identifiers import PRODUCTION
from comity.protocol.serialization.name_escaping import unescape_column_name
from comity.protocol.serialization.toml_values import format_table_setting

_TABLE: Final = ", table "
"""Separates the database from the table in an export's source."""
_DATE_DIGITS: Final = re.compile(r"[0-9]{4}[-_0-9]*")


class _RelatedExport(NamedTuple):
    """Another export's ID and lists. If it doesn't have the same source, it reads the same database."""

    asset: str
    has_same_source: bool
    lists: Iterable[AppliedList]


def require_filters_of_source(core: CoalitionCore, home: NodeDirectory, version: Version) -> None:
    """Refuse a new export with IDs or personal data, if it lacks the list that filters another export's people."""
    tracer = ListTracer(core)
    asset = version.body.asset
    if not tracer.lists_in_use or any(each.status == "delivered" for each in list_attempts(core, asset)):
        return
    # Deliveries from before 0.9.0 have no attempt.
    delivered = _list_delivered_assets(core)
    if asset in delivered:
        return

    applied = tracer.trace(core, version)
    applied_lists = {each.asset for each in applied}
    has_consent_list = any(each.code == ONLY_LISTED for each in applied)
    histories = read_list_histories(home)
    for other, has_same_source, other_lists in _iter_related_exports(core, tracer, version, delivered):
        for lacking in sorted(other_lists):
            is_required = lacking.asset in get_filter_list_ids(
                core, find_current_list_obligations(core, lacking.table)
            )
            if not is_required or lacking.asset in applied_lists:
                continue
            # People consent to each recipient separately, so another consent list is expected.
            if lacking.code == ONLY_LISTED and (has_consent_list or not has_same_source):
                continue
            is_exempt = asset in histories.get(lacking.asset, ListHistory()).exempt_exports
            columns = filter_listed_columns(_list_unmasked_columns(core, version), lacking.columns)
            if not has_same_source:
                # A view or another table has the same people under the same name, but `id` could be anything's.
                columns = [name for name in columns if name.casefold() != "id"]
            elif not columns and keeps_personal_data(core, asset):
                columns = list(lacking.columns)
            if columns and not is_exempt:
                raise _build_missing_filter_error(core, asset, other, lacking, min(columns))


def exempt_export(core: CoalitionCore, home: NodeDirectory, request: ListExemption) -> ListExemption:
    """Let an export be delivered for the first time without a list, and return the IDs of both.

    Raises:
        `RequestRefusedError`: `not_found` if no policy uses the list, or defines the export.
        `ConfigError`: if the lists' histories can't be read or written.
    """
    exemption = ListExemption(resolve_asset_id(core, request.asset), resolve_asset_id(core, request.export))
    if exemption.asset not in list_lists_in_use(core):
        message = f"No published policy filters rows with a list named {request.asset}."
        raise RequestRefusedError("not_found", message, 404, "Check the list's name.")
    if not is_export(core, exemption.export):
        message = f"No published policy has an export named {request.export}."
        raise RequestRefusedError("not_found", message, 404, "Check the name after --exempt.")
    histories = read_list_histories(home)
    history = histories.get(exemption.asset, ListHistory())
    exports = tuple(sorted({*history.exempt_exports, exemption.export}))
    write_list_histories(home, histories | {exemption.asset: replace(history, exempt_exports=exports)})
    return exemption


def _list_delivered_assets(core: CoalitionCore) -> set[str]:
    assets = set[str]()
    for coalition in core.coalitions:
        ids = [row.version for row in coalition.store.find_all(DeliveryRow)]
        assets.update(each.body.asset for each in coalition.record_set.get_all(ids, MaterializationRecord))
    return assets


def _iter_related_exports(
    core: CoalitionCore, tracer: ListTracer, version: Version, delivered: set[str]
) -> Iterator[_RelatedExport]:
    """Yield the other exports that read the same source or database as a version."""
    asset = version.body.asset
    sources = _list_sources(core, version) - tracer.lists_in_use
    for coalition, other in _iter_other_exports(core, asset, delivered):
        other_sources = _list_sources(coalition, other)
        if _has_common_origin(sources, other_sources):
            has_same_source = not sources.isdisjoint(other_sources)
            yield _RelatedExport(other.body.asset, has_same_source, tracer.trace(coalition, other))

    # A published feed counts before its first run, so the order in which a job sends its feeds doesn't matter.
    feed_sources = _collect_feed_sources(core)
    sources = feed_sources.pop(asset, set[str]())
    for name, other_sources in sorted(feed_sources.items()):
        if _has_common_origin(sources, other_sources):
            lists = find_own_lists(core, name, find_current_list_obligations(core, name), ())
            yield _RelatedExport(name, not sources.isdisjoint(other_sources), lists)


def _collect_feed_sources(core: CoalitionCore) -> dict[str, set[str]]:
    """Return the sources of the active recipients' feeds, as their entries spell them, keyed by the export's ID."""
    sources = dict[str, set[str]]()
    for recipient in list_recipients(core):
        if recipient.state != "active":
            continue
        for feed in recipient.entry.files:
            source = f"{feed.source}{_TABLE}{feed.table}" if feed.table else feed.source
            sources.setdefault(get_feed_asset(core, feed), set()).add(source.removeprefix("./"))
    return sources


def _has_common_origin(sources: set[str], others: set[str]) -> bool:
    return not sources.isdisjoint(others) or not _list_databases(sources).isdisjoint(_list_databases(others))


def _iter_other_exports(core: CoalitionCore, asset: str, delivered: set[str]) -> Iterator[CoalitionVersion]:
    """Yield the latest version of each other export that may be filtered."""
    candidates = set(delivered)
    for coalition in core.coalitions.list_active_cores():
        candidates.update(list_filtered_assets(coalition))
    for other in sorted(candidates - {asset}):
        if is_export(core, other):
            yield from list_latest_versions(core, other, "", PRODUCTION)


def _list_sources(core: CoalitionCore, version: Version) -> set[str]:
    """Return the IDs of a version's inputs and, if `comity export` wrote it, the location of its source."""
    inputs = core.record_set.get_all(version.body.inputs, MaterializationRecord)
    sources = {each.body.asset for each in inputs}
    if route := find_route(core, version.body.intent):
        # A source's name often contains its date.
        sources.add(_DATE_DIGITS.sub("0", route.source))
    return sources


def _list_databases(sources: set[str]) -> set[str]:
    return {source.partition(_TABLE)[0] for source in sources if _TABLE in source}


def _list_unmasked_columns(core: CoalitionCore, version: Version) -> list[str]:
    """Return a version's columns, except those whose values were all replaced with the same one."""
    names = [unescape_column_name(name) for name in version.body.content.columns]
    masked = set[str]()
    for obligation in collect_applied_restrictions(core, [version]):
        if obligation.code == FIXED:
            masked.update(
                filter_listed_columns(names, resolve_obligation_columns(obligation.parameters, names))
            )
    return [name for name in names if name not in masked]


def _build_missing_filter_error(
    core: CoalitionCore, asset: str, other: str, lacking: AppliedList, column: str
) -> RequestRefusedError:
    name = format_local_asset_name(core, asset)
    list_name = format_local_asset_name(core, lacking.asset)
    message = (
        f"{format_local_asset_name(core, other)} is filtered by {column} with the list {list_name}, but"
        f" the new export {name} isn't, so it would send the people whom that list excludes."
    )
    hint = (
        f"Add `{format_table_setting(lacking.code, column, list_name)}` to its entry, and run `comity policy publish`."
        " If the list doesn't apply to this export, have the node's operator run"
        f" `comity policy confirm-list {quote_for_shell(list_name)} --exempt {quote_for_shell(name)}`."
    )
    return RequestRefusedError("export_not_sendable", message, 409, hint)
