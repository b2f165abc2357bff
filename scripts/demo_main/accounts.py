"""Chooses the OS users that own the organizations' folders in the demo.

If the demo runs as root, each organization gets its own user. Otherwise, all organizations run as the current user. No
user accounts are created: the kernel accepts any numeric ID, so the demo picks IDs that are not in use.
"""

from __future__ import annotations

import grp
import os
import pwd
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

ID_BLOCK_SIZE: Final = 16
"""The number of user IDs reserved for one demo, which exceeds its number of organizations and people."""
FIRST_ID: Final = 40_000
ID_BLOCK_COUNT: Final = 1_500
"""The number of ID blocks. All IDs are below 65,536, the limit in an unprivileged container. Concurrent demos use
different blocks.
"""
_PROBE_TIMEOUT_S: Final = 60.0


@dataclass(frozen=True, slots=True)
class Account:
    """An OS user. `uid` is `None` if everything runs as the user who started the demo."""

    uid: int | None = None

    def get_subprocess_options(self) -> dict[str, Any]:
        """Return the keyword arguments that make `subprocess` start a program as this user."""
        if self.uid is None:
            return {}
        return {"user": self.uid, "group": self.uid, "extra_groups": []}

    def set_owner_and_mode(self, path: Path, mode: int) -> Path:
        """Set the mode of a file or folder, make this user its owner, and return its path."""
        path.chmod(mode)
        if self.uid is not None:
            os.chown(path, self.uid, self.uid)
        return path

    def create_folder(self, path: Path, mode: int = 0o700) -> Path:
        """Create a folder that this user owns, and return its path."""
        path.mkdir(parents=True, exist_ok=True)
        return self.set_owner_and_mode(path, mode)

    def write_file(self, path: Path, data: bytes, mode: int = 0o600) -> Path:
        """Write a file that this user owns, and return its path. The parent folder must already exist."""
        path.write_bytes(data)
        return self.set_owner_and_mode(path, mode)


@dataclass(frozen=True, slots=True)
class Accounts:
    """The OS users of a demo, with a message that explains how they were chosen."""

    by_name: dict[str, Account]
    sentence: str

    @property
    def separate(self) -> bool:
        return all(account.uid is not None for account in self.by_name.values())


def choose_accounts(names: Sequence[str], place: Path) -> Accounts:
    """Assign an OS user to each name, using separate users if possible.

    Args:
        place: The folder that contains all the participants' folders. Every user must be able to reach it.
    """
    shared = dict.fromkeys(names, Account())
    if os.geteuid() != 0:
        return Accounts(
            shared,
            "The demo is not running as root, so all organizations run as the current user. Their"
            " directories have mode 0700, which keeps other users out.",
        )
    first = _find_free_id_block()
    if first is None:
        return Accounts(
            shared,
            "No user IDs are available, so all organizations run as root. Their directories have mode 0700.",
        )
    accounts = {name: Account(first + index) for index, name in enumerate(names)}
    problem = _find_access_problem(accounts[names[0]], place)
    if problem is not None:
        return Accounts(
            shared, f"All organizations run as root, because {problem}. Their directories have mode 0700."
        )
    last = first + len(names) - 1
    return Accounts(
        accounts,
        f"The demo is running as root, so each organization has its own user (IDs {first} to {last}) and a"
        " directory with mode 0700.",
    )


def _find_free_id_block() -> int | None:
    """Return the first ID of an unused block of user IDs, or `None` if every block is in use.

    The search starts at an offset based on the process ID, so that concurrent demos pick different blocks.
    """
    for attempt in range(ID_BLOCK_COUNT):
        first = FIRST_ID + ID_BLOCK_SIZE * ((os.getpid() + attempt) % ID_BLOCK_COUNT)
        if not any(_is_id_in_use(first + index) for index in range(ID_BLOCK_SIZE)):
            return first
    return None


def _is_id_in_use(number: int) -> bool:
    for lookup in (pwd.getpwuid, grp.getgrgid):
        try:
            lookup(number)
        except KeyError:
            continue
        return True
    return False


def _find_access_problem(account: Account, place: Path) -> str | None:
    """Return the reason that `account` cannot run the demo's programs, or `None` if it can."""
    try:
        subprocess.run(
            [sys.executable, "-P", "-c", "import comity.protocol.serialization.kinds"],
            cwd=place,
            env={"PATH": "/usr/bin:/bin"},
            check=True,
            capture_output=True,
            timeout=_PROBE_TIMEOUT_S,
            **account.get_subprocess_options(),
        )
    except PermissionError as exc:
        return f"switching to another user is not permitted here ({exc.strerror}: {exc.filename or place})"
    except (OSError, subprocess.SubprocessError):
        return (
            f"other users cannot access {Path(sys.prefix).parent} (to fix this, clone the repository"
            " elsewhere)"
        )
    return None


def can_read(account: Account, path: Path) -> bool:
    """Check whether `account` can list a folder or read a file, by attempting it in a subprocess."""
    statement = "list(path.iterdir()) if path.is_dir() else path.read_bytes()"
    return _try_as_user(account, statement, path)


def can_write(account: Account, folder: Path) -> bool:
    """Check whether `account` can create a file in `folder`, by attempting it in a subprocess."""
    return _try_as_user(account, "new = path / 'intrusion'; new.touch(exist_ok=False); new.unlink()", folder)


def _try_as_user(account: Account, what: str, path: Path) -> bool:
    result = subprocess.run(
        [
            sys.executable,
            "-I",
            "-S",
            "-c",
            f"import pathlib, sys; path = pathlib.Path(sys.argv[1]); {what}",
            str(path),
        ],
        cwd="/",
        env={},
        check=False,
        capture_output=True,
        timeout=_PROBE_TIMEOUT_S,
        **account.get_subprocess_options(),
    )
    return result.returncode == 0
