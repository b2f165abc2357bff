"""Lists an organization's exports and the state of each column, for the export review, web UI, and doctor."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import chain, islice
from typing import Final

from comity.attestation.evaluation.evaluation_context import Governance
from comity.attestation.evaluation.inherited_classes import (
    ALL_COLUMNS_KEY,
    get_column_labels,
)
from comity.attestation.policy.exports import ExportSettings, get_export_settings
from comity.attestation.state_machines.invalidation import iter_previous_versions
from comity.libraries.sql_tracing.columns import ALL_COLUMNS
from comity.libraries.sql_tracing.dbt_exposures import EXPOSURE_REASON_PREFIX
from comity.node.access_checks.list_losses import find_opt_out_lists
from comity.node.client.export_responses import ColumnState, ExportColumn, ExportsResponse, ExportState
from comity.node.client.export_schemas import ExportKind, ReturnedColumns
from comity.node.core.core import CoalitionCore
from comity.node.core.heads import list_effective_heads
from comity.node.derived_state.assets import format_local_asset_name, require_governance
from comity.node.derived_state.audit_mode_outcomes import predict_personal_columns
from comity.node.derived_state.export_entries import is_retired
from comity.node.derived_state.exports import (
    build_review_command,
    explain_export_indicator,
    get_export_kind,
    has_closed_policy,
    has_exact_entry,
    is_likely_export_without_entry,
)
from comity.node.derived_state.model_lineage import find_model_lineage
from comity.node.derived_state.returned_columns import find_returned_columns, load_all_returned_columns
from comity.node.derived_state.shares import list_sharing_coalitions
from comity.node.derived_state.unclassified_assets import (
    find_personal_columns,
    find_reported_personal_columns,
    may_be_unclassified,
)
from comity.node.derived_state.undeclared_columns import compute_column_classes
from comity.node.derived_state.versions import find_original_version
from comity.node.store.queries import iter_domain_assets
from comity.node.views.uses import may_have_read_inputs
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.decision_inputs.column_classes import PERSONAL, compute_matching_keys, fold_case
from comity.protocol.serialization.name_escaping import AssetName, escape_column_name, unescape_column_name
from comity.protocol.serialization.verified import VerifiedRecord

_RECENT_VERSIONS_MAX: Final = 32
"""The number of an asset's versions that are searched for a partner's reads, which can lag behind the writes."""
_CANDIDATES_MAX: Final = 3
"""The number of inputs up to which a column's possible sources are listed, so that they fit in a table's cell."""


@dataclass(frozen=True, slots=True)
class _InputTable:
    """A summary of an input asset's latest version.

    Attributes:
        name: the asset's display name.
        columns: the column names, keyed by their case-folded form.
        personal: the columns that contain PII.
    """

    name: str
    columns: dict[str, str]
    personal: set[str]


def list_exports(core: CoalitionCore) -> ExportsResponse:
    """List the organization's assets that are exported or appear to be, with the state of each column.

    The candidates are the assets whose columns a step has reported, and the assets that have a version.

    Raises:
        `RequestRefusedError`: with the code `governance_missing`, if the node hasn't received the current policies.
    """
    governance = require_governance(core)
    exports = list(_find_exports(core, governance))
    others = _list_own_assets(core).difference(export.asset for export in exports)
    input_assets = _collect_input_assets(core)
    unread = dict(_iter_unread_personal_assets(core, governance, sorted(others - input_assets)))
    unclassified = dict(_iter_unclassified_assets(core, {export.asset for export in exports}, input_assets))
    inactive = {export.asset for export in exports if _is_export_inactive(core, governance, export)}
    active = [export for export in exports if export.asset not in inactive]
    return ExportsResponse(active, unread, build_review_command(core), unclassified, sorted(inactive))


def _is_export_inactive(core: CoalitionCore, governance: Governance, export: ExportState) -> bool:
    """Check whether an exported asset appears to have been deleted or renamed in the user's project.

    The node can't see the project, so it infers this from the policy. An export counts as deleted or renamed only if
    the policy would now refuse to store the export's table.
    """
    if list_sharing_coalitions(core, export.asset):
        return False
    if any(map(is_retired, governance.list_asset_rules(export.asset))):
        return True
    if export.kind not in ("unplaced", "unlisted") or not has_closed_policy(core):
        return False
    note = find_returned_columns(core, export.asset)
    return note is not None and core.name in note.exact_entry_in and not has_exact_entry(core, export.asset)


def _iter_unclassified_assets(
    core: CoalitionCore, exports: set[str], input_assets: set[str]
) -> Iterator[tuple[str, list[str]]]:
    """Yield each unclassified asset that has personal columns, together with those columns.

    An asset counts as unclassified if it is internal only by default, and no downstream step is known to read it.

    Comity 0.5.0 and earlier didn't report whether an asset has readers. If that information is missing, the asset is
    skipped if it appears in `input_assets`, the set of assets that steps have used as inputs.
    """
    if not has_closed_policy(core):
        return
    notes = load_all_returned_columns(core)
    governance = require_governance(core)
    for asset in sorted({*notes, *_list_own_assets(core)} - exports):
        _, note = notes.get(asset, (0, ReturnedColumns(asset, [])))
        if not _is_responsible_coalition(core, governance, asset) or not may_be_unclassified(core, asset):
            continue
        # Releases up to 0.5.0 didn't track readers.
        if note.reader == "unknown" and asset in input_assets:
            continue
        version = _get_latest_version(core, asset)
        if (
            columns := find_personal_columns(core, version)
            if version
            else find_reported_personal_columns(core, note)
        ):
            yield asset, columns


def iter_active_exports(core: CoalitionCore, governance: Governance) -> Iterator[ExportState]:
    exports = _find_exports(core, governance)
    return (export for export in exports if not _is_export_inactive(core, governance, export))


def _find_exports(core: CoalitionCore, governance: Governance) -> Iterator[ExportState]:
    notes = {
        asset: (at, note) for asset, (at, note) in load_all_returned_columns(core).items() if note.has_result
    }
    for asset in sorted({*notes, *_list_own_assets(core)}):
        reported_at, note = notes.get(asset, (0, None))
        if note is not None and _is_exposure_removed(core, note, reported_at):
            reported_at = 0
            note = None
        kind = _determine_export_kind(core, governance, asset, note.sign if note is not None else "")
        if kind is None:
            continue
        note = note or _read_columns_from_version(core, asset)
        columns = list(_iter_export_columns(core, governance, note, kind))
        sign = explain_export_indicator(core, asset, note.sign)
        yield ExportState(
            asset,
            kind,
            columns,
            reported_at,
            sign,
            note.own_writes,
            note.is_unseen,
            inputs=note.inputs,
            source=note.source,
            destination=note.destination,
        )


def _is_exposure_removed(core: CoalitionCore, note: ReturnedColumns, reported_at: int) -> bool:
    """Check whether a dbt model has been built again without a new report about the exposure that read it."""
    version = _get_latest_version(core, note.asset) if note.sign.startswith(EXPOSURE_REASON_PREFIX) else None
    return version is not None and version.header.at > reported_at


def _list_own_assets(core: CoalitionCore) -> set[str]:
    return set(iter_domain_assets(core.store, core.identity.member, core.coalition))


def _determine_export_kind(
    core: CoalitionCore, governance: Governance, asset: str, sign: str
) -> ExportKind | None:
    kind = get_export_kind(governance, asset)
    if kind is not None:
        return kind
    return (
        "unplaced"
        if _is_responsible_coalition(core, governance, asset)
        and is_likely_export_without_entry(core, asset, sign)
        else None
    )


def _is_responsible_coalition(core: CoalitionCore, governance: Governance, asset: str) -> bool:
    """Check whether an asset should be listed under this coalition, rather than another of the node's.

    A coalition lists the assets that its policies cover. It also lists uncovered assets if it has only one member, or
    if it is the node's only coalition.
    """
    return (
        core.is_sole_member or len(core.coalitions.list_active_cores()) == 1 or governance.is_governed(asset)
    )


def _get_latest_version(core: CoalitionCore, asset: str) -> VerifiedRecord[MaterializationRecord] | None:
    """Return the latest version of one of an asset's partitions, or `None` if the asset has no version."""
    versions = core.record_set.get_all(
        [head.actuation for head in list_effective_heads(core, asset)[-1:]], MaterializationRecord
    )
    return next(iter(versions), None)


def _read_columns_from_version(core: CoalitionCore, asset: str) -> ReturnedColumns:
    """Read an asset's columns and inputs from the materialization record of its latest version.

    This is the fallback for an asset whose columns no step has reported to the node.
    """
    version = _get_latest_version(core, asset)
    if version is None:
        return ReturnedColumns(asset, [])
    inputs = sorted(
        {
            input_version.body.asset
            for input_version in core.record_set.get_all(version.body.inputs, MaterializationRecord)
        }
    )
    return ReturnedColumns(
        asset, list(map(unescape_column_name, version.body.content.columns)), inputs=inputs
    )


def _load_input_table(core: CoalitionCore, asset: str) -> _InputTable | None:
    """Describe an input asset's columns, using the first of the node's coalitions that has a version of it."""
    for coalition_core in (core, *core.coalitions.list_other_cores(core)):
        if (version := _get_latest_version(coalition_core, asset)) is None:
            continue
        classified = compute_column_classes(coalition_core, version)
        keys = {key for label, label_keys in classified.items() if label[0] == PERSONAL for key in label_keys}
        columns = {fold_case(name): unescape_column_name(name) for name in version.body.content.columns}
        personal = {
            fold_case(name)
            for name in version.body.content.columns
            if keys & {ALL_COLUMNS_KEY, *compute_matching_keys(name)}
        }
        return _InputTable(format_local_asset_name(core, asset), columns, personal)
    return None


def _iter_export_columns(
    core: CoalitionCore, governance: Governance, note: ReturnedColumns, kind: ExportKind
) -> Iterator[ExportColumn]:
    # A dbt step reports the sources that it forecast, which lack those that macros hide.
    lineage = find_model_lineage(core, AssetName.from_id(note.asset).unescaped_path)
    traced = {column.name: column for column in lineage.columns} if lineage else {}
    note = replace(note, sources=note.sources | {name: column.sources for name, column in traced.items()})
    tables = {asset: _load_input_table(core, asset) for asset in note.inputs}
    inputs = [table for table in tables.values() if table is not None]
    unlisted = [
        format_local_asset_name(core, asset)
        for asset, table in tables.items()
        if not (table and table.columns)
    ]
    lines = [get_export_settings(export) for export in governance.list_exports(note.asset)]
    # An opt-out list has the same ID column as the export, but contributes no values to it.
    opt_out_lists = {format_local_asset_name(core, asset) for asset in find_opt_out_lists(core)}
    shapes = {shape.name: shape for shape in note.shapes}
    labels = get_column_labels(governance, (), map(escape_column_name, note.columns), note.asset)
    predicted_personal = _predict_inherited_columns(core, note)
    for name in note.columns:
        spelled = escape_column_name(name)
        origins = [fold_case(escape_column_name(source)) for source in note.sources.get(name) or [name]]
        if not any(origin in table.columns for table in inputs for origin in origins):
            origins.append(fold_case(spelled))
        sources = [
            (table, origin)
            for table in inputs
            for origin in dict.fromkeys(origins)
            if origin in table.columns
        ]
        is_personal = any(origin in table.personal for table, origin in sources)
        is_personal |= any(label[0] == PERSONAL for label in labels[spelled])
        is_personal |= name in note.personal or name in predicted_personal
        state = _determine_column_state(lines, spelled, is_personal=is_personal)
        if kind == "any" and state == "undecided":
            state = "withheld"
        source_names = [
            f"{table.name}.{table.columns[origin]}"
            for table, origin in sources
            if table.name not in opt_out_lists
        ]
        if not source_names and name in traced:
            for source, assets in traced[name].inputs.items():
                source_names += [f"{asset}.{source}" for asset in assets]
        if not source_names and unlisted:
            assumed = [source for source in note.sources.get(name, ()) if source != ALL_COLUMNS] or [name]
            source_names = [f"{_describe_candidates(unlisted)}.{source} (assumed)" for source in assumed]
        yield ExportColumn(name, state, shapes.get(name), is_personal, source_names, name in note.personal)


def _describe_candidates(inputs: Sequence[str]) -> str:
    """Describe the inputs that may have a column, without claiming that each of them has it."""
    if len(inputs) == 1:
        return inputs[0]
    if len(inputs) > _CANDIDATES_MAX:
        return f"(one of {len(inputs)} inputs)"
    return f"({' or '.join(inputs)})"


def _predict_inherited_columns(core: CoalitionCore, note: ReturnedColumns) -> set[str]:
    """Return the columns that would inherit the class `personal` from inputs in audit mode, which have no records."""
    names = set(note.columns).union(*note.sources.values())
    personal = set[str]().union(*(predict_personal_columns(core, asset, names) for asset in note.inputs))
    return {name for name in note.columns if personal.intersection((name, *note.sources.get(name, ())))}


def _determine_column_state(
    lines: Sequence[ExportSettings], column: str, *, is_personal: bool
) -> ColumnState:
    if not lines:
        return "undecided"
    if not all(line.is_allowlisted(column) for line in lines):
        is_decided = any(fold_case(column) in map(fold_case, line.export.withheld) for line in lines)
        return "withheld" if is_decided else "undecided"
    classes = [PERSONAL] if is_personal else []
    if any(line.is_replaced(column, classes) for line in lines):
        return "replaced"
    if all(fold_case(column) in line.personal for line in lines):
        return "kept_personal"
    is_blocked = is_personal and not all(line.allows_classified_column(column, classes) for line in lines)
    return "undecided" if is_blocked else "kept"


def _iter_unread_personal_assets(
    core: CoalitionCore, governance: Governance, assets: Iterable[str]
) -> Iterator[tuple[str, list[str]]]:
    """Yield each governed asset in `assets` that has personal columns, together with those columns.

    The caller passes the assets that none of this organization's steps read. Unless a partner's step reads it, such an
    asset may be an undeclared export, because someone may be using it outside Comity.
    """
    for asset in assets:
        if not governance.is_governed(asset):
            continue
        table = _load_input_table(core, asset)
        if table is not None and table.personal and not _is_read_by_partner(core, asset):
            yield asset, [name for key, name in table.columns.items() if key in table.personal]


def _is_read_by_partner(core: CoalitionCore, asset: str) -> bool:
    """Check whether a partner's step may have read a recent version of an asset, in any coalition."""
    for coalition in core.coalitions.list_active_cores():
        latest = None if coalition.is_sole_member else _get_latest_version(coalition, asset)
        if latest is None:
            continue
        versions = chain([latest], iter_previous_versions(coalition.record_set, latest))
        store = coalition.store
        for version in islice(versions, _RECENT_VERSIONS_MAX):
            readers = store.get_by_row_numbers(store.find_reader_row_numbers([version.id]))
            partners = (row for row in readers if row.member != core.identity.member)
            if any(row.kind != "intent" or may_have_read_inputs(coalition, row) for row in partners):
                return True
    return False


def _collect_input_assets(core: CoalitionCore) -> set[str]:
    """Return the assets that this organization's steps are known to read.

    These are the inputs of the latest version of each of the organization's assets, in all coalitions. The inputs that
    steps have reported for their exports are included too.
    """
    input_assets = {asset for _, note in load_all_returned_columns(core).values() for asset in note.inputs}
    for coalition in core.coalitions.list_active_cores():
        # An adoption's only input is the version that it replaces.
        versions = (
            find_original_version(coalition, version)
            for asset in _list_own_assets(coalition)
            if (version := _get_latest_version(coalition, asset))
        )
        inputs = {input_id for version in versions for input_id in version.body.inputs}
        input_assets.update(
            version.body.asset for version in coalition.record_set.get_all(inputs, MaterializationRecord)
        )
    return input_assets
