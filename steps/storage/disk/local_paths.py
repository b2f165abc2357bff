"""Parses the local paths of a store's settings (`~`, `file://`), refuses URLs, and checks that a file is writable.

An address such as `s3://lake/orders` is a valid name of a local folder, too. Written there, a table is lost with the
machine that the step ran on. So such a setting is an error when the definitions are loaded.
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
"""How addresses begin. `pathlib` makes `s3:/lake` of `s3://lake`."""
_FILE_URL: Final = re.compile(r"file:(?://(?:localhost)?)?(/(?!/).*)", re.IGNORECASE)
_WINDOWS_PATH: Final = re.compile(r"([a-z]):[\\/]|\\\\", re.IGNORECASE)


def parse_local_path(setting: str, value: Path | str) -> str:
    """The path that a setting names: `file:///data` is `/data`, and `~/data` is below the user's home.

    Raises:
        ConfigError: the setting names no place on this machine.
    """
    original, value = str(value), str(value).strip()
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
        # The rest of an address may hold a password.
        raise ConfigError(
            f"{setting} starts with {non_local[1]} and is not a local path. Object stores, remote databases,"
            " and in-memory databases are not supported here. Specify a path on a local or mounted file"
            " system."
        )
    if value.partition("/")[0] == "~":
        return os.path.expanduser(value)  # noqa: PTH111  # pathlib raises if the user has no home
    return original


def validate_local_path_setting(value: Any, info: Any) -> Any:
    """A validator of pydantic for such settings. A variable that is set is looked at now, and again in each run."""
    if hasattr(value, "get_value"):
        # Dagster's EnvVar is the name of a variable.
        parse_local_path(info.field_name, value.get_value("") or "")
        return value
    return parse_local_path(info.field_name, value) if isinstance(value, str) else value


def require_writable_path(path: Path) -> None:
    """Check that the paths of a file and its sidecar are free, or hold files that can be replaced.

    A folder would block the file forever. A device or a pipe would be replaced like a file. If root did this to
    `/dev/null`, the whole machine would lose it.

    Raises:
        ConfigError: a folder, a device, a pipe or a socket is there, or this user may not write in the folder.
    """
    from comity.node.os_utils.local_files import is_special_file
    from comity.steps.storage.disk.asset_folder import get_sidecar_path

    for target in (path, get_sidecar_path(path)):
        if os.path.isdir(target) and not os.path.islink(target):  # noqa: PTH112, PTH114  # raise nothing
            raise ConfigError(
                f"Cannot write the file {target}, because a directory with that name exists. Move or rename"
                " the directory."
            )
        if is_special_file(target):
            raise ConfigError(
                f"{target} is a device or pipe, and writing to it would replace it with a regular file."
                " Specify a different path."
            )
    folder = next(parent for parent in path.absolute().parents if os.path.isdir(parent))  # noqa: PTH112  # raises nothing
    if not os.access(folder, os.W_OK | os.X_OK):
        raise ConfigError(
            f"Cannot write {path}, because the current user has no write access to {folder}. Comity stages"
            " each new version next to the file before replacing it."
        )
