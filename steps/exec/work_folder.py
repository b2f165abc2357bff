"""Creates and cleans up the work directory in which `comity exec` stages inputs and outputs.

    <first output's directory>/.next/work-<random>/inputs/<name>/<file>     a verified copy of an input
    <first output's directory>/.next/work-<random>/outputs/<name>/<file>    an output of the command

The command reads copies, so that it sees the verified bytes even if the original files change. The work directory is on
the same disk as the first output, and only its owner can read it. The process that created it holds a lock on it and
deletes it at the end. The next process deletes any work directories that aren't locked.

Sealed inputs and their outputs use an in-memory work directory instead.
"""

from __future__ import annotations

import contextlib
import secrets
import shutil
import tempfile
from collections.abc import Generator
from pathlib import Path
from typing import Final

from comity.libraries.os_utils.memory_folder import prepare_memory_folder
from comity.steps.storage.disk.asset_folder import STAGING_FOLDER
from comity.steps.storage.disk.file_system import PRIVATE_MODES
from comity.steps.storage.disk.large_files import InMemoryFile, LargeFile
from comity.steps.storage.disk.locks import WriterLock, is_lock_abandoned
from comity.steps.storage.interfaces import FileError

_WORK_PREFIX: Final = "work-"
_LOCK_FILE: Final = "lock"
_READ_ONLY: Final = 0o400


def prepare_file(
    folder: Path, kind: str, name: str, file: Path, content: InMemoryFile | LargeFile | None = None
) -> Path:
    """Create the work subdirectory for an input or output, write `content` if given, and return the file's path.

    Raises:
        `FileError`: if the directory or the file can't be written.
    """
    path = folder / kind / name / file.name
    try:
        path.parent.mkdir(PRIVATE_MODES.folder, parents=True)
        if content is not None:
            path.write_bytes(content.data)
            path.chmod(_READ_ONLY)
    except OSError as exc:
        raise FileError(f"Cannot write {path}: {exc.strerror or exc}") from exc
    return path


def open_work_folder(output_file: Path | None, *, is_export: bool) -> contextlib.AbstractContextManager[Path]:
    """Provide a temporary work directory on the same disk as `output_file`, or in memory if that is `None`.

    It has unrestricted data, so it is under `TMPDIR` for an export, whose directory may be sent as a whole.

    Raises:
        `FileError`: if the directory can't be created.
        `ConfigError`: if no in-memory directory is available.
    """
    if output_file is not None and is_export:
        return open_private_folder(Path(tempfile.gettempdir()), f"comity-{_WORK_PREFIX}")
    root = output_file.parent / STAGING_FOLDER if output_file is not None else prepare_memory_folder()
    return open_private_folder(root, _WORK_PREFIX)


@contextlib.contextmanager
def open_private_folder(root: Path, prefix: str) -> Generator[Path]:
    """Yield a temporary directory in `root`, after deleting those with the same prefix that killed processes left."""
    path = root / f"{prefix}{secrets.token_hex(16)}"
    try:
        root.mkdir(PRIVATE_MODES.folder, parents=True, exist_ok=True)
        for old_folder in root.glob(f"{prefix}*"):
            # The process that created a work directory holds this lock until it exits.
            if is_lock_abandoned(old_folder / _LOCK_FILE):
                shutil.rmtree(old_folder, ignore_errors=True)
        path.mkdir(PRIVATE_MODES.folder)
        lock = WriterLock(path / _LOCK_FILE)
    except OSError as exc:
        raise FileError(f"Cannot create {path}: {exc.strerror}") from exc
    try:
        yield path
    finally:
        shutil.rmtree(path, ignore_errors=True)
        lock.abandon()
