"""Stops and resumes the sharing of individual partitions. These functions run on the worker thread.

A stop applies to the partition key rather than to particular versions, so no run, approval, or rollback can undo it.

Spec: docs/spec/sharing.md section 1.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace

from comity.node.client.problems import RequestRefusedError, format_truncated_list
from comity.node.client.share_schemas import PartitionShareRequest
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import resolve_asset_id
from comity.node.derived_state.versions import get_version_record
from comity.node.intents.execution.shares import save_share
from comity.node.messages.escaping import quote_if_needed
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.shared_files import SharedFileStore
from comity.protocol.serialization.identifiers import PRODUCTION


def update_partitions(
    homes: Mapping[CoalitionCore, NodeDirectory], files: SharedFileStore, request: PartitionShareRequest
) -> None:
    """Stop or resume sharing partitions in each of the given coalitions.

    Raises:
        `RequestRefusedError`: `form_invalid` if the asset isn't shared or has no such partition, or `shares_full`.
    """
    for core in homes:
        _require_known_partitions(core, files, request)
    for core, home in homes.items():
        share = core.shares[resolve_asset_id(core, request.asset)]
        stopped = dict(share.stopped_partitions)
        for partition in request.partitions:
            if request.stop or partition in stopped:
                stopped[partition] = "stopped" if request.stop else "resuming"
        save_share(core, home, replace(share, stopped_partitions=stopped), apply_before_saving=request.stop)


def _require_known_partitions(
    core: CoalitionCore, files: SharedFileStore, request: PartitionShareRequest
) -> None:
    """Reject a mistyped key, which would otherwise appear to succeed while the intended partition is still served."""
    asset = resolve_asset_id(core, request.asset)
    name = quote_if_needed(request.asset)
    if asset not in core.shares:
        text = f"{name} is not shared in {core.name}, and --partition applies only to an existing share."
        raise RequestRefusedError("form_invalid", text, 422, "To list your shares, run `comity share`.")
    known = {head.partition for other in core.coalitions for head in other.store.list_heads(asset)}
    known.update(core.shares[asset].stopped_partitions)
    # A partition's first version may still be uploading.
    unknown = [
        key for key in request.partitions if key not in known and not files.get_folder(asset, key).exists()
    ]
    if unknown:
        keys = format_truncated_list(list(map(repr, unknown)))
        text = f"{name} has no materialized partition {keys}. Nothing was changed."
        hint = f"Its partitions are: {format_truncated_list(sorted(known))}." if any(known) else ""
        raise RequestRefusedError("form_invalid", text, 422, hint)


def complete_resumptions(
    core: CoalitionCore, home: NodeDirectory, files: SharedFileStore, asset: str, version_ids: Iterable[bytes]
) -> None:
    """Serve resumed partitions again, now that they have new versions.

    Until a partition has a file, it remains listed as stopped, so that partners skip it instead of failing.
    """
    share = core.shares[asset]
    if "resuming" not in share.stopped_partitions.values():
        return
    stopped = dict(share.stopped_partitions)
    for version_id in version_ids:
        version = get_version_record(core.coalitions.find_core_with_record(version_id, core), version_id)
        has_file = version.header.realm == PRODUCTION and files.has_version_file(version.body)
        if has_file and stopped.get(version.body.partition) == "resuming":
            del stopped[version.body.partition]
    if stopped != share.stopped_partitions:
        save_share(core, home, replace(share, stopped_partitions=stopped), apply_before_saving=True)
