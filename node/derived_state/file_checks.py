"""Looks up whether the node has checked a shared version's file, and whether that file is the one in the record.

The node saves a *marker* for every upload. A file without a marker was uploaded before Comity 0.7.0.

Spec: docs/spec/sharing.md.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple, cast

import msgspec

from comity.attestation.evaluation.claims import find_permitted_partition
from comity.node.client.share_schemas import CheckedFile, CheckLevel, list_unrecorded_columns
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.exports import get_export_kind
from comity.node.derived_state.shares import get_transfer_media_type
from comity.node.derived_state.versions import Version, list_records_across_coalitions
from comity.node.node_dir.shared_files import get_version_file_name
from comity.node.store.state_rows import FileCheckRow
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.bodies.outcome import OutcomeKind
from comity.protocol.serialization.name_escaping import unescape_column_name


class Mismatch(NamedTuple):
    """A difference between an uploaded file and a record. With `is_false`, the record misdescribes the file."""

    text: str
    is_false: bool = True


def find_marker(core: CoalitionCore, version: MaterializationRecord) -> FileCheckRow | None:
    name = get_version_file_name(version)
    return core.coalitions.first.store.find(FileCheckRow, version.asset, version.partition, name)


def find_mismatch(
    marker: FileCheckRow, version: MaterializationRecord, starts: Collection[bytes]
) -> Mismatch | None:
    """Compare an upload's marker with a version's record. `starts` are the version's start IDs in all coalitions."""
    if marker.start not in starts:
        return Mismatch("was uploaded under another start record")
    if not marker.file:
        return None
    file, content = msgspec.json.decode(marker.file, type=CheckedFile), version.content
    if (file.media_type, file.size) != (get_transfer_media_type(version), (version.shared or content).size):
        return Mismatch("has another format or size than its record states")
    recorded = list(map(unescape_column_name, content.columns))
    if version.shared is None and recorded:
        is_same = (file.rows, set(map(str.casefold, file.columns))) == (
            content.rows,
            set(map(str.casefold, recorded)),
        )
        return None if is_same else Mismatch("has other columns or another row count than its record states")
    # The record describes a project's own store, which may rename columns or drop an index.
    if unrecorded := list_unrecorded_columns(file.columns, recorded, file.index_candidates):
        return Mismatch(f"has the column {unrecorded[0]!r}, which the stored table lacks", is_false=False)
    return None


def get_check_level(core: CoalitionCore, version: Version) -> CheckLevel:
    marker = find_marker(core, version.body)
    if marker is not None and marker.level != "not_needed":
        return cast("CheckLevel", marker.level)
    # The asset may have become a closed export since the upload.
    for coalition in core.coalitions.list_active_cores():
        governance = coalition.record_set.get_governance()
        if governance is None or get_export_kind(governance, version.body.asset) not in (None, "open"):
            return "none"
    is_restricted = marker is None and any(
        _is_restricted(*record) for record in list_records_across_coalitions(core, version)
    )
    return "none" if is_restricted else "not_needed"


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
    if marker := find_marker(core, version.body):
        starts = {record.body.start for _, record in list_records_across_coalitions(core, version)}
        if mismatch := find_mismatch(marker, version.body, starts):
            return f"{subject} {mismatch.text}. Its step must return the table exactly as it is stored"
    if requires_full_check and get_check_level(core, version) not in ("full", "not_needed"):
        return f'{subject} was not checked with check_shares = "required", so its writer must materialize it again'
    return ""
