"""Lists an organization's exports with the state of each column, for the review, the page and the doctor."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

from comity.attestation.evaluation.evaluation_context import Governance
from comity.attestation.evaluation.inherited_classes import EVERY, labels_of
from comity.attestation.policy.exports import ExportSettings, lines_of
from comity.node.client.export_schemas import (
    ColumnState,
    ExportColumn,
    ExportKind,
    ExportsResponse,
    ExportState,
    ReturnedColumns,
)
from comity.node.core.core import CoalitionCore
from comity.node.core.heads import standing_heads
from comity.node.derived_state.assets import governance_in, named_here
from comity.node.derived_state.export_entries import is_retired
from comity.node.derived_state.exports import (
    has_exact_entry,
    is_closed,
    kind_in,
    lacks_entry,
    review_command,
    sign_for,
)
from comity.node.derived_state.returned_columns import all_notes, note_of
from comity.node.derived_state.shares import sharing_coalitions
from comity.node.derived_state.unclassified_assets import (
    find_observed_personal_columns,
    find_personal_columns,
    may_be_unclassified,
)
from comity.node.derived_state.undeclared_columns import classes_of_version
from comity.node.store.queries import assets_below
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.decision_inputs.column_classes import PERSONAL, folded, keys_of
from comity.protocol.serialization.name_escaping import column_as_written, column_spelled
from comity.protocol.serialization.verified import VerifiedRecord


@dataclass(frozen=True, slots=True)
class _InputTable:
    """The newest version of an asset: its name for people, its columns by folded name, and the personal ones."""

    name: str
    columns: dict[str, str]
    personal: set[str]


def exports_of(core: CoalitionCore) -> ExportsResponse:
    """The own assets that leave or seem to: those that a step has noted, and those with a version.

    Raises:
        Refused: `governance_missing`.
    """
    governance = governance_in(core)
    exports = list(_find_exports(core, governance))
    others = _own_assets(core).difference(export.asset for export in exports)
    read = _assets_read(core)
    unread = dict(_unread(core, governance, sorted(others - read)))
    unclassified = dict(_find_unclassified(core, {export.asset for export in exports}, read))
    inactive = {export.asset for export in exports if _is_inactive(core, governance, export)}
    active = [export for export in exports if export.asset not in inactive]
    return ExportsResponse(active, unread, review_command(core), unclassified, sorted(inactive))


def _is_inactive(core: CoalitionCore, governance: Governance, export: ExportState) -> bool:
    """Return whether an export appears to be deleted or renamed.

    The node cannot see the project, so it assumes this only for assets whose table the policy would refuse to store.
    """
    if sharing_coalitions(core, export.asset):
        return False
    if any(map(is_retired, governance.rules_for(export.asset))):
        return True
    if export.kind not in ("unplaced", "unlisted") or not is_closed(core):
        return False
    note = note_of(core, export.asset)
    return note is not None and core.name in note.exact_entry_in and not has_exact_entry(core, export.asset)


def _find_unclassified(
    core: CoalitionCore, exports: set[str], read: set[str]
) -> Iterator[tuple[str, list[str]]]:
    """Yield the unclassified assets with their personal columns. `read` are the assets that records show as inputs."""
    if not is_closed(core):
        return
    notes, governance = all_notes(core), governance_in(core)
    for asset in sorted({*notes, *_own_assets(core)} - exports):
        _, note = notes.get(asset, (0, ReturnedColumns(asset, [])))
        if not _is_responsible(core, governance, asset) or not may_be_unclassified(core, asset):
            continue
        # Releases up to 0.5.0 did not track readers.
        if note.reader == "unknown" and asset in read:
            continue
        version = _newest(core, asset)
        if (
            columns := find_personal_columns(core, version)
            if version
            else find_observed_personal_columns(core, note)
        ):
            yield asset, columns


def export_states(core: CoalitionCore, governance: Governance) -> Iterator[ExportState]:
    exports = _find_exports(core, governance)
    return (export for export in exports if not _is_inactive(core, governance, export))


def _find_exports(core: CoalitionCore, governance: Governance) -> Iterator[ExportState]:
    notes = {asset: (at, note) for asset, (at, note) in all_notes(core).items() if note.has_result}
    for asset in sorted({*notes, *_own_assets(core)}):
        noted_at, note = notes.get(asset, (0, None))
        kind = _kind_of(core, governance, asset, note.sign if note is not None else "")
        if kind is None:
            continue
        note = note or _from_version(core, asset)
        columns = list(_columns(core, governance, note, kind))
        sign = sign_for(core, asset, note.sign)
        yield ExportState(asset, kind, columns, noted_at, sign, note.own_writes, note.is_unseen)


def _own_assets(core: CoalitionCore) -> set[str]:
    return set(assets_below(core.store, core.identity.member, core.coalition))


def _kind_of(core: CoalitionCore, governance: Governance, asset: str, sign: str) -> ExportKind | None:
    kind = kind_in(governance, asset)
    if kind is not None:
        return kind
    return "unplaced" if _is_responsible(core, governance, asset) and lacks_entry(core, asset, sign) else None


def _is_responsible(core: CoalitionCore, governance: Governance, asset: str) -> bool:
    """An asset without an entry belongs to the organization's own coalition, or to its only one."""
    return core.is_alone or len(core.coalitions.present()) == 1 or governance.governs(asset)


def _newest(core: CoalitionCore, asset: str) -> VerifiedRecord[MaterializationRecord] | None:
    """The newest version of any partition."""
    versions = core.holdings.get_all(
        [head.actuation for head in standing_heads(core, asset)[-1:]], MaterializationRecord
    )
    return next(iter(versions), None)


def _from_version(core: CoalitionCore, asset: str) -> ReturnedColumns:
    """The columns of an asset that no step has noted, from its newest record."""
    version = _newest(core, asset)
    if version is None:
        return ReturnedColumns(asset, [])
    inputs = sorted(
        {read.body.asset for read in core.holdings.get_all(version.body.inputs, MaterializationRecord)}
    )
    return ReturnedColumns(asset, list(map(column_as_written, version.body.content.columns)), inputs=inputs)


def _table(core: CoalitionCore, asset: str) -> _InputTable | None:
    """An input as the first coalition has it that holds a version."""
    for holder in (core, *core.coalitions.beside(core)):
        if (version := _newest(holder, asset)) is None:
            continue
        classed = classes_of_version(holder, version)
        keys = {key for label, of_label in classed.items() if label[0] == PERSONAL for key in of_label}
        columns = {folded(name): column_as_written(name) for name in version.body.content.columns}
        personal = {folded(name) for name in version.body.content.columns if keys & {EVERY, *keys_of(name)}}
        return _InputTable(named_here(core, asset), columns, personal)
    return None


def _columns(
    core: CoalitionCore, governance: Governance, note: ReturnedColumns, kind: ExportKind
) -> Iterator[ExportColumn]:
    inputs = [table for asset in note.inputs if (table := _table(core, asset)) is not None]
    lines = [lines_of(export) for export in governance.exports_for(note.asset)]
    shapes = {shape.name: shape for shape in note.shapes}
    named = labels_of(governance, (), map(column_spelled, note.columns), note.asset)
    for name in note.columns:
        spelled = column_spelled(name)
        origins = [folded(column_spelled(source)) for source in note.sources.get(name) or [name]]
        sources = [(table, origin) for table in inputs for origin in origins if origin in table.columns]
        is_personal = any(origin in table.personal for table, origin in sources)
        is_personal |= any(label[0] == PERSONAL for label in named[spelled])
        is_personal |= name in note.personal
        state = _state(lines, spelled, is_personal=is_personal)
        if kind == "any" and state == "undecided":
            state = "withheld"
        words = [f"{table.name}.{table.columns[origin]}" for table, origin in sources]
        yield ExportColumn(name, state, shapes.get(name), is_personal, words, name in note.personal)


def _state(lines: Sequence[ExportSettings], column: str, *, is_personal: bool) -> ColumnState:
    if not lines:
        return "undecided"
    if not all(line.lists(column) for line in lines):
        is_decided = any(folded(column) in map(folded, line.export.withheld) for line in lines)
        return "withheld" if is_decided else "undecided"
    classes = [PERSONAL] if is_personal else []
    if any(line.replaces(column, classes) for line in lines):
        return "replaced"
    if all(folded(column) in line.personal for line in lines):
        return "kept_personal"
    is_stopped = is_personal and not all(line.decides(column, classes) for line in lines)
    return "undecided" if is_stopped else "kept"


def _unread(
    core: CoalitionCore, governance: Governance, assets: Iterable[str]
) -> Iterator[tuple[str, list[str]]]:
    """The assets with personal columns that no step has read. Somebody outside of Comity may use them."""
    for asset in assets:
        if not governance.governs(asset):
            continue
        table = _table(core, asset)
        if table is not None and table.personal:
            yield asset, [name for key, name in table.columns.items() if key in table.personal]


def _assets_read(core: CoalitionCore) -> set[str]:
    """The inputs of the newest own versions and of the noted exports, in all coalitions."""
    read = {asset for _, note in all_notes(core).values() for asset in note.inputs}
    for coalition in core.coalitions.present():
        versions = (version for asset in _own_assets(coalition) if (version := _newest(coalition, asset)))
        inputs = {input_id for version in versions for input_id in version.body.inputs}
        read.update(
            version.body.asset for version in coalition.holdings.get_all(inputs, MaterializationRecord)
        )
    return read
