"""`comity node backup` and `restore`: writes and unpacks one file with all that a home needs, except signing keys.

A backup is a tar archive. Its first file, `backup.json`, lists every other file with its size and digest. You can make
a backup while the node runs.

Anyone who has a backup can read what the node kept, open its sealed files, and connect in the node's place. Nobody can
sign with it: a home that is made from a backup gets a new key for its records, which its organization certifies
(`key_renewal`). So records that the node signed and then forgot are never contradicted under the same key.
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
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import IO, Final

import msgspec

from comity import __version__
from comity.node.coalition.coalition_file import read_coalition_file
from comity.node.node_dir.config import Config, read_config, write_config
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.private_files import OWNER_ONLY, read_file, require_no_device, sync_folder
from comity.node.node_dir.sealing_secrets import build_sealing_backup_files, install_backed_up_secrets
from comity.node.retention_rules import FILES, find_file_retention_rule
from comity.node.signing.context import now
from comity.node.store.snapshot import check_store_integrity, write_store_snapshot
from comity.protocol.errors import ConfigError

MANIFEST_NAME: Final = "backup.json"
FORMAT_VERSION: Final = 1
MANIFEST_BYTES_MAX: Final = 256 * 1_048_576
"""Bytes of the list of files. It holds more than a million indexes of subjects."""
FILE_BYTES_MAX: Final = 16 * 1_048_576
"""Bytes of any file except databases and indexes. The largest is the coalition file, which has at most half as many."""
CHUNK_BYTES: Final = 1_048_576
STORE_FILE_NAME: Final = "store.sqlite3"
"""The name of the store in a backup, wherever the settings keep the store."""
WEBHOOK_SECRET_NAME: Final = "notify-secret"
"""The name of the webhook's secret in a backup."""
OPENLINEAGE_TOKEN_NAME: Final = "openlineage-token"
"""The name of the token for the OpenLineage endpoint in a backup."""
LOGIN_SECRET_NAME: Final = "login.secret"
"""The file in which a restored node looks for the client secret of its provider. No backup holds that secret."""


class FileEntry(msgspec.Struct, frozen=True):
    """A file in a backup: its size in bytes and its SHA-256 in hex."""

    bytes: int
    sha256: str


class Manifest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The first file of a backup: which node it is of, when it was made, and which files it holds.

    Attributes:
        comity_backup: version of this format.
        made: when the backup was begun, in seconds since 1970.
        version: the version of Comity that made it.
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
    """Write a backup of a home into one file that only the owner can read. The node may run.

    Until the backup is done, the folder of that file needs free space for twice the size of the store, and for
    the indexes of subjects.

    Args:
        new_secret: replace the secret that seals new versions.
        told: is called with a few words when each step begins.

    Raises:
        ConfigError: the home has no node or no coalition, or the file exists already or cannot be written.
        StoreError: the store cannot be read, or is damaged.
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
    started_at, sealing_files = now(), build_sealing_backup_files(home, renew=new_secret)
    with _create_temp_sibling_directory(target) as folder, _translate_os_errors(target, "written"):
        # Copy the files first: a running node may change them meanwhile.
        small_files = {
            name: read_file(path, FILE_BYTES_MAX)[0] for name, path in _iter_small_files(home, config)
        }
        for name, data in (small_files | sealing_files).items():
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / name).write_bytes(data)
        for name, database in _list_databases(home, config):
            on_progress("copying the store")
            write_store_snapshot(database, folder / name)
            on_progress("verifying the copy")
            check_store_integrity(folder / name)
        on_progress("writing the backup")
        paths = {path.relative_to(folder).as_posix(): path for path in folder.rglob("*") if path.is_file()}
        # An index is on disk before a record names it, and never changes.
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
    # A job may back up a home that it can only read. The home then has no secret, and seals nothing.
    if new_secret or os.access(home.keys, os.W_OK):
        install_backed_up_secrets(home, sealing_files)
    return manifest


def _require_readable_coalitions(home: NodeDirectory, target: Path) -> None:
    """The earlier backup may hold the last sound copy of a coalition file."""
    for coalition_home in home.list_coalitions():
        try:
            read_coalition_file(coalition_home.coalition)
        except ConfigError as exc:
            raise ConfigError(
                f"The existing backup {target} was not overwritten, because a coalition file is corrupted:"
                f" {exc}"
            ) from exc


def _find_files_by_backup_rule(home: NodeDirectory, backup: str) -> dict[str, Path]:
    """The files of a home that have one fate in a backup, by their names."""
    with _translate_os_errors(home.path, "read"):
        paths = [
            path for file in FILES if file.backup == backup for path in file.list_existing_files(home.path)
        ]
    return {path.relative_to(home.path).as_posix(): path for path in paths}


def _get_backup_rule(name: str) -> str:
    rule = find_file_retention_rule(name)
    return rule.backup if rule is not None else "left out"


def _list_databases(home: NodeDirectory, config: Config) -> list[tuple[str, Path]]:
    """The databases, with their names. The stores come last, so that they hold each intent that a request names."""
    stores = {
        coalition_home.store.name: coalition_home.resolve_store_path(config.store)
        for coalition_home in home.list_coalitions()
    }
    others = {
        name: path
        for name, path in _find_files_by_backup_rule(home, "database").items()
        if not name.startswith("store")
    }
    return [(name, path) for name, path in (others | stores).items() if path.exists()]


def _iter_small_files(home: NodeDirectory, config: Config) -> Iterator[tuple[str, Path]]:
    """The files that a backup copies, by their names in it. The settings say where two secrets are."""
    yield from _find_files_by_backup_rule(home, "copied").items()
    for name, secret in (
        (WEBHOOK_SECRET_NAME, config.notify_secret_file),
        (OPENLINEAGE_TOKEN_NAME, config.openlineage_token_file),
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
    header.size, header.mode, header.mtime = size, OWNER_ONLY, at
    archive.addfile(header, source)


# Reading


def unpack_backup(
    source: Path, home: NodeDirectory, on_progress: ProgressCallback = lambda _: None
) -> Manifest:
    """Unpack a backup into a new home. The home then still lacks tokens and a key for its records.

    The store, the webhook's secret and the token for OpenLineage are put into the home, wherever the settings had them.

    Raises:
        ConfigError: the file is not a backup, or it was changed or cut off since it was made.
        StoreError: the store in it is damaged.
    """
    with _translate_os_errors(source, "read"), source.open("rb") as file:
        try:
            with tarfile.open(fileobj=file, mode="r:") as archive:
                manifest = _read_manifest(source, archive.next(), archive)
                on_progress("unpacking")
                _extract_and_verify_files(source, archive, manifest, home)
        except (tarfile.TarError, ValueError, OverflowError, MemoryError) as exc:
            # For impossible numbers, `tarfile` raises Python's own errors.
            raise ConfigError(f"{source} is not a node backup, or is truncated: {exc}") from exc
    config = read_config(home.config)
    if (config.member, config.node) != (manifest.member, manifest.node):
        raise ConfigError(
            f"The backup {source} is inconsistent. Its settings are for {config.node}, but its manifest is"
            f" for {manifest.node}."
        )
    # The backup must not choose these paths: it could make the node write anywhere, or use a key that its author knows.
    safe_config = replace(
        config,
        store=Path(STORE_FILE_NAME),
        notify_secret_file=config.notify_secret_file and WEBHOOK_SECRET_NAME,
        openlineage_token_file=config.openlineage_token_file and OPENLINEAGE_TOKEN_NAME,
        login_secret_file=config.login_secret_file and LOGIN_SECRET_NAME,
    )
    if safe_config != config:
        write_config(home.config, safe_config, replace=True)
    for name in (name for name in manifest.files if _get_backup_rule(name) == "database"):
        on_progress("verifying the store")
        check_store_integrity(home.path / name)
    return manifest


def read_sealing_secrets(source: Path) -> list[bytes]:
    """The secrets for sealed versions in a backup. Nothing is unpacked.

    Raises:
        ConfigError: the file is not a backup.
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
    """Read the list of files in a backup, and check it before anything is written."""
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
def stage_restore(target: NodeDirectory) -> Generator[NodeDirectory, None, None]:
    """Yield a temporary home to fill. It moves to `target` if all goes well, and is removed after an error.

    Raises:
        ConfigError: `target` exists and is not empty, its path is too long, or it cannot be written.
    """
    if target.path.exists() and (not target.path.is_dir() or not target.is_unused()):
        raise ConfigError(
            f"{target.path} already exists and is not empty. Rename it, or restore into a new directory."
        )
    target.require_short_socket_path()
    # The user of a service owns its empty directory, but cannot write beside it. It may also be a mount point.
    is_own = target.path.exists() and target.path.stat().st_uid == os.geteuid()
    with _create_temp_sibling_directory(target.path / "restoring" if is_own else target.path) as folder:
        home = NodeDirectory(folder / "home")
        home.path.mkdir(mode=0o700)
        home.create_subdirectories()
        yield home
        with _translate_os_errors(target.path, "written"):
            if is_own:
                target.path.chmod(0o700)
                # The settings come last: no node starts without them.
                for path in sorted(home.path.iterdir(), key=lambda path: path == home.config):
                    path.replace(target.path / path.name)
                return
            if target.path.exists():
                (target.path / ".gitignore").unlink(missing_ok=True)
                target.path.rmdir()
            home.path.replace(target.path)


@contextmanager
def _create_temp_sibling_directory(path: Path) -> Generator[Path, None, None]:
    """Yield a new folder for the owner alone, beside `path` on the same file system. It is removed at the end."""
    folder = path.absolute().with_name(f".{path.name}.{secrets.token_hex(4)}")
    with _translate_os_errors(path, "written"):
        folder.mkdir(mode=0o700)
    try:
        yield folder
    finally:
        shutil.rmtree(folder, ignore_errors=True)


@contextmanager
def _translate_os_errors(path: Path, action: str) -> Generator[None, None, None]:
    """Turn errors of the file system into `ConfigError`. This module does so only here."""
    try:
        yield
    except OSError as exc:
        raise ConfigError(
            f"{path} could not be {'created' if action == 'made' else action}: {exc.strerror or exc}"
        ) from exc
