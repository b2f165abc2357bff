"""Finds the gaps in a record: the reasons to think that the asset's data was written after the record.

A record describes one write, not the table forever. A step may rely on a record only if a hash matched, the record has
no blocking gap, or the user waived the check. Reads, starts, filter lists, adoption, and everything that displays a
version get their answer from `find_record_gaps`.

A gap is local state, not an invalidation. The version was correct when it was written, so its downstream versions
aren't tainted.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

import msgspec

from comity.node.client.audit_mode_file import AuditModePatterns
from comity.node.client.stored_data_schemas import GapKind, RecordGap, WriteEvidence
from comity.node.core.control_records import iter_control_records
from comity.node.core.core import CoalitionCore
from comity.node.core.heads import list_effective_heads
from comity.node.derived_state.assets import is_asset_governed, resolve_asset_id
from comity.node.derived_state.audit_mode_records import parse_audit_mode_records
from comity.node.derived_state.gap_descriptions import GapReason, describe_gap, describe_view_gap
from comity.node.derived_state.inspections import was_found_overwritten
from comity.node.derived_state.unfinished_starts import has_unfinished_start
from comity.node.derived_state.versions import (
    Version,
    find_original_version,
    get_version_record,
    is_adopted,
    list_latest_versions,
    list_records_across_coalitions,
)
from comity.node.store.state_rows import VersionFactsRow
from comity.protocol.bodies.execution import MaterializationRecord


@dataclass(frozen=True, slots=True)
class KnownWrites:
    """A pipeline's `WriteEvidence`, with fully qualified asset IDs."""

    view_sources: Mapping[str, Sequence[str]] = field(default_factory=dict[str, Sequence[str]])
    lost_writes: frozenset[tuple[str, str]] = frozenset()
    hash_mismatches: frozenset[tuple[str, str]] = frozenset()

    @staticmethod
    def from_evidence(core: CoalitionCore, evidence: WriteEvidence) -> KnownWrites:
        view_sources = {
            resolve_asset_id(core, view): [resolve_asset_id(core, name) for name in sources]
            for view, sources in evidence.view_sources.items()
        }
        lost, mismatches = (
            frozenset((resolve_asset_id(core, name.asset), name.partition) for name in names)
            for names in (evidence.lost_writes, evidence.hash_mismatches)
        )
        return KnownWrites(view_sources, lost, mismatches)


NO_KNOWN_WRITES: Final = KnownWrites()
_LOST_IN_RESTORE: Final = 1
_UNRECORDED: Final = 2
"""The nonzero values of `VersionFactsRow.has_lost_write`."""


def find_record_gaps(
    core: CoalitionCore,
    version: Version,
    known: KnownWrites = NO_KNOWN_WRITES,
    *,
    only_blocking: bool = False,
    except_intent: bytes = b"",
) -> list[RecordGap]:
    """Return the gaps in a version's record, with the blocking gaps first. A partner's version has none.

    Args:
        known: What the calling pipeline knows in addition to the node.
        only_blocking: Whether to skip the search for gaps that only warn, which takes longer.
        except_intent: The caller's own intent, whose starts aren't gaps.
    """
    if version.member != core.identity.member:
        return []
    overwrites = list(_iter_overwrites(core, version, known))
    gaps = [describe_gap(core, version, kind) for kind in overwrites]
    changes = dict[str, GapReason](_iter_changed_sources(core, version, known))
    gaps += [describe_view_gap(core, version, *change) for change in sorted(changes.items())]
    if not only_blocking:
        if has_unfinished_start(core, version, except_intent):
            gaps.append(describe_gap(core, version, "unfinished_start"))
        if predates_restore(core, version) and "lost_write" not in overwrites:
            gaps.append(describe_gap(core, version, "restore"))
    return gaps


def has_record_gap(core: CoalitionCore, version: Version, kind: GapKind) -> bool:
    if kind == "audit_mode":
        return _was_in_audit_mode(core, version)
    gaps = find_record_gaps(core, version, only_blocking=kind not in ("unfinished_start", "restore"))
    return any(gap.kind == kind for gap in gaps)


def list_assets_with_gap(versions: Iterable[tuple[CoalitionCore, Version]], kind: GapKind) -> list[str]:
    """Return the assets of the versions that have a certain kind of gap."""
    assets = set[str]()
    for core, version in versions:
        if version.body.asset not in assets and has_record_gap(core, version, kind):
            assets.add(version.body.asset)
    return sorted(assets)


# What the node remembers


def remember_view(core: CoalitionCore, version_id: bytes, sources: Sequence[str]) -> None:
    """Save that a new version is a view of `sources`, which its record doesn't say, for readers that can't tell."""
    ids = sorted(resolve_asset_id(core, name) for name in sources)
    version = get_version_record(core.coalitions.find_core_with_record(version_id, core), version_id)
    _save_facts(core, version, msgspec.json.encode(ids), lost_write=0)


def remember_lost_writes(core: CoalitionCore, known: KnownWrites, realm: str) -> None:
    """Save the lost writes that a pipeline has found, for readers and commands that have no event log."""
    for asset, partition in known.lost_writes:
        for coalition, version in list_latest_versions(core, asset, partition, realm)[:1]:
            if version.header.realm == realm and predates_restore(coalition, version):
                _save_lost_write(core, version, _LOST_IN_RESTORE)


def remember_unrecorded_write(core: CoalitionCore, asset: str, partition: str, realm: str) -> None:
    """Save that a partition's latest version was overwritten by a step whose result the node didn't record."""
    if version := _find_own_version(core, asset, partition, realm):
        _save_lost_write(core, version, _UNRECORDED)
    else:
        # No record can have a gap yet, but the next build may keep these rows.
        core.coalitions.node_state.save(VersionFactsRow(realm, asset, partition, 0, b"", _UNRECORDED))


def list_overwritten_assets(core: CoalitionCore, names: Iterable[str], realm: str) -> list[str]:
    """Return the names of the assets that have an unrecorded write, even if they have no record at all."""
    assets = set[str]()
    for row in core.coalitions.node_state.find_all(VersionFactsRow, realm):
        if row.has_lost_write == _UNRECORDED:
            version = _find_own_version(core, row.asset, row.partition, realm)
            if row.generation == (version.body.generation if version else 0):
                assets.add(row.asset)
    return [name for name in names if assets and resolve_asset_id(core, name) in assets]


def _find_own_version(core: CoalitionCore, asset: str, partition: str, realm: str) -> Version | None:
    """Return a partition's latest version, unless a preview only inherits it from production."""
    latest = list_latest_versions(core, asset, partition, realm)[:1]
    return next((version for _, version in latest if version.header.realm == realm), None)


def _save_lost_write(core: CoalitionCore, version: Version, lost_write: int) -> None:
    facts = _find_facts(core, version)
    _save_facts(core, version, facts.view_sources if facts else b"", lost_write=lost_write)


def _save_facts(core: CoalitionCore, version: Version, view_sources: bytes, *, lost_write: int) -> None:
    body = version.body
    core.coalitions.node_state.save(
        VersionFactsRow(
            version.header.realm,
            body.asset,
            body.partition,
            body.generation,
            view_sources,
            lost_write,
        )
    )


def _needs_facts(core: CoalitionCore, version: Version) -> bool:
    """Check whether a version may be a view or a filter list, or may have a lost write."""
    may_be_list = version.body.subjects is not None and not version.body.partition
    return may_be_list or bool(version.body.content.bound_by) or predates_restore(core, version)


def _find_facts(core: CoalitionCore, version: Version) -> VersionFactsRow | None:
    body = version.body
    row = core.coalitions.node_state.find(VersionFactsRow, version.header.realm, body.asset, body.partition)
    return row if row is not None and row.generation == body.generation else None


# Writes to the asset itself


def _iter_overwrites(core: CoalitionCore, version: Version, known: KnownWrites) -> Iterator[GapReason]:
    slot = (version.body.asset, version.body.partition)
    if _was_in_audit_mode(core, version):
        yield "audit_mode"
    facts = _find_facts(core, version) if _needs_facts(core, version) else None
    lost_write = facts.has_lost_write if facts else 0
    if lost_write == _UNRECORDED:
        yield "unrecorded_write"
    elif (lost_write or slot in known.lost_writes) and predates_restore(core, version):
        yield "lost_write"
    if slot in known.hash_mismatches:
        yield "hash_mismatch"
    elif was_found_overwritten(core, version):
        yield "failed_inspection"


def _was_in_audit_mode(core: CoalitionCore, version: Version) -> bool:
    """Check whether one of this organization's assets has been in audit mode since `version` was written.

    If so, the asset may have been overwritten without a record. Steps in audit mode also run while the node is down, so
    the node can never rule that out.
    """
    asset = version.body.asset
    if version.member != core.identity.member:
        return False
    for coalition in core.coalitions:
        controls = list(iter_control_records(coalition.store, "audit_mode"))
        if not controls:
            continue
        records = dict(list_records_across_coalitions(core, version))
        position = coalition.store.get_row_number(records[coalition].id) if coalition in records else 0
        modes = parse_audit_mode_records(body.parameters for _, _, body in controls)
        was_covered = False
        for (control_position, at, _), mode in zip(controls, modes, strict=True):
            covers = mode is not None and AuditModePatterns(mode.patterns).covers(asset)
            # Positions in a store give the exact order. If the coalition has no record of the version, fall back to
            # timestamps.
            is_later = control_position > position if position else at > version.header.at
            was_covered = (was_covered or covers) if is_later else (bool(position) and covers)
        if was_covered:
            return True
    return core.read_audit_mode().covers(asset)


def predates_restore(core: CoalitionCore, version: Version) -> bool:
    """Check whether this organization wrote a version before the node's latest restore from a backup."""
    restores = core.restore_state.read_restores()
    is_own = version.member == core.identity.member
    return is_own and bool(restores) and not restores[-1].is_before_record(version.record)


# Writes to the sources of a view, which stores no rows of its own


def list_view_sources(core: CoalitionCore, version: Version, known: KnownWrites) -> set[str]:
    """Return every asset that a view reads, directly or through other views. The set is empty for a table."""
    assets = set[str]()
    seen = {version.id}
    pending = [(core, version)]
    while pending:
        coalition, view = pending.pop()
        sources = list(_find_direct_sources(coalition, view, known).items())
        while sources:
            asset, recorded = sources.pop()
            latest, _ = _compare_source(coalition, view, asset, recorded)
            if not latest and asset not in assets:
                # Only the pipeline knows the sources of a view that has no record.
                sources += [(name, []) for name in known.view_sources.get(asset, ())]
            assets.add(asset)
            pending += [(holder, source) for holder, source in latest if source.id not in seen]
            seen.update(source.id for _, source in latest)
    return assets


def has_unrecorded_source(core: CoalitionCore, view: Version) -> bool:
    """Check whether a view has a changed source whose rows no unpartitioned record describes."""
    for asset, change in _iter_changed_sources(core, view, NO_KNOWN_WRITES):
        if change != "view_source" or not list_latest_versions(core, asset, "", view.header.realm):
            return True
    return False


def is_known_view(core: CoalitionCore, version: Version) -> bool:
    return find_declared_sources(core, version) is not None


def find_declared_sources(
    core: CoalitionCore, version: Version, known: KnownWrites = NO_KNOWN_WRITES
) -> Sequence[str] | None:
    """Return the sources that a view's project declares, or `None` if the version isn't known to be a view."""
    is_own = version.member == core.identity.member
    facts = _find_facts(core, version) if is_own and version.body.content.bound_by else None
    remembered = (
        msgspec.json.decode(facts.view_sources, type=list[str]) if facts and facts.view_sources else None
    )
    declared = known.view_sources.get(version.body.asset)
    return (
        None if declared is None and remembered is None else sorted({*(declared or ()), *(remembered or ())})
    )


def _iter_changed_sources(
    core: CoalitionCore, version: Version, known: KnownWrites
) -> Iterator[tuple[str, GapReason]]:
    """Yield each source that may have changed, with the reason. This follows only the views that haven't changed.

    The reason is the source's own gap, or `view_source` if the source has a newer version or no record.
    """
    pending = [(core, version)]
    seen = set[bytes]()
    while pending:
        coalition, view = pending.pop()
        if view.id in seen or not (sources := _find_direct_sources(coalition, view, known)):
            continue
        seen.add(view.id)
        view = find_original_version(coalition, view)
        for asset, recorded in sources.items():
            latest, is_changed = _compare_source(coalition, view, asset, recorded)
            changes: list[GapReason] = [kind for pair in latest for kind in _iter_overwrites(*pair, known)]
            if predates_restore(coalition, view) and _has_unrecorded_lost_write(asset, latest, known):
                changes.append("lost_write")
            if is_changed:
                changes.append("view_source")
            if changes:
                yield asset, changes[0]
            else:
                pending += latest


def _find_direct_sources(core: CoalitionCore, view: Version, known: KnownWrites) -> dict[str, list[Version]]:
    """Map each asset that a view reads to the versions of it that the view's record lists. A table has no sources."""
    if (declared := find_declared_sources(core, view, known)) is None:
        return {}
    sources: dict[str, list[Version]] = {asset: [] for asset in declared}
    body = find_original_version(core, view).body
    if not is_adopted(core, body):
        for source in core.record_set.get_all(set(body.inputs), MaterializationRecord):
            sources.setdefault(source.body.asset, []).append(source)
    return {asset: sources[asset] for asset in sorted(sources) if asset != body.asset}


def _compare_source(
    core: CoalitionCore, view: Version, asset: str, recorded: Sequence[Version]
) -> tuple[list[tuple[CoalitionCore, Version]], bool]:
    """Return the latest versions that a view reads from one source, and whether any is newer than the view.

    `recorded` contains the versions of the source that the view's record lists. An adopted view lists none.
    """
    realm = view.header.realm
    if recorded and view.body.partition:
        partitions = {source.body.partition for source in recorded}
    else:
        partitions = set[str]()
        for coalition in core.coalitions:
            partitions.update(head.partition for head in list_effective_heads(coalition, asset, None, realm))
    latest = [pair for key in sorted(partitions) for pair in list_latest_versions(core, asset, key, realm)]
    if not latest:
        is_governed = any(is_asset_governed(each, asset) for each in core.coalitions.list_active_cores())
        return [], is_governed or bool(recorded)
    current = {source.id for _, source in latest}
    for pair in latest:
        current.update(each.id for each in _iter_remeasured_versions(*pair))
    if not {source.id for source in recorded} <= current:
        return latest, True
    listed = {source.body.partition for source in recorded}
    unlisted = (pair for pair in latest if pair[1].body.partition not in listed)
    return latest, any(_is_written_after(pair, (core, view)) for pair in unlisted)


def _iter_remeasured_versions(core: CoalitionCore, version: Version) -> Iterator[Version]:
    """Yield the earlier versions of a view that adoptions have only measured again, newest first.

    Such an adoption changes nothing for the views downstream, which already showed those rows.
    """
    if not is_known_view(core, version):
        return
    while version.body.previous is not None and is_adopted(core, version.body):
        replaced = core.record_set.get(version.body.previous, MaterializationRecord)
        if replaced is None or replaced.body.content.columns != version.body.content.columns:
            return
        version = replaced
        yield version


def _has_unrecorded_lost_write(
    asset: str, latest: Sequence[tuple[CoalitionCore, Version]], known: KnownWrites
) -> bool:
    """Check whether a restore lost the only record of one of an asset's partitions."""
    recorded = {version.body.partition for _, version in latest}
    return any(name == asset and partition not in recorded for name, partition in known.lost_writes)


def _is_written_after(source: tuple[CoalitionCore, Version], view: tuple[CoalitionCore, Version]) -> bool:
    """Check whether a source's version changed its data after a view was recorded.

    The first adoption of the source isn't a change, so it doesn't matter which of the two was adopted first.
    """
    coalition, version = source
    version = [version, *_iter_remeasured_versions(coalition, version)][-1]
    if version.body.previous is None and is_adopted(coalition, version.body):
        return False
    view_records = dict(list_records_across_coalitions(*view))
    for shared, record in list_records_across_coalitions(coalition, version):
        if shared in view_records:
            return shared.store.get_row_number(record.id) > shared.store.get_row_number(
                view_records[shared].id
            )
    # Timestamps have whole seconds, so they are used only if no store has both records.
    return version.header.at >= view[1].header.at
