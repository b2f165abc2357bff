"""Looks up whether the node has checked a shared version's file, and whether that file is the one in the record.

The node saves a *marker* for every upload. A file without a marker was uploaded before Comity 0.7.0, or its marker was
lost with the node-wide database.

Spec: docs/spec/sharing.md.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from dataclasses import replace
from typing import NamedTuple, cast

import msgspec

from comity.attestation.evaluation.claims import find_permitted_partition
from comity.attestation.evaluation.evaluation_context import Governance
from comity.node.client.share_schemas import CheckedFile, CheckLevel, list_unrecorded_columns
from comity.node.client.shared_file_names import (
    format_rejection_name,
    get_version_file_name,
    parse_generation,
)
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.exports import get_export_kind
from comity.node.derived_state.shares import get_transfer_media_type
from comity.node.derived_state.stricter_rules import explain_stricter_rules
from comity.node.derived_state.versions import Version, list_records_across_coalitions
from comity.node.store.state_rows import FileCheckRow
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.bodies.outcome import OutcomeKind
from comity.protocol.decision_inputs.column_classes import WILDCARD
from comity.protocol.serialization.name_escaping import escape_column_name, unescape_column_name


class Mismatch(NamedTuple):
    """A difference between an uploaded file and a record. With `is_false`, the record misdescribes the file."""

    text: str
    is_false: bool = True


def find_marker(core: CoalitionCore, version: MaterializationRecord) -> FileCheckRow | None:
    name = get_version_file_name(version)
    return core.coalitions.node_state.find(FileCheckRow, version.asset, version.partition, name)


def was_upload_rejected(core: CoalitionCore, version: MaterializationRecord) -> bool:
    name = format_rejection_name(version.generation, version.start)
    return core.coalitions.node_state.find(FileCheckRow, version.asset, version.partition, name) is not None


def find_mismatch(
    marker: FileCheckRow, version: MaterializationRecord, starts: Collection[bytes]
) -> Mismatch | None:
    """Compare an upload's marker with a version's record. `starts` are the version's start IDs in all coalitions."""
    if marker.start not in starts:
        return Mismatch("was uploaded under another start record")
    if not marker.file:
        return None
    file = msgspec.json.decode(marker.file, type=CheckedFile)
    content = version.content
    if (file.media_type, file.size) != (get_transfer_media_type(version), (version.shared or content).size):
        return Mismatch("has another format or size than its record states")
    recorded = list(map(unescape_column_name, content.columns))
    if content.rows != file.rows and (recorded or content.rows):
        return Mismatch("has another row count than its record states")
    is_stored_file = version.shared is None or version.shared.digest == content.digest
    if (
        is_stored_file
        and recorded
        and set(map(str.casefold, file.columns)) != set(map(str.casefold, recorded))
    ):
        return Mismatch("has other columns than its record states")
    # The record describes a project's own store, which may rename columns or drop an index.
    if unrecorded := list_unrecorded_columns(file.columns, recorded, file.index_candidates):
        return Mismatch(f"has the column {unrecorded[0]!r}, which the stored table lacks", is_false=False)
    return None


def is_closed_export(core: CoalitionCore, asset: str) -> bool:
    policies = (coalition.record_set.get_governance() for coalition in core.coalitions.list_active_cores())
    return any(each is not None and get_export_kind(each, asset) not in (None, "open") for each in policies)


def get_check_level(core: CoalitionCore, version: Version) -> CheckLevel:
    is_closed = is_closed_export(core, version.body.asset)
    if marker := find_marker(core, version.body):
        return _get_marker_level(marker, is_closed=is_closed)
    is_restricted = is_closed or any(
        _is_restricted(*each) for each in list_records_across_coalitions(core, version)
    )
    return "none" if is_restricted else "not_needed"


def _get_marker_level(marker: FileCheckRow, *, is_closed: bool) -> CheckLevel:
    return "none" if is_closed and not marker.was_closed else cast("CheckLevel", marker.level)


def list_unchecked_partitions(
    core: CoalitionCore,
    asset: str,
    has_file: Callable[[MaterializationRecord], bool],
    *,
    requires_full_check: bool,
) -> list[str]:
    """List the partitions whose latest file lacks the check that the node's settings call for."""
    lacking = ("none", "basic") if requires_full_check else ("none",)
    is_closed = is_closed_export(core, asset)
    # Loading thousands of records would delay votes, so skip the versions whose uploads were all checked.
    is_checked = dict[tuple[str, int], bool]()
    for marker in core.coalitions.node_state.find_all(FileCheckRow, asset):
        key = marker.partition, parse_generation(marker.name)
        is_checked[key] = (
            is_checked.get(key, True) and _get_marker_level(marker, is_closed=is_closed) not in lacking
        )
    heads = core.store.list_heads(asset, coalition=core.coalition)
    doubtful = [head.actuation for head in heads if not is_checked.get((head.partition, head.generation))]
    return sorted(
        version.body.partition
        for version in core.record_set.get_all(doubtful, MaterializationRecord)
        if has_file(version.body) and get_check_level(core, version) in lacking
    )


def _is_restricted(core: CoalitionCore, version: Version) -> bool:
    permitted = find_permitted_partition(version.body, core.record_set.get)
    return (
        permitted is None
        or permitted.claim.mode is not OutcomeKind.EXECUTE
        or bool(permitted.claim.obligations)
    )


def explain_unserved_file(core: CoalitionCore, version: Version, *, requires_full_check: bool) -> str:
    """Return a clause that says why a version's file must not be sent to partners, or an empty string if it may be."""
    subject = f"the file of version {version.body.generation}"
    if version.body.partition:
        subject += f" of partition {version.body.partition}"
    if marker := find_marker(core, version.body):
        starts = {record.body.start for _, record in list_records_across_coalitions(core, version)}
        if mismatch := find_mismatch(marker, version.body, starts):
            return f"{subject} {mismatch.text}. Its step must return the table exactly as it is stored"
        if not (marker.was_closed or marker.file or version.body.content.columns) and is_closed_export(
            core, version.body.asset
        ):
            return f"{subject} has unknown columns and predates the allowlist, so its writer must materialize it again"
        if _is_file_outdated(core, version):
            return f"{subject} may have data that the current rules withhold, so its writer must materialize it again"
    elif core.coalitions.node_state.was_lost and get_check_level(core, version) == "none":
        return f"{subject} may have failed a check whose result was lost, so its writer must materialize it again"
    if requires_full_check and get_check_level(core, version) not in ("full", "not_needed"):
        return f'{subject} was not checked with check_shares = "required", so its writer must materialize it again'
    return ""


def list_shared_columns(core: CoalitionCore, version: Version) -> tuple[str, ...]:
    """Return the escaped names of the columns in a version's record, and of any others that its checked file has."""
    marker = find_marker(core, version.body)
    names = msgspec.json.decode(marker.file, type=CheckedFile).columns if marker and marker.file else []
    return tuple(dict.fromkeys((*version.body.content.columns, *map(escape_column_name, names))))


def list_classified_columns(policies: Iterable[Governance], asset: str) -> tuple[str, ...]:
    """Return the columns that an asset's entries classify, any of which a file with unknown columns may have."""
    entries = (entry for governance in policies for entry in governance.list_asset_rules(asset))
    columns = (column for entry in entries for column in entry.list_column_classes())
    return tuple(sorted({column.name.removeprefix(WILDCARD) for column in columns}))


def _is_file_outdated(core: CoalitionCore, version: Version) -> bool:
    """Apply today's rules to a file's own columns if they differ from its record's, which other conditions cover."""
    policies = filter(
        None, (each.record_set.get_governance() for each in core.coalitions.list_active_cores())
    )
    columns = list_shared_columns(core, version) or list_classified_columns(policies, version.body.asset)
    content = msgspec.structs.replace(version.body.content, columns=columns)
    if set(content.columns) <= set(version.body.content.columns):
        return False
    return any(
        explain_stricter_rules(
            coalition, replace(record, body=msgspec.structs.replace(record.body, content=content))
        )
        for coalition, record in list_records_across_coalitions(core, version)
    )
