"""The users that own the homes. Under root each organization has a user of its own; otherwise all are this user.

No user is created: the kernel accepts any numeric id, so the demo takes ids that nobody has.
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
"""Ids of one demo: more than it has organizations and people."""
FIRST_ID: Final = 40_000
ID_BLOCK_COUNT: Final = 1_500
"""All below 65,536, which is what a container without privileges has. Demos at the same time have other blocks."""
_PROBE_TIMEOUT_S: Final = 60.0


@dataclass(frozen=True, slots=True)
class Account:
    """A user of this machine. `uid` is None if everything runs as the user who started the demo."""

    uid: int | None = None

    def get_subprocess_options(self) -> dict[str, Any]:
        """The arguments with which `subprocess` starts a program as this user."""
        if self.uid is None:
            return {}
        return {"user": self.uid, "group": self.uid, "extra_groups": []}

    def set_owner_and_mode(self, path: Path, mode: int) -> Path:
        """Make this user the owner of a file or folder."""
        path.chmod(mode)
        if self.uid is not None:
            os.chown(path, self.uid, self.uid)
        return path

    def create_folder(self, path: Path, mode: int = 0o700) -> Path:
        """A folder of this user."""
        path.mkdir(parents=True, exist_ok=True)
        return self.set_owner_and_mode(path, mode)

    def write_file(self, path: Path, data: bytes, mode: int = 0o600) -> Path:
        """A file of this user, in a folder that is there."""
        path.write_bytes(data)
        return self.set_owner_and_mode(path, mode)


@dataclass(frozen=True, slots=True)
class Accounts:
    """The accounts of a demo, and one sentence that says what they are."""

    by_name: dict[str, Account]
    sentence: str

    @property
    def separate(self) -> bool:
        return all(account.uid is not None for account in self.by_name.values())


def choose_accounts(names: Sequence[str], place: Path) -> Accounts:
    """Accounts for these names: separate users if possible.

    Args:
        place: the folder that holds all homes; every account has to reach it.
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
    """The first id of a free block. The search begins at the process id, so that two demos take different blocks."""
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
    """Why another user cannot run the demo's programs, or None."""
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
    """Whether a program of this account can list a folder or read a file. Tried, not computed."""
    statement = "list(path.iterdir()) if path.is_dir() else path.read_bytes()"
    return _try_as_user(account, statement, path)


def can_write(account: Account, folder: Path) -> bool:
    """Whether a program of this account can make a file in a folder. Tried, not computed."""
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
