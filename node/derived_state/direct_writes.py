"""Finds the personal data that an asset could write or upload directly, although no policy entry has classified it."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import product
from pathlib import PurePosixPath

from comity.node.client.export_schemas import DirectWriteRequest, DirectWriteResponse, ReturnedColumns
from comity.node.client.problems import RequestRefusedError
from comity.node.core.core import CoalitionCore
from comity.node.core.heads import list_effective_heads
from comity.node.derived_state.assets import format_local_asset_name, resolve_asset_id
from comity.node.derived_state.exports import get_column_allowlist, has_exact_entry, is_export
from comity.node.derived_state.filter_lists import is_filter_list, list_filter_id_columns, list_lists_in_use
from comity.node.derived_state.renamed_tables import are_similar_columns
from comity.node.derived_state.returned_columns import find_returned_columns, load_all_returned_columns
from comity.node.derived_state.unclassified_assets import (
    find_personal_columns,
    find_reported_personal_columns,
    is_any_policy_closed,
    is_internal_by_default,
)
from comity.node.store.state_rows import DatasetRow
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.decision_inputs.column_classes import filter_listed_columns
from comity.protocol.serialization.identifiers import PRODUCTION, AssetId, matches_type
from comity.protocol.serialization.name_escaping import unescape_column_name
from comity.protocol.serialization.verified import VerifiedRecord


def find_exposed_personal_data(core: CoalitionCore, request: DirectWriteRequest) -> DirectWriteResponse:
    """Return the personal columns and inputs of an asset that is internal only by default.

    If a step or hook without outputs sends an export, the response lists only that export.

    Raises:
        `RequestRefusedError`: `form_invalid` if the asset name is invalid.
    """
    asset = resolve_asset_id(core, request.asset)
    if not matches_type(asset, AssetId):
        raise RequestRefusedError("form_invalid", f"Invalid asset name {request.asset!r:.80}.", 422)
    is_enforced = bool(request.sent_with) and _is_any_enforced(core, [asset])
    if request.sent_with and is_export(core, asset):
        return DirectWriteResponse(asset=asset, export=request.asset, is_enforced=is_enforced)
    export = next(
        (name for name in request.sent_with if get_column_allowlist(core, resolve_asset_id(core, name))), ""
    )
    is_sent = bool(export) or (request.is_uploaded and is_any_policy_closed(core))
    has_entry = not is_internal_by_default(core, asset)
    if has_entry and (not is_sent or is_export(core, asset) or is_filter_list(core, asset)):
        return DirectWriteResponse()
    environment = request.environment or PRODUCTION
    sources = sorted({resolve_asset_id(core, name) for name in request.inputs} - {asset})
    reported = ReturnedColumns(asset, request.columns, inputs=sources)

    # A table that Comity writes is suspect only if it takes the place of an export, or lies among exports.
    if request.is_own_file:
        if any(_iter_versions(core, asset, PRODUCTION)):
            return DirectWriteResponse()
        replaced = _find_renamed_exports(core, [reported], needs_inputs=False)
        if replaced or request.dataset is None or not _is_among_exports(core, *request.dataset):
            return DirectWriteResponse(
                renamed=replaced, asset=asset, is_enforced=_is_any_enforced(core, replaced)
            )
    elif request.dataset is not None:
        earlier = core.coalitions.node_state.find_assets_by_dataset(*request.dataset)
        name = format_local_asset_name(core, asset)
        replaced = {format_local_asset_name(core, old): name for old in earlier if is_export(core, old)}
        return DirectWriteResponse(
            renamed=replaced, asset=asset, is_enforced=_is_any_enforced(core, replaced)
        )

    # The ID column of a list filter identifies people too. Writing the list itself must stay possible.
    ids = set[str]() if is_filter_list(core, asset) else list_filter_id_columns(core)
    by_input = {source: _collect_personal_columns(core, source, environment, ids) for source in sources}

    # A column is personal if the policy classifies its name, or if an input has a personal column of that name.
    columns = set(find_reported_personal_columns(core, reported))
    columns.update(filter_listed_columns(request.columns, ids.union(*by_input.values())))

    # The step's own code can write anything that it reads, or that it returned in its previous run.
    inputs: list[str] = []
    if not request.only_columns:
        inputs = [source for source in sources if by_input[source]]
        columns |= _collect_personal_columns(core, asset, environment, ids)
    if not columns and not inputs:
        return DirectWriteResponse()
    own = reported if request.columns else _describe_stored_table(core, asset, environment)
    candidates = [own, *(_describe_stored_table(core, source, environment) for source in inputs)]
    names = [format_local_asset_name(core, source) for source in inputs]
    renamed = _find_renamed_exports(core, candidates)
    is_enforced = is_enforced or _is_any_enforced(core, renamed)
    return DirectWriteResponse(sorted(columns), names, renamed, asset, export, has_entry, is_enforced)


def _is_among_exports(core: CoalitionCore, namespace: str, path: str) -> bool:
    """Check whether a file's directory has recorded assets, and all of them are exports."""
    directory = PurePosixPath(path).parent
    neighbors = {
        row.asset
        for row in core.coalitions.node_state.find_all(DatasetRow, PRODUCTION)
        if row.namespace == namespace and PurePosixPath(row.name).parent == directory
    }
    return bool(neighbors) and all(is_export(core, asset) for asset in neighbors)


def _is_any_enforced(core: CoalitionCore, names: Iterable[str]) -> bool:
    return not all(core.read_audit_mode().covers(resolve_asset_id(core, name)) for name in names)


def _iter_versions(
    core: CoalitionCore, asset: str, environment: str
) -> Iterator[tuple[CoalitionCore, VerifiedRecord[MaterializationRecord]]]:
    """Yield an asset's latest versions in all coalitions, skipping partitions with the same columns and classes."""
    for coalition in core.coalitions.list_active_cores():
        heads = [head.actuation for head in list_effective_heads(coalition, asset, realm=environment)]
        seen = set[object]()
        for version in coalition.record_set.get_all(heads, MaterializationRecord):
            state = version.header.governance
            kind = (version.body.content.columns, state.column_classes if state else None)
            if kind not in seen:
                seen.add(kind)
                yield coalition, version


def _collect_personal_columns(core: CoalitionCore, asset: str, environment: str, ids: set[str]) -> set[str]:
    """Return the personal and ID columns in an asset's latest versions, or in a result that has no record."""
    columns = set[str]()
    for coalition, version in _iter_versions(core, asset, environment):
        columns.update(find_personal_columns(coalition, version))
        stored = list(map(unescape_column_name, version.body.content.columns))
        columns.update(filter_listed_columns(stored, ids))

    # What an export withholds is protected too, if this asset seems to be that export under a new name.
    table = _describe_stored_table(core, asset, environment)
    for old in _find_renamed_exports(core, [table]):
        kept = get_column_allowlist(core, resolve_asset_id(core, old)) or ()
        columns.update(set(table.columns).difference(filter_listed_columns(table.columns, kept)))
    reported = find_returned_columns(core, asset)
    if reported is not None and (reported.own_writes or core.read_audit_mode().covers(asset)):
        names = find_reported_personal_columns(core, reported) + filter_listed_columns(reported.columns, ids)
        allowlist = get_column_allowlist(core, asset)
        columns.update(names if allowlist is None else filter_listed_columns(names, allowlist))
    return columns


def _describe_stored_table(core: CoalitionCore, asset: str, environment: str) -> ReturnedColumns:
    for coalition, version in _iter_versions(core, asset, environment):
        inputs = coalition.record_set.get_all(version.body.inputs, MaterializationRecord)
        columns = list(map(unescape_column_name, version.body.content.columns))
        return ReturnedColumns(asset, columns, inputs=[source.body.asset for source in inputs])
    # A table that was written in audit mode has no version.
    return find_returned_columns(core, asset) or ReturnedColumns(asset, [])


def _find_renamed_exports(
    core: CoalitionCore, tables: list[ReturnedColumns], *, needs_inputs: bool = True
) -> dict[str, str]:
    """Pair each table that has no entry with the closed exports that had similar columns and the same inputs.

    With `needs_inputs`, a table without inputs is left out, because it may be the raw data behind the export.
    """
    earlier = [reported for _, reported in load_all_returned_columns(core).values()]
    # A list among the inputs only orders the steps.
    lists = list_lists_in_use(core)
    renamed: dict[str, str] = {}
    for table, old in product(tables, earlier):
        if not are_similar_columns(old.columns, table.columns) or not has_exact_entry(core, old.asset):
            continue
        inputs = set(table.inputs) - lists
        if inputs != set(old.inputs) - lists or (needs_inputs and not inputs):
            continue
        if get_column_allowlist(core, old.asset) and is_internal_by_default(core, table.asset):
            renamed[format_local_asset_name(core, old.asset)] = format_local_asset_name(core, table.asset)
    return renamed
