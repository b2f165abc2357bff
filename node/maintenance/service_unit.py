"""Writes the systemd unit for `comity init`: that of `deploy/`, with this machine's user, program and home."""

from __future__ import annotations

import getpass
import sys
from importlib import resources
from pathlib import Path
from typing import Final

from comity.node.home.home import Home
from comity.node.home.private_files import PUBLIC, write_file

UNIT: Final = "comity-node.service"


def write_service_unit(home: Home) -> Path:
    """Write the unit into the home. systemd can use it from there.

    Raises:
        ConfigError: the file cannot be written.
    """
    text = resources.files("comity.node.maintenance").joinpath(UNIT).read_text(encoding="utf-8")
    folder = _quoted(home.path.absolute())
    program = Path(sys.executable).with_name("comity")
    for before, after in (
        ("User=comity\nGroup=comity\n", f"User={getpass.getuser()}\n"),
        ("COMITY_HOME=/var/lib/comity ", f"{_quoted(f'COMITY_HOME={home.path.absolute()}')} "),
        ("/opt/comity/bin/comity ", f"{_quoted(program).replace('$', '$$')} "),
        ("StateDirectory=comity\nStateDirectoryMode=0700\n", f"ReadWritePaths={folder}\n"),
        ("WorkingDirectory=/var/lib/comity\n", ""),
        # The program and the home can be in the home folder of the user.
        ("ProtectHome=yes\n", "ProtectHome=read-only\n"),
    ):
        if before not in text:
            raise AssertionError(f"{UNIT} lacks {before!r}")
        text = text.replace(before, after, 1)
    path = home.path / UNIT
    write_file(path, text.encode(), mode=PUBLIC)
    return path


def _quoted(value: object) -> str:
    """A word of a unit. A percent sign begins a specifier there."""
    text = str(value).replace("\\", "\\\\").replace('"', '\\"').replace("%", "%%")
    return f'"{text}"'
