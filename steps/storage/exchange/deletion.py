"""Deletes out-of-date versions from the directories and buckets shared with partners, and notifies the node.

An out-of-date version may contain data about someone who has since withdrawn consent. Each copy's version is identified
from the signed records stored next to it, so no table is opened.
"""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path

from comity.node.client import NodeClient
from comity.node.client.governance_schemas import ALL_MEMBERS, DeletionRequest, OutOfDateVersion
from comity.protocol.serialization.name_escaping import AssetName
from comity.steps.storage.disk.asset_folder import get_sidecar_path
from comity.steps.storage.disk.file_system import flush_folder
from comity.steps.storage.exchange.bucket import BucketExchange, BucketUnavailableError
from comity.steps.storage.exchange.location import Exchange, FolderExchange, acquire_copy_lock
from comity.steps.storage.exchange.settings import SharedLocations
from comity.steps.storage.generations import parse_materialization_record
from comity.steps.storage.interfaces import FileError, translate_disk_errors


def delete_copies(
    client: NodeClient,
    shared: SharedLocations,
    names: Sequence[str],
    source_path: Path,
    outdated: Sequence[OutOfDateVersion],
) -> int:
    """Delete one partition's out-of-date versions from every location shared with partners, and notify the node.

    A version is out of date if it may contain data about someone who has since withdrawn consent.

    Args:
        names: the relative paths that the partition's copy may have in a shared location.
        source_path: this organization's own file for the partition. It is locked during the deletion, so that no new
            copies are made from it.

    Returns:
        The number of copies that were deleted.

    Raises:
        `FileError`: if a location fails or is no longer configured, or if a copy has no signed records that identify
            its version.
        `NodeError`: if the node doesn't respond.
    """
    for member in {member for version in outdated for member in version.copied_to} & shared.locations.keys():
        _require_mounted(shared.locations[member], outdated[0].asset)
    # No lock is needed if the source directory is gone, because the store has nothing to copy.
    with acquire_copy_lock(source_path) if source_path.parent.is_dir() else contextlib.nullcontext():
        deleted = _delete_from_all_locations(shared, names, outdated)
    for old_version in outdated:
        # The record states that no copy remains anywhere, so every recipient's location must have been checked.
        if shared.locations.keys() >= set(old_version.copied_to):
            client.record_deletion(DeletionRequest(old_version.actuation, "exchange", deleted[old_version]))
    if unconfigured := sorted(
        {member for copy in outdated for member in copy.copied_to} - shared.locations.keys()
    ):
        recipients = ", ".join("all partners" if member == ALL_MEMBERS else member for member in unconfigured)
        raise FileError(
            f"Cannot delete the out-of-date copy of {outdated[0].asset} for {recipients}, because its location is no"
            " longer in `exchange`. Create a comity.Files without `publish`, include every location that"
            " the asset was copied to, and call copy_approved() on it once."
        )
    return deleted.total()


def _delete_from_all_locations(
    shared: SharedLocations, names: Sequence[str], outdated: Sequence[OutOfDateVersion]
) -> Counter[OutOfDateVersion]:
    """Delete out-of-date copies from every shared location, and return the number deleted for each version.

    A failure in one location doesn't stop the other deletions. The first error is raised at the end.
    """
    deleted = Counter[OutOfDateVersion]()
    errors = list[FileError]()
    for exchange in shared.locations.values():
        for name in names:
            try:
                deleted.update(_delete_out_of_date_copy(exchange, name, outdated))
            except BucketUnavailableError as outage:
                errors.append(outage)
                break
            except FileError as error:
                errors.append(error)
    if errors:
        raise errors[0]
    return deleted


def _require_mounted(exchange: Exchange, asset: str) -> None:
    """Raise `FileError` if a shared directory is empty, which indicates an unmounted network share.

    Comity never removes the directories that it creates for copies, so a location that it has used can't be empty.
    """
    root = exchange.root if isinstance(exchange, FolderExchange) else None
    if root is not None and root.is_dir() and not any(root.glob("*")):
        raise FileError(
            f"{root} is empty, but Comity has a record of copying {asset} there. Check that it is mounted."
            f" If the copies really are gone, create the directory {root / AssetName.from_id(asset).member}"
        )


def _delete_out_of_date_copy(
    exchange: Exchange, name: str, outdated: Sequence[OutOfDateVersion]
) -> Iterator[OutOfDateVersion]:
    """Delete a file from an exchange if it holds one of the versions in `outdated`, and yield each deleted version.

    `name` is the file's path relative to the exchange. A bucket may also retain earlier versions of the file, and those
    that are in `outdated` are deleted too.
    """
    record = parse_materialization_record(exchange.read_sidecar(name) or b"")
    version_key = (record[1].asset, record[1].partition, record[1].generation) if record is not None else None
    current = next(
        (copy for copy in outdated if (copy.asset, copy.partition, copy.generation) == version_key), None
    )
    if isinstance(exchange, BucketExchange):
        # Don't delete data that an up-to-date version shares with an out-of-date version.
        current_digest = record[1].content.digest.hex() if record is not None and current is None else ""
        versions = {
            copy.digest: copy
            for copy in (*outdated, *filter(None, [current]))
            if copy.digest != current_digest
        }
        yield from map(
            versions.__getitem__, exchange.delete(name, versions, with_sidecar=current is not None)
        )
    elif isinstance(exchange, FolderExchange):
        if record is None and exchange.has_copy(name):
            raise FileError(
                f"{exchange.format_location(name)} may be out of date, but it has no valid sidecar file to identify"
                " its version. Delete it manually."
            )
        if not exchange.root.is_dir():
            raise FileError(
                f"{exchange.address} does not exist, so the out-of-date copies in it were not deleted."
            )
        if current is not None and _unlink_copy_and_sidecar(exchange.root, exchange.root / name):
            yield current


def _unlink_copy_and_sidecar(root: Path, path: Path) -> bool:
    """Delete a file from a directory that is shared with partners, and return whether the file existed.

    Its sidecar, the accompanying file of signed records, is deleted afterward.
    """
    existed = False
    # A symbolic link in a shared directory could point to the organization's own files.
    if not path.parent.resolve().is_relative_to(root.resolve()):
        raise FileError(
            f"The out-of-date copy {path} was not deleted, because its path contains a symbolic link that"
            f" points outside {root}."
        )
    with translate_disk_errors(f"Cannot delete the out-of-date copy {path}"):
        with contextlib.suppress(FileNotFoundError):
            path.unlink()
            existed = True
        get_sidecar_path(path).unlink(missing_ok=True)
        flush_folder(path.parent)
    return existed
