"""Writes the systemd unit for `comity init`.

The unit is the one in `deploy/`, adapted to this machine's user, executable, and node directory.
"""

from __future__ import annotations

import os
import sys
from importlib import resources
from pathlib import Path
from typing import Final

from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.private_files import WORLD_READABLE, write_file

UNIT_FILE_NAME: Final = "comity-node.service"
SYSTEM_UNITS: Final = Path("/etc/systemd/system")


def write_service_unit(home: NodeDirectory) -> Path | None:
    """Write the systemd unit into the node directory, for root to copy to `SYSTEM_UNITS`.

    Write nothing and return `None` on systems other than Linux, or if the user has no passwd entry, as in a container.

    Raises:
        `ConfigError`: if the file can't be written.
    """
    user = _find_user_name() if sys.platform == "linux" else None
    if user is None:
        return None
    text = resources.files("comity.node.maintenance").joinpath(UNIT_FILE_NAME).read_text(encoding="utf-8")
    folder = _quote_for_systemd(home.path.absolute())
    program = Path(sys.executable).with_name("comity")
    for before, after in (
        ("User=comity\nGroup=comity\n", f"User={user}\n"),
        ("COMITY_HOME=/var/lib/comity ", f"{_quote_for_systemd(f'COMITY_HOME={home.path.absolute()}')} "),
        ("/opt/comity/bin/comity ", f"{_quote_for_systemd(program).replace('$', '$$')} "),
        ("StateDirectory=comity\nStateDirectoryMode=0700\n", f"ReadWritePaths={folder}\n"),
        ("WorkingDirectory=/var/lib/comity\n", ""),
        # The executable and the node directory may be inside the user's home directory.
        ("ProtectHome=yes\n", "ProtectHome=read-only\n"),
    ):
        if before not in text:
            raise AssertionError(
                f"the systemd unit template {UNIT_FILE_NAME} doesn't contain the expected text {before!r}"
            )
        text = text.replace(before, after, 1)
    path = home.path / UNIT_FILE_NAME
    write_file(path, text.encode(), mode=WORLD_READABLE)
    return path


def find_linked_units(home: NodeDirectory, units: Path = SYSTEM_UNITS) -> list[Path]:
    """List the system units that link into the node directory, where the node's user could edit them to gain root."""
    folder = os.path.realpath(home.path)
    return sorted(
        unit for unit in units.glob("*.service") if Path(os.path.realpath(unit)).is_relative_to(folder)
    )


def _find_user_name() -> str | None:
    import pwd

    try:
        return pwd.getpwuid(os.geteuid()).pw_name
    except KeyError:
        return None


def _quote_for_systemd(value: object) -> str:
    """Quote a value for a systemd unit file, escaping `%` because it would start a specifier."""
    text = str(value).replace("\\", "\\\\").replace('"', '\\"').replace("%", "%%")
    return f'"{text}"'
