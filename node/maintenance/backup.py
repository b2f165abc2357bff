"""Implements `comity node backup` and `comity node restore`.

A backup is a single tar archive with everything that a node directory needs, except signing keys. Its first file,
`backup.json`, lists every other file with its size and digest. You can create a backup while the node is running.

Anyone who has a backup can read the node's data, decrypt its sealed files, and connect to peers as the node, but can't
sign records.

A restored node gets a new signing key, which the organization certifies (see `node/maintenance/key_renewal.py`). The
node has forgotten what it signed after the backup was taken. With the old key, it might sign something that contradicts
those lost records.
"""

from __future__ import annotations

import hashlib
import io
import os
import re
import secrets
import shutil
import tarfile
from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import IO, Final

import msgspec

from comity import __version__
from comity.node.coalition.coalition_file import read_coalition_file
from comity.node.maintenance.node_database import describe_missing_database, is_database_lost
from comity.node.node_dir.config import Config, read_config, write_config
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.private_files import OWNER_ONLY, read_file, require_no_device, sync_folder
from comity.node.node_dir.sealing_secrets import build_sealing_backup_files, install_backed_up_secrets
from comity.node.retention_rules import FILES, find_file_retention_rule
from comity.node.signing.context import now
from comity.node.store.snapshot import (
    check_store_integrity,
    delete_fact,
    hold_store_snapshot,
    write_store_snapshot,
)
from comity.node.store.state_rows import REVISION_FACT_NAME
from comity.protocol.errors import ConfigError, StoreError

MANIFEST_NAME: Final = "backup.json"
FORMAT_VERSION: Final = 1
MANIFEST_BYTES_MAX: Final = 256 * 1_048_576
"""Maximum size of the manifest in bytes. This is enough to list more than a million data subject indexes."""
FILE_BYTES_MAX: Final = 16 * 1_048_576
"""Maximum size in bytes of any file other than a database or an index. The largest such file is the coalition file,
which is limited to half of this.
"""
CHUNK_BYTES: Final = 1_048_576
STORE_FILE_NAME: Final = "store.sqlite3"
"""The file name of the store in a backup, regardless of where the settings put the store."""
WEBHOOK_SECRET_FILE: Final = "notify-secret"  # noqa: S105  a file name
"""The file name of the webhook secret in a backup."""
OPENLINEAGE_TOKEN_FILE: Final = "openlineage-token"  # noqa: S105  a file name
"""The file name of the OpenLineage endpoint's token in a backup."""
METRICS_TOKEN_FILE: Final = "metrics.token"  # noqa: S105  a file name
LOGIN_SECRET_FILE: Final = "login.secret"  # noqa: S105  a file name
"""The file from which a restored node reads its login provider's client secret. Backups never contain that secret."""


class FileEntry(msgspec.Struct, frozen=True):
    """The size in bytes and the hex SHA-256 digest of one file in a backup."""

    bytes: int
    sha256: str


class Manifest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The first file in a backup, which identifies the node, the creation time, and the files included.

    Attributes:
        comity_backup: The version of the backup format.
        made: When the backup was started, as a Unix timestamp.
        version: The version of Comity that created the backup.
    """

    comity_backup: int
    made: int
    version: str
    member: str
    node: str
    files: dict[str, FileEntry]


ProgressCallback = Callable[[str], None]


def write_backup(
    home: NodeDirectory,
    target: Path,
    *,
    force: bool = False,
    new_secret: bool = False,
    on_progress: ProgressCallback = lambda _: None,
) -> Manifest:
    """Back up a node directory to a single file that only its owner can read. The node may be running.

    While the backup is being written, the target's directory needs free space for twice the size of the store, plus the
    data subject indexes.

    Args:
        new_secret: Whether to replace the secret that seals new versions.
        on_progress: Called with a short description at the start of each stage.

    Raises:
        `ConfigError`: if the directory has no node or no coalition, or the target already exists or can't be written.
        `StoreError`: if a database can't be read or is corrupt, or the node-wide database is lost.
    """
    home, config = NodeDirectory(home.path), read_config(home.config)
    if not home.list_coalitions_including_damaged():
        raise ConfigError(f"{home.path} doesn't belong to any coalition yet, so there is nothing to back up.")
    for coalition_home in home.list_coalitions_including_damaged():
        if not coalition_home.coalition.exists():
            raise ConfigError(
                f"{coalition_home.coalition} is missing, so a node restored from this backup would lose that"
                " coalition's rules. To diagnose the problem, run `comity node doctor`."
            )
    if target.exists() and not force:
        raise ConfigError(f"{target} already exists. Use --force to overwrite it.")
    if target.exists():
        _require_readable_coalitions(home, target)
    require_no_device(target)
    started_at = now()
    sealing_files = build_sealing_backup_files(home, renew=new_secret)
    with _create_temp_sibling_directory(target) as folder, _translate_os_errors(target, "written"):
        # Copy the small files first, because a running node may change them during the backup.
        small_files = {
            name: read_file(path, FILE_BYTES_MAX)[0] for name, path in _iter_small_files(home, config)
        }
        for name, data in (small_files | sealing_files).items():
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / name).write_bytes(data)
        _copy_databases(home, config, folder, on_progress)
        on_progress("writing the backup")
        paths = {path.relative_to(folder).as_posix(): path for path in folder.rglob("*") if path.is_file()}
        # An index is written to disk before any record refers to it, and never changes afterward.
        paths |= _find_files_by_backup_rule(home, "large")
        manifest = Manifest(
            comity_backup=FORMAT_VERSION,
            made=started_at,
            version=__version__,
            member=config.member,
            node=config.node,
            files={name: _compute_file_entry(paths[name]) for name in sorted(paths)},
        )
        _write_archive(folder / MANIFEST_NAME, manifest, paths)
        (folder / MANIFEST_NAME).replace(target)
        sync_folder(target.parent)
    # A backup job may have only read access to the node directory. In that case, the node gets no sealing secret and
    # seals nothing.
    if new_secret or os.access(home.keys, os.W_OK):
        install_backed_up_secrets(home, sealing_files)
    return manifest


def _require_readable_coalitions(home: NodeDirectory, target: Path) -> None:
    """Refuse to overwrite an existing backup if a coalition file is corrupt.

    The existing backup may contain the last valid copy of that file.
    """
    for coalition_home in home.list_coalitions():
        try:
            read_coalition_file(coalition_home.coalition)
        except ConfigError as exc:
            raise ConfigError(
                f"The existing backup {target} was not overwritten, because a coalition file is corrupted:"
                f" {exc}"
            ) from exc


def _find_files_by_backup_rule(home: NodeDirectory, backup: str) -> dict[str, Path]:
    """Return the files in a node directory that are backed up in a given way, keyed by relative path.

    `backup` names the way, such as `copied`, `large`, or `database`. `node/retention_rules.py` assigns one to each
    file.
    """
    with _translate_os_errors(home.path, "read"):
        paths = [
            path for file in FILES if file.backup == backup for path in file.list_existing_files(home.path)
        ]
    return {path.relative_to(home.path).as_posix(): path for path in paths}


def _get_backup_rule(name: str) -> str:
    rule = find_file_retention_rule(name)
    return rule.backup if rule is not None else "left out"


def _copy_databases(home: NodeDirectory, config: Config, folder: Path, on_progress: ProgressCallback) -> None:
    """Copy a node's databases into `folder`, under their default names, and verify the copies."""
    on_progress("copying the store")
    # These databases refer to intents, so copying them first ensures that the backup contains those intents.
    for name, path in _find_files_by_backup_rule(home, "database").items():
        if not name.startswith("store"):
            write_store_snapshot(path, folder / name)

    # The node-wide rows describe the latest versions, so their copy must be neither older nor newer than the records.
    node_database = home.resolve_node_database_path(config.store)
    node_database_copy = folder / home.node_database.name
    store_copies: list[Path] = []
    with ExitStack() as stack:
        if node_database.exists():
            stack.enter_context(hold_store_snapshot(node_database, node_database_copy))
        for coalition_home in home.list_coalitions():
            if (store := coalition_home.resolve_store_path(config.store)).exists():
                store_copies.append(folder / coalition_home.store.name)
                write_store_snapshot(store, store_copies[-1])
                # The store may have advanced since the other snapshot began, which would look like a revert.
                delete_fact(store_copies[-1], REVISION_FACT_NAME)

    on_progress("verifying the copy")
    for copy in folder.glob("*.sqlite3"):
        check_store_integrity(copy)
    if is_database_lost(node_database_copy, store_copies):
        raise StoreError(describe_missing_database(node_database))


def _iter_small_files(home: NodeDirectory, config: Config) -> Iterator[tuple[str, Path]]:
    """Yield the archive name and path of each small file that a backup copies.

    The paths of the webhook secret and the OpenLineage token come from the settings.
    """
    yield from _find_files_by_backup_rule(home, "copied").items()
    for name, secret in (
        (WEBHOOK_SECRET_FILE, config.notify_secret_file),
        (OPENLINEAGE_TOKEN_FILE, config.openlineage_token_file),
    ):
        if secret:
            yield name, home.path / secret


def _compute_file_entry(path: Path) -> FileEntry:
    with _translate_os_errors(path, "read"), path.open("rb") as file:
        digest = hashlib.file_digest(file, "sha256")
        return FileEntry(file.tell(), digest.hexdigest())


def _write_archive(draft: Path, manifest: Manifest, paths: dict[str, Path]) -> None:
    manifest_json = msgspec.json.format(msgspec.json.encode(manifest), indent=2)
    if len(manifest_json) > MANIFEST_BYTES_MAX:
        raise ConfigError(
            f"Too many files to back up ({len(paths)}). Move old indexes out of the subjects/ directory."
        )
    descriptor = os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, OWNER_ONLY)
    with os.fdopen(descriptor, "wb") as out:
        with tarfile.open(fileobj=out, mode="w", format=tarfile.PAX_FORMAT) as archive:
            _add_to_archive(
                archive, MANIFEST_NAME, len(manifest_json), manifest.made, io.BytesIO(manifest_json)
            )
            for name, entry in manifest.files.items():
                with paths[name].open("rb") as file:
                    _add_to_archive(archive, name, entry.bytes, manifest.made, file)
        out.flush()
        os.fsync(descriptor)


def _add_to_archive(archive: tarfile.TarFile, name: str, size: int, at: int, source: IO[bytes]) -> None:
    header = tarfile.TarInfo(name)
    header.size = size
    header.mode = OWNER_ONLY
    header.mtime = at
    archive.addfile(header, source)


# Restoring


def unpack_backup(
    source: Path, home: NodeDirectory, on_progress: ProgressCallback = lambda _: None
) -> Manifest:
    """Unpack a backup into a new node directory, which will still need API tokens and a key for signing records.

    The store, the webhook secret, and the OpenLineage token are placed inside the node directory, regardless of where
    the original settings had them.

    Raises:
        `ConfigError`: if the file is not a backup, or was modified or truncated after it was created.
        `StoreError`: if the store in the backup is corrupt.
    """
    with _translate_os_errors(source, "read"), source.open("rb") as file:
        try:
            with tarfile.open(fileobj=file, mode="r:") as archive:
                manifest = _read_manifest(source, archive.next(), archive)
                on_progress("unpacking")
                _extract_and_verify_files(source, archive, manifest, home)
        except (tarfile.TarError, ValueError, OverflowError, MemoryError) as exc:
            # `tarfile` raises built-in exceptions when a header contains out-of-range numbers.
            raise ConfigError(f"{source} is not a node backup, or is truncated: {exc}") from exc
    config = read_config(home.config)
    if (config.member, config.node) != (manifest.member, manifest.node):
        raise ConfigError(
            f"The backup {source} is inconsistent. Its settings are for {config.node}, but its manifest is"
            f" for {manifest.node}."
        )
    # Don't trust these paths from the backup. They could make the node write anywhere, or use a key that the backup's
    # author knows.
    safe_config = replace(
        config,
        store=Path(STORE_FILE_NAME),
        notify_secret_file=config.notify_secret_file and WEBHOOK_SECRET_FILE,
        openlineage_token_file=config.openlineage_token_file and OPENLINEAGE_TOKEN_FILE,
        login_secret_file=config.login_secret_file and LOGIN_SECRET_FILE,
        metrics_token_file=config.metrics_token_file and METRICS_TOKEN_FILE,
    )
    if safe_config != config:
        write_config(home.config, safe_config, replace=True)
    for name in (name for name in manifest.files if _get_backup_rule(name) == "database"):
        on_progress("verifying the store")
        check_store_integrity(home.path / name)
    return manifest


def read_sealing_secrets(source: Path) -> list[bytes]:
    """Read the secrets for sealed versions from a backup without unpacking it.

    Raises:
        `ConfigError`: if the file is not a backup.
    """
    with _translate_os_errors(source, "read"), source.open("rb") as file:
        try:
            with tarfile.open(fileobj=file, mode="r:") as archive:
                listed = _read_manifest(source, archive.next(), archive).files
                names = [name for name in listed if re.fullmatch(r"keys/sealing-.*", name)]
                return [
                    reader.read(CHUNK_BYTES)
                    for reader in map(archive.extractfile, names)
                    if reader is not None
                ]
        except (tarfile.TarError, KeyError, ValueError, OverflowError, MemoryError) as exc:
            raise ConfigError(f"{source} is not a node backup, or is truncated: {exc}") from exc


def _read_manifest(source: Path, first: tarfile.TarInfo | None, archive: tarfile.TarFile) -> Manifest:
    """Read and validate a backup's manifest before any file is extracted."""
    reader = (
        archive.extractfile(first)
        if first is not None and first.isreg() and first.name == MANIFEST_NAME
        else None
    )
    if first is None or reader is None or first.size > MANIFEST_BYTES_MAX:
        raise ConfigError(f"{source} is not a node backup. Specify a file created by `comity node backup`.")
    try:
        manifest = msgspec.json.decode(reader.read(), type=Manifest)
    except msgspec.MsgspecError as exc:
        raise ConfigError(f"This version of Comity can't read {source} as a backup: {exc}") from exc
    if manifest.comity_backup != FORMAT_VERSION:
        raise ConfigError(
            f"{source} uses backup format {manifest.comity_backup} and was created by Comity"
            f" {manifest.version}. This version of Comity supports only format {FORMAT_VERSION}."
        )
    if "node.toml" not in manifest.files:
        raise ConfigError(
            f"{source} is not a node backup. None of its {len(manifest.files)} files is node.toml."
        )
    for name, entry in manifest.files.items():
        backup = _get_backup_rule(name)
        if backup == "left out" or (backup == "copied" and entry.bytes > FILE_BYTES_MAX):
            raise ConfigError(
                f"{source} is not a valid node backup. It contains an unexpected or oversized file,"
                f" {name!r:.80} ({entry.bytes} bytes)."
            )
    return manifest


def _extract_and_verify_files(
    source: Path, archive: tarfile.TarFile, manifest: Manifest, home: NodeDirectory
) -> None:
    missing = dict(manifest.files)
    while (header := archive.next()) is not None:
        entry = missing.pop(header.name, None)
        reader = archive.extractfile(header) if header.isreg() and not header.issparse() else None
        if entry is None or reader is None or header.size != entry.bytes:
            raise ConfigError(f"{source}: {header.name!r:.80} doesn't match the backup's manifest")
        path = home.path / header.name
        digest = hashlib.sha256()
        with _translate_os_errors(path, "written"):
            for folder in reversed(Path(header.name).parents):
                (home.path / folder).mkdir(mode=0o700, exist_ok=True)
            descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, OWNER_ONLY)
            with os.fdopen(descriptor, "wb") as out:
                while chunk := reader.read(CHUNK_BYTES):
                    digest.update(chunk)
                    out.write(chunk)
                out.flush()
                os.fsync(descriptor)
        if digest.hexdigest() != entry.sha256:
            raise ConfigError(f"{source}: {header.name} was modified after the backup was created")
    if missing:
        raise ConfigError(f"{source}: {min(missing)} is missing from the backup")


@contextmanager
def stage_restore(target: NodeDirectory) -> Generator[NodeDirectory]:
    """Yield a temporary node directory to restore into, and move it to `target` on success.

    The temporary directory is removed if an error occurs.

    Raises:
        `ConfigError`: if `target` exists and is not empty, its path is too long, or it can't be written.
    """
    if target.path.exists() and (not target.path.is_dir() or not target.is_unused()):
        raise ConfigError(
            f"{target.path} already exists and is not empty. Rename it, or restore into a new directory."
        )
    target.require_short_socket_path()
    # A service user owns its empty directory but can't write to the parent. The directory may also be a mount point.
    is_own = target.path.exists() and target.path.stat().st_uid == os.geteuid()
    with _create_temp_sibling_directory(target.path / "restoring" if is_own else target.path) as folder:
        home = NodeDirectory(folder / "home")
        home.path.mkdir(mode=0o700)
        home.create_subdirectories()
        yield home
        with _translate_os_errors(target.path, "written"):
            if is_own:
                target.path.chmod(0o700)
                # Move the settings last, because no node can start without them.
                for path in sorted(home.path.iterdir(), key=lambda path: path == home.config):
                    path.replace(target.path / path.name)
                return
            if target.path.exists():
                (target.path / ".gitignore").unlink(missing_ok=True)
                target.path.rmdir()
            home.path.replace(target.path)


@contextmanager
def _create_temp_sibling_directory(path: Path) -> Generator[Path]:
    """Yield a temporary, owner-only directory next to `path` on the same file system, and remove it afterward."""
    folder = path.absolute().with_name(f".{path.name}.{secrets.token_hex(4)}")
    with _translate_os_errors(path, "written"):
        folder.mkdir(mode=0o700)
    try:
        yield folder
    finally:
        shutil.rmtree(folder, ignore_errors=True)


@contextmanager
def _translate_os_errors(path: Path, action: str) -> Generator[None]:
    """Convert an `OSError` in the block into a `ConfigError`. This is the only such conversion in this module."""
    try:
        yield
    except OSError as exc:
        raise ConfigError(
            f"{path} could not be {'created' if action == 'made' else action}: {exc.strerror or exc}"
        ) from exc
