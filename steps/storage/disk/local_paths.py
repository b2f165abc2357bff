"""Parses local paths in a store's settings (`~`, `file://`), rejects URLs, and checks that a file is writable.

A URL such as `s3://lake/orders` is also a valid name for a local directory. A table written there would be lost along
with the machine that ran the step, so such a setting raises an error when the definitions are loaded.
"""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Any, Final
from urllib.parse import unquote

from comity.protocol.errors import ConfigError

_NON_LOCAL_PREFIX: Final = re.compile(
    r"(:memory:|(?:md|motherduck|ducklake):|[a-z][a-z0-9+.-]+:(?=/))", re.IGNORECASE
)
"""Matches the start of a URL or a non-local database address. `pathlib` turns `s3://lake` into `s3:/lake`."""
_FILE_URL: Final = re.compile(r"file:(?://(?:localhost)?)?(/(?!/).*)", re.IGNORECASE)
_WINDOWS_PATH: Final = re.compile(r"([a-z]):[\\/]|\\\\", re.IGNORECASE)


def parse_local_path(setting: str, value: Path | str) -> str:
    """Return the local path that a setting's value refers to, expanding `~` and converting a `file://` URL.

    Raises:
        `ConfigError`: if the value is not a path on this machine.
    """
    original = str(value)
    value = str(value).strip()
    if value.lower().startswith("file:"):
        path = _FILE_URL.fullmatch(value)
        if path is None:
            raise ConfigError(
                f"{setting} is not a valid local path. A file:// URL must contain an absolute path, such as"
                " file:///data."
            )
        return unquote(path[1])
    if windows := _WINDOWS_PATH.match(value):
        drive = (windows[1] or "c").lower()
        raise ConfigError(
            f"{setting} is a Windows path, which would be treated as a relative directory name on this"
            f" machine. Use a path that is valid here. In WSL, drive {drive.upper()}: is mounted at"
            f" /mnt/{drive}."
        )
    if non_local := _NON_LOCAL_PREFIX.match(value):
        # Show only the prefix, because the rest of the URL may contain a password.
        raise ConfigError(
            f"{setting} starts with {non_local[1]} and is not a local path. Object stores, remote databases,"
            " and in-memory databases are not supported here. Specify a path on a local or mounted file"
            " system."
        )
    if value.partition("/")[0] == "~":
        return os.path.expanduser(value)  # noqa: PTH111  # pathlib raises if the user has no home
    return original


def validate_local_path_setting(value: Any, info: Any) -> Any:
    """Validate a pydantic field that must be a local path.

    If the value is a Dagster `EnvVar` that is set, it is checked now and again in each run.
    """
    if hasattr(value, "get_value"):
        # A Dagster `EnvVar` contains only the name of a variable.
        parse_local_path(info.field_name, value.get_value("") or "")
        return value
    return parse_local_path(info.field_name, value) if isinstance(value, str) else value


def require_writable_path(path: Path) -> None:
    """Check that Comity can write a data file at `path`, and the `.comity` file of signed records next to it.

    Each of the two paths must be unused or hold a replaceable file. A directory there would block the write
    permanently. A device or pipe would be replaced by a regular file, so a write to `/dev/null` as root would destroy
    that device for the whole machine.

    Raises:
        `ConfigError`: if a directory, device, pipe, or socket is at either path, or the user can't write to the parent
            directory.
    """
    from comity.libraries.os_utils.local_files import is_special_file
    from comity.steps.storage.disk.asset_folder import get_sidecar_path

    for target in (path, get_sidecar_path(path)):
        if os.path.isdir(target) and not os.path.islink(target):  # noqa: PTH112, PTH114  # these never raise
            raise ConfigError(
                f"Cannot write the file {target}, because a directory with that name exists. Move or rename"
                " the directory."
            )
        if is_special_file(target):
            raise ConfigError(
                f"{target} is a device or pipe, and writing to it would replace it with a regular file."
                " Specify a different path."
            )
    folder = next(parent for parent in path.absolute().parents if os.path.isdir(parent))  # noqa: PTH112  # never raises
    if not os.access(folder, os.W_OK | os.X_OK):
        raise ConfigError(
            f"Cannot write {path}, because the current user has no write access to {folder}. Comity stages"
            " each new version next to the file before replacing it."
        )
