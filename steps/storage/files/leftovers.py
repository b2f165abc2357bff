"""Finds and deletes the files that an asset leaves behind when it stops being partitioned or becomes partitioned.

Files are identified by the names that `steps/storage/disk/asset_folder.py` gives them. An asset's folder may also
contain other assets, whose keys begin with this asset's key, so the folder is never deleted as a whole.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path
from typing import Final

from comity.steps.storage.disk.asset_folder import (
    RESULTS_FOLDER,
    SIDECAR_SUFFIX,
    STAGING_FOLDER,
    VERSIONS_FOLDER,
    get_sidecar_path,
)
from comity.steps.storage.disk.file_names import (
    NUMBER_DIGITS,
    PARTITION_PREFIX,
    get_short_name,
    validate_key_segment,
)
from comity.steps.storage.interfaces import require_superseded, translate_disk_errors
from comity.steps.tables.formats import FORMATS

_VERSION_SUFFIX: Final = re.compile(rf"\.[0-9a-f]{{{NUMBER_DIGITS}}}(\.(comity|back|salt|lock|part))?$")
"""Matches what a staged or earlier version, and each of its companion files, adds to the name of the current file."""


def list_asset_files(
    root: Path, asset: Sequence[str], formats: Collection[str], *, partitioned: bool
) -> list[Path]:
    """List the files of an asset's partitions or of its unpartitioned table, with earlier versions last.

    Args:
        formats: the file formats that the store writes. A file in another format is listed only if it has a sidecar,
            because it might be the user's own file, such as a source CSV file next to a Parquet store's files.

    Raises:
        `FileError`: if a directory can't be read.
    """
    path = root.joinpath(*map(validate_key_segment, asset))
    with translate_disk_errors(f"Cannot list the files of {'/'.join(asset)} in {root}"):
        if partitioned:
            return list(_iter_partition_files(path, formats))
        names = [f"{path.name}.{suffix}" for suffix in FORMATS.values()]
        return list(_iter_version_files(path.parent, names, formats))


def _list_names(folder: Path) -> list[str]:
    try:
        return sorted(os.listdir(folder))  # noqa: PTH208  # much faster than `iterdir`
    except (FileNotFoundError, NotADirectoryError):
        return []


def _iter_partition_files(folder: Path, formats: Collection[str]) -> Iterator[Path]:
    names = {name.removesuffix(SIDECAR_SUFFIX) for name in _list_names(folder)}
    # A partition's earlier versions may outlive its current file.
    names.update(_VERSION_SUFFIX.sub("", name) for name in _list_names(folder / VERSIONS_FOLDER))
    partitions = sorted(name for name in names if name.startswith(PARTITION_PREFIX))
    yield from _iter_version_files(
        folder, [n for n in partitions if n.rpartition(".")[2] in FORMATS], formats
    )
    # A long partition key continues in a subdirectory.
    for name in partitions:
        if name.endswith("=") and not (folder / name).is_symlink():
            yield from _iter_partition_files(folder / name, formats)


def _iter_version_files(folder: Path, names: Sequence[str], formats: Collection[str]) -> Iterator[Path]:
    """Yield the data files with these names in `folder`, their sidecars, and their staged and retained versions."""
    for path in (folder / name for name in names):
        has_sidecar = get_sidecar_path(path).is_file()
        if path.is_file() and (has_sidecar or path.suffix[1:] in formats):
            yield path
        if has_sidecar:
            yield get_sidecar_path(path)
    short_names = {get_short_name(folder / name) for name in names}
    for subfolder in (folder / VERSIONS_FOLDER, folder / STAGING_FOLDER) if names else ():
        for name in _list_names(subfolder):
            if _VERSION_SUFFIX.sub("", name) in short_names:
                yield subfolder / name
    for name in sorted(short_names.intersection(_list_names(folder / RESULTS_FOLDER))):
        results = folder / RESULTS_FOLDER / name
        yield from (results / result for result in _list_names(results))


def find_leftover_files(root: Path, asset: Sequence[str], *, partitioned: bool) -> list[Path]:
    """Return the files of an asset's old partitions, or of its old unpartitioned table.

    Raises:
        `FileError`: if a directory can't be read, or if the asset was last written to one of these files.
    """
    # A file without a sidecar is evidence of a later write only if it has the same format as the old files.
    suffixes = {path.suffix[1:] for path in list_asset_files(root, asset, FORMATS, partitioned=partitioned)}
    current = list_asset_files(root, asset, suffixes, partitioned=not partitioned)
    with translate_disk_errors(f"Cannot read the files in {root}"):
        times = {path: path.stat().st_mtime_ns for path in current if path.suffix[1:] in FORMATS}
        # The most recent file shows which format the store writes.
        formats = [max(times, key=times.__getitem__).suffix[1:]] if times else list(FORMATS)
        old = list_asset_files(root, asset, formats, partitioned=partitioned)
        old_times = [path.stat().st_mtime_ns for path in old]
    require_superseded("/".join(asset), old_times, times.values(), partitioned=partitioned)
    return old


def delete_leftover_files(folder: Path, files: Sequence[Path]) -> None:
    """Delete files, and then the directories that this leaves empty, up to and including the asset's `folder`.

    Raises:
        `FileError`: if a file can't be deleted.
    """
    # Delete sidecars last, so that a retry still recognizes the data files.
    for path in sorted(files, key=lambda path: path.name.endswith(SIDECAR_SUFFIX)):
        with translate_disk_errors(f"Cannot delete {path}"):
            path.unlink(missing_ok=True)
    folders = {parent for path in files for parent in path.parents if parent.is_relative_to(folder)}
    folders.update([parent / STAGING_FOLDER for parent in folders])
    for parent in sorted(folders, reverse=True):
        with contextlib.suppress(OSError):
            parent.rmdir()
