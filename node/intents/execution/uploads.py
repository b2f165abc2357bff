"""Determines what an uploaded file must comply with, and saves the result of its check. This runs on the worker thread.

Spec: docs/spec/sharing.md.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path

import msgspec

from comity.attestation.evaluation.claims import iter_permitted_partitions
from comity.node.client.problems import RequestRefusedError
from comity.node.client.share_schemas import CheckedFile, CheckLevel
from comity.node.client.shared_file_names import format_rejection_name, parse_generation
from comity.node.client.step_schemas import PermittedOutput
from comity.node.core.core import CoalitionCore
from comity.node.core.crossings import get_crossing_slots
from comity.node.derived_state.assets import require_governance
from comity.node.derived_state.file_checks import is_closed_export
from comity.node.derived_state.step_responses import build_partition_output
from comity.node.derived_state.undeclared_columns import annotate_omitted_columns
from comity.node.intents.deciding.joint_decision import intersect_output_permissions
from comity.node.intents.execution.materializations import list_starts_across_coalitions
from comity.node.intents.execution.shares import authorize_upload, require_own_start_record
from comity.node.node_dir.shared_files import ReceivedFile, SharedFileStore, Upload
from comity.node.store.state_rows import FileCheckRow
from comity.protocol.bodies.execution import Intent, Permit, Start


def build_upload_permit(core: CoalitionCore, upload: Upload, harmless: Iterable[str]) -> PermittedOutput:
    """Combine what each of a step's coalitions permits for an upload, using only the node's own records and settings.

    Raises:
        `RequestRefusedError`: `not_permitted`, `start_unknown`, or `governance_missing`.
    """
    starts = list_starts_across_coalitions(*require_own_start_record(core, upload.start), upload.partition)
    parts = [_build_permitted_output(coalition, start.body, upload.partition) for coalition, start in starts]
    permitted = parts[0] if len(parts) == 1 else intersect_output_permissions(parts)
    if permitted is None:
        raise RequestRefusedError(
            "not_permitted", f"The permits for {upload.asset} have no column in common."
        )
    return replace(permitted, export=permitted.export and replace(permitted.export, harmless=list(harmless)))


def _build_permitted_output(core: CoalitionCore, start: Start, partition: str) -> PermittedOutput:
    intent = core.record_set.get(start.intent, Intent)
    permit = core.record_set.get(start.permit, Permit)
    if intent and permit:
        for permitted in iter_permitted_partitions(intent.body, permit.body, start.asset, partition):
            output = build_partition_output(permitted, require_governance(core))
            # Skip the inputs of the output's other partitions, of which a backfill has thousands.
            groups = list(intent.body.classes)
            groups[permitted.claim.index] = msgspec.structs.replace(permitted.group, items=(permitted.item,))
            crossed = get_crossing_slots(core, intent.id)
            return annotate_omitted_columns(core, [output], groups, permit.body.claims, crossed)[0]
    raise RequestRefusedError("not_permitted", f"The permit does not cover {start.asset}.")


def is_upload_complete(core: CoalitionCore, files: SharedFileStore, upload: Upload, digest: str) -> bool:
    """Check whether this attempt has already uploaded the file, as it has if a request is being retried."""

    def is_complete(path: Path) -> bool:
        marker = core.coalitions.node_state.find(FileCheckRow, upload.asset, upload.partition, path.name)
        return marker is not None and marker.start == upload.start and path.exists()

    return any(is_complete(files.get_final_path(upload, digest, is_sealed=each)) for each in (False, True))


def remember_rejection(core: CoalitionCore, upload: Upload) -> None:
    """Keep an attempt from being recorded without a file, because partners would lose the previous version."""
    for _, start in list_starts_across_coalitions(
        *require_own_start_record(core, upload.start), upload.partition
    ):
        name = format_rejection_name(upload.generation, start.id)
        core.coalitions.node_state.save(
            FileCheckRow(upload.asset, upload.partition, name, start.id, 0, "none", b"")
        )


def accept_upload(
    core: CoalitionCore,
    files: SharedFileStore,
    received: ReceivedFile,
    permitted: PermittedOutput,
    level: CheckLevel,
    checked: CheckedFile | None,
) -> bool:
    """Save a received file's marker and then give the file its final name. Return false if it is no longer wanted.

    Raises:
        `RequestRefusedError`: `slot_taken` if the version was recorded during the check, or an error from the disk.
    """
    upload = received.upload
    state = core.coalitions.node_state
    if authorize_upload(*require_own_start_record(core, upload.start), upload.partition) is None:
        return False
    was_closed = permitted.export is not None and permitted.export.kind != "open"
    if not was_closed and is_closed_export(core, upload.asset):
        # Work may finish under a permit from before the allowlist, but its result isn't for partners.
        return False
    # After a crash, a marker must never describe another attempt's file, and a new file must never lack its marker.
    files.delete_earlier_attempt(received)
    description = msgspec.json.encode(checked) if checked else b""
    with state.open_batch(durable=True):
        for marker in state.find_all(FileCheckRow, upload.asset, upload.partition):
            is_earlier = parse_generation(marker.name) < upload.generation
            if is_earlier and not received.final_path.with_name(marker.name).exists():
                state.delete(FileCheckRow, marker.asset, marker.partition, marker.name)
        state.save(
            FileCheckRow(
                upload.asset,
                upload.partition,
                received.final_path.name,
                upload.start,
                int(was_closed),
                level,
                description,
            )
        )
    files.publish_file(received)
    return True
